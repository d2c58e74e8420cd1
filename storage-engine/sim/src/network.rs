//! A simulated network with latency, one-way partitions and connection resets. A partition delays messages until it
//! heals, and a reset drops them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{BLOCK_BYTES, Dial, Link, LinkError, World};

use crate::buffer::{SimBuffer, SimData};
use crate::executor::{Simulation, TimerAction};
use crate::random::Random;
use crate::world::SimWorld;

/// Maximum normal message latency in nanoseconds. One message in [`SLOW_ONE_IN`] takes up to 1000 times as long.
const LATENCY_NS: u64 = 50_000;
const SLOW_ONE_IN: u64 = 200;

/// Linux's minimum TCP retransmission timeout.
const RETRANSMISSION_NS: u64 = 200_000_000;

/// Index of a machine on the network.
pub type Machine = usize;

/// A shared handle to the simulated network.
#[derive(Clone)]
pub struct Network(Rc<Inner>);

struct Inner {
    simulation: Simulation,
    random: RefCell<Random>,
    /// Blocked routes as (source, destination).
    blocked: RefCell<BTreeSet<(Machine, Machine)>>,
    /// The percentage of messages that need a retransmission, by route.
    loss: RefCell<BTreeMap<(Machine, Machine), u64>>,
    /// Routes that deliver no message with a payload.
    payload_loss: RefCell<BTreeSet<(Machine, Machine)>>,
    /// The addresses of machines that have moved. Any other machine's address is its index.
    addresses: RefCell<BTreeMap<Machine, usize>>,
    listening: RefCell<BTreeMap<Machine, Rc<Incoming>>>,
    connections: RefCell<Vec<Weak<Connection>>>,
    /// Notified when a partition heals or a listener starts.
    changed: Notify,
    sent_messages: Cell<u64>,
}

struct Incoming {
    world: SimWorld,
    links: RefCell<VecDeque<SimLink>>,
    arrived: Notify,
}

struct QueuedMessage {
    at_ns: u64,
    head: Vec<u8>,
    data: Option<Vec<u8>>,
}

/// One endpoint of a connection, with its queue of incoming messages.
struct Endpoint {
    machine: Machine,
    world: SimWorld,
    closed: Cell<bool>,
    inbox: RefCell<VecDeque<QueuedMessage>>,
    waker: RefCell<Option<Waker>>,
}

struct Connection {
    network: Weak<Inner>,
    ends: [Endpoint; 2],
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Network({} routes blocked)", self.0.blocked.borrow().len())
    }
}

impl Network {
    /// Creates a fully connected network.
    pub fn new(simulation: &Simulation) -> Self {
        Self(Rc::new(Inner {
            simulation: simulation.clone(),
            random: RefCell::new(simulation.random()),
            blocked: RefCell::default(),
            loss: RefCell::default(),
            payload_loss: RefCell::default(),
            addresses: RefCell::default(),
            listening: RefCell::default(),
            connections: RefCell::default(),
            changed: Notify::new(),
            sent_messages: Cell::new(0),
        }))
    }

    /// Returns the number of messages sent on all connections so far.
    pub fn sent_messages(&self) -> u64 {
        self.0.sent_messages.get()
    }

    /// Blocks traffic from `from` to `to`.
    pub fn partition(&self, from: Machine, to: Machine) {
        self.0.simulation.note(format!("blocked traffic from machine {from} to {to}"));
        self.0.blocked.borrow_mut().insert((from, to));
    }

    /// Unblocks traffic from `from` to `to` and delivers the delayed messages.
    pub fn reconnect(&self, from: Machine, to: Machine) {
        self.0.simulation.note(format!("unblocked traffic from machine {from} to {to}"));
        self.0.blocked.borrow_mut().remove(&(from, to));
        self.0.changed.notify_all();
        self.wake_all();
    }

    /// Makes `percent` of the messages from `from` to `to` wait for a retransmission.
    pub fn set_loss(&self, from: Machine, to: Machine, percent: u64) {
        self.0.simulation.note(format!("{percent}% loss from machine {from} to {to}"));
        self.0.loss.borrow_mut().insert((from, to), percent);
    }

    /// Starts or ends an MTU mismatch: a message with a payload from `from` to `to` blocks its connection.
    pub fn set_payload_loss(&self, from: Machine, to: Machine, is_active: bool) {
        self.0.simulation.note(format!("payload loss from machine {from} to {to}: {is_active}"));
        if is_active {
            self.0.payload_loss.borrow_mut().insert((from, to));
        } else {
            self.0.payload_loss.borrow_mut().remove(&(from, to));
            self.wake_all();
        }
    }

    /// Draws the delay that packet loss adds to one message.
    pub fn retransmission_delay(&self, from: Machine, to: Machine) -> Duration {
        Duration::from_nanos(self.0.retransmission_ns(from, to))
    }

