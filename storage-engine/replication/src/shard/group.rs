//! State that shards share, so that timers, lock memory and flushes scale with the I/O in flight rather than with the
//! size of the volume.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use ashlar_io::World;
use ashlar_io::sync::{FifoMutex, Notify};
use ashlar_store::qos::TokenBucket;

use super::parts::flush_batch::FlushBatch;
use super::parts::watchdog_clock::WatchdogClock;
use super::parts::write_delays::WriteDelays;
use super::request::RequestPool;
use super::state::ShardState;
use crate::allocation::AllocationCounter;
use crate::dirty::DirtySet;
use crate::history::HistoryState;
use crate::membership::ReplicaId;
use crate::range_lock::RangeLockTable;
use crate::read_balance::{ReadPolicy, ReadQueues};
use crate::slots::GroupSlot;
use crate::standing::Absence;
use crate::status::Counters;

/// Maximum number of runs that the resyncs of one core compare or copy at a time. Each holds a 128 KiB buffer.
const RESYNC_RUNS_MAX: u32 = 64;

/// Counts the runs that resyncs have in flight.
#[derive(Default)]
pub(crate) struct ResyncSlots {
    used: Cell<u32>,
    queue: FifoMutex,
    released: Notify,
}

/// Releases its slot on drop.
pub(crate) struct ResyncSlot<'a>(&'a ResyncSlots);

impl ResyncSlots {
    /// Waits for a slot. The caller must hold no range lock.
    pub(crate) async fn acquire(&self) -> ResyncSlot<'_> {
        // The task that releases a slot wants the next at once, and must not overtake those that wait.
        let _turn = self.queue.lock().await;
        while self.used.get() >= RESYNC_RUNS_MAX {
            self.released.notified().await;
        }
        self.used.update(|used| used + 1);
        ResyncSlot(self)
    }
}

impl Drop for ResyncSlot<'_> {
    fn drop(&mut self) {
        debug_assert!(
            (1..=RESYNC_RUNS_MAX).contains(&self.0.used.get()),
            "slots in use stay within the limit"
        );
        self.0.used.update(|used| used - 1);
        self.0.released.notify_all();
    }
}

/// Request memory and read queue lengths, shared by all volumes on one core.
pub struct CoreResources<W: World, P> {
    pub(super) requests: RequestPool<W, P>,
    pub(super) read_queues: ReadQueues,
    pub(crate) resync_slots: ResyncSlots,
}

impl<W: World, P> Default for CoreResources<W, P> {
    fn default() -> Self {
        Self {
            requests: RequestPool::new(),
            read_queues: ReadQueues::default(),
            resync_slots: ResyncSlots::default(),
        }
    }
}

/// The state shared by the shards that one core owns in a volume. Each shard has a *slot* in the group.
pub(crate) struct ShardGroup<W: World, P> {
    pub(crate) world: W,
    pub(crate) core: Rc<CoreResources<W, P>>,
    pub(super) shards: RefCell<Vec<Weak<ShardState<W, P>>>>,
    pub(super) locks: Rc<RangeLockTable>,
    pub(crate) history: HistoryState,
    /// The configured resync rate in bytes per second.
    pub(crate) resync_limit: RefCell<Option<TokenBucket>>,
    pub(crate) resync_limit_changed: Notify,
    pub(crate) read_policy: Cell<ReadPolicy>,
    pub(crate) absences: RefCell<BTreeMap<ReplicaId, Absence>>,
    /// Whether this primary has started to flatten the volume, which writes to its oldest snapshot.
    pub(crate) is_flattening: Cell<bool>,
    /// Notified when a shard has more extents to verify.
    pub(crate) damage_found: Notify,
    pub(crate) counters: Counters,
    pub(crate) write_delays: WriteDelays,
    pub(crate) dirty: RefCell<DirtySet>,
    pub(crate) allocation: RefCell<AllocationCounter>,
    /// Whether any shard has learned that another primary took over.
    pub(crate) is_demoted: Cell<bool>,
    /// Whether the last in-sync replica of any shard has stopped.
    pub(crate) has_stopped_replica: Cell<bool>,
    /// Whether any shard has ever listed a lost block. Spares periodic checks a visit to each shard.
    pub(crate) has_listed_loss: Cell<bool>,
    pub(super) watchdog_running: Cell<bool>,
    pub(super) watchdog_clock: WatchdogClock,
    pub(super) flush_timer_running: Cell<bool>,
    pub(super) spare_flush_batches: RefCell<Vec<Rc<FlushBatch>>>,
}

impl<W: World, P> ShardGroup<W, P> {
    pub(crate) fn new(world: W, core: Rc<CoreResources<W, P>>, history: HistoryState) -> Rc<Self> {
        Rc::new(Self {
            world,
            core,
            shards: RefCell::default(),
            locks: Rc::default(),
            history,
            resync_limit: RefCell::default(),
            resync_limit_changed: Notify::new(),
            read_policy: Cell::default(),
            absences: RefCell::default(),
            is_flattening: Cell::new(false),
            damage_found: Notify::new(),
            counters: Counters::default(),
            write_delays: WriteDelays::default(),
            dirty: RefCell::default(),
            allocation: RefCell::default(),
            is_demoted: Cell::new(false),
            has_stopped_replica: Cell::new(false),
            has_listed_loss: Cell::new(false),
            watchdog_running: Cell::new(false),
            watchdog_clock: WatchdogClock::default(),
            flush_timer_running: Cell::new(false),
            spare_flush_batches: RefCell::default(),
        })
    }

    pub(crate) fn absence(&self, replica: ReplicaId) -> Absence {
        self.absences.borrow().get(&replica).copied().unwrap_or_default()
    }

    /// Returns the shard in `slot`, unless the volume has been closed.
    pub(crate) fn shard(&self, slot: GroupSlot) -> Option<Rc<ShardState<W, P>>> {
        self.shards.borrow().get(slot.index())?.upgrade()
    }
}
