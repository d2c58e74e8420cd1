//! A management API client for programs that keep running.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ashlar_proto::credential::{Channel, Connection, connect_from};
use ashlar_proto::reason::Reason;
use tokio::sync::Mutex;
use tonic::{Code, Response, Status};

use crate::project;

/// Timeout for connecting to the cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a request. Longer than the ten seconds that revoking a host can take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A management API client that connects on demand.
#[derive(Debug)]
pub struct ReconnectingClient {
    api: PathBuf,
    /// Reused until a call fails.
    channel: Mutex<Option<Connection>>,
    /// Number of connection attempts. Each attempt starts with a different member.
    connect_attempts: AtomicUsize,
}

/// Discards the cached channel unless the call received a response. After a failed or canceled call, the next one
/// reconnects, which picks up another member or a replaced credential.
struct ReconnectGuard<'a> {
    client: &'a ReconnectingClient,
    keep_channel: bool,
}

impl Drop for ReconnectGuard<'_> {
    fn drop(&mut self) {
        // If the mutex is held, another call is already reconnecting.
        if !self.keep_channel
            && let Ok(mut cached) = self.client.channel.try_lock()
        {
            *cached = None;
        }
    }
}

/// Returns whether an error concerns the request itself, as opposed to the connection or the credential.
fn is_request_error(status: &Status) -> bool {
    let connection_codes = [Code::Unavailable, Code::Unauthenticated, Code::PermissionDenied];
    Reason::from_status(status).is_some_and(|reason| !connection_codes.contains(&reason.code()))
}

impl ReconnectingClient {
    /// Creates a client for a socket or credential file, without connecting.
    pub fn new(api: PathBuf) -> Self {
        Self { api, channel: Mutex::default(), connect_attempts: AtomicUsize::new(0) }
    }

    /// Makes one call, and connects first if necessary.
    pub async fn call<T>(
        &self,
        rpc: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let Connection { channel, address } = {
            let mut cached = self.channel.lock().await;
            match &*cached {
                Some(connection) => connection.clone(),
                None => {
                    let first = self.connect_attempts.fetch_add(1, Ordering::Relaxed);
                    let connected =
                        connect_from(&self.api, CONNECT_TIMEOUT, first, project::selected()).await;
                    let connection = connected.map_err(|error| {
                        Status::unavailable(format!(
                            "failed to connect to the cluster using {}: {error}",
                            self.api.display()
                        ))
                    })?;
                    cached.insert(connection).clone()
                }
            }
        };
        let mut guard = ReconnectGuard { client: self, keep_channel: false };
        let Ok(result) = tokio::time::timeout(REQUEST_TIMEOUT, rpc(channel)).await else {
            return Err(Status::deadline_exceeded(format!(
                "the cluster at {address} did not respond within {REQUEST_TIMEOUT:?}"
            )));
        };
        guard.keep_channel = match &result {
            Ok(_) => true,
            Err(status) => is_request_error(status),
        };
        result.map(Response::into_inner).map_err(|status| {
            // Only transport errors have a source.
            if std::error::Error::source(&status).is_none() {
                return status;
            }
            Status::new(status.code(), format!("connection to {address} failed: {}", status.message()))
        })
    }
}
