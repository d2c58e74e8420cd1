//! Changes the blocks of a lane in place and journals their checksums, allocating extents and slabs as needed.
//!
//! A write needs two device writes and no read: the data, and a journal record with its checksum. The new checksum
//! becomes visible when both are done, and reaches its checksum page with a later checkpoint.
//!
//! If `B` replaced `A` in parallel with its record, a crash could leave `B` beside the checksum of `A`. That looks like
//! corruption, and `A` would be gone. So a device never overwrites the last durable version of a block before it can
//! verify the next one by itself (PROTOCOL S2). There are three ways to keep that rule:
//!
//! ```text
//! method         device writes                       the caller waits for     data written
//! fresh          record | data                       one write                once
//! record first   record, flush, data                 all three                once
//! logged         record | copy, later: flush, data   one write                twice
//! ```
//!
//! A block is *fresh* if it durably has no data, so that there is nothing to destroy. Other writes are *logged* while
//! the device's queue is shallow, because it then has time to spare and the caller does not. In a deep queue, many
//! writes share the wait for a record, so they go *record first*. That is also the fallback when the log is full, and
//! it slows a sustained load down smoothly. [`WriteLoad`] measures the queue.
//!
//! Two kinds of write have no choice, and wait for space in the log: those to a block whose write-back is not durable,
//! and overwrites on a device that can tear a block, where recovery needs a whole copy (S2).
//!
//! The future of [`Lane::write`] is part of every write command, so it contains only the waits of an overwrite. The
//! bookkeeping before and after them is synchronous, and allocation, waits for space and retries are boxed. The
//! steps of that bookkeeping are always inlined, because passing their arguments would cost as much as their work.
//!
//! [`Lane::write`]: crate::lane::Lane::write

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_io::sync::FifoMutex;
use ashlar_io::{BLOCK_BYTES, Bug, Disk, DiskError, World};

use super::allocator::{Allocator, WritableExtent, subject};
use super::base::LaneBase;
use super::checksums::Checksums;
use super::device::LaneDevice;
use super::exports::{ExportChange, Exports};
use super::flush::FlushCoalescer;
use super::journal::progress::Ticket;
use super::journal::{Journal, SpaceClass};
use super::journal_sync::JournalSync;
use super::layer_index::LayerIndex;
use super::log::{LogSlot, WriteLog};
use super::metadata::LaneMetadata;
use super::stranded::StrandedBlocks;
use super::tables::Tables;
use super::tables::shards::{Uncommitted, UncommittedKind};
use super::tasks::BackgroundTasks;
use super::types::{Change, DataOf, LaneError, Write};
use super::write_load::{Arrival, WriteLoad};
use crate::checksum::Checksum;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::format::shard::{Origin, ShardSlot};
use crate::format::{ChangeSubject, PhysicalExtent, Record, Tag};
use crate::ids::{Blocks, EXTENT_BLOCKS, Version};

/// Number of freed extents that may wait for their discard. Each pins the journal, so the drive must set the pace.
const PENDING_FREES_MAX: usize = 256;

const PENDING_FREES_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(1);

/// Space in the log that heavy volumes leave to light ones, which would otherwise have to wait for a flush.
const LIGHT_LOG_BLOCKS: u32 = 64;

/// How a write keeps the previous version of its blocks safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// There is none, so the data goes in place in parallel with the record.
    Fresh,
    /// The data goes in place once the record is durable.
    RecordFirst,
    /// The data goes to the write log in parallel with the record.
    Logged(LogSlot),
}

/// The number of writes by method since the lane was opened.
#[derive(Debug, Default)]
pub(super) struct WriteCounts {
    pub(super) fresh: Cell<u64>,
    pub(super) record_first: Cell<u64>,
    pub(super) logged: Cell<u64>,
}

/// A write whose record has been appended.
struct JournaledWrite {
    target: WritableExtent,
    /// Device address of the first block in place.
    address: u64,
    ticket: Ticket,
    method: Method,
    arrival: Arrival,
}

