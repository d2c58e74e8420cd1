//! Outgoing TLS connections to other members.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use ashlar_io::URGENT_SOCKET_PRIORITY;
use ashlar_proto::SERVER_NAME;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, Error as TlsError};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint, Error};

use crate::connection::Connection;
use crate::pki::{self, Closing, Peer, PeerGuard, Pki};
use crate::runtimes::{FailoverRuntime, WorkClass, run_on};

/// Timeout for connecting, and interval and timeout of keepalives.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long sent data may stay unacknowledged before a connection fails. As long as a ping takes to fail.
const UNACKNOWLEDGED_MAX: Duration = PEER_TIMEOUT.saturating_mul(2);

type Stream = TokioIo<TlsStream<Connection<Option<PeerGuard>>>>;

/// A tonic connector that authenticates its peers as members.
#[derive(Clone)]
pub(crate) enum Dialer {
    /// Presents this node's current certificate, and names the class of the task that connects.
    Member(Arc<Pki>, FailoverRuntime),
    /// Like `Member`, but connects only once, records the peer, and accepts one whose membership is disputed.
    Probe(Arc<Pki>, Arc<OnceLock<Peer>>),
    /// Presents no certificate.
    Anonymous(Arc<ClientConfig>),
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

fn endpoint_without_pings(address: &str) -> Result<Endpoint, Error> {
    Endpoint::from_shared(format!("http://{address}"))
}

/// Builds a gRPC endpoint for a member's address. It pings the peer while a call is in progress.
pub fn endpoint(address: &str) -> Result<Endpoint, Error> {
    Ok(endpoint_without_pings(address)?
        .http2_keep_alive_interval(PEER_TIMEOUT)
        .keep_alive_timeout(PEER_TIMEOUT))
}

/// Connects as a joining node, which has no certificate yet and verifies the cluster by its CA fingerprint.
///
/// # Errors
/// Fails if the peer is unreachable or not a member of that cluster.
pub async fn connect_to_join(
    address: &str,
    ca_fingerprint: &str,
) -> Result<Channel, Box<dyn std::error::Error>> {
    Ok(Dialer::Anonymous(Arc::new(pki::join_config(ca_fingerprint)?)).connect(address).await?)
}

/// Returns whether the node at `address` presents a certificate, which it does only while it belongs to a cluster.
pub(crate) async fn presents_certificate(address: &str) -> bool {
    let handshake_error = async {
        // No CA has an empty fingerprint, so any certificate is rejected.
        let connector = TlsConnector::from(Arc::new(pki::join_config("").ok()?));
        let stream = TcpStream::connect(address).await.ok()?;
        let name = ServerName::try_from(SERVER_NAME).ok()?;
        connector.connect(name, stream).await.err()?.downcast::<TlsError>().ok()
    };
    let error = tokio::time::timeout(PEER_TIMEOUT, handshake_error).await;
    matches!(error, Ok(Some(TlsError::InvalidCertificate(_))))
}

impl Dialer {
    /// Returns a channel that connects on first use and reconnects after a failure.
    pub(crate) fn connect_lazy(&self, address: &str) -> Result<Channel, Error> {
        Ok(endpoint(address)?.connect_with_connector_lazy(self.clone()))
    }

    /// Connects immediately.
    pub(crate) async fn connect(&self, address: &str) -> Result<Channel, Error> {
        endpoint(address)?.connect_with_connector(self.clone()).await
    }

    /// Connects for a stream of messages, which needs no pings: [`UNACKNOWLEDGED_MAX`] detects a dead peer.
    pub(crate) async fn connect_for_stream(&self, address: &str) -> Result<Channel, Error> {
        endpoint_without_pings(address)?.connect_with_connector(self.clone()).await
    }

    async fn dial(self, address: String) -> io::Result<Stream> {
        let config = match &self {
            Self::Member(pki, runtime) => pki.client(runtime.caller_class()),
            Self::Probe(pki, _) => pki.client(WorkClass::Failover),
            Self::Anonymous(config) => Some(Arc::clone(config)),
        };
        let config = config.ok_or_else(|| io::Error::other("this node has no certificate yet"))?;
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let stream = TcpStream::connect(&address).await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        // Heartbeats must not wait behind replication (PROTOCOL R35).
        socket.set_priority(URGENT_SOCKET_PRIORITY)?;
        socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
        // Unlike a ping, this checks an idle connection without waking either process.
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PEER_TIMEOUT).with_interval(PEER_TIMEOUT))?;
        let handshake = TlsConnector::from(config).connect(name, Connection::new(stream, None)).await;
        let mut stream =
            handshake.map_err(|error| io::Error::other(format!("TLS handshake failed: {error}")))?;
        match self {
            Self::Member(pki, runtime) => {
                let waiting = Arc::clone(&pki);
                let probed = run_on(runtime.handle(), async move { waiting.wait_for_probes().await });
                probed.await.ok_or(io::ErrorKind::ConnectionAborted)?;
                let (connection, session) = stream.get_mut();
                connection.slot =
                    Some(pki.admit(session.peer_certificates(), &connection.stream, Closing::Immediate)?);
            }
            Self::Probe(pki, sender) => {
                let (_, session) = stream.get_ref();
                let peer =
                    pki.identify(session.peer_certificates()).ok_or(io::ErrorKind::PermissionDenied)?;
                // This fails on a second connection.
                sender.set(peer).map_err(|_| io::ErrorKind::PermissionDenied)?;
            }
            Self::Anonymous(_) => {}
        }
        Ok(TokioIo::new(stream))
    }
}

impl Service<Uri> for Dialer {
    type Response = Stream;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let address = uri.authority().map(ToString::to_string).unwrap_or_default();
        let dialing = self.clone().dial(address.clone());
        // tonic passes the error on to calls that do not know the address. Its own timeout would not name it either.
        Box::pin(async move {
            let result = tokio::time::timeout(PEER_TIMEOUT, dialing).await;
            let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            result.map_err(|error| {
                io::Error::new(error.kind(), format!("connection to {address} failed: {error}"))
            })
        })
    }
}
