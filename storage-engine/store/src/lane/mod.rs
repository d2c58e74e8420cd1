//! Lanes. A lane is the part of a device that one core owns, with its own journal, tables and extents (design §6).
//!
//! The caller must serialize overlapping changes. Changes are not cancel-safe: a caller that may be dropped at an await
//! point must run them in a separate task.
//!
//! Assertions state the lane's own invariants, which hold whatever a device returns. Those that guard data stay on in
//! releases. With debug assertions, recovery and each checkpoint also recount the tables and caches.
//!
//! | module | purpose |
//! |---|---|
//! | `write`, `read` | the I/O path |
//! | `layers` | snapshots and clones |
//! | `journal` | group commit, watermarks and journal space |
//! | `flush` | cache flushes, coalesced across a device's lanes |
//! | `tables`, `pack_maps` | in-memory slab, extent and shard state |
//! | `checksum_cache`, `checksum_io` | caching, loading and writing checksum pages |
//! | `checkpoint` | writes dirty metadata and advances the journal tail |
//! | `recovery` | crash recovery |
//! | `damage`, `census` | blocks that are uncertain because metadata was lost |
//! | `staging` | double writes for devices that tear blocks |
//! | `export`, `import` | copying a shard to another lane |
//! | `slabs` | slab ownership shared by a device's lanes |
//! | `space_limit` | space that some volumes share across the lanes of a pool |

mod census;
mod checkpoint;
mod checksum_cache;
mod checksum_io;
mod concurrency;
mod damage;
mod export;
mod first_writes;
mod flush;
mod import;
mod journal;
mod layers;
mod pack_maps;
mod read;
pub(crate) mod recovery;
pub(crate) mod retry;
mod scratch;
mod shard_guard;
mod slabs;
mod space_limit;
mod staging;
mod suspects;
mod tables;
mod types;
mod unflushed_writes;
mod write;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::{FifoMutex, Notify};
use ashlar_io::{Bug, Disk, DiskError, World};

use self::checksum_cache::ChecksumCache;
use self::first_writes::FirstWrites;
use self::flush::FlushCoalescer;
use self::journal::{Journal, SpaceClass};
use self::staging::Staging;
use self::suspects::Suspects;
use self::tables::{ExtentInfo, ExtentState, ShardState, Tables, Uncommitted};
use crate::format::journal_copies::SUMMARY_BYTES;
use crate::format::{JournalBuilder, Record, Root, Slot};
use crate::ids::{Delta, Layer, ShardId, Version};
use crate::qos::{BackgroundThrottle, FairQueue};

pub use self::damage::{DamageReport, ShardCondition};
pub use self::export::{BadSectors, Batch, ExportProgress, ShardMetadata, TransferError};
pub use self::layers::{
    Ancestor, DeltaData, Footprint, Head, IndexUsage, LayerUpdate, Lineage, PackUsage, Reclaimed, Retention,
    View, ViewUsage,
};
pub use self::recovery::OpenError;
pub use self::slabs::SlabMap;
pub use self::space_limit::SpaceLimit;
pub use self::staging::STAGING_EXTENTS;
pub use self::types::{
    BufferSource, Change, ExtentReport, JournalPosition, LaneConfig, LaneError, LaneLocation, Occupancy,
    Order, Origin, ReadData, ShardMarks, ShardReport, ShardSlot, ShardStage, Space, TailKind, TailRecord,
    Verdict, Write,
};

/// Poll interval while a request waits for writes in flight or for a checkpoint.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Interval of the periodic task that journals pending watermarks, flushes and releases slabs (S1, S6).
const TICK: Duration = Duration::from_millis(500);

/// Tick by which a lane starts its first checkpoint, late enough not to compete with volumes that are opening.
const FIRST_CHECKPOINT_TICK: u64 = 20;

/// Ticks between two searches for idle extents, which visit every extent of the lane.
const CLOSE_TICKS: u64 = 16;

/// Delay before the second probe read. Well below host I/O timeouts.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Handle to a lane opened on one core. Clones refer to the same lane.
pub struct Lane<W: World>(Rc<Inner<W>>);

impl<W: World> Clone for Lane<W> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<W: World> std::fmt::Debug for Lane<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lane").field("lane", &self.0.site.lane).finish_non_exhaustive()
    }
}

