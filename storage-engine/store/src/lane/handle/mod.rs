//! The public handle of a lane. It wires the parts together, and passes each request to the part that serves it.

mod blocks;
mod damage;
mod layers;
mod shards;
mod transfers;

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, Disk, World};

use super::allocator::space_limit::SpaceLimit;
use super::base::LaneBase;
use super::checkpoint::Checkpointer;
use super::flush::FlushScope;
use super::layer_index::IndexUsage;
use super::layers::Layers;
use super::metadata::LaneMetadata;
use super::read::BlockReader;
use super::scrub::MetadataScrubber;
use super::shards::Shards;
use super::tasks::TICK;
use super::transfer::Transfers;
use super::types::{JournalPosition, LaneError, Occupancy, ShardReport, Space};
use super::write::BlockWriter;
use crate::format::Layout;
use crate::format::shard::ShardSlot;
use crate::qos::{BackgroundThrottle, FairQueue};

/// Tick by which a lane starts its first checkpoint, late enough not to compete with volumes that are opening.
const FIRST_CHECKPOINT_TICK: u64 = 20;

/// Handle to a lane opened on one core. Clones refer to the same lane.
pub struct Lane<W: World>(Rc<Inner<W>>);

impl<W: World> Clone for Lane<W> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<W: World> std::fmt::Debug for Lane<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lane").field("lane", &self.0.base.device.site.lane).finish_non_exhaustive()
    }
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
    /// Copies of metadata that were corrupt, outdated, unreadable or unwritable (PROTOCOL S33).
    pub bad_copies: u64,
    /// Writes to blocks without data, which went in parallel with their record (PROTOCOL S2).
    pub fresh_writes: u64,
    /// Writes that waited for their record.
    pub record_first_writes: u64,
    /// Writes that went through the write log.
    pub logged_writes: u64,
    /// Logged blocks that wait for write-back.
    pub log_blocks: u64,
    /// Whether a power failure could tear an overwrite, because there is no room for the write log (PROTOCOL S2).
    pub is_unprotected: bool,
    /// Blocks that could not be written although the device works (PROTOCOL S34).
    pub unwritable_blocks: u64,
    /// The memory of the snapshot index.
    pub index: IndexUsage,
}

/// The parts of a lane. Each refers only to parts before it, so the last handle and the last task release them all.
struct Inner<W: World> {
    base: LaneBase<W>,
    metadata: LaneMetadata<W>,
    queue: FairQueue,
    reader: Rc<BlockReader<W>>,
    writer: Rc<BlockWriter<W>>,
    shards: Rc<Shards<W>>,
    checkpointer: Rc<Checkpointer<W>>,
    scrubber: MetadataScrubber<W>,
    layers: Rc<Layers<W>>,
    transfers: Rc<Transfers<W>>,
}

impl<W: World> Lane<W> {
    /// Builds the parts that serve requests on those that recovery has used, and starts the background tasks.
    pub(super) fn start(
        base: LaneBase<W>,
        metadata: LaneMetadata<W>,
        queue: FairQueue,
        checkpointer: Rc<Checkpointer<W>>,
        reports: Vec<ShardReport>,
    ) -> Self {
        let reader = BlockReader::new(&base, &metadata);
        let writer = BlockWriter::new(&base, &metadata);
        let shards = Shards::new(&base, &metadata, reports);
        let scrubber = MetadataScrubber::new(&base, &metadata, &checkpointer);
        let layers = Layers::new(&base, &metadata, &reader, &writer, &shards);
        let transfers = Transfers::new(&base, &metadata, &reader, &writer, &shards, &layers, &checkpointer);
        let inner = Rc::new(Inner {
            base,
            metadata,
            queue,
            reader,
            writer,
            shards,
            checkpointer,
            scrubber,
            layers,
            transfers,
        });
        inner.base.tasks.spawn(Rc::clone(&inner.checkpointer).checkpoint_loop());
        inner.base.tasks.spawn(Rc::clone(&inner).tick());
        Self(inner)
    }

