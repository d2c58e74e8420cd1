//! Replication connections between data cores of different nodes. They use the cluster port and start with a preamble
//! whose key the receiving node maps to one of its cores (PROTOCOL M5).

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::{Arc, OnceLock, Weak};

use ashlar_control_server::ControlPlane;
use ashlar_control_server::data_links;
use ashlar_control_server::pki::PeerGuard;
use ashlar_io::{Dial, LinkError, LinkSecurity};
use ashlar_reactor::IoBuf;
use ashlar_reactor::net::{Stream, StreamOptions};
use ashlar_reactor::world::TcpLink;
use ashlar_tls::Session;
use ashlar_volume::ConnectionKey;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Runs TLS handshakes on the control runtime, because they are too slow for a data core.
#[derive(Debug, Clone)]
pub struct PeerConnector {
    /// Set once the member has started, which needs the node ID from the storage engine.
    plane: Arc<OnceLock<Weak<ControlPlane>>>,
    runtime: Handle,
    data: LinkSecurity,
}

impl PeerConnector {
    /// Creates a connector that uses the current tokio runtime.
    pub fn new(data: LinkSecurity) -> Self {
        Self { plane: Arc::default(), runtime: Handle::current(), data }
    }

    /// Provides the member whose keys the handshakes use. Only the first call has an effect.
    pub fn set_plane(&self, plane: &Arc<ControlPlane>) {
        self.plane.get_or_init(|| Arc::downgrade(plane));
    }

    async fn connect_encrypted(
        &self,
        address: SocketAddr,
        key: ConnectionKey,
    ) -> io::Result<(TcpLink, PeerGuard)> {
        let plane = self.plane.get().and_then(Weak::upgrade).ok_or(ErrorKind::NotConnected)?;
        let (sender, receiver) = oneshot::channel();
        // If the core has stopped, the connection is dropped.
        self.runtime.spawn(async move {
            let result = data_links::connect(&plane, address, key.0).await;
            let _ = sender.send(result);
        });
        let (stream, session, guard) = receiver.await.map_err(io::Error::other)??;
        Ok((accept_link(stream.into(), Some(session))?, guard))
    }
}

/// Moves an established connection to the calling data core.
pub(crate) fn accept_link(socket: OwnedFd, session: Option<Session>) -> io::Result<TcpLink> {
    let stream = Stream::from_fd(socket);
    stream.set_options(StreamOptions::default())?;
    match session {
        Some(session) => TcpLink::encrypted(stream, session).map_err(io::Error::other),
        None => Ok(TcpLink::new(stream)),
    }
}

async fn connect_plaintext(address: SocketAddr, key: ConnectionKey) -> io::Result<TcpLink> {
    let stream = Stream::connect(&address, StreamOptions::default()).await?;
    stream.send_bytes(&data_links::preamble(key.0)).await?;
    Ok(TcpLink::new(stream))
}

/// Dials another node. The connection is encrypted unless both nodes allow plaintext.
#[derive(Debug)]
pub struct CoreDialer {
    address: SocketAddr,
    key: ConnectionKey,
    connector: PeerConnector,
    /// Whether the last attempt used encryption.
    was_encrypted: Cell<bool>,
    /// False if the last connection was established but never delivered a message.
    mode_accepted: RefCell<Rc<Cell<bool>>>,
}

impl CoreDialer {
    pub(crate) fn new(address: SocketAddr, key: ConnectionKey, connector: PeerConnector) -> Self {
        let mode_accepted = RefCell::new(Rc::new(Cell::new(true)));
        Self { address, key, connector, was_encrypted: Cell::new(false), mode_accepted }
    }

    async fn dial_encrypted(&self) -> io::Result<TcpLink> {
        let (link, guard) = self.connector.connect_encrypted(self.address, self.key).await?;
        // Lets the PKI close the connection.
        Ok(link.with_guard(guard))
    }

    /// Returns whether the next attempt should use encryption.
    fn should_encrypt(&self) -> bool {
        let plaintext_was_rejected = !self.was_encrypted.get() && !self.mode_accepted.borrow().get();
        self.connector.data == LinkSecurity::Encrypted || plaintext_was_rejected
    }
}

impl Dial for CoreDialer {
    type Buffer = IoBuf;
    type Link = TcpLink;

    async fn dial(&self) -> Result<TcpLink, LinkError> {
        let should_encrypt = self.should_encrypt();
        self.was_encrypted.set(should_encrypt);
        let result = if should_encrypt {
            self.dial_encrypted().await
        } else {
            connect_plaintext(self.address, self.key).await
        };
        *self.mode_accepted.borrow_mut() = match &result {
            Ok(link) => link.has_received(),
            Err(_) => Rc::new(Cell::new(true)),
        };
        result.map_err(|error| LinkError::from_connect(self.address, &error))
    }
}
