//! Changes the blocks of a lane in place and journals their checksums, allocating extents and slabs as needed.
//!
//! An overwrite is two parallel device writes and no read: the data, and a journal record with its checksum. The new
//! checksum becomes visible when both are done, and reaches its checksum page with a later checkpoint. A crash while
//! `B` replaces `A` therefore leaves one of four states:
//!
//! ```text
//! record    data   recovery
//! lost      A      sees nothing
//! written   A      finds the previous checksum: the write has not landed
//! written   B      finds the new checksum: the write is valid
//! lost      B      sees nothing, but the block no longer matches its checksum
//! ```
//!
//! The last state looks like corruption. It is acceptable only where recovery expects it and another replica can
//! settle it. In all other cases the write uses [`Order::RecordFirst`], and its data waits until the record is durable:
//!
//! - The extent is not open yet. Recovery treats only open extents as suspect (PROTOCOL S2, S12).
//! - The block's first write is not durably marked as landed. Recovery would take the mismatch for a first write that
//!   did not land, and revert the block to zeroes (S12).
//! - The record of the block's previous write may still be in a volatile cache. Two replicas could each keep a
//!   different unrecorded write, and neither would confirm the other (S20).
//! - The caller requests it, because there is no second replica (S2) or the data looks like an erased block (R26).
//! - The device can tear a block. The data is then also staged, so that recovery has a whole copy (S9).
//!
//! The future of [`Lane::write`] is part of every write command, so it contains only the waits of an overwrite. The
//! bookkeeping before and after them is synchronous, and allocation, staging and retries are boxed.

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Bug, Disk, DiskError, World};

use super::export::ExportChange;
use super::journal::{SpaceClass, Ticket};
use super::shard_guard::ShardGuard;
use super::slabs::Owner;
use super::tables::{ExtentState, OpenState, Uncommitted, UncommittedKind};
use super::types::{Change, DataOf, LaneError, Order, Origin, ShardSlot, Write};
use super::{Inner, Lane, retry};
use crate::checksum::Checksum;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::format::{ChangeSubject, PhysicalExtent, Record, Slab};
use crate::ids::{Blocks, EXTENT_BLOCKS, ExtentId, Version};

/// Number of freed extents that may wait for their discard. Each pins the journal, so the drive must set the pace.
const PENDING_FREES_MAX: usize = 256;

const PENDING_FREES_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(1);

/// Number of times a full lane waits for another lane to release a slab before reporting no space (S16).
const SLAB_CLAIM_ATTEMPTS: u32 = 4;

/// Checksums of blocks that read as zeroes.
const ZEROES: &[Checksum] = &[Checksum::ZERO; PAGE_CHECKSUMS];

/// An extent that is ready for a write and has the write counted as in flight.
pub(super) struct WritableExtent {
    pub(super) extent: PhysicalExtent,
    /// The write needs the extent's open record, which is not durable yet.
    is_opening: bool,
    /// The allocation record, if the extent is new.
    pub(super) allocation: Option<Ticket>,
}

/// A write whose record has been appended.
struct JournaledWrite {
    target: WritableExtent,
    ticket: Ticket,
    /// Whether the data has to wait for the record.
    order: Order,
    /// The record of the staged copy (PROTOCOL S9).
    staged: Option<Ticket>,
}

/// Appends the record of a write.
pub(super) trait Recorder: Copy {
    fn append<W: World>(
        self,
        inner: &Inner<W>,
        subject: ChangeSubject,
        write: &Write<'_, DataOf<W>>,
    ) -> Ticket;

    /// Makes visible what the record holds besides checksums. No read or checkpoint sees only one of the two.
    fn publish<W: World>(self, _inner: &Inner<W>, _write: &Write<'_, DataOf<W>>) {}
}

/// Records a write to a volume without layers.
#[derive(Clone, Copy)]
struct InPlace;

impl Recorder for InPlace {
    #[inline]
    fn append<W: World>(
        self,
        inner: &Inner<W>,
        subject: ChangeSubject,
        write: &Write<'_, DataOf<W>>,
    ) -> Ticket {
        let blocks = write.blocks;
        let checksums = write.checksums;
        let ticket = inner.journal.append(&Record::Write { subject, blocks, checksums: checksums.into() });
        let checksums = inner.tables.borrow_mut().copy_checksums(checksums);
        inner.track_uncommitted(&ticket, subject, UncommittedKind::Write { blocks, checksums });
        ticket
    }
}

impl<W: World> Lane<W> {
    /// Writes blocks in place and journals their checksums. Completes when the data, the record and all earlier journal
    /// blocks are written (PROTOCOL S1, S5). With a volatile cache, durability also requires [`Lane::flush`].
    ///
    /// # Errors
    /// Fails if the device is full, the write fails or the lane has stopped.
    pub fn write(&self, write: &Write<'_, DataOf<W>>) -> impl Future<Output = Result<(), LaneError>> {
        self.0.write_with(write, InPlace)
    }