    /// Makes all acknowledged changes durable. Performs no I/O on a device without a volatile cache, or if another
    /// lane's flush has covered them.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn flush(&self) -> Result<(), LaneError> {
        if self.0.base.device.world.bug(Bug::FuaWithoutFlush) {
            return Ok(());
        }
        self.0.base.log.flush_scope(FlushScope::Changes).await
    }

    /// Returns whether the device has a volatile write cache.
    pub fn is_volatile(&self) -> bool {
        self.0.base.device.disk.geometry().volatile_cache
    }

    /// Returns whether the lane was opened with [`crate::lane::Access::ReadOnly`].
    pub fn is_read_only(&self) -> bool {
        self.0.base.device.medium.is_read_only()
    }

    /// Returns whether the lane is read-only, and a power loss may still undo what its recovery found above the commit
    /// watermarks.
    pub fn is_unflushable(&self) -> bool {
        self.0.base.device.medium.is_unflushable()
    }

    /// Changes [`LaneConfig::cache_pages`]. A cache above the new limit shrinks in the background.
    ///
    /// [`LaneConfig::cache_pages`]: crate::lane::LaneConfig::cache_pages
    pub fn set_cache_pages(&self, pages: usize) {
        self.0.metadata.checksums.cache_mut().set_limit(pages);
        self.0.base.journal.checkpoint_due.notify_one();
    }

    /// Starts a checkpoint in the background even if none is due.
    pub fn request_checkpoint(&self) {
        self.0.base.journal.request_checkpoint();
    }

    /// Returns the underlying disk.
    pub fn disk(&self) -> &W::Disk {
        &self.0.base.device.disk
    }

    /// Returns the queue that host requests must pass before they use the lane (PROTOCOL Q1).
    #[inline]
    pub fn queue(&self) -> &FairQueue {
        &self.0.queue
    }

    /// Returns the device's throttle for background I/O (PROTOCOL Q3).
    #[inline]
    pub fn throttle(&self) -> &BackgroundThrottle {
        &self.0.base.slabs.throttle
    }

    /// Returns the device ID.
    pub fn device(&self) -> crate::format::DeviceId {
        self.0.base.device.site.device
    }

    /// Checks that the device still serves reads. A failure does not stop the lane.
    ///
    /// # Errors
    /// Returns the read error.
    pub async fn probe(&self) -> Result<(), LaneError> {
        Ok(self.0.base.device.probe().await?)
    }

    /// Stops the lane because its device has failed. All further operations fail.
    pub fn stop(&self, cause: &str) {
        self.0.base.journal.stop(cause);
    }

    /// Returns the error that stopped the lane, if any.
    pub fn stopped(&self) -> Option<LaneError> {
        self.0.base.journal.check().err()
    }

    /// Returns the error that stopped this lane or another one of its device, on any core.
    pub fn any_stopped(&self) -> Option<LaneError> {
        self.stopped()
            .or_else(|| Some(LaneError::Stopped(self.0.base.device.medium.stop_cause()?.to_owned())))
    }

    /// Waits until the lane stops and returns the cause.
    pub async fn failure(&self) -> LaneError {
        self.0.base.journal.stopped().await
    }

    /// Returns the position that the journal has durably reached.
    pub fn position(&self) -> JournalPosition {
        self.0.base.journal.position()
    }

    /// Returns the lane's statistics.
    pub fn counters(&self) -> LaneCounters {
        LaneCounters {
            journal_writes: self.0.base.journal.blocks_written.get(),
            metadata_writes: self.0.base.device.metadata_ios(),
            checkpoints: self.0.checkpointer.checkpoint_count(),
            cached_pages: self.0.metadata.checksums.cache().len() as u64,
            bad_copies: self.0.base.device.bad_copies(),
            fresh_writes: self.0.writer.write_counts().fresh.get(),
            record_first_writes: self.0.writer.write_counts().record_first.get(),
            logged_writes: self.0.writer.write_counts().logged.get(),
            log_blocks: self.0.base.log.backlog_blocks().into(),
            is_unprotected: self.0.metadata.allocator.is_unlogged() && !self.0.base.device.requires_log,
            unwritable_blocks: self.0.base.device.medium.bad_blocks(),
            index: self.0.metadata.index.index_usage(),
        }
    }

    /// Ends checkpoints and the periodic task. Reads still work.
    pub(crate) fn stop_background_tasks(&self) {
        self.0.base.tasks.begin_closing();
        self.0.base.journal.checkpoint_due.notify_all();
    }

    /// Shuts down the lane: stops background tasks, empties the write log and writes a final checkpoint. No I/O may be
    /// in flight.
    ///
    /// # Errors
    /// Fails if the lane has stopped or the checkpoint cannot be written.
    pub async fn close(&self) -> Result<(), LaneError> {
        let inner = &self.0;
        self.stop_background_tasks();
        inner.base.journal.freed.notify_all();
        inner.base.tasks.wait_for_tasks().await;
        inner.base.journal.check()?;
        debug_assert_eq!(inner.writer.pending_frees(), 0, "each free has a background task");
        let written = Box::pin(inner.checkpointer.checkpoint()).await;
        written.inspect_err(|error| inner.base.journal.stop(&error.to_string()))
    }

    /// Returns used and free space. Unowned slabs count as free in every lane of the device, and so does a write
    /// log that the lane can do without.
    pub fn space(&self) -> Space {
        self.0.metadata.allocator.space()
    }

    /// Offers all lanes of the device the slabs that [`crate::device::grow`] has added (PROTOCOL S31). Calls for one
    /// device must not overlap.
    ///
    /// # Errors
    /// Fails on an I/O error. No slab has been added then.
    pub async fn add_slabs(&self, grown: &Layout) -> Result<(), LaneError> {
        let device = &self.0.base.device;
        self.0.base.slabs.extend(&device.world, &device.disk, grown).await.map(drop)
    }

    /// Returns the space that the lane's shards occupy.
    pub fn occupancy(&self) -> Occupancy {
        self.0.metadata.allocator.occupancy()
    }

    /// Sets whether [`LaneError::NoSpace`] is reported as temporary. Initially it is not.
    pub fn set_expects_space(&self, expects_space: bool) {
        self.0.metadata.allocator.set_expects_space(expects_space);
    }

    /// Returns the number of extents that a shard has beyond one for each logical extent that it has written. A
    /// reservation does not cover them (SNAPSHOTS F9).
    pub fn excess_extents(&self, shard: ShardSlot) -> u64 {
        self.0.metadata.allocator.excess_extents(shard)
    }

    /// Makes the allocations of some volumes fail with [`LaneError::NoSpace`] once they exceed `limit`.
    pub fn set_space_limit(&self, limit: Option<SpaceLimit>) {
        self.0.metadata.allocator.set_space_limit(limit);
    }

    /// Makes all completed changes durable, and ensures that recovery will not treat them as in doubt (PROTOCOL S1).
    /// From then on, damage to their data is reported as a mismatch and never exposes an older version.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub fn settle(&self) -> impl Future<Output = Result<(), LaneError>> {
        self.0.base.journal_sync.settle()
    }
}

