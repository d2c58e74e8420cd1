//! Selects the replica that serves a read: the nearest one, unless its queue is much longer than another's.
//!
//! Queue lengths are counted per core and device, over all shards and volumes. Counts per shard would be almost always
//! zero on a large volume, and counts shared between cores would contend.
//!
//! The devices of another node are not known. Its reads are counted separately for each local device that they relieve,
//! so that a node with eight devices is not given the share of one.
//!
//! A remote read costs about three times the CPU time of a local one, so a long local queue is no reason by itself: if
//! the CPU is the limit, it would only grow. The *network penalty*, by which the local queue must be longer, therefore
//! follows the latencies. It falls while local reads take more than twice as long as remote ones, and rises otherwise.
//! It does not apply to a volume whose host runs on this node, where a local read needs no network at all.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{Instance, Instant};
use ashlar_store::format::DeviceId;

use crate::member::Member;
use crate::peer::Location;

/// Number of additional queued reads that are preferred to a call to another core.
const CROSS_CORE_PENALTY: u32 = 1;

/// Lowest network penalty. The concurrent slices of one large command stay local.
const NETWORK_PENALTY_MIN: u32 = 4;

/// Highest network penalty, which is more reads than the hosts of one core can have outstanding.
const NETWORK_PENALTY_MAX: u32 = 1 << 16;

/// Penalty of a replica that is on record as slow, which exceeds every other cost.
const SLOW_PENALTY: u32 = 4 * NETWORK_PENALTY_MAX;

/// Interval at which the network penalty is adjusted.
const WINDOW: Duration = Duration::from_millis(100);

/// The latency that is assumed for remote reads until they are measured.
const REMOTE_LATENCY: Duration = Duration::from_micros(500);

/// In a window without remote reads, their last latency is reduced by this fraction, so that they are tried again.
const AGING: f64 = 0.02;

/// Whether other nodes relieve a busy local replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadPolicy {
    /// They do while they are much faster.
    #[default]
    Balanced,
    /// They serve only the reads of a local replica that is out of sync, damaged or on record as slow (CONTROL C72).
    Local,
}

/// The total latency and the number of some reads.
#[derive(Debug, Clone, Copy, Default)]
struct Latencies {
    total_ns: u64,
    count: u64,
}

impl Latencies {
    fn mean(self) -> Option<Duration> {
        self.total_ns.checked_div(self.count).map(Duration::from_nanos)
    }
}

/// Decides how many of a local device's reads go to other nodes.
#[derive(Debug)]
struct Offload {
    penalty: u32,
    remote_latency: Duration,
    window_end: Instant,
    /// The longest local queue in this window.
    peak: u32,
    local: Latencies,
    remote: Latencies,
}

impl Default for Offload {
    fn default() -> Self {
        Self {
            penalty: NETWORK_PENALTY_MAX,
            remote_latency: REMOTE_LATENCY,
            window_end: Instant::default(),
            peak: 0,
            local: Latencies::default(),
            remote: Latencies::default(),
        }
    }
}

impl Offload {
    #[cold]
    fn end_window(&mut self, now: Instant) {
        let aged = || self.remote_latency.mul_f64(1.0 - AGING).max(REMOTE_LATENCY);
        let remote_latency = self.remote.mean().unwrap_or_else(aged);
        // A device that has completed nothing is slower than any other.
        let is_slower = self.local.mean().is_none_or(|local| local > 2 * remote_latency);
        let penalty = if is_slower { self.penalty.min(self.peak) / 2 } else { self.penalty * 2 };
        let penalty = penalty.clamp(NETWORK_PENALTY_MIN, NETWORK_PENALTY_MAX);
        *self = Self { penalty, remote_latency, window_end: now + WINDOW, ..Self::default() };
    }
}

/// The reads that one core has in flight on a device or node.
#[derive(Debug, Default)]
pub(crate) struct ReadQueue {
    reads: Cell<u32>,
    /// Used only in the queue of a local device.
    offload: RefCell<Offload>,
    /// For another node, the queue of the local device that it relieves, if there is one.
    relieved: Option<Rc<ReadQueue>>,
}

