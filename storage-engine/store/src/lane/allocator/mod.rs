//! Allocates extents, and acquires and releases slabs (PROTOCOL S7).

pub(super) mod log_extents;
pub(super) mod space_limit;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::sync::FifoMutex;
use ashlar_io::{Bug, Disk, World};

use self::space_limit::{Purpose, SpaceLimit};
use super::base::LaneBase;
use super::checksums::Checksums;
use super::device::{LaneDevice, LogNeed};
use super::exports::Exports;
use super::journal::progress::Ticket;
use super::journal::{Journal, SpaceClass};
use super::layer_index::LayerIndex;
use super::log::WriteLog;
use super::slabs::{Owner, SlabMap};
use super::tables::Tables;
use super::tasks::{BackgroundTasks, TICK};
use super::types::{Change, LaneError, Occupancy, Space};
use crate::checksum::Checksum;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::format::{ChangeSubject, PhysicalExtent, Record, Slab};
use crate::ids::{EXTENT_BLOCKS, ExtentId, Version};

/// Number of times a full lane waits for another lane to release a slab before reporting no space (S7).
const SLAB_CLAIM_ATTEMPTS: u32 = 4;

/// An extent that is ready for a write and has the write counted as in flight.
pub(super) struct WritableExtent {
    pub(super) extent: PhysicalExtent,
    /// The allocation record, if the extent is new.
    pub(super) allocation: Option<Ticket>,
}

/// Tracks the acquisition and release of the log's extents.
#[derive(Default)]
struct LogExtents {
    mutex: FifoMutex,
    /// Whether an acquisition has been started since the last tick. A full device must not try at every write.
    has_tried: Cell<bool>,
}

/// Gives extents to data and to the write log, and acquires and releases the slabs that they lie in.
pub(super) struct Allocator<W: World> {
    device: Rc<LaneDevice<W>>,
    tasks: Rc<BackgroundTasks<W>>,
    slabs: Arc<SlabMap>,
    journal: Rc<Journal<W>>,
    log: Rc<WriteLog<W>>,
    tables: Rc<RefCell<Tables>>,
    checksums: Rc<Checksums<W>>,
    exports: Rc<Exports<W>>,
    index: Rc<LayerIndex<W>>,
    /// Serializes slab acquisition and release, and space reservation on sparse devices.
    allocation_lock: FifoMutex,
    log_extents: LogExtents,
    /// Whether a lack of space is reported as temporary.
    expects_space: Cell<bool>,
    space_limit: RefCell<Option<SpaceLimit>>,
}

