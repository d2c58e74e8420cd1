//! Connections between data cores of different nodes, on the port at which nodes reach each other. Each begins with a
//! greeting that says for which core it is.

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use ashlar_control_server::ControlPlane;
use ashlar_control_server::links::{self, Data};
use ashlar_io::{Broken, Dial};
use ashlar_reactor::IoBuf;
use ashlar_reactor::net::{Gather, Stream, StreamOptions};
use ashlar_reactor::world::TcpLink;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A core of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CoreAddress {
    /// Where other nodes reach it.
    pub(super) address: SocketAddr,
    /// Which of its cores.
    pub(super) core: u16,
}

/// Who agrees with other nodes on keys: that takes longer than a data core has.
#[derive(Debug, Clone)]
pub(super) struct Wires {
    plane: Weak<ControlPlane>,
    runtime: Handle,
    data: Data,
}

impl Wires {
    /// Of the runtime that this is called in.
    pub(super) fn new(plane: &Arc<ControlPlane>, data: Data) -> Self {
        Self { plane: Arc::downgrade(plane), runtime: Handle::current(), data }
    }

    async fn sealed(&self, CoreAddress { address, core }: CoreAddress) -> io::Result<TcpLink> {
        let plane = self.plane.upgrade().ok_or(ErrorKind::NotConnected)?;
        let (tell, told) = oneshot::channel();
        // If the core has stopped, nobody wants the connection any more.
        self.runtime.spawn(async move { drop(tell.send(links::connect(&plane, address, core).await)) });
        let (stream, keys) = told.await.map_err(io::Error::other)??;
        let stream = Stream::from_fd(OwnedFd::from(stream));
        stream.set_options(StreamOptions::default())?;
        TcpLink::sealed(stream, &keys).map_err(io::Error::other)
    }
}

async fn open(CoreAddress { address, core }: CoreAddress) -> io::Result<TcpLink> {
    let stream = Stream::connect(&address, StreamOptions::default()).await?;
    let greeting = links::greeting(core);
    let mut gather = Box::new(Gather::new());
    if let Some(space) = gather.header(greeting.len()) {
        space.copy_from_slice(&greeting);
    }
    while !gather.is_empty() {
        let (sent, back) = stream.send(gather).await;
        gather = back;
        sent?;
    }
    Ok(TcpLink::new(stream))
}

/// Dials a data core of another node. The connection is encrypted unless both nodes allow plaintext.
#[derive(Debug)]
pub(in crate::volumes) struct CoreDial {
    to: CoreAddress,
    wires: Wires,
    /// The last connection was sealed.
    is_sealed: Cell<bool>,
    /// False if the last connection was established but never delivered a message.
    was_good: RefCell<Rc<Cell<bool>>>,
}

impl CoreDial {
    pub(super) fn new(to: CoreAddress, wires: Wires) -> Self {
        let was_good = RefCell::new(Rc::new(Cell::new(true)));
        Self { to, wires, is_sealed: Cell::new(false), was_good }
    }

    /// Whether the next connection is to be sealed.
    fn seals(&self) -> bool {
        let plaintext_was_rejected = !self.is_sealed.get() && !self.was_good.borrow().get();
        self.wires.data == Data::Sealed || plaintext_was_rejected
    }
}

impl Dial for CoreDial {
    type Buffer = IoBuf;
    type Link = TcpLink;

    async fn dial(&self) -> Result<TcpLink, Broken> {
        let seals = self.seals();
        self.is_sealed.set(seals);
        let made = if seals { self.wires.sealed(self.to).await } else { open(self.to).await };
        *self.was_good.borrow_mut() = match &made {
            Ok(link) => link.is_heard(),
            Err(_) => Rc::new(Cell::new(true)),
        };
        made.map_err(|error| Broken(format!("{}: {error}", self.to.address)))
    }
}
