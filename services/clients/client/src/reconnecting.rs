//! A management API client for programs that keep running.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ashlar_proto::credential::{Channel, Connection, Credential, connect_from, connect_with};
use ashlar_proto::login::Login;
use ashlar_proto::names::Name;
use ashlar_proto::reason::Reason;
use tokio::sync::Mutex;
use tonic::{Code, Response, Status};

use crate::project;

/// Timeout for connecting to the cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a request. Longer than the ten seconds that revoking a host can take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Where a client connects to, and as whom.
#[derive(Debug)]
pub enum Endpoint {
    /// A socket, or a credential file, which is read again for each connection.
    Path(PathBuf),
    Credential(Credential),
}

/// A management API client that connects on demand.
#[derive(Debug)]
pub struct ReconnectingClient {
    endpoint: Endpoint,
    project: Option<Name>,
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
    /// Creates a client for a socket or credential file, without connecting. Its calls select the project that this
    /// process has selected.
    pub fn new(api: PathBuf) -> Self {
        Self { project: project::selected().cloned(), ..Self::for_all_projects(Endpoint::Path(api)) }
    }

    /// Creates a client whose calls select no project, without connecting.
    pub fn for_all_projects(endpoint: Endpoint) -> Self {
        Self { endpoint, project: None, channel: Mutex::default(), connect_attempts: AtomicUsize::new(0) }
    }

    async fn connection(&self) -> Result<Connection, Status> {
        let mut cached = self.channel.lock().await;
        if let Some(connection) = &*cached {
            return Ok(connection.clone());
        }
        let first = self.connect_attempts.fetch_add(1, Ordering::Relaxed);
        let project = self.project.as_ref();
        let connected = match &self.endpoint {
            Endpoint::Path(api) => {
                connect_from(api, CONNECT_TIMEOUT, first, project).await.map_err(|error| {
                    format!("failed to connect to the cluster using {}: {error}", api.display())
                })
            }
            Endpoint::Credential(credential) => connect_with(credential, CONNECT_TIMEOUT, first, project)
                .await
                .map_err(|error| format!("failed to connect to the cluster: {error}")),
        };
        Ok(cached.insert(connected.map_err(Status::unavailable)?).clone())
    }

    /// Makes the next call connect to another member.
    pub fn leave_member(&self) {
        drop(ReconnectGuard { client: self, keep_channel: false });
    }

    /// Makes one call, and connects first if necessary.
    pub async fn call<T>(
        &self,
        rpc: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let connection = self.connection().await?;
        self.complete(&connection.address, REQUEST_TIMEOUT, rpc(connection.channel(None)))
            .await
            .map(Response::into_inner)
    }

    /// Like [`Self::call`], with a timeout of the caller's choice, and for the user of `login` if there is one.
    pub async fn call_as<T, F: Future<Output = Result<T, Status>>>(
        &self,
        login: Option<&Login>,
        timeout: Duration,
        rpc: impl FnOnce(Channel) -> F,
    ) -> Result<T, Status> {
        let connection = self.connection().await?;
        self.complete(&connection.address, timeout, rpc(connection.channel(login))).await
    }

    async fn complete<T>(
        &self,
        address: &str,
        timeout: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut guard = ReconnectGuard { client: self, keep_channel: false };
        let Ok(result) = tokio::time::timeout(timeout, call).await else {
            return Err(Status::deadline_exceeded(format!(
                "the cluster at {address} did not respond within {timeout:?}"
            )));
        };
        guard.keep_channel = match &result {
            Ok(_) => true,
            Err(status) => is_request_error(status),
        };
        result.map_err(|status| {
            // Only transport errors have a source.
            if std::error::Error::source(&status).is_none() {
                return status;
            }
            Status::new(status.code(), format!("connection to {address} failed: {}", status.message()))
        })
    }
}
