//! Target state shared by all cores: limits, controller IDs and connection counts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;

use ashlar_auth::WorkerPool;
use ashlar_nvme::Cntlid;
use ashlar_reactor::numa::NumaNode;
use ashlar_reactor::{CoreId, CoresHandle, Instant};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use crate::limits::{Limits, SHORTAGE_HOLD_DOWN};
use crate::target::authentication::AuthenticationCounts;
use crate::target::black_hole::BlackHoles;
use crate::target::metrics::CoreQueues;
use crate::target::refused_boots::RefusedBoots;
use crate::target::shares::ConnectionShortage;

/// The core that accepts connections.
pub(crate) const ACCEPT_CORE: CoreId = CoreId(0);

/// The state of one target that all threads can access.
pub(crate) struct TargetShared {
    /// Distinguishes targets within one process.
    pub(crate) id: u64,
    pub(crate) cores: CoresHandle,
    pub(crate) connection_counts: ConnectionCounts,
    pub(crate) started: Instant,
    pub(crate) limits: Limits,
    /// Runs key exchanges.
    pub(crate) workers: WorkerPool,
    pub(crate) authentication: AuthenticationCounts,
    /// Data cores never wait for this lock. They repeat their findings with the next sample.
    pub(crate) black_holes: Mutex<BlackHoles>,
    pub(crate) refused_boots: RefusedBoots,
    /// The last refusal for lack of connections. Data cores never wait for this lock either.
    shortage: Mutex<Option<(Instant, ConnectionShortage)>>,
    /// Range of controller IDs to allocate: start in the low 16 bits, exclusive end in the high 16 bits.
    cntlids: AtomicU32,
    /// Incremented after an association gains or loses an I/O queue.
    connection_generation: AtomicU64,
    /// The task that waits for the next generation.
    connection_watcher: AtomicWaker,
}

impl TargetShared {
    pub(crate) fn new(cores: CoresHandle, limits: Limits, workers: WorkerPool) -> Arc<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let connection_counts = ConnectionCounts::new(cores.count());
        Arc::new(Self {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            cores,
            connection_counts,
            started: ashlar_reactor::clock::read(),
            limits,
            workers,
            authentication: AuthenticationCounts::default(),
            black_holes: Mutex::default(),
            refused_boots: RefusedBoots::default(),
            shortage: Mutex::default(),
            connection_generation: AtomicU64::new(0),
            connection_watcher: AtomicWaker::new(),
            cntlids: AtomicU32::new(u32::from(Cntlid::RESERVED_FROM) << 16),
        })
    }

    /// Counts a connection that was refused for lack of connections, and remembers why.
    pub(crate) fn record_shortage(&self, now: Instant, shortage: ConnectionShortage) {
        self.connection_counts.refused.fetch_add(1, Ordering::Relaxed);
        if let Some(mut last) = self.shortage.try_lock() {
            *last = Some((now, shortage));
        }
    }

    pub(crate) fn recent_shortage(&self, now: Instant) -> Option<ConnectionShortage> {
        let (refused_at, shortage) = self.shortage.lock().clone()?;
        (now.since(refused_at) < SHORTAGE_HOLD_DOWN).then_some(shortage)
    }

    pub(crate) fn connection_generation(&self) -> u64 {
        self.connection_generation.load(Ordering::Acquire)
    }

    pub(crate) fn record_connection_change(&self) {
        self.connection_generation.fetch_add(1, Ordering::Release);
        self.connection_watcher.wake();
    }

    pub(crate) async fn wait_for_connection_change(&self, generation: u64) {
        poll_fn(|context| {
            self.connection_watcher.register(context.waker());
            if self.connection_generation() == generation { Poll::Pending } else { Poll::Ready(()) }
        })
        .await
    }

    /// Returns the range from which controller IDs are allocated.
    pub(crate) fn cntlids(&self) -> Range<u32> {
        let packed = self.cntlids.load(Ordering::Relaxed);
        (packed & 0xFFFF)..(packed >> 16)
    }

    pub(crate) fn set_cntlids(&self, ids: &Range<u16>) {
        let end = ids.end.min(Cntlid::RESERVED_FROM);
        self.cntlids.store(u32::from(end) << 16 | u32::from(ids.start), Ordering::Relaxed);
    }

    /// Returns the core that owns a controller, derived from its ID.
    pub(crate) fn owner_of(&self, cntlid: Cntlid) -> CoreId {
        let cores = u16::try_from(self.cores.count()).unwrap_or(u16::MAX).max(1);
        CoreId(cntlid.0 % cores)
    }

    /// Chooses the core for an admin queue whose network interface is on the node `nic`.
    pub(crate) fn assign_admin_core(&self, nic: Option<NumaNode>) -> CoreId {
        self.assign_core(QueueKind::Admin, &BTreeMap::new(), nic)
    }

    /// Chooses the core for an I/O queue. `weights` are the [`ashlar_backend::Backend::core_weights`] of its subsystem.
    pub(crate) fn assign_io_core(&self, weights: &BTreeMap<CoreId, usize>, nic: Option<NumaNode>) -> CoreId {
        self.assign_core(QueueKind::Io, weights, nic)
    }

    fn assign_core(
        &self,
        kind: QueueKind,
        weights: &BTreeMap<CoreId, usize>,
        nic: Option<NumaNode>,
    ) -> CoreId {
        let cost = |core: CoreId| {
            let weight = weights.get(&core).copied().unwrap_or(0);
            PlacementCost::new(weight, self.cores.lane_count(core), self.cores.numa_node(core), nic)
        };
        self.connection_counts.assign_core(kind, cost)
    }
}

