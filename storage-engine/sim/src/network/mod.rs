//! A simulated network with latency, one-way partitions and connection resets. A partition delays messages until it
//! heals, and a reset drops them.
//!
//! Bandwidth is unlimited unless an interface is given a [`Bandwidth`]. There can be a second [`Subnet`], on which each
//! machine has another address. A connection stays on the subnet of the address that was dialed. Partitions and packet
//! loss affect both subnets, and a failed [`Component`] only its own.

mod interface;
mod transfer;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{BLOCK_BYTES, Dial, Link, LinkError, PROGRESS_BYTES, World};

use self::interface::Interface;
use self::transfer::SendQueue;
use crate::buffer::{SimBuffer, SimData};
use crate::executor::{Simulation, TimerAction};
use crate::random::Random;
use crate::world::SimWorld;

pub use self::interface::{Bandwidth, Component, Subnet};

/// Maximum normal message latency in nanoseconds. One message in [`SLOW_ONE_IN`] takes up to 1000 times as long.
const LATENCY_NS: u64 = 50_000;
const SLOW_ONE_IN: u64 = 200;

/// Linux's minimum TCP retransmission timeout.
const RETRANSMISSION_NS: u64 = 200_000_000;

/// The bytes that framing and protocol headers add to a message.
const OVERHEAD_BYTES: u64 = 64;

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
    /// The subnets that exist.
    subnets: Cell<&'static [Subnet]>,
    failed: RefCell<BTreeSet<Component>>,
    /// Created on first use.
    interfaces: RefCell<BTreeMap<(Machine, Subnet), Rc<Interface>>>,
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

struct Message {
    head: Vec<u8>,
    data: Option<Vec<u8>>,
    /// Whether the message travels in packets, which the receiver counts as they arrive.
    is_in_packets: bool,
}

impl Message {
    fn bytes(&self) -> u64 {
        OVERHEAD_BYTES + (self.head.len() + self.data.as_ref().map_or(0, Vec::len)) as u64
    }
}

struct QueuedMessage {
    at_ns: u64,
    message: Message,
}

/// One endpoint of a connection, with its queues of messages.
struct Endpoint {
    machine: Machine,
    world: SimWorld,
    closed: Cell<bool>,
    inbox: RefCell<VecDeque<QueuedMessage>>,
    waker: RefCell<Option<Waker>>,
    received_bytes: Cell<u64>,
    /// The bytes that have arrived in packets since progress was last reported.
    unreported_bytes: Cell<u64>,
    interface: Rc<Interface>,
    /// Used only if the bandwidth is limited.
    send_queue: RefCell<SendQueue>,
    /// Notified when a waiting sender may be able to continue.
    has_space: Notify,
}

struct Connection {
    network: Weak<Inner>,
    subnet: Subnet,
    ends: [Endpoint; 2],
}

impl Connection {
    /// Hands a message from the endpoint `side` to its peer, which can receive it after the latency.
    fn deliver(&self, network: &Inner, side: usize, message: Message) {
        let sender = &self.ends[side];
        let receiver = &self.ends[1 - side];
        let mut inbox = receiver.inbox.borrow_mut();
        let earliest = inbox.back().map_or(0, |queued| queued.at_ns);
        let delay_ns = network.latency_ns() + network.retransmission_ns(sender.machine, receiver.machine);
        let at_ns = earliest.max(network.simulation.now_ns() + delay_ns);
        inbox.push_back(QueuedMessage { at_ns, message });
        drop(inbox);
        receiver.wake();
    }

    /// Lets everything that waits for this connection look at its state again.
    fn resume(self: &Rc<Self>, first_side: usize) {
        for side in [first_side, 1 - first_side] {
            self.transmit(side);
            self.ends[side].wake();
            self.ends[side].has_space.notify_all();
        }
    }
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
            subnets: Cell::new(&[Subnet::First]),
            failed: RefCell::default(),
            interfaces: RefCell::default(),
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

    /// Returns the bytes that the connections of `machine` have sent on `subnet` so far.
    pub fn sent_bytes(&self, machine: Machine, subnet: Subnet) -> u64 {
        self.0.interface(machine, subnet).sent_bytes.get()
    }

