//! The network interfaces of machines, and the subnets that they connect to.

use std::cell::Cell;

use super::Machine;

/// The distance between a machine's addresses on the two subnets. Both fit into a port number.
const SUBNET_STRIDE: usize = 30_000;

/// One of two independent networks, each with its own switch and cables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subnet {
    First,
    /// Exists after [`super::Network::add_second_subnet`].
    Second,
}

impl Subnet {
    /// In order of preference.
    pub const ALL: [Self; 2] = [Self::First, Self::Second];

    /// Returns the subnet to which `address` belongs.
    pub fn of(address: usize) -> Self {
        if address < SUBNET_STRIDE { Self::First } else { Self::Second }
    }

    pub(super) fn first_address(self) -> usize {
        self as usize * SUBNET_STRIDE
    }
}

/// A part of a subnet that can fail. Traffic through it then stalls without an error, in both directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    Cable(Machine, Subnet),
    Switch(Subnet),
}

/// The limits of an interface, in each direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bandwidth {
    /// At least 1.
    pub bytes_per_second: u64,
    /// The queue that all connections share. Each connection may use at least two packets of it.
    pub queue_bytes: u64,
    /// Sending on a connection waits while this many of its bytes have not arrived.
    pub send_queue_bytes: u64,
}

impl Bandwidth {
    /// Returns a rate with a shared queue of 50 ms and send queues of 256 KiB.
    pub const fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, queue_bytes: bytes_per_second / 20, send_queue_bytes: 256 << 10 }
    }
}

/// One direction of an interface. Packets pass in the order of their arrival.
#[derive(Default)]
pub(super) struct PacketQueue {
    /// `None` if packets take no time.
    pub(super) bandwidth: Cell<Option<Bandwidth>>,
    /// The number of connections that have bytes to send through this queue.
    pub(super) senders: Cell<u64>,
    /// When the last queued packet will have passed.
    idle_at_ns: Cell<u64>,
}

impl PacketQueue {
    /// Queues a packet, and returns the nanoseconds until it has passed.
    pub(super) fn push(&self, now_ns: u64, bytes: u64) -> u64 {
        let transmission_ns =
            self.bandwidth.get().map_or(0, |bandwidth| bytes * 1_000_000_000 / bandwidth.bytes_per_second);
        let delay_ns = self.delay_ns(now_ns) + transmission_ns;
        self.idle_at_ns.set(now_ns + delay_ns);
        delay_ns
    }

    /// Returns the time that the queued packets need.
    pub(super) fn delay_ns(&self, now_ns: u64) -> u64 {
        self.idle_at_ns.get().saturating_sub(now_ns)
    }

    /// Returns the bytes that one connection may have in the queue. `None` if there is no limit.
    pub(super) fn share_bytes(&self) -> Option<u64> {
        Some(self.bandwidth.get()?.queue_bytes / self.senders.get().max(1))
    }
}

/// A machine's port on one subnet.
#[derive(Default)]
pub(super) struct Interface {
    pub(super) egress: PacketQueue,
    pub(super) ingress: PacketQueue,
    pub(super) sent_bytes: Cell<u64>,
}