/// Orders cores that have equally many queues. Lower is better, and earlier fields take precedence.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PlacementCost {
    /// Under a saturating load, the cores with lanes are the busiest, so spare cores take queues first.
    has_lanes: bool,
    /// The core's share of the queue's requests, which it would execute without a call to another core.
    weight: Reverse<usize>,
    lanes: usize,
    far_from_nic: bool,
}

impl PlacementCost {
    fn new(weight: usize, lanes: usize, node: Option<NumaNode>, nic: Option<NumaNode>) -> Self {
        Self {
            has_lanes: lanes > 0,
            weight: Reverse(weight),
            lanes,
            far_from_nic: nic.is_some() && node != nic,
        }
    }
}

/// Total and per-core connection counts. Updated only on connect and disconnect.
pub(crate) struct ConnectionCounts {
    io: Box<[AtomicUsize]>,
    admin: Box<[AtomicUsize]>,
    /// All connections, including those that have not completed Connect.
    pub(crate) connections: AtomicUsize,
    /// Connections refused because a limit was reached.
    pub(crate) refused: AtomicU64,
}

/// The type of queue that a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueKind {
    Io,
    Admin,
}

impl ConnectionCounts {
    fn new(cores: usize) -> Self {
        let zeroes = || (0..cores).map(|_| AtomicUsize::new(0)).collect();
        Self { io: zeroes(), admin: zeroes(), connections: AtomicUsize::new(0), refused: AtomicU64::new(0) }
    }

    pub(crate) fn io(&self, core: CoreId) -> Option<&AtomicUsize> {
        self.io.get(core.index())
    }

    pub(crate) fn admin(&self, core: CoreId) -> Option<&AtomicUsize> {
        self.admin.get(core.index())
    }

    /// Assigns a queue to the core with the fewest queues of its kind (NVME N14). Called only on the accepting core, so
    /// assignments never race. The count is decremented when the queue is removed.
    fn assign_core(&self, kind: QueueKind, cost: impl Fn(CoreId) -> PlacementCost) -> CoreId {
        let counts = match kind {
            QueueKind::Io => &self.io,
            QueueKind::Admin => &self.admin,
        };
        let fewest = counts
            .iter()
            .enumerate()
            .min_by_key(|(index, count)| (count.load(Ordering::Acquire), cost(CoreId(*index as u16))));
        let Some((index, count)) = fewest else { return ACCEPT_CORE };
        count.fetch_add(1, Ordering::AcqRel);
        CoreId(index as u16)
    }

    /// Assigns a queue to a core that was chosen earlier.
    pub(crate) fn assign_admin_to(&self, core: CoreId) {
        if let Some(count) = self.admin(core) {
            count.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Reverts an assignment after placement has failed.
    pub(crate) fn unassign(&self, kind: QueueKind, core: CoreId) {
        let count = match kind {
            QueueKind::Io => self.io(core),
            QueueKind::Admin => self.admin(core),
        };
        if let Some(count) = count {
            count.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Counts a new connection, or returns false if `limit` has been reached.
    pub(crate) fn admit(&self, limit: usize) -> bool {
        let before = self.connections.fetch_add(1, Ordering::AcqRel);
        if before >= limit {
            self.connections.fetch_sub(1, Ordering::AcqRel);
            return false;
        }
        true
    }

    pub(crate) fn per_core(&self) -> Vec<CoreQueues> {
        let load = |count: &AtomicUsize| count.load(Ordering::Acquire);
        let pairs = self.io.iter().zip(self.admin.iter());
        pairs.map(|(io, admin)| CoreQueues { io: load(io), admin: load(admin) }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_of_up_to_sixteen_hosts_are_spread_evenly() {
        for hosts in 1..=16 {
            let connection_counts = ConnectionCounts::new(3);
            for _ in 0..hosts * 4 {
                connection_counts.assign_core(QueueKind::Io, |_| PlacementCost::default());
                let counts = connection_counts.per_core();
                let most = counts.iter().map(|core| core.io).max().expect("there are cores");
                let fewest = counts.iter().map(|core| core.io).min().expect("there are cores");
                assert!(most - fewest <= 1, "{counts:?}");
            }
        }
    }

    #[test]
    fn queues_prefer_cores_without_lanes_and_then_the_socket_of_the_nic() {
        // Four sockets with two cores each. The even cores run a lane.
        let cost = |CoreId(core)| {
            PlacementCost::new(0, usize::from(core % 2 == 0), Some(NumaNode(core / 2)), Some(NumaNode(2)))
        };
        let counts = ConnectionCounts::new(8);
        for expected in [5, 1, 3, 7, 4, 0, 2, 6, 5] {
            assert_eq!(counts.assign_core(QueueKind::Io, cost), CoreId(expected));
        }
    }

    #[test]
    fn queues_prefer_spare_cores_and_then_those_that_execute_their_requests() {
        // Core 3 has the largest share, and core 2 the rest. All but core 0 run a lane.
        let cost = |core: CoreId| {
            let weight = [0, 0, 1, 3][core.index()];
            PlacementCost::new(weight, core.index().min(1), None, None)
        };
        let counts = ConnectionCounts::new(4);
        for expected in [0, 3, 2, 1, 0] {
            assert_eq!(counts.assign_core(QueueKind::Io, cost), CoreId(expected));
        }
    }

    #[test]
    fn unassigned_core_is_chosen_next() {
        let connection_counts = ConnectionCounts::new(2);
        assert_eq!(connection_counts.assign_core(QueueKind::Admin, |_| PlacementCost::default()), CoreId(0));
        assert_eq!(connection_counts.assign_core(QueueKind::Admin, |_| PlacementCost::default()), CoreId(1));
        connection_counts.unassign(QueueKind::Admin, CoreId(1));
        assert_eq!(connection_counts.assign_core(QueueKind::Admin, |_| PlacementCost::default()), CoreId(1));
    }
}