impl<W: World> Inner<W> {
    /// Most lanes of a node can be empty (PROTOCOL M2). Those tick at the same instant, so that they share a wakeup.
    fn time_to_next_tick(&self) -> Duration {
        if !self.base.tables.borrow().shards.is_empty() {
            return TICK;
        }
        let tick_ns = TICK.as_nanos() as u64;
        Duration::from_nanos(tick_ns - self.base.device.world.now().as_ns() % tick_ns)
    }

    /// Periodically flushes, journals pending watermarks, trims the caches and releases slabs.
    async fn tick(self: Rc<Self>) {
        // This task runs until the lane closes or stops, and so should they.
        let _workers = (self.base.journal.writers.retain(), self.base.log.retain_workers());
        let mut ticks = 0;
        while !self.base.tasks.is_closing() && self.base.journal.check().is_ok() {
            self.base.device.world.sleep(self.time_to_next_tick()).await;
            let is_flush_due = self.base.journal.is_flush_due() || self.base.log.backlog_blocks() > 0;
            if is_flush_due && self.base.log.flush_scope(FlushScope::Changes).await.is_err() {
                return;
            }
            // Without a volatile cache, this lets the block below declare the last logged writes as landed.
            if !self.base.journal.volatile && self.base.log.drain().await.is_err() {
                return;
            }
            self.base.journal.mark_idle();
            if self.checkpointer.is_replay_long() {
                self.base.journal.checkpoint_due.notify_one();
            }
            self.metadata.allocator.retry_log();
            self.base.load.forget_idle_volumes();
            ticks += 1;
            if ticks == FIRST_CHECKPOINT_TICK && self.checkpointer.checkpoint_count() == 0 {
                self.base.journal.request_checkpoint();
            }
            while self.metadata.checksums.cache_mut().evict() || self.metadata.index.evict_index() {
                self.base.device.world.yield_now().await;
            }
            if self.base.slabs.has_other_waiters(self.base.device.site.lane)
                && self.metadata.allocator.release_slab().await.is_err()
            {
                return;
            }
        }
    }
}
