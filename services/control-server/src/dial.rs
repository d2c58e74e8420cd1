//! Outgoing TLS connections to other members.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_proto::SERVER_NAME;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::codegen::{Service, http::Uri};
use tonic::transport::{Channel, Endpoint, Error};

use crate::trust::{self, Trust};

/// How long a member may take to accept a connection, and to answer a ping on one.
const PATIENCE: Duration = Duration::from_secs(2);

/// What a node shows now.
type Show = Arc<dyn Fn() -> Option<Arc<ClientConfig>> + Send + Sync>;

/// See the module.
#[derive(Clone)]
pub(crate) struct Dialer {
    show: Show,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

/// The address of a member, or of whoever else serves the control plane's API.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    Ok(endpoint
        .connect_timeout(PATIENCE)
        .http2_keep_alive_interval(PATIENCE)
        .keep_alive_timeout(PATIENCE)
        .keep_alive_while_idle(true))
}

/// Connects as a node that joins: it has no certificate yet, and knows the cluster by the hash of its authority.
///
/// # Errors
/// Nobody is there, or somebody else.
pub async fn connect_to_join(address: &str, authority: &str) -> Result<Channel, Box<dyn std::error::Error>> {
    let config = Arc::new(trust::joining(authority)?);
    let dialer = Dialer { show: Arc::new(move || Some(Arc::clone(&config))) };
    Ok(dialer.connect(address).await?)
}

impl Dialer {
    /// Connects as a member.
    pub(crate) fn member(trust: Arc<Trust>) -> Self {
        Self { show: Arc::new(move || trust.client()) }
    }

    /// A connection that is made when something is asked over it, and again after it broke.
    pub(crate) fn lazily(&self, address: &str) -> Result<Channel, Error> {
        Ok(endpoint(address)?.connect_with_connector_lazy(self.clone()))
    }

    /// A connection.
    pub(crate) async fn connect(&self, address: &str) -> Result<Channel, Error> {
        endpoint(address)?.connect_with_connector(self.clone()).await
    }

    async fn dial(self, address: String) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
        let config =
            (self.show)().ok_or_else(|| io::Error::other("this node does not have the cluster CA yet"))?;
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let stream = TcpStream::connect(&address).await?;
        stream.set_nodelay(true)?;
        let handshake = TlsConnector::from(config).connect(name, stream).await;
        handshake.map(TokioIo::new).map_err(|error| {
            io::Error::other(format!("failed to authenticate the peer as a cluster member: {error}"))
        })
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let address = to.authority().map(ToString::to_string).unwrap_or_default();
        Box::pin(self.clone().dial(address))
    }
}