struct Inner<W: World> {
    world: W,
    disk: W::Disk,
    site: LaneLocation,
    config: LaneConfig,
    slabs: Arc<SlabMap>,
    queue: FairQueue,
    journal: Rc<Journal<W>>,
    tables: RefCell<Tables>,
    cache: RefCell<ChecksumCache>,
    flushes: Rc<FlushCoalescer<W>>,
    suspects: RefCell<Suspects>,
    first_writes: RefCell<FirstWrites>,
    unflushed: RefCell<unflushed_writes::UnflushedWrites>,
    layers: layers::Layers,
    damage: damage::Damage,
    /// Whether writes are staged before being written in place (PROTOCOL S9).
    stage_writes: bool,
    staging: Staging,
    reports: Vec<ShardReport>,
    /// The shards in `reports` that have since been removed, and may have been added again.
    removed_shards: RefCell<BTreeSet<ShardId>>,
    /// Serializes slab acquisition and release, and space reservation on sparse devices.
    allocation_lock: FifoMutex,
    exports: RefCell<BTreeMap<ShardSlot, export::Export>>,
    /// The shards being imported. An import cannot continue after recovery, which may have lost batches.
    imports: RefCell<BTreeSet<ShardId>>,
    /// Serializes imports, shard deletions and the steps of space reclamation.
    import_lock: FifoMutex,
    /// The shard of each write that is waiting to append its record, and may yet allocate an extent.
    preparing: RefCell<Vec<ShardSlot>>,
    /// See [`Lane::set_expects_space`].
    expects_space: Cell<bool>,
    space_limit: RefCell<Option<SpaceLimit>>,
    /// Number of [`TICK`] intervals since the lane was opened. Each extent records its value at the last write.
    ticks: Cell<u64>,
    checkpoints: Cell<u64>,
    /// Values of `ticks` at the last two checkpoints, oldest first.
    checkpoint_ticks: Cell<[u64; 2]>,
    checkpoint_requested: Cell<bool>,
    scratch: checkpoint::CheckpointScratch,
    root_generation: Cell<u64>,
    closing: Cell<bool>,
    /// Notified when a background task finishes.
    task_finished: Notify,
    tasks: Cell<u32>,
    metadata_writes: Cell<u64>,
    /// Freed extents that are not reusable yet.
    pending_frees: Cell<usize>,
    lost_pages: Cell<u64>,
}

/// Lane statistics since open, used for metrics and to test the bound in PROTOCOL S10.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LaneCounters {
    /// Journal blocks written.
    pub journal_writes: u64,
    /// Reads and writes of tables, checksum pages and roots.
    pub metadata_writes: u64,
    /// Checkpoints written.
    pub checkpoints: u64,
    /// Checksum pages in memory.
    pub cached_pages: u64,
    /// Checksum pages found corrupt or unreadable (PROTOCOL S4).
    pub lost_pages: u64,
    /// Blocks whose first write was not yet durably marked as landed, as of the latest write.
    pub fresh_blocks: u64,
    /// The memory of the snapshot index.
    pub index: IndexUsage,
}

impl<W: World> Inner<W> {
    /// Spawns a task that [`Lane::close`] waits for.
    fn spawn_background(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        self.tasks.set(self.tasks.get() + 1);
        let inner = Rc::clone(self);
        self.world.spawn(async move {
            task.await;
            inner.tasks.set(inner.tasks.get() - 1);
            inner.task_finished.notify_all();
        });
    }

    /// Flushes the device, then advances the watermarks to their positions before the flush (PROTOCOL S19).
    async fn flush(&self) -> Result<(), LaneError> {
        self.journal.check()?;
        let before = self.journal.before_flush();
        let flushed = self.flushes.flush().await;
        self.journal.check()?;
        flushed?;
        self.journal.after_flush(before);
        Ok(())
    }

    /// Checks that the device responds by reading a root slot. Falls back to the other slot after a delay, so that one
    /// bad sector or transient error is not mistaken for a dead device.
    async fn probe(&self) -> Result<(), DiskError> {
        let address = |slot| self.site.layout.root(self.site.lane, slot).first;
        let (read, buffer) = self.disk.read(address(Slot::Even), self.world.spare_buffer(1)).await;
        if read.is_ok() {
            return read;
        }
        self.world.sleep(PROBE_RETRY_DELAY).await;
        self.disk.read(address(Slot::Odd), buffer).await.0
    }

    /// Classifies a read error by probing the device, and stops the lane if the whole device has failed.
    async fn read_failed(&self, error: DiskError) -> LaneError {
        match self.probe().await {
            Ok(()) => LaneError::Disk(error),
            Err(_) => {
                self.journal.stop(&error.to_string());
                LaneError::Stopped(error.to_string())
            }
        }
    }