/// Appends the record of a write.
pub(super) trait Recorder: Copy {
    fn append<W: World>(
        self,
        writer: &BlockWriter<W>,
        subject: ChangeSubject,
        write: &Write<'_, DataOf<W>>,
        log_address: Option<u64>,
    ) -> Ticket;

    /// Makes visible what the record holds besides checksums. No read or checkpoint sees only one of the two.
    fn publish<W: World>(self, _writer: &BlockWriter<W>, _write: &Write<'_, DataOf<W>>) {}
}

/// Records a write to a volume without layers.
#[derive(Clone, Copy)]
struct InPlace;

impl Recorder for InPlace {
    #[inline(always)]
    fn append<W: World>(
        self,
        writer: &BlockWriter<W>,
        subject: ChangeSubject,
        write: &Write<'_, DataOf<W>>,
        log_address: Option<u64>,
    ) -> Ticket {
        let blocks = write.blocks;
        let checksums = write.checksums;
        let record = Record::Write { subject, blocks, checksums: checksums.into(), log_address };
        let ticket = writer.journal.append_inline(&record);
        let checksums = writer.tables.borrow_mut().copy_checksums(checksums);
        writer.track_uncommitted(&ticket, subject, UncommittedKind::Write { blocks, checksums });
        ticket
    }
}

/// Records a write to a layer, together with the tag of its blocks (SNAPSHOTS L3).
impl Recorder for Tag {
    fn append<W: World>(
        self,
        writer: &BlockWriter<W>,
        subject: ChangeSubject,
        write: &Write<'_, DataOf<W>>,
        log_address: Option<u64>,
    ) -> Ticket {
        let blocks = write.blocks;
        let checksums = write.checksums.into();
        writer.journal.append(&Record::Placed { subject, blocks, tag: self, checksums, log_address })
    }