/// Counts a read as in flight until dropped.
pub(crate) struct ReadGuard(Rc<ReadQueue>);

impl ReadGuard {
    /// Records the latency of a host's read.
    #[inline]
    pub(crate) fn record(&self, started: Instant, now: Instant) {
        let local = self.0.relieved.as_ref().unwrap_or(&self.0);
        let offload = &mut *local.offload.borrow_mut();
        let latencies = if self.0.relieved.is_some() { &mut offload.remote } else { &mut offload.local };
        latencies.total_ns += now.as_ns().saturating_sub(started.as_ns());
        latencies.count += 1;
        debug_assert!(self.0.reads.get() > 0, "a read counts in its queue until its guard is dropped");
        offload.peak = offload.peak.max(local.reads.get());
        if now >= offload.window_end {
            offload.end_window(now);
        }
    }
}

impl Drop for ReadGuard {
    #[inline]
    fn drop(&mut self) {
        self.0.reads.update(|reads| reads - 1);
    }
}

/// What a queue counts the reads of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum QueueKey {
    Local(DeviceId),
    /// A process on another node, and the local device that it relieves if the shard has one.
    Remote {
        instance: Instance,
        relieved: Option<DeviceId>,
    },
}

/// The cost of another read from a member, in queued reads. Of two equal totals, the nearer member is cheaper.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadCost {
    total: u32,
    distance_penalty: u32,
}

/// All read queues of a core.
#[derive(Debug, Default)]
pub(crate) struct ReadQueues(RefCell<BTreeMap<QueueKey, Weak<ReadQueue>>>);

impl ReadQueues {
    /// Assigns a queue to each member of a shard.
    pub(crate) fn assign<P>(&self, members: &[Rc<Member<P>>]) {
        let relieved = match members.iter().map(|member| member.location).min() {
            Some(Location::Core { device } | Location::Node { device }) => Some(device),
            Some(Location::Remote { .. }) | None => None,
        };
        for member in members {
            let key = match member.location {
                Location::Core { device } | Location::Node { device } => QueueKey::Local(device),
                Location::Remote { instance } => QueueKey::Remote { instance, relieved },
            };
            member.read_queue.replace(self.queue(key));
        }
    }

    fn queue(&self, key: QueueKey) -> Rc<ReadQueue> {
        if let Some(queue) = self.0.borrow().get(&key).and_then(Weak::upgrade) {
            return queue;
        }
        let relieved = match key {
            QueueKey::Remote { relieved: Some(device), .. } => Some(self.queue(QueueKey::Local(device))),
            QueueKey::Remote { relieved: None, .. } | QueueKey::Local(_) => None,
        };
        let queue = Rc::new(ReadQueue { relieved, ..ReadQueue::default() });
        let mut queues = self.0.borrow_mut();
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.insert(key, Rc::downgrade(&queue));
        queue
    }
}

impl<P> Member<P> {
    pub(crate) fn read_cost(&self, policy: ReadPolicy) -> ReadCost {
        let queue = self.read_queue.borrow();
        let penalty = match self.location {
            Location::Core { .. } => 0,
            Location::Node { .. } => CROSS_CORE_PENALTY,
            Location::Remote { .. } if policy == ReadPolicy::Local => NETWORK_PENALTY_MAX,
            Location::Remote { .. } => {
                CROSS_CORE_PENALTY + queue.relieved.as_ref().map_or(0, |local| local.offload.borrow().penalty)
            }
        };
        let slowness = u32::from(self.is_slow.get()) * SLOW_PENALTY;
        ReadCost { total: queue.reads.get() + penalty + slowness, distance_penalty: penalty }
    }

    /// Counts a read as in flight until the guard is dropped.
    pub(crate) fn track_read(&self) -> ReadGuard {
        let queue = Rc::clone(&self.read_queue.borrow());
        queue.reads.update(|reads| reads + 1);
        ReadGuard(queue)
    }
}
