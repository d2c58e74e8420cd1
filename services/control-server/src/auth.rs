//! TLS authentication and authorization of incoming connections.
//!
//! Members present certificates signed by the cluster CA. API clients present self-signed certificates that are
//! registered by fingerprint, so deleting a credential revokes it immediately on every member.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::apply::Rejection;
use ashlar_control::state::{CertificateAuthority, CredentialRole};
use ashlar_proto::reason::Reason;
use tokio::io::AsyncBufReadExt as _;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::{Request, Status};

use crate::clock::now_ms;
use crate::data_links::{self, Link};
use crate::leader::raft_error_status;
use crate::listener::Connection;
use crate::pki::{ALPN_LINK, ALPN_MEMBER, fingerprint, generate_ca};
use crate::plane::ControlPlane;
use crate::roles;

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
            let handshake =
                tokio::time::timeout(HANDSHAKE_MAX, TlsAcceptor::from(config).accept(connection)).await;
            let mut stream = match handshake {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
                Err(_) => return,
            };
            let (_, session) = stream.get_ref();
            let is_data_link = session.alpn_protocol() == Some(ALPN_LINK);
            let is_member = is_data_link || session.alpn_protocol() == Some(ALPN_MEMBER);
            let presented = session.peer_certificates().map(|presented| plane.pki.is_member(presented));
            // Joining nodes may omit the certificate; data links may not.
            if is_member && !presented.unwrap_or(!is_data_link) {
                return tracing::debug!("rejected peer connection: no certificate from this cluster's CA");
            }
            // Drop connections that send nothing, so that they do not hold a slot.
            if !matches!(tokio::time::timeout(HANDSHAKE_MAX, stream.fill_buf()).await, Ok(Ok([_, ..]))) {
                return;
            }
            // Sending fails only if the handler has shut down.
            if is_data_link {
                if let Ok(Ok(link)) = tokio::time::timeout(HANDSHAKE_MAX, data_links::accept(stream)).await {
                    drop(routes.links.send(link).await);
                }
            } else {
                drop(if is_member { routes.members } else { routes.clients }.send(Ok(stream)).await);
            }
        });
    }
}

/// Maximum number of concurrent watches per node. Every state change wakes all of them.
const WATCHERS_MAX: usize = 256;

static WATCHERS: Semaphore = Semaphore::const_new(WATCHERS_MAX);

/// A remote caller's certificate and method, kept so that long-running calls can be reauthorized.
#[derive(Debug, Clone)]
pub struct RemoteCaller {
    /// The DER-encoded client certificate.
    pub certificate: Arc<[u8]>,
    /// The gRPC method path.
    pub path: Arc<str>,
}

/// A slot for one watch stream, with the caller's credential if the call is remote.
#[derive(Debug)]
pub struct WatchPermit {
    caller: Option<RemoteCaller>,
    _permit: SemaphorePermit<'static>,
}

impl WatchPermit {
    /// Reserves a slot for a watch.
    ///
    /// # Errors
    /// Fails if the node has reached its limit of watches.
    pub fn acquire<T>(request: &Request<T>) -> Result<Self, Status> {
        let permit = WATCHERS.try_acquire().map_err(|_| {
            Status::resource_exhausted(format!(
                "this node has reached its limit of {WATCHERS_MAX} concurrent watches; use another node"
            ))
        })?;
        Ok(Self { caller: request.extensions().get().cloned(), _permit: permit })
    }

    /// Checks that the caller is still authorized.
    ///
    /// # Errors
    /// Fails if the credential has expired or was deleted.
    pub async fn check(&self, plane: &ControlPlane) -> Result<(), Status> {
        let Some(RemoteCaller { certificate, path }) = &self.caller else { return Ok(()) };
        plane.authorize(certificate, path).await.map(drop)
    }
}

impl ControlPlane {
    /// Returns the cluster CA, creating it on first use.
    pub(crate) async fn ensure_ca(&self) -> Result<CertificateAuthority, Status> {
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

    /// Authorizes a call by client certificate and returns the caller's role.
    ///
    /// # Errors
    /// Fails if the credential is unknown, its role does not allow the method or the method does not exist.
    pub async fn authorize(&self, certificate: &[u8], path: &str) -> Result<CredentialRole, Status> {
        let hash = fingerprint(certificate);
        let role = self.read_local(move |state| state.role(&hash, now_ms())).await?;
        let role = role.ok_or_else(|| {
            Reason::BadCredential.status(
                "unknown credential: it has expired or was deleted; create a new one with `ashlar credential create`",
            )
        })?;
        match roles::lookup(path) {
            None => Err(Status::unimplemented(format!("method {path} is not implemented in this version"))),
            Some((_, roles)) if roles.contains(&role) => Ok(role),
            Some(_) => {
                Err(Reason::NotAllowed.status(format!("role {role} is not allowed to call this method")))
            }
        }
    }
}