    /// Periodically flushes, journals pending watermarks, closes idle extents, trims the caches and releases slabs.
    async fn tick(self: Rc<Self>) {
        while !self.closing.get() && self.journal.check().is_ok() {
            self.world.sleep(TICK).await;
            if self.journal.is_flush_due() && self.flush().await.is_err() {
                return;
            }
            self.journal.mark_idle();
            if self.is_replay_long() {
                self.journal.checkpoint_due.notify_one();
            }
            self.ticks.update(|ticks| ticks + 1);
            if self.ticks.get() == FIRST_CHECKPOINT_TICK && self.checkpoints.get() == 0 {
                self.request_checkpoint();
            }
            if self.ticks.get().is_multiple_of(CLOSE_TICKS)
                && self.tables.borrow().open_extents > checkpoint::LINGERING_EXTENTS
            {
                self.close_extents(checkpoint::CloseExtents::Idle).await;
            }
            while self.cache.borrow_mut().evict() || self.evict_index() {
                self.world.yield_now().await;
            }
            if self.slabs.has_other_waiters(self.site.lane) && self.release_slab().await.is_err() {
                return;
            }
        }
    }
}

impl<W: World> journal::MarkSource<W::Buffer> for Inner<W> {
    fn append(&self, block: &mut JournalBuilder<W::Buffer>) -> u32 {
        let mut tables = self.tables.borrow_mut();
        let mut added = 0;
        while let Some(slot) = tables.pending_marks.front().copied() {
            if let Some(shard) = tables.shards.get_mut(&slot) {
                let record = Record::Committed { shard: slot, version: shard.committed };
                if block.remaining() < record.encoded_bytes() + SUMMARY_BYTES || block.push(&record).is_none()
                {
                    break;
                }
                shard.mark_pending = false;
                added += 1;
            }
            tables.pending_marks.pop_front();
        }
        added
    }

    fn pending(&self) -> bool {
        !self.tables.borrow().pending_marks.is_empty()
    }
}

impl<W: World> Lane<W> {
    /// Returns the slot of a shard, adding the shard if necessary. A new shard is durable no later than the first
    /// record that references it.
    ///
    /// # Errors
    /// Fails if the lane has stopped or reached its shard limit.
    pub async fn shard(&self, id: ShardId) -> Result<ShardSlot, LaneError> {
        self.add_shard(id, ShardStage::Live).await
    }

    /// Returns the slot of a shard, if the lane has it.
    pub fn slot(&self, id: ShardId) -> Option<ShardSlot> {
        self.0.tables.borrow().slot(id)
    }

    async fn add_shard(&self, id: ShardId, stage: ShardStage) -> Result<ShardSlot, LaneError> {
        let inner = &self.0;
        inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let mut tables = inner.tables.borrow_mut();
        if let Some(slot) = tables.slot(id) {
            return Ok(slot);
        }
        // If the shards no longer fit in the root, the next checkpoint would stop the lane.
        let max = Root::shards_max(&inner.site.layout);
        if tables.shards.len() as u64 >= max {
            return Err(LaneError::TooManyShards { max });
        }
        let slot = tables.unused_slot();
        assert!(!tables.shards.contains_key(&slot), "a new shard displaces no other");
        let state = ShardState { stage, ..ShardState::new(id) };
        let entry = state.entry(slot);
        tables.add_shard(slot, state);
        drop(tables);
        if stage == ShardStage::Live {
            inner.damage_if_recreated(id);
        }
        let ticket = inner.journal.append(&Record::Shard(entry));
        ticket.done();
        Ok(slot)
    }

    /// Returns the shard states found by recovery. Replication must reconcile the records above each commit watermark
    /// (PROTOCOL S1, R5).
    pub fn reports(&self) -> &[ShardReport] {
        &self.0.reports
    }

    /// Returns the entry of [`Lane::reports`] for a shard, unless it describes a predecessor with the same ID.
    pub fn report(&self, shard: ShardId) -> Option<&ShardReport> {
        if self.0.removed_shards.borrow().contains(&shard) {
            return None;
        }
        self.0.reports.iter().find(|report| report.shard == shard)
    }

    /// Returns a shard's current watermarks. [`Lane::reports`] only has their values at recovery.
    pub fn marks(&self, shard: ShardSlot) -> Option<ShardMarks> {
        let tables = self.0.tables.borrow();
        let ShardState { committed, base, single, .. } = *tables.shards.get(&shard)?;
        Some(ShardMarks { committed, base, single })
    }

    /// Returns the shard's replicated changes above its commit watermark, in version order, all marked valid. For
    /// recovered records, [`Lane::reports`] has the actual verdicts.
    pub fn uncommitted(&self, shard: ShardSlot) -> Vec<TailRecord> {
        let tables = self.0.tables.borrow();
        let Some(state) = tables.shards.get(&shard) else { return Vec::new() };
        state.uncommitted.iter().map(Uncommitted::report).collect()
    }