    /// Marks blocks as zero without writing them. Completes when the record is written.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn zero(&self, change: Change, blocks: Blocks) -> Result<(), LaneError> {
        let inner = &self.0;
        inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let Some(extent) = inner.tables.borrow().find(change.extent) else {
            return self.empty(change.shard, change.version).await;
        };
        let subject = subject(change, extent);
        let ticket = inner.journal.append(&Record::Zero { subject, blocks });
        inner.track_uncommitted(&ticket, subject, UncommittedKind::Zero { blocks });
        ticket.mark_completed();
        inner.journal.wait_durable(&ticket).await?;
        inner.publish(extent, change.version, blocks, &ZEROES[..blocks.count() as usize]);
        ticket.mark_applied();
        Ok(())
    }

    /// Frees an extent, which then reads as zeroes. Completes when the record is written. The space is reusable once
    /// the record is durable and no I/O is in flight on the extent (PROTOCOL S7).
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn free(&self, change: Change) -> Result<(), LaneError> {
        let inner = &self.0;
        inner.journal.wait_for_space(SpaceClass::Reserve).await?;
        let Some(extent) = inner.tables.borrow().find(change.extent) else {
            return self.empty(change.shard, change.version).await;
        };
        if change.extent.is_pack() {
            inner.unindex_pack(extent);
        }
        inner.tables.borrow_mut().begin_free(extent);
        inner.track_export(extent, ExportChange::Freed);
        inner.suspects.borrow_mut().remove(extent);
        let subject = subject(change, extent);
        let ticket = inner.journal.append(&Record::Free { subject });
        inner.track_uncommitted(&ticket, subject, UncommittedKind::Free);
        ticket.mark_completed();
        if inner.world.bug(Bug::ReuseBeforeFreeDurable) {
            inner.cache.borrow_mut().remove(extent);
            inner.tables.borrow_mut().finish_free(extent);
            ticket.mark_applied();
            return inner.journal.wait_durable(&ticket).await;
        }
        inner.journal.wait_durable(&ticket).await?;
        let freeing = Rc::clone(inner);
        inner.pending_frees.update(|count| count + 1);
        inner.spawn_background(async move {
            // The free record must be durable before the extent is reused. If the flush fails, the lane stops and it
            // never is.
            if freeing.flush().await.is_ok() {
                freeing.cache.borrow_mut().remove(extent);
                if freeing.world.bug(Bug::ReuseWhileBusy) {
                    let discarding = Rc::clone(&freeing);
                    freeing.world.spawn(async move { discarding.discard(extent).await });
                } else {
                    freeing.discard(extent).await;
                }
                freeing.tables.borrow_mut().finish_free(extent);
                debug_assert!(ticket.is_written(), "an extent is reusable only after its free record");
                ticket.mark_applied();
            }
            freeing.pending_frees.update(|count| count - 1);
        });
        while inner.pending_frees.get() > PENDING_FREES_MAX && inner.journal.check().is_ok() {
            inner.world.sleep(PENDING_FREES_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Journals a placeholder for an assigned but unused sequence number (PROTOCOL S3).
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn empty(&self, shard: ShardSlot, version: Version) -> Result<(), LaneError> {
        let inner = &self.0;
        inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let ticket = inner.journal.append(&Record::Empty { shard, version, carried: false });
        inner.track_uncommitted(&ticket, ChangeSubject::empty(shard, version), UncommittedKind::Empty);
        ticket.done();
        inner.journal.wait_durable(&ticket).await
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

impl<W: World> Inner<W> {
    /// Implements [`Lane::write`]. The last await is followed by the publication of the checksums.
    pub(super) async fn write_with(
        self: &Rc<Self>,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
    ) -> Result<(), LaneError> {
        debug_assert_eq!(write.checksums.len(), write.blocks.count() as usize, "each block has a checksum");
        assert_eq!(
            write.data.len(),
            write.blocks.count() as usize * BLOCK_BYTES,
            "a write changes only its own blocks"
        );
        let journaled = match self.try_journal_write(write, recorder) {
            Some(journaled) => journaled,
            None => Box::pin(self.prepare_and_journal_write(write, recorder)).await?,
        };
        // Any error from here on has stopped the lane, so nothing needs to be undone.
        if journaled.order == Order::RecordFirst {
            self.journal.wait_durable(&journaled.ticket).await?;
            // A staged copy of the data must be durable too.
            let is_flushed = journaled.staged.is_none() && self.journal.is_flushed_by_fua(&journaled.ticket);
            if !(is_flushed || journaled.target.is_opening && self.world.bug(Bug::OpenNotFlushed)) {
                self.flush().await?;
            }
        }
        let address = self.before_data_write(write, &journaled);
        if let Err(error) = self.disk.write(address, write.data.clone()).await {
            Box::pin(self.retry_data_write(address, write.data, error)).await?;
        }
        journaled.ticket.mark_completed();
        if journaled.order == Order::Parallel {
            self.journal.end_parallel_write(&journaled.ticket);
        }
        self.journal.wait_durable(&journaled.ticket).await?;
        self.finish_write(write, &journaled);
        recorder.publish(self, write);
        Ok(())
    }

    /// Appends the record of a write, unless that requires waiting.
    #[inline]
    fn try_journal_write(
        &self,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
    ) -> Option<JournaledWrite> {
        if self.stage_writes || self.world.bug(Bug::ReadPageOnOverwrite) {
            return None;
        }
        let target = self.try_begin_write(write.change, write.blocks)?;
        Some(self.journal_write(write, recorder, target))
    }

    /// Waits for journal space, allocates the extent and stages the data as needed, and appends the write's record.
    async fn prepare_and_journal_write(
        self: &Rc<Self>,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
    ) -> Result<JournaledWrite, LaneError> {
        let _guard = ShardGuard::new(&self.preparing, write.change.shard);
        if self.stage_writes && !self.staging.is_reserved.get() {
            self.reserve_staging_extents().await?;
        }
        let target = self.begin_write(write.change, write.blocks).await?;
        if self.world.bug(Bug::ReadPageOnOverwrite) {
            self.load_page(target.extent).await?;
        }
        if !self.stage_writes {
            return Ok(self.journal_write(write, recorder, target));
        }
        let staged = self.begin_staging(write.change, target.extent, write.blocks).await;
        let staged = staged.inspect_err(|_| self.end_write(&target))?;
        let journaled = self.journal_write(write, recorder, target);
        self.copy(&staged, write.data, &journaled.ticket).await?;
        Ok(JournaledWrite { order: Order::RecordFirst, staged: Some(staged.record), ..journaled })
    }

    #[inline]
    fn journal_write(
        &self,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
        target: WritableExtent,
    ) -> JournaledWrite {
        // Call unconditionally: this also prunes first writes that have landed.
        let overlaps_first_write = self.overlaps_first_write(target.extent, write.blocks);
        let needs_flush =
            self.unflushed.borrow_mut().needs_flush(target.extent, write.blocks, self.flushes.sequence())
                && !self.world.bug(Bug::OverwriteUnflushedRecord);
        let order = if overlaps_first_write || needs_flush || target.is_opening {
            Order::RecordFirst
        } else if self.world.bug(Bug::RecordAfterDataWhenSingle) {
            Order::Parallel
        } else {
            write.order
        };
        let ticket = recorder.append(self, subject(write.change, target.extent), write);
        if order == Order::RecordFirst {
            self.journal.request_fua(&ticket);
        }
        JournaledWrite { target, ticket, order, staged: None }
    }

    /// Returns the device address for the data, once all records that must precede it are durable.
    #[inline]
    fn before_data_write(&self, write: &Write<'_, DataOf<W>>, journaled: &JournaledWrite) -> u64 {
        let extent = journaled.target.extent;
        debug_assert_eq!(
            self.tables.borrow().info(extent).id,
            write.change.extent,
            "an extent is not reused while a write is in flight"
        );
        if journaled.order == Order::Parallel {
            assert!(!journaled.target.is_opening, "an overwrite waits for the open record");
            assert!(!self.stage_writes, "a block that may tear is staged first");
            self.journal.begin_parallel_write(&journaled.ticket);
        } else {
            assert!(journaled.ticket.is_written(), "the record precedes its data");
        }
        if journaled.target.is_opening {
            self.tables.borrow_mut().finish_opening(extent);
        }
        if self.world.bug(Bug::ShowChecksumEarly) {
            self.publish_write(write, extent, &journaled.ticket);
        }
        self.cache.borrow().prefetch::<W>(extent, write.blocks.first());
        self.site.layout.extent_block(extent, write.blocks.first())
    }

    async fn retry_data_write(
        &self,
        address: u64,
        data: &DataOf<W>,
        error: DiskError,
    ) -> Result<(), DiskError> {
        let written = retry::retry_write(&self.world, &self.disk, address, data, error).await;
        // The block contents are now undefined, so the lane cannot continue.
        written.inspect_err(|error| self.journal.stop(&error.to_string()))
    }

    #[inline]
    fn finish_write(&self, write: &Write<'_, DataOf<W>>, journaled: &JournaledWrite) {
        assert!(journaled.ticket.is_written(), "a checkpoint sees only checksums whose record is written");
        self.publish_write(write, journaled.target.extent, &journaled.ticket);
        if journaled.order == Order::Parallel && self.journal.volatile {
            self.unflushed.borrow_mut().add(journaled.target.extent, write.blocks, self.flushes.sequence());
        }
        journaled.ticket.mark_applied();
        if let Some(staged) = &journaled.staged {
            staged.done();
        }
        self.end_write(&journaled.target);
    }

    #[inline]
    pub(super) fn end_write(&self, target: &WritableExtent) {
        let mut tables = self.tables.borrow_mut();
        if let Some(allocation) = &target.allocation {
            tables.finish_allocation(target.extent);
            allocation.mark_applied();
        }
        tables.end_io(target.extent);
    }

    /// Returns whether `blocks` overlaps a first write that is not yet durably marked as landed (PROTOCOL S12). The
    /// overwrite's record must then be flushed before its data is written, because the first write may be reported
    /// durable to the host in the meantime.
    #[inline]
    fn overlaps_first_write(&self, extent: PhysicalExtent, blocks: Blocks) -> bool {
        let mut first_writes = self.first_writes.borrow_mut();
        if first_writes.is_empty() {
            return false;
        }
        first_writes.prune(self.journal.landed_durable());
        first_writes.overlaps(extent, blocks) && !self.world.bug(Bug::OverwriteFreshUnrecorded)
    }

    /// Publishes the checksums of a write and tracks the blocks that previously read as zeroes.
    #[inline]
    fn publish_write(&self, write: &Write<'_, DataOf<W>>, extent: PhysicalExtent, ticket: &Ticket) {
        let first = write.blocks.first();
        self.cache.borrow_mut().set_all(extent, first, write.checksums, |block, before| {
            // If the previous checksum is not cached, assume that the block was zero.
            if before.is_none_or(|before| !before.has_data()) {
                self.first_writes.borrow_mut().add(extent, block, ticket.record);
            }
        });
        self.after_publish(extent, write.change.version, write.blocks);
    }

    /// Makes new checksums visible. Before the change completes, they would fail reads of the old data (PROTOCOL S8).
    pub(super) fn publish(
        &self,
        extent: PhysicalExtent,
        version: Version,
        blocks: Blocks,
        checksums: &[Checksum],
    ) {
        debug_assert_eq!(checksums.len(), blocks.count() as usize, "each block has a checksum");
        self.cache.borrow_mut().set_all(extent, blocks.first(), checksums, |_, _| {});
        self.after_publish(extent, version, blocks);
    }

    #[inline]
    fn after_publish(&self, extent: PhysicalExtent, version: Version, blocks: Blocks) {
        if self.cache.borrow().is_checkpoint_due() {
            self.journal.checkpoint_due.notify_one();
        }
        if !self.exports.borrow().is_empty() {
            self.track_export(extent, ExportChange::Changed(blocks));
        }
        let suspect = self.tables.borrow_mut().record_write(extent, version, self.ticks.get());
        if suspect {
            self.mark_verified(extent, blocks);
        }
    }

    /// Retains a record so that it can be carried forward until it is committed (PROTOCOL S1).
    #[inline]
    pub(super) fn track_uncommitted(&self, ticket: &Ticket, subject: ChangeSubject, kind: UncommittedKind) {
        // Resync copies and repairs have no sequence number of their own; the next resync compares them anyway (R5).
        if subject.origin != Origin::Shard {
            return;
        }
        if let Some(shard) = self.tables.borrow_mut().shards.get_mut(&subject.shard) {
            shard.track_uncommitted(Uncommitted { record: ticket.record, subject, kind });
        }
    }

    /// Counts a write as in flight if the extent is allocated and the journal has space.
    #[inline]
    fn try_begin_write(&self, change: Change, blocks: Blocks) -> Option<WritableExtent> {
        if !self.journal.has_space(SpaceClass::Ordinary) || self.journal.check().is_err() {
            return None;
        }
        let mut tables = self.tables.borrow_mut();
        let extent = tables.find(change.extent)?;
        let info = tables.info_mut(extent);
        info.in_flight += 1;
        debug_assert_eq!(info.id, change.extent, "the index leads to the extent that stores the data");
        let is_open = info.open == OpenState::Open;
        drop(tables);
        let is_opening = !is_open && self.begin_opening(extent, blocks);
        Some(WritableExtent { extent, is_opening, allocation: None })
    }

    /// Like [`Inner::try_begin_write`], but waits for journal space and allocates the extent (design §6).
    pub(super) async fn begin_write(
        self: &Rc<Self>,
        change: Change,
        blocks: Blocks,
    ) -> Result<WritableExtent, LaneError> {
        loop {
            self.journal.wait_for_space(SpaceClass::Ordinary).await?;
            if let Some(target) = self.try_begin_write(change, blocks) {
                return Ok(target);
            }
            if let Some(target) = self.allocate(change).await? {
                return Ok(target);
            }
        }
    }

    /// Returns whether all `blocks` are known to be unwritten. Such blocks need no open record, because their data is
    /// invisible without its write record (PROTOCOL S12).
    fn were_never_written(&self, extent: PhysicalExtent, blocks: Blocks) -> bool {
        let mut cache = self.cache.borrow_mut();
        cache
            .get_all(extent, blocks)
            .is_some_and(|mut all| all.all(|checksum| checksum == Checksum::UNWRITTEN))
    }

    /// Returns whether writing `blocks` needs an open record, and appends it unless another write already has. The
    /// write's own record follows it, so waiting for that one makes both durable (PROTOCOL S6, S12).
    #[inline(never)]
    fn begin_opening(&self, extent: PhysicalExtent, blocks: Blocks) -> bool {
        if self.world.bug(Bug::SkipOpenRecord) || self.were_never_written(extent, blocks) {
            return false;
        }
        if self.tables.borrow().info(extent).open == OpenState::Closed {
            self.tables.borrow_mut().set_open(extent, OpenState::Opening);
            self.journal.append(&Record::Open { extent }).done();
        }
        true
    }

    /// Allocates an extent, acquiring a slab if necessary. Returns `None` if another task allocated it concurrently.
    pub(super) async fn allocate(
        self: &Rc<Self>,
        change: Change,
    ) -> Result<Option<WritableExtent>, LaneError> {
        if change.extent.is_pack() {
            self.check_layers_allowed()?;
        }
        let mut failed_attempts = 0;
        while failed_attempts < SLAB_CLAIM_ATTEMPTS {
            self.reserve_next(change.extent).await?;
            if self.tables.borrow().find(change.extent).is_some() {
                return Ok(None);
            }
            if self.tables.borrow().next_free().is_some() {
                self.charge_extent(change)?;
            }
            let allocated = self.tables.borrow_mut().allocate(change.extent, change.shard);
            if let Some(extent) = allocated {
                let mut tables = self.tables.borrow_mut();
                tables.begin_io(extent);
                // Set the version immediately: a resyncing replica may still have an earlier allocation of this extent
                // (R5).
                tables.modify(extent).last = change.version;
                drop(tables);
                if change.extent.is_pack() {
                    self.index_pack(extent);
                }
                let record = Record::Allocate { subject: subject(change, extent), extent_id: change.extent };
                let ticket = self.journal.append(&record);
                // No wait is needed, because the first write's record follows it in the journal (S12).
                ticket.mark_completed();
                let mut cache = self.cache.borrow_mut();
                if !self.world.bug(Bug::KeepChecksumsAtAllocation) {
                    cache.remove(extent);
                }
                cache.install(extent, &[Checksum::UNWRITTEN; PAGE_CHECKSUMS]);
                return Ok(Some(WritableExtent { extent, is_opening: false, allocation: Some(ticket) }));
            }
            if self.world.bug(Bug::CapacityBeforeHandover) && self.slabs.unowned() == 0 {
                break;
            }
            // Waiting here would hold up the move that frees the space.
            if self.expects_space.get() && self.is_exporting(change.shard) && self.slabs.unowned() == 0 {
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
        self.slabs.stop_waiting(self.site.lane);
        Err(LaneError::NoSpace { extent: change.extent, is_temporary: self.expects_space.get() })
    }

    /// Preallocates the next free extent on a sparse device, because running out of space mid-write would leave blocks
    /// undefined. The caller gets that extent if it allocates before its next await.
    async fn reserve_next(&self, id: ExtentId) -> Result<(), LaneError> {
        if !self.disk.geometry().sparse {
            return Ok(());
        }
        let _guard = self.allocation_lock.lock().await;
        loop {
            if self.tables.borrow().find(id).is_some() {
                return Ok(());
            }
            let Some(next) = self.tables.borrow().next_free() else { return Ok(()) };
            let first = self.site.layout.extent_block(next, 0);
            self.disk.reserve(first..first + u64::from(EXTENT_BLOCKS)).await?;
            // A lower-numbered extent may have been freed in the meantime.
            if self.tables.borrow().next_free() == Some(next) {
                return Ok(());
            }
        }
    }

    /// Acquires an unowned slab unless the lane has free extents (PROTOCOL S7). If none is available, waits one tick
    /// for another lane to release one and returns false.
    pub(super) async fn claim_slab(&self) -> Result<bool, LaneError> {
        let guard = self.allocation_lock.lock().await;
        if self.tables.borrow().next_free().is_some() {
            return Ok(true);
        }
        let Some((slab, generation)) = self.slabs.acquire(self.site.lane) else {
            drop(guard);
            self.world.sleep(super::TICK).await;
            return Ok(false);
        };
        if let Err(full) = self.disk.reserve(self.site.layout.slab(slab).metadata()).await {
            self.slabs.release(slab, generation);
            return Err(full.into());
        }
        if !self.world.bug(Bug::TakeSlabBeforeReleaseDurable) {
            self.write_owner(slab, Owner { lane: Some(self.site.lane), generation }).await?;
        }
        let ticket = self.journal.append(&Record::SlabAcquired { slab, generation });
        ticket.done();
        let pages = vec![None; self.site.layout.table_pages() as usize];
        self.tables.borrow_mut().add_slab(slab, generation, pages, &[]);
        Ok(true)
    }

    /// Releases an empty slab. The release is durable before another lane can acquire it (PROTOCOL S7).
    pub(super) async fn release_slab(&self) -> Result<(), LaneError> {
        let guard = self.allocation_lock.lock().await;
        // Retry on a later tick. Waiting for journal space here would deadlock a closing lane.
        if !self.journal.has_space(SpaceClass::Reserve) {
            return Ok(());
        }
        let Some((slab, generation)) = self.tables.borrow().empty_slab() else { return Ok(()) };
        self.tables.borrow_mut().remove_slab(slab);
        let ticket = self.journal.append(&Record::SlabReleased { slab, generation });
        ticket.done();
        if !self.world.bug(Bug::TakeSlabBeforeReleaseDurable) {
            self.journal.wait_durable(&ticket).await?;
            self.flush().await?;
            self.write_owner(slab, Owner { lane: None, generation: generation + 1 }).await?;
        }
        self.slabs.release(slab, generation + 1);
        drop(guard);
        Ok(())
    }

    /// Durably records the owner of a slab.
    pub(super) async fn write_owner(&self, slab: Slab, owner: Owner) -> Result<(), LaneError> {
        let written = self.slabs.write_header(&self.world, &self.disk, slab, owner).await;
        if let Err(error) = &written {
            // Ownership is now unknown. Stop the lane, or each further write would leak another slab.
            self.journal.stop(&format!("failed to write slab header: {error}"));
        }
        written?;
        self.flush().await
    }

    /// Discards a freed extent. Best effort: errors are only logged.
    async fn discard(&self, extent: PhysicalExtent) {
        if !self.disk.geometry().discard {
            return;
        }
        let first = self.site.layout.extent_block(extent, 0);
        let blocks = first..first + u64::from(EXTENT_BLOCKS);
        if let Err(error) = self.disk.discard(blocks).await {
            tracing::debug!(%error, "failed to discard freed extent");
        }
    }

    /// Marks blocks of a suspect extent as verified, and clears the suspect flag once all are.
    pub(super) fn mark_verified(&self, extent: PhysicalExtent, blocks: Blocks) {
        let mut tables = self.tables.borrow_mut();
        let info = tables.info(extent);
        if info.suspect
            && info.state == ExtentState::Allocated
            && self.suspects.borrow_mut().mark_verified(extent, blocks)
        {
            tables.modify(extent).suspect = false;
        }
    }
}
