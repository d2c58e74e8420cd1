//! TLS authentication of incoming connections.
//!
//! Members present certificates signed by the cluster CA. API clients present self-signed certificates that are
//! registered by fingerprint, so deleting a credential revokes it immediately on every member.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::apply::Rejection;
use ashlar_control::state::CertificateAuthority;
use tokio::io::AsyncBufReadExt as _;
use tokio::sync::mpsc;
use tokio_rustls::server::TlsStream;
use tonic::Status;

use crate::connection_limits::ConnectionClass;
use crate::data_links::{self, Link, SecretLog};
use crate::leader::raft_error_status;
use crate::listener::Connection;
use crate::pki::{ALPN_LINK, ALPN_LINK_LEGACY, ALPN_MEMBER, generate_ca};
use crate::plane::ControlPlane;

/// Timeout for each step of the connection handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// An accepted TLS connection.
pub type TlsConnection = io::Result<TlsStream<Connection>>;

/// Destinations for TLS connections, selected by ALPN protocol.
#[derive(Debug, Clone)]
pub struct TlsRoutes {
    /// Members, and joining nodes that have no certificate yet.
    pub members: mpsc::Sender<TlsConnection>,
    /// Clients of the management API.
    pub clients: mpsc::Sender<TlsConnection>,
    /// Connections from other members' data cores.
    pub links: mpsc::Sender<Link>,
}

/// Performs TLS handshakes and routes each connection to its handler.
pub async fn accept_tls(
    plane: Arc<ControlPlane>,
    mut connections: mpsc::Receiver<Connection>,
    routes: TlsRoutes,
) {
    while let Some(connection) = connections.recv().await {
        let (plane, routes) = (Arc::clone(&plane), routes.clone());
        tokio::spawn(async move {
            // A node outside a cluster has no certificate.
            let Some(config) = plane.pki.server() else { return };
            let (acceptor, secrets) = SecretLog::acceptor(&config);
            let handshake = tokio::time::timeout(HANDSHAKE_MAX, acceptor.accept(connection)).await;
            let mut stream = match handshake {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
                Err(_) => return,
            };
            let (_, session) = stream.get_ref();
            let is_data_link = matches!(session.alpn_protocol(), Some(ALPN_LINK | ALPN_LINK_LEGACY));
            let is_member = is_data_link || session.alpn_protocol() == Some(ALPN_MEMBER);
            let presented = session.peer_certificates().map(|presented| plane.pki.is_member(presented));
            // Joining nodes may omit the certificate; data links may not.
            if is_member && !presented.unwrap_or(!is_data_link) {
                return tracing::debug!("rejected peer connection: no certificate from this cluster's CA");
            }
            let class = match presented {
                Some(true) if is_data_link => ConnectionClass::DataLink,
                Some(true) if is_member => ConnectionClass::Member,
                _ => ConnectionClass::Client,
            };
            if stream.get_mut().0.classify(class).is_err() {
                return;
            }
            // Drop connections that send nothing, so that they do not hold a slot.
            if !matches!(tokio::time::timeout(HANDSHAKE_MAX, stream.fill_buf()).await, Ok(Ok([_, ..]))) {
                return;
            }
            // Sending fails only if the handler has shut down.
            if is_data_link {
                if let Ok(Ok(link)) =
                    tokio::time::timeout(HANDSHAKE_MAX, data_links::accept(stream, &secrets)).await
                {
                    drop(routes.links.send(link).await);
                }
            } else {
                drop(if is_member { routes.members } else { routes.clients }.send(Ok(stream)).await);
            }
        });
    }
}

impl ControlPlane {
    /// Returns the cluster CA, creating it on first use.
    pub async fn ensure_ca(&self) -> Result<CertificateAuthority, Status> {
        let raft = self.member()?;
        let known = raft.read_local(|member| (member.identity().cluster, member.state().ca().cloned()));
        let (cluster, mut ca) = known.await.map_err(raft_error_status)?;
        if ca.is_none() {
            let new = generate_ca(cluster).map_err(|error| Status::internal(error.to_string()))?;
            match self.propose(Command::SetCa { ca: new }).await? {
                // Another member may have created the CA first.
                Ok(_) | Err(Rejection::AlreadyExists(_)) => {}
                Err(rejection) => return Err(Status::internal(rejection.to_string())),
            }
            ca = self.read(|state| state.ca().cloned()).await?;
        }
        let ca = ca.ok_or_else(|| Status::internal("cluster CA is missing from the state"))?;
        self.pki.set_ca(cluster, &ca);
        Ok(ca)
    }
}