    /// Returns a counter that rises whenever [`Lane::shards`] or any [`Lane::extent_count`] may have changed.
    pub fn size_changes(&self) -> u64 {
        self.0.tables.borrow().size_changes()
    }

    /// Returns the number of extents allocated to a shard, including its packs.
    pub fn extent_count(&self, shard: ShardSlot) -> u64 {
        self.0.tables.borrow().extent_count(shard)
    }

    /// Returns the extents allocated to a shard, without its packs, and those with uncertain blocks (PROTOCOL S22).
    pub fn extents(&self, shard: ShardSlot) -> Vec<ExtentReport> {
        let mut extents = self.extents_and_packs(shard);
        extents.retain(|extent| !extent.index.is_pack());
        self.0.add_uncertain_extents(shard, Delta::through(Layer(u32::MAX)), &mut extents);
        extents
    }

    fn extents_and_packs(&self, shard: ShardSlot) -> Vec<ExtentReport> {
        let tables = self.0.tables.borrow();
        let report =
            |info: &ExtentInfo| ExtentReport { index: info.id.index, last: info.last, suspect: info.suspect };
        let mut extents: Vec<_> = tables.extents_of(shard).map(report).collect();
        extents.sort_unstable_by_key(|extent| extent.index);
        extents
    }

    /// Records that the shard's changes up to `version` are durable on every in-sync replica (PROTOCOL S1). The
    /// watermark is journaled with the next block, or within a second.
    pub fn mark_committed(&self, shard: ShardSlot, version: Version) {
        if !self.0.damage.is_absent() {
            self.0.limit_damaged_versions(shard, version);
        }
        self.0.tables.borrow_mut().mark_committed(shard, version);
    }

    /// Durably sets a shard's base version (PROTOCOL R5).
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn set_base(&self, shard: ShardSlot, base: Version) -> Result<(), LaneError> {
        self.update(shard, |state| state.base = base).await
    }