    fn publish<W: World>(self, writer: &BlockWriter<W>, write: &Write<'_, DataOf<W>>) {
        writer.index.publish_tags(write.change.extent, write.blocks, self);
    }
}

/// Writes, zeroes and frees the blocks of extents.
pub(super) struct BlockWriter<W: World> {
    device: Rc<LaneDevice<W>>,
    tasks: Rc<BackgroundTasks<W>>,
    flushes: Rc<FlushCoalescer<W>>,
    journal: Rc<Journal<W>>,
    journal_sync: Rc<JournalSync<W>>,
    load: Rc<WriteLoad>,
    stranded: Rc<StrandedBlocks<W>>,
    log: Rc<WriteLog<W>>,
    tables: Rc<RefCell<Tables>>,
    checksums: Rc<Checksums<W>>,
    exports: Rc<Exports<W>>,
    index: Rc<LayerIndex<W>>,
    allocator: Rc<Allocator<W>>,
    /// Orders the writes that wait for space in the log.
    log_queue: FifoMutex,
    write_counts: WriteCounts,
    /// Freed extents that are not reusable yet.
    pending_frees: Cell<usize>,
}

impl<W: World> BlockWriter<W> {
    pub(super) fn new(base: &LaneBase<W>, metadata: &LaneMetadata<W>) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            tasks: Rc::clone(&base.tasks),
            flushes: Rc::clone(&base.flushes),
            journal: Rc::clone(&base.journal),
            journal_sync: Rc::clone(&base.journal_sync),
            load: Rc::clone(&base.load),
            stranded: Rc::clone(&base.stranded),
            log: Rc::clone(&base.log),
            tables: Rc::clone(&base.tables),
            checksums: Rc::clone(&metadata.checksums),
            exports: Rc::clone(&metadata.exports),
            index: Rc::clone(&metadata.index),
            allocator: Rc::clone(&metadata.allocator),
            log_queue: FifoMutex::new(),
            write_counts: WriteCounts::default(),
            pending_frees: Cell::new(0),
        })
    }

    /// Implements [`crate::lane::Lane::write`].
    pub(super) fn write(&self, write: &Write<'_, DataOf<W>>) -> impl Future<Output = Result<(), LaneError>> {
        self.write_with(write, InPlace)
    }

    /// Implements [`crate::lane::Lane::zero`].
    pub(super) async fn zero(&self, change: Change, blocks: Blocks) -> Result<(), LaneError> {
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let Some(extent) = self.tables.borrow().find(change.extent) else {
            return self.empty(change.shard, change.version).await;
        };
        let subject = subject(change, extent);
        let ticket = self.journal.append(&Record::Zero { subject, blocks });
        self.track_uncommitted(&ticket, subject, UncommittedKind::Zero { blocks });
        ticket.mark_completed();
        self.journal.wait_durable(&ticket).await?;
        self.publish_cleared(extent, change.version, blocks, Checksum::ZERO);
        ticket.mark_applied();
        Ok(())
    }

    /// Implements [`crate::lane::Lane::free`].
    pub(super) async fn free(self: &Rc<Self>, change: Change) -> Result<(), LaneError> {
        self.journal.wait_for_space(SpaceClass::Reserve).await?;
        let Some(extent) = self.tables.borrow().find(change.extent) else {
            return self.empty(change.shard, change.version).await;
        };
        if change.extent.is_pack() {
            self.index.unindex_pack(extent);
        }
        self.tables.borrow_mut().begin_free(extent);
        self.exports.track_export(extent, ExportChange::Freed);
        let subject = subject(change, extent);
        let ticket = self.journal.append(&Record::Free { subject });
        self.track_uncommitted(&ticket, subject, UncommittedKind::Free);
        ticket.mark_completed();
        if self.device.world.bug(Bug::ReuseBeforeFreeDurable) {
            self.checksums.cache_mut().remove(extent);
            self.tables.borrow_mut().finish_free(extent);
            ticket.mark_applied();
            return self.journal.wait_durable(&ticket).await;
        }
        self.journal.wait_durable(&ticket).await?;
        let freeing = Rc::clone(self);
        self.pending_frees.update(|count| count + 1);
        self.tasks.spawn(async move {
            // After an error the lane has stopped, and the extent is never reused.
            if freeing.prepare_reuse().await.is_ok() {
                freeing.checksums.cache_mut().remove(extent);
                if freeing.device.world.bug(Bug::ReuseWhileBusy) {
                    let discarding = Rc::clone(&freeing);
                    freeing.device.world.spawn(async move { discarding.discard(extent).await });
                } else {
                    freeing.discard(extent).await;
                }
                freeing.tables.borrow_mut().finish_free(extent);
                debug_assert!(ticket.is_written(), "an extent is reusable only after its free record");
                ticket.mark_applied();
            }
            freeing.pending_frees.update(|count| count - 1);
        });
        while self.pending_frees.get() > PENDING_FREES_MAX && self.journal.check().is_ok() {
            self.device.world.sleep(PENDING_FREES_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Implements [`crate::lane::Lane::empty`].
    pub(super) async fn empty(&self, shard: ShardSlot, version: Version) -> Result<(), LaneError> {
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let ticket = self.journal.append(&Record::Empty { shard, version, carried: false });
        self.track_uncommitted(&ticket, ChangeSubject::empty(shard, version), UncommittedKind::Empty);
        ticket.done();
        self.journal.wait_durable(&ticket).await
    }

    /// Implements [`Lane::write`].
    ///
    /// [`Lane::write`]: crate::lane::Lane::write
    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    pub(super) fn write_with(
        &self,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
    ) -> impl Future<Output = Result<(), LaneError>> {
        #[inline(always)]
        async move {
            debug_assert_eq!(
                write.checksums.len(),
                write.blocks.count() as usize,
                "each block has a checksum"
            );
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
            if journaled.method == Method::RecordFirst {
                self.journal.wait_durable(&journaled.ticket).await?;
                let is_flushed = self.journal.is_flushed(&journaled.ticket);
                if !is_flushed && !self.device.world.bug(Bug::DataBeforeRecordFlushed) {
                    self.log.flush().await?;
                }
            }
            let address = self.before_data_write(write, &journaled);
            if let Err(error) = self.device.disk.write(address, write.data.clone()).await {
                return Box::pin(self.finish_failed_write(write, &journaled, recorder, error)).await;
            }
            self.after_data_write(&journaled);
            if !journaled.ticket.is_written() {
                self.journal.wait_durable(&journaled.ticket).await?;
            }
            self.finish_write(write, &journaled);
            recorder.publish(self, write);
            Ok(())
        }
    }

    /// Appends the record of a write, unless that requires waiting.
    #[inline]
    fn try_journal_write(
        &self,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
    ) -> Option<JournaledWrite> {
        if self.log_queue.is_locked()
            || self.allocator.lacks_log()
            || self.device.world.bug(Bug::ReadPageOnOverwrite)
        {
            return None;
        }
        let target = self.allocator.try_begin_write(write.change)?;
        let address = self.device.site.layout.extent_block(target.extent, write.blocks.first());
        let arrival = self.arrive(write);
        let Some(method) = self.choose_method(target.extent, address, write.blocks, &arrival) else {
            self.allocator.end_write(&target);
            return None;
        };
        Some(self.journal_write(write, recorder, target, address, method, arrival))
    }

    /// Waits for journal space, the extent and log space as needed, and appends the write's record.
    async fn prepare_and_journal_write(
        &self,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
    ) -> Result<JournaledWrite, LaneError> {
        let _guard = self.index.begin_preparing(write.change.shard);
        self.allocator.require_log(write.change).await?;
        let target = self.allocator.begin_write(write.change).await?;
        if self.device.world.bug(Bug::ReadPageOnOverwrite) {
            self.checksums.load_page(target.extent).await?;
        }
        let address = self.device.site.layout.extent_block(target.extent, write.blocks.first());
        if target.allocation.is_some() {
            // The record of the allocation holds the journal's tail, so this write must not wait for journal space.
            return Ok(self.journal_write(
                write,
                recorder,
                target,
                address,
                Method::Fresh,
                self.arrive(write),
            ));
        }
        // First come, first served, or small writes could keep a large one from ever finding space.
        let _turn = self.log_queue.lock().await;
        loop {
            self.journal.wait_for_space(SpaceClass::Ordinary).await?;
            let arrival = self.arrive(write);
            if let Some(method) = self.choose_method(target.extent, address, write.blocks, &arrival) {
                return Ok(self.journal_write(write, recorder, target, address, method, arrival));
            }
            self.log.wait_for_progress().await?;
        }
    }

    #[inline(always)]
    fn arrive(&self, write: &Write<'_, DataOf<W>>) -> Arrival {
        let Change { extent, shard, .. } = write.change;
        self.load.arrive(extent.segment.volume, shard, write.blocks.count(), self.device.world.now())
    }

    /// Returns `None` if the write must be logged and the log has no space. `address` is that of `blocks` in place.
    #[inline(always)]
    fn choose_method(
        &self,
        extent: PhysicalExtent,
        address: u64,
        blocks: Blocks,
        arrival: &Arrival,
    ) -> Option<Method> {
        let count = blocks.count();
        let logged = |headroom| self.log.allocate(count, headroom).map(Method::Logged);
        if self.log.overlaps(address..address + u64::from(count))
            && !self.device.world.bug(Bug::BypassLoggedBlock)
        {
            return logged(0);
        }
        if self.is_fresh(extent, blocks) || self.device.world.bug(Bug::OverwriteInParallel) {
            return Some(Method::Fresh);
        }
        if self.device.tears_blocks() && !self.device.world.bug(Bug::OverwriteTearingBlock) {
            // Only a device that was filled while it counted as atomic gets here without a log.
            return if self.log.has_extents() { logged(0) } else { Some(Method::RecordFirst) };
        }
        if !self.load.is_shallow(arrival) {
            return Some(Method::RecordFirst);
        }
        if !self.log.has_extents() {
            self.allocator.request_log();
        }
        let headroom = if arrival.is_light { 0 } else { LIGHT_LOG_BLOCKS };
        Some(logged(headroom).unwrap_or(Method::RecordFirst))
    }

    /// Returns whether `blocks` are known to have no data even after a crash. Whatever is written to them is then
    /// invisible without its record (PROTOCOL S2).
    #[inline(always)]
    fn is_fresh(&self, extent: PhysicalExtent, blocks: Blocks) -> bool {
        if self.checksums.has_data(extent, blocks) != Some(false) {
            return false;
        }
        let cleared_at = self.tables.borrow().info(extent).cleared_at;
        cleared_at <= self.flushes.sequence() || self.device.world.bug(Bug::FreshBeforeZeroDurable)
    }

    #[inline(always)]
    fn journal_write(
        &self,
        write: &Write<'_, DataOf<W>>,
        recorder: impl Recorder,
        target: WritableExtent,
        address: u64,
        method: Method,
        arrival: Arrival,
    ) -> JournaledWrite {
        let log_address = match method {
            Method::Logged(slot) => Some(slot.address),
            Method::Fresh | Method::RecordFirst => None,
        };
        let ticket = recorder.append(self, subject(write.change, target.extent), write, log_address);
        if method == Method::RecordFirst {
            self.journal.begin_record_first_write(&ticket);
        } else {
            self.journal.begin_parallel_write(&ticket);
        }
        if self.load.is_urgent(&arrival) {
            self.journal.expedite(&ticket);
        }
        if log_address.is_none() {
            self.log.record_bypass();
            self.stranded.forget(address..address + u64::from(write.blocks.count()));
        }
        let counter = match method {
            Method::Fresh => &self.write_counts.fresh,
            Method::RecordFirst => &self.write_counts.record_first,
            Method::Logged(_) => &self.write_counts.logged,
        };
        counter.update(|count| count + 1);
        self.load.begin(&arrival);
        JournaledWrite { target, address, ticket, method, arrival }
    }

    /// Returns the device address for the data, once all records that must precede it are durable.
    #[inline(always)]
    fn before_data_write(&self, write: &Write<'_, DataOf<W>>, journaled: &JournaledWrite) -> u64 {
        let extent = journaled.target.extent;
        debug_assert_eq!(
            self.tables.borrow().info(extent).id,
            write.change.extent,
            "an extent is not reused while a write is in flight"
        );
        if self.device.world.bug(Bug::ShowChecksumEarly) {
            self.publish(extent, write.blocks, write.checksums);
            self.tables.borrow_mut().record_write(extent, write.change.version);
        }
        self.checksums.cache().prefetch::<W>(extent, write.blocks.first());
        match journaled.method {
            Method::Fresh => journaled.address,
            Method::RecordFirst => {
                assert!(journaled.ticket.is_written(), "the record precedes its data");
                journaled.address
            }
            Method::Logged(slot) => slot.address,
        }
    }

    #[inline]
    fn after_data_write(&self, journaled: &JournaledWrite) {
        let JournaledWrite { ticket, method, .. } = journaled;
        match method {
            Method::Fresh => {
                self.complete_in_place(ticket);
                self.journal.end_parallel_write(ticket);
            }
            Method::RecordFirst => {
                self.complete_in_place(ticket);
                self.journal.end_record_first_write();
            }
            // The record completes with the write-back.
            Method::Logged(_) => self.journal.end_parallel_write(ticket),
        }
    }

    #[inline(always)]
    fn complete_in_place(&self, ticket: &Ticket) {
        ticket.mark_completed();
        if self.journal.volatile && !self.device.world.bug(Bug::ShareFlushBeforeData) {
            self.flushes.record_change();
        }
    }

    /// Completes a write whose data has failed with `error`, unless the device takes no writes (PROTOCOL S34).
    async fn finish_failed_write(
        &self,
        write: &Write<'_, DataOf<W>>,
        journaled: &JournaledWrite,
        recorder: impl Recorder,
        error: DiskError,
    ) -> Result<(), LaneError> {
        let is_incomplete = match journaled.method {
            Method::Logged(slot) => {
                let unwritable = self.stranded.write_around(slot.address, write.data, error).await;
                unwritable.map(|blocks| !blocks.is_empty())
            }
            Method::Fresh | Method::RecordFirst => {
                self.stranded.retry_or_keep(journaled.address, write.data, error).await.map(|()| false)
            }
        };
        // The block contents are now undefined, so the lane cannot continue.
        let is_incomplete = is_incomplete.map_err(|error| {
            self.journal.stop(&error.to_string());
            LaneError::Stopped(error.to_string())
        })?;
        self.after_data_write(journaled);
        self.journal.wait_durable(&journaled.ticket).await?;
        self.finish_write(write, journaled);
        recorder.publish(self, write);
        if is_incomplete && !self.device.world.bug(Bug::StrandBeforeLanded) {
            // Recovery would not find all of the copy, and would fall back to the old contents.
            self.journal_sync.wait_landed(journaled.ticket.record + 1).await?;
        }
        Ok(())
    }

    #[inline(always)]
    fn finish_write(&self, write: &Write<'_, DataOf<W>>, journaled: &JournaledWrite) {
        let JournaledWrite { target, address, ticket, method, arrival } = journaled;
        assert!(ticket.is_written(), "a checkpoint sees only checksums whose record is written");
        self.publish(target.extent, write.blocks, write.checksums);
        if let Method::Logged(slot) = method {
            self.log.acknowledge(*slot, *address, write.data.clone(), ticket.clone());
        } else {
            ticket.mark_applied();
        }
        self.load.end(arrival);
        self.allocator.finish_write(target, write.change.version);
    }

    /// Makes new checksums visible. Before the change completes, they would fail reads of the old data (PROTOCOL S8).
    #[inline(always)]
    fn publish(&self, extent: PhysicalExtent, blocks: Blocks, checksums: &[Checksum]) {
        debug_assert_eq!(checksums.len(), blocks.count() as usize, "each block has a checksum");
        let is_checkpoint_due = {
            let mut cache = self.checksums.cache_mut();
            cache.set_all(extent, blocks.first(), checksums);
            cache.is_checkpoint_due()
        };
        if is_checkpoint_due {
            self.journal.checkpoint_due.notify_one();
        }
        if self.exports.has_exports() {
            self.exports.track_export(extent, ExportChange::Changed(blocks));
        }
    }

    /// Gives blocks a checksum that stands for no data, once the record of that is written.
    pub(super) fn publish_cleared(
        &self,
        extent: PhysicalExtent,
        version: Version,
        blocks: Blocks,
        marker: Checksum,
    ) {
        debug_assert!(!marker.has_data(), "cleared blocks are not read from the device");
        self.publish(extent, blocks, &[marker; PAGE_CHECKSUMS][blocks.indices()]);
        let mut tables = self.tables.borrow_mut();
        tables.record_write(extent, version);
        tables.info_mut(extent).cleared_at = self.flushes.record_change();
    }

    /// Waits until nothing can bring back the data of the extents whose free records are written: neither a power loss
    /// nor a late write-back (PROTOCOL S7).
    async fn prepare_reuse(&self) -> Result<(), LaneError> {
        if !self.device.world.bug(Bug::FreeBeforeWriteBack) {
            self.log.drain().await?;
        }
        self.log.flush().await
    }

    /// Retains a record so that it can be carried forward until it is committed (PROTOCOL S1).
    #[inline(always)]
    pub(super) fn track_uncommitted(&self, ticket: &Ticket, subject: ChangeSubject, kind: UncommittedKind) {
        // Resync copies and repairs have no sequence number of their own; the next resync compares them anyway (R5).
        if subject.origin != Origin::Shard {
            return;
        }
        if let Some(shard) = self.tables.borrow_mut().shards.get_mut(&subject.shard) {
            shard.track_uncommitted(Uncommitted { record: ticket.record, subject, kind });
        }
    }

    /// Discards a freed extent. Best effort: errors are only logged.
    async fn discard(&self, extent: PhysicalExtent) {
        if !self.device.disk.geometry().discard || self.device.medium.is_read_only() {
            return;
        }
        let first = self.device.site.layout.extent_block(extent, 0);
        let blocks = first..first + u64::from(EXTENT_BLOCKS);
        if let Err(error) = self.device.disk.discard(blocks).await {
            tracing::debug!(%error, "failed to discard freed extent");
        }
    }

    /// Returns the number of writes by method since the lane was opened.
    pub(super) fn write_counts(&self) -> &WriteCounts {
        &self.write_counts
    }

    /// Returns the number of freed extents that are not reusable yet.
    pub(super) fn pending_frees(&self) -> usize {
        self.pending_frees.get()
    }
}
