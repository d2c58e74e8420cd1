//! Replication connections between data cores of different nodes. They use the cluster port and start with a preamble
//! whose key the receiving node maps to one of its cores (PROTOCOL M4).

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

    fn plane(&self) -> io::Result<Arc<ControlPlane>> {
        Ok(self.plane.get().and_then(Weak::upgrade).ok_or(ErrorKind::NotConnected)?)
    }

    /// Runs `task` on the control runtime, for as long as the caller waits for it.
    async fn run<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
        let (mut sender, receiver) = oneshot::channel();
        self.runtime.spawn(async move {
            tokio::select! {
                output = task => drop(sender.send(output)),
                () = sender.closed() => {}
            }
        });
        receiver.await.map_err(io::Error::other)
    }

    /// See [`ashlar_control_server::route_table::RouteTable::next_route`], whose lock a data core must not take.
    async fn next_route(&self, address: SocketAddr, known: Vec<String>) -> io::Result<Vec<String>> {
        let routes = Arc::clone(self.plane()?.routes());
        self.run(async move { routes.next_route(address, &known).await }).await
    }

    async fn resolve(&self, address: &str) -> io::Result<SocketAddr> {
        if let Ok(address) = address.parse() {
            return Ok(address);
        }
        let mut resolved = self.run(tokio::net::lookup_host(address.to_owned())).await??;
        Ok(resolved.next().ok_or(ErrorKind::NotFound)?)
    }

    async fn connect_encrypted(
        &self,
        address: SocketAddr,
        key: ConnectionKey,
    ) -> io::Result<(TcpLink, PeerGuard)> {
        let plane = self.plane()?;
        let connect = async move { data_links::connect(&plane, address, key.0).await };
        let (stream, session, guard) = self.run(connect).await??;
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
    /// The node's first address, which identifies it.
    address: SocketAddr,
    /// The addresses to try, in order (CONTROL C52). Empty until they are known.
    route: RefCell<Vec<String>>,
    /// The address of the latest attempt.
    dialed: RefCell<Option<String>>,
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
        Self {
            address,
            route: RefCell::default(),
            dialed: RefCell::default(),
            key,
            connector,
            was_encrypted: Cell::new(false),
            mode_accepted,
        }
    }

    async fn route(&self) -> io::Result<Vec<String>> {
        if self.route.borrow().is_empty() {
            let first = self.connector.next_route(self.address, Vec::new()).await?;
            // `rerouted` may have stored a newer one meanwhile.
            if self.route.borrow().is_empty() {
                self.route.replace(first);
            }
        }
        Ok(self.route.borrow().clone())
    }

    async fn dial_address(&self, address: &str, should_encrypt: bool) -> io::Result<TcpLink> {
        self.dialed.replace(Some(address.to_owned()));
        let address = self.connector.resolve(address).await?;
        if !should_encrypt {
            return connect_plaintext(address, self.key).await;
        }
        let (link, guard) = self.connector.connect_encrypted(address, self.key).await?;
        // Lets the PKI close the connection.
        Ok(link.with_guard(guard))
    }

    /// Tries each address that works. A refusal starts an eviction, so that of one network's firewall must not count.
    async fn dial_route(&self, should_encrypt: bool) -> Result<TcpLink, LinkError> {
        let route = self.route().await.map_err(|error| LinkError::from_connect(self.address, &error))?;
        let mut first_error = None;
        for address in route {
            match self.dial_address(&address, should_encrypt).await {
                Ok(link) => return Ok(link),
                Err(error) => first_error.get_or_insert(LinkError::from_connect(address, &error)),
            };
        }
        Err(first_error.expect("a route has an address"))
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
        let result = self.dial_route(should_encrypt).await;
        *self.mode_accepted.borrow_mut() = match &result {
            Ok(link) => link.has_received(),
            Err(_) => Rc::new(Cell::new(true)),
        };
        result
    }

    async fn rerouted(&self) {
        loop {
            let known = self.route.borrow().clone();
            let Ok(route) = self.connector.next_route(self.address, known).await else {
                // The node is stopping.
                return std::future::pending().await;
            };
            let has_moved = self.dialed.borrow().as_ref().is_some_and(|dialed| Some(dialed) != route.first());
            self.route.replace(route);
            if has_moved {
                return;
            }
        }
    }
}