    /// Returns whether traffic from `from` reaches `to`.
    pub fn is_open(&self, from: Machine, to: Machine) -> bool {
        self.0.is_open(from, to)
    }

    /// Removes all partitions and delivers the delayed messages.
    pub fn heal(&self) {
        self.0.simulation.note("network healed");
        self.0.blocked.borrow_mut().clear();
        self.0.changed.notify_all();
        self.wake_all();
    }

    /// Resets a random subset of connections, dropping their undelivered messages.
    pub fn reset_random_connections(&self) {
        self.0.simulation.note("resetting random connections");
        self.reset_connections(|| self.0.random.borrow_mut().coin());
    }

    /// Resets each connection for which `select` returns true.
    pub fn reset_connections(&self, select: impl Fn() -> bool) {
        self.for_each_connection(|connection| {
            if select() {
                for end in &connection.ends {
                    end.closed.set(true);
                }
            }
        });
    }

    /// Closes the listeners and connections of processes that have exited.
    pub fn process_ended(&self) {
        self.0.listening.borrow_mut().retain(|_, incoming| incoming.world.is_alive());
        self.for_each_connection(|connection| {
            for end in &connection.ends {
                if !end.world.is_alive() {
                    end.closed.set(true);
                }
            }
        });
    }

    fn wake_all(&self) {
        self.for_each_connection(|_| {});
    }

    /// Calls `visit` on each live connection and wakes both endpoints.
    fn for_each_connection(&self, visit: impl Fn(&Connection)) {
        let connections = self.0.connections.borrow().clone();
        for connection in connections.iter().filter_map(Weak::upgrade) {
            visit(&connection);
            connection.ends.iter().for_each(Endpoint::wake);
        }
        self.0.connections.borrow_mut().retain(|connection| connection.strong_count() > 0);
    }

    /// Starts accepting connections to `machine` in the process of `world`.
    pub fn listen(&self, machine: Machine, world: &SimWorld) -> Listener {
        let incoming = Incoming { world: world.clone(), links: RefCell::default(), arrived: Notify::new() };
        let incoming = Rc::new(incoming);
        self.0.listening.borrow_mut().insert(machine, Rc::clone(&incoming));
        self.0.changed.notify_all();
        Listener(incoming)
    }

    /// Returns a machine's current address.
    pub fn address(&self, machine: Machine) -> usize {
        self.0.addresses.borrow().get(&machine).copied().unwrap_or(machine)
    }

    /// Changes a machine's address.
    pub fn set_address(&self, machine: Machine, address: usize) {
        self.0.simulation.note(format!("machine {machine} moves to address {address}"));
        self.0.addresses.borrow_mut().insert(machine, address);
    }

    /// Returns the machine that currently has `address`.
    pub fn resolve(&self, address: usize) -> Option<Machine> {
        self.0
            .addresses
            .borrow()
            .keys()
            .copied()
            .chain([address])
            .find(|machine| self.address(*machine) == address)
    }

    /// Returns a dialer that connects a process on machine `from` to address `to`.
    pub fn dialer(&self, from: Machine, world: &SimWorld, to: Machine) -> SimDial {
        SimDial { network: self.clone(), from, world: world.clone(), to }
    }
}

impl Inner {
    fn is_open(&self, from: Machine, to: Machine) -> bool {
        !self.blocked.borrow().contains(&(from, to))
    }

    fn retransmission_ns(&self, from: Machine, to: Machine) -> u64 {
        let percent = self.loss.borrow().get(&(from, to)).copied();
        let is_lost = percent.is_some_and(|percent| self.random.borrow_mut().below(100) < percent);
        if is_lost { RETRANSMISSION_NS } else { 0 }
    }

    fn latency_ns(&self) -> u64 {
        let mut random = self.random.borrow_mut();
        let max_ns = if random.one_in(SLOW_ONE_IN) && self.simulation.has_latency_spikes() {
            LATENCY_NS * 1000
        } else {
            LATENCY_NS
        };
        random.between(1_000, max_ns)
    }
}

