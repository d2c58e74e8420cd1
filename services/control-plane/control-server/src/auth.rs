//! TLS authentication of incoming connections.
//!
//! Members are authenticated by the [PKI](crate::pki). API clients present self-signed certificates that are registered
//! by fingerprint, so deleting a credential revokes it immediately on every member.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_control::credentials::{self, Credential};
use parking_lot::Mutex;
use tokio::io::AsyncBufReadExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::server::TlsStream;
use tonic::Status;

use crate::client_shares::{Charge, Holder};
use crate::clock::now_ms;
use crate::connection::{Connection, HANDSHAKE_MAX};
use crate::connection_limits::ConnectionClass;
use crate::data_links::{self, Link, SecretLog};
use crate::pki::{ALPN_FORWARDED, ALPN_LINK, ALPN_MEMBER, Closing, fingerprint};
use crate::plane::ControlPlane;

/// Minimum time between warnings about rejected replication connections, which anyone can cause.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// How long the connections of a deleted credential stay open and use its share. They can make no calls.
const CREDENTIAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// An accepted TLS connection.
pub type TlsConnection = io::Result<TlsStream<Connection>>;

/// Destinations for TLS connections, selected by ALPN protocol.
#[derive(Debug, Clone)]
pub struct TlsRoutes {
    /// Raft and the agents of other members.
    pub members: mpsc::Sender<TlsConnection>,
    /// The management calls of members, and peers that are not admitted as members, such as joining nodes.
    pub forwarded: mpsc::Sender<TlsConnection>,
    /// Clients of the management API.
    pub clients: mpsc::Sender<TlsConnection>,
    /// Connections from other members' data cores.
    pub links: mpsc::Sender<Link>,
}

impl ControlPlane {
    /// Returns the current credential that has this certificate, with its name.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn credential(&self, certificate: &[u8]) -> Result<Option<(String, Credential)>, Status> {
        let hash = fingerprint(certificate);
        self.read_local(move |state| {
            let (name, _) = credentials::authenticate(state, &hash, now_ms())?;
            let credential = state.credentials.get(&name)?.clone();
            Some((name, credential))
        })
        .await
    }

    /// Returns why API clients have recently been refused for lack of connections (CONTROL C77).
    pub fn connection_shortage(&self) -> Option<String> {
        self.client_shares.shortage(Instant::now())
    }
}

/// Logs the replication connections that were rejected.
#[derive(Debug, Default)]
struct RejectionLog {
    warned_at: Mutex<Option<Instant>>,
}

impl RejectionLog {
    fn is_warning_due(&self, now: Instant) -> bool {
        let mut warned_at = self.warned_at.lock();
        let is_due = warned_at.is_none_or(|at| now.duration_since(at) >= WARNING_INTERVAL);
        if is_due {
            *warned_at = Some(now);
        }
        is_due
    }

    fn record(&self, from: SocketAddr, error: &io::Error) {
        if self.is_warning_due(Instant::now()) {
            tracing::warn!(%from, %error, "rejected replication connection");
        } else {
            tracing::debug!(%from, %error, "rejected replication connection");
        }
    }
}

/// Performs TLS handshakes and routes each connection to its handler.
pub async fn accept_tls(
    plane: Arc<ControlPlane>,
    mut connections: mpsc::Receiver<Connection>,
    routes: TlsRoutes,
) {
    let rejections = Arc::<RejectionLog>::default();
    while let Some(connection) = connections.recv().await {
        tokio::spawn(handshake_and_route(
            Arc::clone(&plane),
            connection,
            routes.clone(),
            Arc::clone(&rejections),
        ));
    }
}

/// Returns the class of a connection to the API, or `None` if its credential has used up its share.
async fn admit_client(
    plane: &Arc<ControlPlane>,
    certificate: Option<Vec<u8>>,
    connection: &mut Connection,
) -> Option<ConnectionClass> {
    let Some(certificate) = certificate else { return Some(ConnectionClass::Anonymous) };
    let Ok(Some((name, credential))) = plane.credential(&certificate).await else {
        return Some(ConnectionClass::Anonymous);
    };
    let holder = credential.project.map_or(Holder::Credential(name), Holder::Project);
    let charge = plane.client_shares.charge(holder, Instant::now())?;
    let eviction = connection.expire_after(Duration::MAX);
    tokio::spawn(close_when_revoked(Arc::clone(plane), certificate, eviction, charge));
    Some(ConnectionClass::Client)
}