impl<W: World> Allocator<W> {
    pub(super) fn new(
        base: &LaneBase<W>,
        checksums: &Rc<Checksums<W>>,
        exports: &Rc<Exports<W>>,
        index: &Rc<LayerIndex<W>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            tasks: Rc::clone(&base.tasks),
            slabs: Arc::clone(&base.slabs),
            journal: Rc::clone(&base.journal),
            log: Rc::clone(&base.log),
            tables: Rc::clone(&base.tables),
            checksums: Rc::clone(checksums),
            exports: Rc::clone(exports),
            index: Rc::clone(index),
            allocation_lock: FifoMutex::new(),
            log_extents: LogExtents::default(),
            expects_space: Cell::new(false),
            space_limit: RefCell::default(),
        })
    }

    /// Implements [`crate::lane::Lane::space`].
    pub(super) fn space(&self) -> Space {
        let tables = self.tables.borrow();
        let Space { used, free } = tables.space();
        let unowned = self.slabs.unowned() * u64::from(tables.layout.extents_per_slab());
        let log = if self.device.tears_blocks() { 0 } else { tables.log_extents() };
        Space { used, free: free + unowned + log }
    }

    /// Implements [`crate::lane::Lane::occupancy`].
    pub(super) fn occupancy(&self) -> Occupancy {
        self.tables.borrow().occupancy()
    }

    /// Implements [`crate::lane::Lane::set_expects_space`].
    pub(super) fn set_expects_space(&self, expects_space: bool) {
        self.expects_space.set(expects_space);
    }

    /// Ends the I/O that `target` counts, and completes its allocation, whose record must be written.
    pub(super) fn end_write(&self, target: &WritableExtent) {
        self.finish_allocation(target);
        self.tables.borrow_mut().end_io(target.extent);
    }

    /// Like [`Allocator::end_write`], for a write that has changed the extent at `version`.
    #[inline(always)]
    pub(super) fn finish_write(&self, target: &WritableExtent, version: Version) {
        self.finish_allocation(target);
        self.tables.borrow_mut().finish_write(target.extent, version);
    }

    #[inline]
    fn finish_allocation(&self, target: &WritableExtent) {
        if let Some(allocation) = &target.allocation {
            self.tables.borrow_mut().finish_allocation(target.extent);
            allocation.mark_applied();
        }
    }

    /// Counts a write as in flight if the extent is allocated and the journal has space.
    #[inline(always)]
    pub(super) fn try_begin_write(&self, change: Change) -> Option<WritableExtent> {
        if !self.journal.has_space(SpaceClass::Ordinary) || self.journal.check().is_err() {
            return None;
        }
        let mut tables = self.tables.borrow_mut();
        let extent = tables.find(change.extent)?;
        let info = tables.info_mut(extent);
        info.in_flight += 1;
        debug_assert_eq!(info.id, change.extent, "the index leads to the extent that stores the data");
        Some(WritableExtent { extent, allocation: None })
    }

    /// Like [`Allocator::try_begin_write`], but waits for journal space and allocates the extent (design §6).
    pub(super) async fn begin_write(&self, change: Change) -> Result<WritableExtent, LaneError> {
        loop {
            self.journal.wait_for_space(SpaceClass::Ordinary).await?;
            if let Some(target) = self.try_begin_write(change) {
                return Ok(target);
            }
            if let Some(target) = self.allocate(change, Purpose::of(change)).await? {
                return Ok(target);
            }
        }
    }

    /// Allocates an extent, acquiring a slab if necessary. Returns `None` if another task allocated it concurrently.
    pub(super) async fn allocate(
        &self,
        change: Change,
        purpose: Purpose,
    ) -> Result<Option<WritableExtent>, LaneError> {
        let mut failed_attempts = 0;
        let mut shortage = None;
        while failed_attempts < SLAB_CLAIM_ATTEMPTS {
            self.reserve_next(change.extent).await?;
            if self.tables.borrow().find(change.extent).is_some() {
                return Ok(None);
            }
            if self.tables.borrow().next_free().is_some() {
                self.charge_extent(change, purpose)?;
            }
            let allocated = self.tables.borrow_mut().allocate(change.extent, change.shard);
            if let Some(extent) = allocated {
                if failed_attempts > 0 {
                    self.slabs.stop_waiting(self.device.site.lane);
                }
                let mut tables = self.tables.borrow_mut();
                tables.begin_io(extent);
                // Set the version immediately: a resyncing replica may still have an earlier allocation of this extent
                // (R5).
                tables.modify(extent).last = change.version;
                drop(tables);
                if change.extent.is_pack() {
                    self.index.index_pack(extent);
                }
                let record = Record::Allocate { subject: subject(change, extent), extent_id: change.extent };
                let ticket = self.journal.append(&record);
                // No wait is needed, because the first write's record follows it in the journal.
                ticket.mark_completed();
                let mut cache = self.checksums.cache_mut();
                if !self.device.world.bug(Bug::KeepChecksumsAtAllocation) {
                    cache.remove(extent);
                }
                cache.install(extent, &[Checksum::UNWRITTEN; PAGE_CHECKSUMS]);
                return Ok(Some(WritableExtent { extent, allocation: Some(ticket) }));
            }
            // The other lanes have had time to release their empty slabs, so only the write logs are left.
            if failed_attempts > 0 && self.device.log_need == LogNeed::WhileRoom && !self.is_thin(change) {
                shortage.get_or_insert_with(|| self.slabs.begin_shortage());
            }
            if self.slabs.unowned() == 0 && self.release_log().await? {
                continue;
            }
            if self.tables.borrow().next_free().is_some() {
                continue;
            }
            if self.device.world.bug(Bug::CapacityBeforeHandover) && self.slabs.unowned() == 0 {
                break;
            }
            // Waiting here would hold up the move that frees the space.
            if self.expects_space.get()
                && self.exports.is_exporting(change.shard)
                && self.slabs.unowned() == 0
            {
                break;
            }
            // Losing a free extent to a concurrent writer does not mean that the device is full, so it is not counted.
            if !self.claim_slab().await? {
                failed_attempts += 1;
            }
            if self.tables.borrow().find(change.extent).is_some() {
                return Ok(None);
            }
        }
        self.slabs.stop_waiting(self.device.site.lane);
        let pool_expects_space = self.space_limit.borrow().as_ref().is_some_and(|limit| limit.expects_space);
        let is_temporary = self.expects_space.get() || pool_expects_space;
        Err(LaneError::NoSpace { extent: change.extent, is_temporary })
    }

    /// Preallocates the next free extent on a sparse device, because running out of space mid-write would leave blocks
    /// undefined. The caller gets that extent if it allocates before its next await.
    async fn reserve_next(&self, id: ExtentId) -> Result<(), LaneError> {
        if !self.device.disk.geometry().sparse {
            return Ok(());
        }
        let _guard = self.allocation_lock.lock().await;
        loop {
            if self.tables.borrow().find(id).is_some() {
                return Ok(());
            }
            let Some(next) = self.tables.borrow().next_free() else { return Ok(()) };
            let first = self.device.site.layout.extent_block(next, 0);
            self.device.disk.reserve(first..first + u64::from(EXTENT_BLOCKS)).await?;
            // A lower-numbered extent may have been freed in the meantime.
            if self.tables.borrow().next_free() == Some(next) {
                return Ok(());
            }
        }
    }

    /// Like [`Allocator::try_claim_slab`], but without success it waits one tick for another lane to release a slab.
    async fn claim_slab(&self) -> Result<bool, LaneError> {
        if self.try_claim_slab().await? {
            return Ok(true);
        }
        self.slabs.start_waiting(self.device.site.lane);
        self.device.world.sleep(TICK).await;
        Ok(false)
    }

    /// Acquires an unowned slab unless the lane has free extents (PROTOCOL S7). Returns false if there is none.
    async fn try_claim_slab(&self) -> Result<bool, LaneError> {
        let _guard = self.allocation_lock.lock().await;
        if self.tables.borrow().next_free().is_some() {
            return Ok(true);
        }
        let Some((slab, generation)) = self.slabs.acquire(self.device.site.lane) else { return Ok(false) };
        for area in self.device.site.layout.slab(slab).metadata() {
            if let Err(full) = self.device.disk.reserve(area).await {
                self.slabs.release(slab, generation);
                return Err(full.into());
            }
        }
        if !self.device.world.bug(Bug::TakeSlabBeforeReleaseDurable) {
            self.write_owner(slab, Owner { lane: Some(self.device.site.lane), generation }).await?;
        }
        let ticket = self.journal.append(&Record::SlabAcquired { slab, generation });
        ticket.done();
        let pages = vec![None; self.device.site.layout.table_pages() as usize];
        self.tables.borrow_mut().add_slab(slab, generation, pages, &[]);
        Ok(true)
    }

    /// Releases an empty slab. The release is durable before another lane can acquire it (PROTOCOL S7).
    pub(super) async fn release_slab(&self) -> Result<(), LaneError> {
        let has_empty_slab = self.tables.borrow().empty_slab().is_some();
        if !has_empty_slab && self.tables.borrow().has_slab_with_only_log() {
            self.release_log().await?;
        }
        let guard = self.allocation_lock.lock().await;
        // Retry on a later tick. Waiting for journal space here would deadlock a closing lane.
        if !self.journal.has_space(SpaceClass::Reserve) {
            return Ok(());
        }
        let Some((slab, generation)) = self.tables.borrow().empty_slab() else { return Ok(()) };
        self.tables.borrow_mut().remove_slab(slab);
        let ticket = self.journal.append(&Record::SlabReleased { slab, generation });
        ticket.done();
        if !self.device.world.bug(Bug::TakeSlabBeforeReleaseDurable) {
            self.journal.wait_durable(&ticket).await?;
            self.log.flush().await?;
            self.write_owner(slab, Owner { lane: None, generation: generation + 1 }).await?;
        }
        self.slabs.release(slab, generation + 1);
        drop(guard);
        Ok(())
    }

    /// Writes the header of a slab again, unless the lane has released the slab since `generation`.
    pub(super) async fn rewrite_owner(&self, slab: Slab, generation: u64) -> Result<(), LaneError> {
        let _guard = self.allocation_lock.lock().await;
        if !self.tables.borrow().owns_slab(slab, generation) {
            return Ok(());
        }
        self.write_owner(slab, Owner { lane: Some(self.device.site.lane), generation }).await
    }

    /// Durably records the owner of a slab.
    pub(super) async fn write_owner(&self, slab: Slab, owner: Owner) -> Result<(), LaneError> {
        let (address, buffer) = self.slabs.encode_header(&self.device.world, slab, owner);
        let written = self.device.write_metadata(address, buffer).await;
        if let Err(error) = &written {
            // Ownership is now unknown. Stop the lane, or each further write would leak another slab.
            self.journal.stop(&format!("failed to write slab header: {error}"));
        }
        written?;
        self.log.flush().await
    }

    /// Returns the extent of `change`. If it has to be allocated, waits until that record is written.
    pub(super) async fn ensure_allocated(&self, change: Change) -> Result<PhysicalExtent, LaneError> {
        if let Some(extent) = self.tables.borrow().find(change.extent) {
            return Ok(extent);
        }
        let target = self.begin_write(change).await?;
        if let Some(ticket) = &target.allocation {
            self.journal.wait_durable(ticket).await?;
        }
        self.end_write(&target);
        Ok(target.extent)
    }

    /// Returns whether an extent can probably be allocated without waiting.
    pub(super) fn has_free_extent(&self) -> bool {
        let has_spare_log = !self.device.tears_blocks() && self.log.has_extents();
        self.tables.borrow().next_free().is_some() || has_spare_log || self.slabs.unowned() > 0
    }
}

pub(super) fn subject(change: Change, extent: PhysicalExtent) -> ChangeSubject {
    ChangeSubject {
        extent,
        shard: change.shard,
        index: change.extent.index,
        version: change.version,
        origin: change.origin,
        carried: false,
    }
}