    /// Connects all machines to [`Subnet::Second`] too.
    pub fn add_second_subnet(&self) {
        self.0.subnets.set(&Subnet::ALL);
    }

    /// Returns the subnets that exist, in order of preference.
    pub fn subnets(&self) -> &'static [Subnet] {
        self.0.subnets.get()
    }

    /// Limits a machine's interface on `subnet` in both directions, or removes the limit.
    pub fn set_bandwidth(&self, machine: Machine, subnet: Subnet, bandwidth: Option<Bandwidth>) {
        self.0.simulation.note(format!("bandwidth of machine {machine} on {subnet:?}: {bandwidth:?}"));
        let interface = self.0.interface(machine, subnet);
        interface.egress.bandwidth.set(bandwidth);
        interface.ingress.bandwidth.set(bandwidth);
    }

    /// Makes a cable or a switch fail.
    pub fn cut(&self, component: Component) {
        self.0.simulation.note(format!("{component:?} failed"));
        self.0.failed.borrow_mut().insert(component);
    }

    /// Repairs a cable or a switch, and delivers the delayed messages.
    pub fn repair(&self, component: Component) {
        self.0.simulation.note(format!("{component:?} works again"));
        self.0.failed.borrow_mut().remove(&component);
        self.0.changed.notify_all();
        self.wake_all();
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

    /// Returns how long a small message that belongs to no [`SimLink`] waits in the queues of `subnet`.
    pub fn queue_delay(&self, subnet: Subnet, from: Machine, to: Machine) -> Duration {
        if from == to {
            return Duration::ZERO;
        }
        let now_ns = self.0.simulation.now_ns();
        let egress_ns = self.0.interface(from, subnet).egress.delay_ns(now_ns);
        let ingress_ns = self.0.interface(to, subnet).ingress.delay_ns(now_ns);
        Duration::from_nanos(egress_ns + ingress_ns)
    }

    /// Returns the first subnet on which traffic from `from` reaches `to`.
    pub fn route(&self, from: Machine, to: Machine) -> Option<Subnet> {
        self.subnets().iter().copied().find(|subnet| self.is_open_on(*subnet, from, to))
    }

    /// Returns whether traffic from `from` reaches `to` on any subnet.
    pub fn is_open(&self, from: Machine, to: Machine) -> bool {
        self.route(from, to).is_some()
    }

    /// Returns whether traffic from `from` reaches `to` on `subnet`.
    pub fn is_open_on(&self, subnet: Subnet, from: Machine, to: Machine) -> bool {
        self.0.is_open_on(subnet, from, to)
    }

    /// Removes all partitions, repairs all cables and switches, and delivers the delayed messages.
    pub fn heal(&self) {
        self.0.simulation.note("network healed");
        self.0.blocked.borrow_mut().clear();
        self.0.failed.borrow_mut().clear();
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
            connection.resume(0);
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

    /// Returns a machine's current address on `subnet`.
    pub fn address_on(&self, machine: Machine, subnet: Subnet) -> usize {
        subnet.first_address() + self.address(machine)
    }

    /// Returns a machine's current address on the first subnet.
    pub fn address(&self, machine: Machine) -> usize {
        self.0.addresses.borrow().get(&machine).copied().unwrap_or(machine)
    }

    /// Changes a machine's address on the first subnet, and with it that on the second.
    pub fn set_address(&self, machine: Machine, address: usize) {
        self.0.simulation.note(format!("machine {machine} moves to address {address}"));
        self.0.addresses.borrow_mut().insert(machine, address);
    }

    /// Returns the machine that currently has `address`, on either subnet.
    pub fn resolve(&self, address: usize) -> Option<Machine> {
        let address = address - Subnet::of(address).first_address();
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
    fn is_open_on(&self, subnet: Subnet, from: Machine, to: Machine) -> bool {
        let path = [Component::Cable(from, subnet), Component::Switch(subnet), Component::Cable(to, subnet)];
        let is_cut = from != to && path.iter().any(|component| self.failed.borrow().contains(component));
        !is_cut && !self.blocked.borrow().contains(&(from, to))
    }

    fn interface(&self, machine: Machine, subnet: Subnet) -> Rc<Interface> {
        Rc::clone(self.interfaces.borrow_mut().entry((machine, subnet)).or_default())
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
    fn has_progress(&self) -> bool {
        self.unreported_bytes.get() >= PROGRESS_BYTES as u64
    }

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
        let subnet = Subnet::of(self.to);
        let routes = [(self.from, to), (to, self.from)];
        while !routes.iter().all(|(from, to)| network.is_open_on(subnet, *from, *to)) {
            network.changed.notified().await;
        }
        let queued: Duration =
            routes.iter().map(|(from, to)| self.network.queue_delay(subnet, *from, *to)).sum();
        self.world.sleep(Duration::from_nanos(network.latency_ns()) + queued).await;
        let has_address = self.network.address_on(to, subnet) == self.to;
        let incoming = if has_address { network.listening.borrow().get(&to).cloned() } else { None };
        let incoming = incoming
            .ok_or_else(|| LinkError::Refused(format!("connection refused by machine {}", self.to)))?;
        let end = |machine, world: &SimWorld| Endpoint {
            machine,
            world: world.clone(),
            closed: Cell::new(false),
            inbox: RefCell::default(),
            waker: RefCell::default(),
            received_bytes: Cell::new(0),
            unreported_bytes: Cell::new(0),
            interface: network.interface(machine, subnet),
            send_queue: RefCell::default(),
            has_space: Notify::new(),
        };
        let ends = [end(self.from, &self.world), end(to, &incoming.world)];
        let connection = Rc::new(Connection { network: Rc::downgrade(network), subnet, ends });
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

    /// Returns the bytes that have been received so far, including those of a message that is still arriving.
    pub fn received_bytes(&self) -> u64 {
        self.local().received_bytes.get()
    }

    /// Returns whether this end is closed, or can see that the other is.
    fn is_closed(&self, network: &Inner) -> bool {
        let local = self.local();
        let remote = self.remote();
        local.closed.get()
            || (remote.closed.get()
                && network.is_open_on(self.connection.subnet, remote.machine, local.machine))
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
            && local.inbox.borrow().front().is_some_and(|queued| queued.message.data.is_some());
        if network.is_open_on(self.connection.subnet, remote.machine, local.machine) && !is_too_large {
            let due = local.inbox.borrow().front().map(|message| message.at_ns);
            match due {
                Some(at) if at <= network.simulation.now_ns() => {
                    let message = local.inbox.borrow_mut().pop_front();
                    if let Some(QueuedMessage { message, .. }) = message {
                        if !message.is_in_packets {
                            local.received_bytes.update(|bytes| bytes + message.bytes());
                        }
                        let Message { head, data, .. } = message;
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
                None if remote.closed.get() && remote.send_queue.borrow().is_empty() => {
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
        let connection = &self.connection;
        let Some(network) = connection.network.upgrade() else { return Ok(()) };
        while connection.is_send_queue_full(self.side) && !self.is_closed(&network) {
            local.has_space.notified().await;
        }
        if self.is_closed(&network) {
            return Err(LinkError::Failed("the connection is closed".to_owned()));
        }
        let is_in_packets =
            connection.send_queue_bytes_max(self.side).is_some() || !local.send_queue.borrow().is_empty();
        let message = Message { head: head.to_vec(), data: data.map(|data| data.to_vec()), is_in_packets };
        if is_in_packets {
            local.send_queue.borrow_mut().push(message);
            connection.transmit(self.side);
        } else {
            local.interface.sent_bytes.update(|bytes| bytes + message.bytes());
            connection.deliver(&network, self.side, message);
        }
        network.sent_messages.update(|count| count + 1);
        Ok(())
    }

    async fn receive(&self, header: &mut Vec<u8>) -> Result<Option<SimBuffer>, LinkError> {
        self.receive_with_progress(header, || {}).await
    }

    async fn receive_with_progress(
        &self,
        header: &mut Vec<u8>,
        on_progress: impl Fn(),
    ) -> Result<Option<SimBuffer>, LinkError> {
        poll_fn(|context| {
            if self.local().has_progress() {
                self.local().unreported_bytes.set(0);
                on_progress();
            }
            self.poll_receive(context, header)
        })
        .await
    }

    fn close(&self) {
        self.local().closed.set(true);
        self.connection.resume(self.side);
    }
}

impl Drop for SimLink {
    fn drop(&mut self) {
        self.close();
    }
}