/// Keeps the charge of a connection until that ends. Ends it, by dropping `eviction`, once its credential is gone.
async fn close_when_revoked(
    plane: Arc<ControlPlane>,
    certificate: Vec<u8>,
    mut eviction: oneshot::Sender<()>,
    _charge: Charge,
) {
    while tokio::time::timeout(CREDENTIAL_CHECK_INTERVAL, eviction.closed()).await.is_err() {
        // An error only means that the member is busy or has stopped.
        if matches!(plane.credential(&certificate).await, Ok(None)) {
            return;
        }
    }
}

async fn handshake_and_route(
    plane: Arc<ControlPlane>,
    connection: Connection,
    routes: TlsRoutes,
    rejections: Arc<RejectionLog>,
) {
    // A node outside a cluster has no certificate.
    let Some(config) = plane.pki.server() else { return };
    let Ok(from) = connection.stream.peer_addr() else { return };
    let (acceptor, secrets) = SecretLog::acceptor(&config);
    let handshake = tokio::time::timeout(HANDSHAKE_MAX, acceptor.accept(connection)).await;
    let mut stream = match handshake {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%from, %error, "TLS handshake failed"),
        Err(_) => return,
    };
    let (connection, session) = stream.get_ref();
    let is_data_link = session.alpn_protocol() == Some(ALPN_LINK);
    let is_member = session.alpn_protocol() == Some(ALPN_MEMBER);
    let is_forwarded = session.alpn_protocol() == Some(ALPN_FORWARDED);
    let (class, guard) = if is_data_link {
        Arc::clone(&plane).probe_removals_if_due().await;
        match plane.pki.admit(session.peer_certificates(), connection, Closing::Immediate) {
            Ok(guard) => (ConnectionClass::DataLink, Some(guard)),
            Err(error) => return rejections.record(from, &error),
        }
    } else if is_member || is_forwarded {
        match plane.pki.admit(session.peer_certificates(), connection, Closing::AfterResponses) {
            Ok(guard) => (ConnectionClass::Member, Some(guard)),
            // Each call is authorized by itself. That lets a node join, and tells a removed one why it is refused.
            Err(_) => (ConnectionClass::Anonymous, None),
        }
    } else {
        let certificate = session.peer_certificates().and_then(<[_]>::first).map(|first| first.to_vec());
        let (connection, _) = stream.get_mut();
        let Some(class) = admit_client(&plane, certificate, connection).await else { return };
        (class, None)
    };
    let (connection, _) = stream.get_mut();
    if connection.classify(class, guard).is_err() {
        return;
    }
    // Drop connections that send nothing, so that they do not hold a slot.
    if !matches!(tokio::time::timeout(HANDSHAKE_MAX, stream.fill_buf()).await, Ok(Ok([_, ..]))) {
        return;
    }
    // Sending fails only if the handler has shut down.
    if is_data_link {
        let accepted = tokio::time::timeout(HANDSHAKE_MAX, data_links::accept(stream, &secrets)).await;
        if let Ok(Ok(link)) = accepted {
            let _ = routes.links.send(link).await;
        }
    } else if is_member && class == ConnectionClass::Member {
        let _ = routes.members.send(Ok(stream)).await;
    } else if is_member || is_forwarded {
        let _ = routes.forwarded.send(Ok(stream)).await;
    } else {
        let _ = routes.clients.send(Ok(stream)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_rejections_is_logged_once_per_interval() {
        let log = RejectionLog::default();
        let start = Instant::now();
        let warned = (0..25).filter(|second| log.is_warning_due(start + Duration::from_secs(*second)));
        assert_eq!(Vec::from_iter(warned), [0, 10, 20]);
    }
}