    /// Durably enables or disables single-replica mode (PROTOCOL S2). All [`Order::Parallel`] writes must have
    /// completed before it is enabled.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn set_single(&self, shard: ShardSlot, single: bool) -> Result<(), LaneError> {
        // The flag asserts that no data exists without its record, so earlier parallel writes must be durable first.
        self.0.flush().await?;
        self.update(shard, |state| state.single = single).await
    }

    async fn update(&self, slot: ShardSlot, change: impl FnOnce(&mut ShardState)) -> Result<(), LaneError> {
        let inner = &self.0;
        inner.journal.wait_for_space(SpaceClass::Reserve).await?;
        let entry = {
            let mut tables = inner.tables.borrow_mut();
            let Some(state) = tables.shards.get_mut(&slot) else { return Ok(()) };
            let committed = state.committed;
            change(state);
            debug_assert_eq!(state.committed, committed, "only a commit moves the commit watermark");
            state.entry(slot)
        };
        let ticket = inner.journal.append(&Record::Shard(entry));
        ticket.done();
        inner.journal.wait_durable(&ticket).await?;
        inner.flush().await
    }

    /// Durably removes a shard. The caller must have freed its extents.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn remove_shard(&self, shard: ShardSlot) -> Result<(), LaneError> {
        let inner = &self.0;
        inner.journal.wait_for_space(SpaceClass::Reserve).await?;
        inner.forget_damage(shard);
        if let Some(id) = inner.shard_id(shard)
            && self.report(id).is_some()
        {
            inner.removed_shards.borrow_mut().insert(id);
        }
        inner.tables.borrow_mut().remove_shard(shard);
        inner.layers.deleted.borrow_mut().remove(&shard);
        inner.layers.clones.borrow_mut().remove(&shard);
        let ticket = inner.journal.append(&Record::ShardRemoved { shard });
        ticket.done();
        inner.journal.wait_durable(&ticket).await?;
        inner.flush().await
    }

    /// Makes all acknowledged changes durable. Performs no I/O on a device without a volatile cache.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn flush(&self) -> Result<(), LaneError> {
        if self.0.world.bug(Bug::FuaWithoutFlush) {
            return Ok(());
        }
        self.0.flush().await
    }

    /// Returns whether the device has a volatile write cache.
    pub fn is_volatile(&self) -> bool {
        self.0.disk.geometry().volatile_cache
    }

    /// Returns used and free space. Unowned slabs count as free in every lane of the device.
    pub fn space(&self) -> Space {
        let tables = self.0.tables.borrow();
        let Space { used, free } = tables.space();
        let unowned = self.0.slabs.unowned() * u64::from(tables.layout.extents_per_slab());
        Space { used, free: free + unowned }
    }

    /// Returns the space that the lane's shards occupy.
    pub fn occupancy(&self) -> Occupancy {
        self.0.tables.borrow().occupancy()
    }

    /// Sets whether [`LaneError::NoSpace`] is reported as temporary. Initially it is not.
    pub fn set_expects_space(&self, expects_space: bool) {
        self.0.expects_space.set(expects_space);
    }

    /// Changes [`LaneConfig::cache_pages`]. A cache above the new limit shrinks in the background.
    pub fn set_cache_pages(&self, pages: usize) {
        self.0.cache.borrow_mut().set_limit(pages);
        self.0.journal.checkpoint_due.notify_one();
    }

    /// Starts a checkpoint in the background even if none is due.
    pub fn request_checkpoint(&self) {
        self.0.request_checkpoint();
    }

    /// Returns the underlying disk.
    pub fn disk(&self) -> &W::Disk {
        &self.0.disk
    }

    /// Returns the queue that host requests must pass before they use the lane (PROTOCOL Q1).
    #[inline]
    pub fn queue(&self) -> &FairQueue {
        &self.0.queue
    }

    /// Returns the device's throttle for background I/O (PROTOCOL Q3).
    #[inline]
    pub fn throttle(&self) -> &BackgroundThrottle {
        &self.0.slabs.throttle
    }

    /// Returns the device ID.
    pub fn device(&self) -> crate::format::DeviceId {
        self.0.site.device
    }

    /// Checks that the device still serves reads. A failure does not stop the lane.
    ///
    /// # Errors
    /// Returns the read error.
    pub async fn probe(&self) -> Result<(), LaneError> {
        Ok(self.0.probe().await?)
    }

    /// Stops the lane because its device has failed. All further operations fail.
    pub fn stop(&self, cause: &str) {
        self.0.journal.stop(cause);
    }

    /// Returns the error that stopped the lane, if any.
    pub fn stopped(&self) -> Option<LaneError> {
        self.0.journal.check().err()
    }

    /// Waits until the lane stops and returns the cause.
    pub async fn failure(&self) -> LaneError {
        loop {
            if let Err(error) = self.0.journal.check() {
                return error;
            }
            self.0.journal.on_stop.notified().await;
        }
    }

    /// Returns the position that the journal has durably reached.
    pub fn position(&self) -> JournalPosition {
        self.0.journal.position()
    }

    /// Returns the lane's statistics.
    pub fn counters(&self) -> LaneCounters {
        LaneCounters {
            journal_writes: self.0.journal.blocks_written.get(),
            metadata_writes: self.0.metadata_writes.get(),
            checkpoints: self.0.checkpoints.get(),
            cached_pages: self.0.cache.borrow().len() as u64,
            lost_pages: self.0.lost_pages.get(),
            fresh_blocks: self.0.first_writes.borrow().len() as u64,
            index: self.index_usage(),
        }
    }

    /// Ends checkpoints and the periodic task. Reads still work.
    pub(crate) fn stop_background_tasks(&self) {
        self.0.closing.set(true);
        self.0.journal.checkpoint_due.notify_all();
    }

    /// Shuts down the lane: stops background tasks, closes extents and writes a final checkpoint. No I/O may be in
    /// flight.
    ///
    /// # Errors
    /// Fails if the lane has stopped or the checkpoint cannot be written.
    pub async fn close(&self) -> Result<(), LaneError> {
        let inner = &self.0;
        self.stop_background_tasks();
        inner.journal.freed.notify_all();
        while inner.tasks.get() > 0 {
            inner.task_finished.notified().await;
        }
        inner.journal.check()?;
        debug_assert_eq!(inner.pending_frees.get(), 0, "each free has a background task");
        let written = Box::pin(inner.checkpoint(checkpoint::CloseExtents::All)).await;
        written.inspect_err(|error| inner.journal.stop(&error.to_string()))
    }

    /// Returns all shards by slot.
    pub fn shards(&self) -> BTreeMap<ShardSlot, ShardId> {
        self.0.tables.borrow().shards.iter().map(|(slot, state)| (*slot, state.id)).collect()
    }

    /// Returns whether the extent is allocated in this lane.
    pub fn contains(&self, extent: crate::ids::ExtentId) -> bool {
        let tables = self.0.tables.borrow();
        tables.find(extent).is_some_and(|physical| {
            matches!(tables.info(physical).state, ExtentState::Allocated | ExtentState::Allocating)
        })
    }
}