impl Endpoint {
    fn wake(&self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// A listening socket.
pub struct Listener(Rc<Incoming>);

impl Listener {
    /// Waits for the next connection.
    pub async fn accept(&self) -> SimLink {
        loop {
            let link = self.0.links.borrow_mut().pop_front();
            if let Some(link) = link {
                return link;
            }
            self.0.arrived.notified().await;
        }
    }
}

/// See [`Network::dialer`].
pub struct SimDial {
    network: Network,
    from: Machine,
    world: SimWorld,
    to: Machine,
}

impl Dial for SimDial {
    type Buffer = SimBuffer;
    type Link = SimLink;

    async fn dial(&self) -> Result<SimLink, LinkError> {
        let to = self
            .network
            .resolve(self.to)
            .ok_or_else(|| LinkError::Failed(format!("no route to address {}", self.to)))?;
        let network = &self.network.0;
        let routes = [(self.from, to), (to, self.from)];
        while !routes.iter().all(|(from, to)| network.is_open(*from, *to)) {
            network.changed.notified().await;
        }
        self.world.sleep(Duration::from_nanos(network.latency_ns())).await;
        let has_address = self.network.address(to) == self.to;
        let incoming = if has_address { network.listening.borrow().get(&to).cloned() } else { None };
        let incoming = incoming
            .ok_or_else(|| LinkError::Refused(format!("connection refused by machine {}", self.to)))?;
        let end = |machine, world: &SimWorld| Endpoint {
            machine,
            world: world.clone(),
            closed: Cell::new(false),
            inbox: RefCell::default(),
            waker: RefCell::default(),
        };
        let ends = [end(self.from, &self.world), end(to, &incoming.world)];
        let connection = Rc::new(Connection { network: Rc::downgrade(network), ends });
        network.connections.borrow_mut().push(Rc::downgrade(&connection));
        incoming.links.borrow_mut().push_back(SimLink { connection: Rc::clone(&connection), side: 1 });
        incoming.arrived.notify_one();
        Ok(SimLink { connection, side: 0 })
    }
}

/// One end of a connection.
pub struct SimLink {
    connection: Rc<Connection>,
    /// Index into the connection's `ends`: 0 for the dialer, 1 for the listener.
    side: usize,
}

impl fmt::Debug for SimLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimLink({} to {})", self.local().machine, self.remote().machine)
    }
}

impl SimLink {
    fn local(&self) -> &Endpoint {
        &self.connection.ends[self.side]
    }

    fn remote(&self) -> &Endpoint {
        &self.connection.ends[1 - self.side]
    }

    fn poll_receive(
        &self,
        context: &Context<'_>,
        header: &mut Vec<u8>,
    ) -> Poll<Result<Option<SimBuffer>, LinkError>> {
        let local = self.local();
        let remote = self.remote();
        let Some(network) = self.connection.network.upgrade() else { return Poll::Pending };
        if local.closed.get() {
            return Poll::Ready(Err(LinkError::Failed("the connection is closed".to_owned())));
        }
        let is_too_large = network.payload_loss.borrow().contains(&(remote.machine, local.machine))
            && local.inbox.borrow().front().is_some_and(|message| message.data.is_some());
        if network.is_open(remote.machine, local.machine) && !is_too_large {
            let due = local.inbox.borrow().front().map(|message| message.at_ns);
            match due {
                Some(at) if at <= network.simulation.now_ns() => {
                    let message = local.inbox.borrow_mut().pop_front();
                    if let Some(QueuedMessage { head, data, .. }) = message {
                        let data = data.map(|bytes| {
                            let mut buffer = local.world.spare_buffer(bytes.len() / BLOCK_BYTES);
                            buffer.copy_from_slice(&bytes);
                            buffer
                        });
                        *header = head;
                        return Poll::Ready(Ok(data));
                    }
                }
                Some(at) => {
                    network.simulation.schedule(at, TimerAction::Wake(context.waker().clone()));
                }
                None if remote.closed.get() => {
                    return Poll::Ready(Err(LinkError::Failed("connection closed by peer".to_owned())));
                }
                None => {}
            }
        }
        *local.waker.borrow_mut() = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Link for SimLink {
    type Buffer = SimBuffer;

    async fn send(&self, head: &[u8], data: Option<SimData>) -> Result<(), LinkError> {
        let local = self.local();
        let remote = self.remote();
        let Some(network) = self.connection.network.upgrade() else { return Ok(()) };
        let sees_remote_close = remote.closed.get() && network.is_open(remote.machine, local.machine);
        if local.closed.get() || sees_remote_close {
            return Err(LinkError::Failed("the connection is closed".to_owned()));
        }
        let mut inbox = remote.inbox.borrow_mut();
        let earliest = inbox.back().map_or(0, |message| message.at_ns);
        let delay_ns = network.latency_ns() + network.retransmission_ns(local.machine, remote.machine);
        let at_ns = earliest.max(network.simulation.now_ns() + delay_ns);
        inbox.push_back(QueuedMessage { at_ns, head: head.to_vec(), data: data.map(|data| data.to_vec()) });
        drop(inbox);
        network.sent_messages.update(|count| count + 1);
        remote.wake();
        Ok(())
    }

    async fn receive(&self, header: &mut Vec<u8>) -> Result<Option<SimBuffer>, LinkError> {
        poll_fn(|context| self.poll_receive(context, header)).await
    }

    fn close(&self) {
        self.local().closed.set(true);
        self.local().wake();
        self.remote().wake();
    }
}

impl Drop for SimLink {
    fn drop(&mut self) {
        self.close();
    }
}
