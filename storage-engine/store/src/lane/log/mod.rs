//! The write log, which lets a lane acknowledge an overwrite before it touches the old data (PROTOCOL S2).
//!
//! A logged write sends its record to the journal and a copy of its data to the log, in parallel. Once the device has
//! both, the write is acknowledged, and recovery can finish it from the copy. *Write-back* does the rest:
//!
//! ```text
//! step                                    after a crash, the block
//! 1. record and copy are being written    is still the old one in place
//! 2. acknowledged; reads use memory       is restored from the copy, or is the old one if a cache has lost either
//! 3. a flush covers record and copy       is restored from the copy
//! 4. written in place                     is restored from the copy if that write was lost or torn
//! 5. a flush covers that; space is reused is the new one in place
//! ```
//!
//! Without a volatile cache, steps 3 and 5 take no time, and write-back starts once a few blocks are waiting. With one,
//! write-back rides on the flushes of hosts, and the log flushes by itself only when it fills up or something waits for
//! it. Either way, the lane's timer writes back the rest.
//!
//! Entries are written back in order, one batch at a time, so an older version never lands on top of a newer one. For
//! the same reason, a write to a block that is still waiting here must be logged too. That holds until step 5: recovery
//! takes a record without a copy as proof that the older versions had reached their place.

mod backlog;
mod ring;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use ashlar_io::sync::Notify;
use ashlar_io::{BLOCK_BYTES, Bug, Data, Disk, DiskError, World};
use futures_util::future::{Either, select};
use smallvec::SmallVec;

use self::backlog::{Backlog, EntryNumber, LoggedWrite, Placement};
use self::ring::Ring;
use super::device::LaneDevice;
use super::flush::{FlushCoalescer, FlushScope, FlushSequence};
use super::journal::Journal;
use super::journal::progress::Ticket;
use super::stranded::StrandedBlocks;
use super::tasks::{RetainedWorkers, Workers};
use super::types::{DataOf, LaneError};
use super::write_load::WriteLoad;
use crate::format::PhysicalExtent;

/// Blocks that may wait for write-back, and so hold their buffers (4 MiB).
const BACKLOG_BLOCKS_MAX: u32 = 1024;

/// Waiting blocks at which the log flushes a volatile cache by itself. The rest of the limit absorbs the writes that
/// arrive during the flush and the write-back.
const FLUSH_BLOCKS: u32 = 256;

/// Waiting blocks at which write-back starts without a flush. Their writes then share wakeups, and a block that is
/// rewritten meanwhile goes in place only once.
const WRITE_BACK_BLOCKS: u32 = 8;

/// In-place writes in flight for each write of a host. Write-back keeps up that way, and yet does not fill the device's
/// queue in front of a host that has only one.
const DEPTH_PER_WRITE: u32 = 2;

/// In-place writes in flight while something waits for the log, and their limit at any other time.
const DEPTH_MAX: u32 = 128;

/// Space in the log for one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogSlot {
    /// Device address for the copy.
    pub(super) address: u64,
    number: EntryNumber,
}

/// The blocks of a read that were not in place when it began.
pub(super) struct Overlay<D> {
    /// A small read needs no allocation.
    blocks: SmallVec<Placement<D>, 1>,
}

impl<D: Data> Overlay<D> {
    /// Returns the number of blocks.
    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    pub(super) fn contains(&self, address: u64) -> bool {
        self.blocks.iter().any(|block| block.address == address)
    }

    /// Copies the blocks into the result of a read that starts at the address `first`.
    #[inline]
    pub(super) fn apply(&self, first: u64, buffer: &mut [u8]) {
        for Placement { address, data } in &self.blocks {
            buffer[(address - first) as usize * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(data);
        }
    }
}

/// Counts a task as waiting until it is dropped.
struct Waiter<'a>(&'a Cell<u32>);

impl<'a> Waiter<'a> {
    fn new(waiters: &'a Cell<u32>) -> Self {
        waiters.update(|count| count + 1);
        Self(waiters)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.update(|count| count - 1);
    }
}

/// The write log of a lane.
pub(super) struct WriteLog<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    flushes: Rc<FlushCoalescer<W>>,
    load: Rc<WriteLoad>,
    stranded: Rc<StrandedBlocks<W>>,
    ring: RefCell<Ring>,
    backlog: RefCell<Backlog<DataOf<W>>>,
    /// The in-place writes of the current batch that have not started.
    queue: RefCell<VecDeque<Placement<DataOf<W>>>>,
    /// The task that starts and ends batches.
    batcher: Workers,
    /// The tasks that work on `queue`, and how many of them are doing so.
    writers: Workers,
    busy_writers: Cell<u32>,
    writers_finished: Notify,
    /// The entries before this one are written back even if they are few.
    due_before: Cell<EntryNumber>,
    is_writing_back: Cell<bool>,
    is_flushing: Cell<bool>,
    /// Set while the extents are being given up.
    is_closed: Cell<bool>,
    /// Tasks in [`WriteLog::wait_for_progress`].
    waiters: Cell<u32>,
    progressed: Notify,
}

impl<W: World> WriteLog<W> {
    /// Creates a log without extents, which accepts no writes.
    pub(super) fn new(
        device: Rc<LaneDevice<W>>,
        journal: Rc<Journal<W>>,
        flushes: Rc<FlushCoalescer<W>>,
        load: Rc<WriteLoad>,
        stranded: Rc<StrandedBlocks<W>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            device,
            journal,
            flushes,
            load,
            stranded,
            ring: RefCell::default(),
            backlog: RefCell::default(),
            queue: RefCell::default(),
            batcher: Workers::default(),
            writers: Workers::default(),
            busy_writers: Cell::new(0),
            writers_finished: Notify::new(),
            due_before: Cell::default(),
            is_writing_back: Cell::new(false),
            is_flushing: Cell::new(false),
            is_closed: Cell::new(false),
            waiters: Cell::new(0),
            progressed: Notify::new(),
        })
    }

    /// See [`Workers::retain`].
    pub(super) fn retain_workers(&self) -> [RetainedWorkers<'_>; 2] {
        [self.batcher.retain(), self.writers.retain()]
    }

    /// Returns whether the log has any extent.
    #[inline]
    pub(super) fn has_extents(&self) -> bool {
        !self.ring.borrow().extents().is_empty()
    }

    /// Returns the number of blocks that wait for write-back.
    pub(super) fn backlog_blocks(&self) -> u32 {
        self.backlog.borrow().blocks()
    }

    /// Starts to use `extents`, which must hold nothing that recovery needs.
    pub(super) fn open(&self, extents: Vec<PhysicalExtent>) {
        assert!(!self.has_extents(), "the log gives up its extents before it gets others");
        self.ring.replace(Ring::new(extents));
    }

    /// Makes all logged data durable in place, and returns the extents.
    pub(super) async fn close(self: &Rc<Self>) -> Result<Vec<PhysicalExtent>, LaneError> {
        self.is_closed.set(true);
        self.drain().await?;
        self.flush().await?;
        assert_eq!(self.backlog_blocks(), 0, "a closed log accepts no writes");
        self.is_closed.set(false);
        Ok(self.ring.take().extents().to_vec())
    }

    /// Returns whether any of the blocks at `addresses` has a logged version that is not durably in place.
    #[inline(always)]
    pub(super) fn overlaps(&self, addresses: Range<u64>) -> bool {
        let backlog = self.backlog.borrow();
        backlog.overlaps(addresses.clone()) || backlog.overlaps_unflushed(addresses, self.flushes.sequence())
    }

    /// Returns the blocks at `addresses` that wait for write-back or are stranded. A read must take them before it
    /// starts, because they may reach their place just after the device has read the old data.
    #[inline]
    pub(super) fn overlay(&self, addresses: Range<u64>) -> Overlay<DataOf<W>> {
        let backlog = self.backlog.borrow();
        let is_in_place = !backlog.overlaps(addresses.clone()) && self.stranded.is_empty();
        if is_in_place || self.device.world.bug(Bug::ReadIgnoresLog) {
            return Overlay { blocks: SmallVec::new() };
        }
        let stranded = |address| Some(Placement { address, data: self.stranded.get(address)? });
        Overlay {
            blocks: addresses
                .filter_map(|address| backlog.get(address).or_else(|| stranded(address)))
                .collect(),
        }
    }

    /// Returns space for a copy of `blocks` blocks, if that leaves `headroom` blocks for others. The caller must write
    /// the copy and then call [`WriteLog::acknowledge`], or stop the lane.
    pub(super) fn allocate(self: &Rc<Self>, blocks: u32, headroom: u32) -> Option<LogSlot> {
        if self.is_closed.get() || self.backlog_blocks() + blocks + headroom > BACKLOG_BLOCKS_MAX {
            return None;
        }
        let slot = self.ring.borrow_mut().allocate(blocks, headroom, self.flushes.sequence())?;
        let number = self.backlog.borrow_mut().push(blocks, slot.end);
        Some(LogSlot { address: self.device.site.layout.extent_block(slot.extent, slot.first), number })
    }

    /// Takes over a write whose record and copy are written. `data` belongs at the device address `address`.
    pub(super) fn acknowledge(self: &Rc<Self>, slot: LogSlot, address: u64, data: DataOf<W>, ticket: Ticket) {
        assert!(ticket.is_written(), "only a write that the device has is acknowledged");
        let mut durable_at = self.flushes.record_change();
        if self.device.world.bug(Bug::WriteBackBeforeDurable) {
            durable_at = FlushSequence::default();
        }
        let write = LoggedWrite { placement: Placement { address, data }, ticket, durable_at };
        self.backlog.borrow_mut().acknowledge(slot.number, write);
        self.advance();
    }

    /// Makes all completed writes of the lane durable, and starts the write-back that this allows.
    pub(super) async fn flush(self: &Rc<Self>) -> Result<(), LaneError> {
        self.flush_scope(FlushScope::Everything).await
    }

    /// Like [`WriteLog::flush`], for the writes in `scope`.
    pub(super) async fn flush_scope(self: &Rc<Self>, scope: FlushScope) -> Result<(), LaneError> {
        self.due_before.set(self.backlog.borrow().next_number());
        self.journal.flush(scope).await?;
        self.advance();
        Ok(())
    }

    /// Notes a write that bypasses the log. Its record stays in doubt until all earlier ones are in place, and many
    /// more may follow, so the entries so far no longer wait for others.
    #[inline]
    pub(super) fn record_bypass(self: &Rc<Self>) {
        if self.backlog_blocks() > 0 {
            self.due_before.set(self.backlog.borrow().next_number());
            self.advance();
        }
    }

    /// Waits until the writes that have been logged so far are in place. They may still be in a volatile cache.
    pub(super) async fn drain(self: &Rc<Self>) -> Result<(), LaneError> {
        let end = self.backlog.borrow().next_number();
        while !self.backlog.borrow().is_written_back(end) {
            self.wait_for_progress().await?;
        }
        Ok(())
    }

    /// Hurries the write-back, and returns when [`WriteLog::allocate`] may have more space.
    pub(super) async fn wait_for_progress(self: &Rc<Self>) -> Result<(), LaneError> {
        self.journal.check()?;
        if self.backlog_blocks() == 0 {
            // All space is reusable once the last in-place writes are durable.
            self.device.world.yield_now().await;
            return self.flush().await;
        }
        let _waiter = Waiter::new(&self.waiters);
        self.advance();
        let stopped = pin!(self.journal.stopped());
        match select(pin!(self.progressed.notified()), stopped).await {
            Either::Left(_) => Ok(()),
            Either::Right((error, _)) => Err(error),
        }
    }

    /// Starts a write-back or a flush, if one is due and none is running.
    fn advance(self: &Rc<Self>) {
        let Some(durable_at) = self.backlog.borrow().oldest_durable_at() else { return };
        if self.journal.check().is_err() {
            return;
        }
        if durable_at <= self.flushes.sequence() {
            if self.is_write_back_due() && !self.is_writing_back.replace(true) && !self.batcher.assign() {
                self.spawn_batcher();
            }
            return;
        }
        let is_due = self.backlog_blocks() >= FLUSH_BLOCKS || self.waiters.get() > 0;
        if is_due && !self.is_flushing.replace(true) {
            self.device.world.spawn(Rc::clone(self).flush_backlog());
        }
    }

    fn is_write_back_due(&self) -> bool {
        let backlog = self.backlog.borrow();
        backlog.blocks() >= WRITE_BACK_BLOCKS
            || self.waiters.get() > 0
            || !backlog.is_written_back(self.due_before.get())
            || self.device.world.bug(Bug::WriteBackBeforeDurable)
    }

    async fn flush_backlog(self: Rc<Self>) {
        // An error has stopped the lane, which wakes all waiters.
        if self.journal.flush(FlushScope::Changes).await.is_ok() {
            self.is_flushing.set(false);
            self.advance();
        }
    }

    #[inline(never)]
    fn spawn_batcher(self: &Rc<Self>) {
        let log = Rc::clone(self);
        self.device.world.spawn(async move {
            loop {
                log.write_back().await;
                if !log.batcher.next_job().await {
                    return;
                }
            }
        });
    }

    /// Writes batches in place as long as durable entries are due.
    async fn write_back(self: &Rc<Self>) {
        while self.is_write_back_due() {
            let now = self.flushes.sequence();
            let batch = self.backlog.borrow_mut().begin_batch(now, &mut self.queue.borrow_mut());
            let Some(batch) = batch else { break };
            self.write_queue().await;
            if self.journal.check().is_err() {
                return;
            }
            let mut durable_at = self.flushes.record_change();
            if self.device.world.bug(Bug::ReuseLogBeforeFlush) {
                durable_at = FlushSequence::default();
            }
            let end = self.backlog.borrow_mut().end_batch(batch, self.flushes.sequence(), durable_at);
            self.ring.borrow_mut().release(end, durable_at);
            self.progressed.notify_all();
        }
        self.is_writing_back.set(false);
        self.advance();
    }

    /// Performs the writes of a batch.
    async fn write_queue(self: &Rc<Self>) {
        let depth = if self.waiters.get() > 0 {
            DEPTH_MAX
        } else {
            (DEPTH_PER_WRITE * self.load.lane_depth()).min(DEPTH_MAX)
        };
        self.busy_writers.set(depth.min(self.queue.borrow().len() as u32));
        for _ in 0..self.busy_writers.get() {
            if !self.writers.assign() {
                self.spawn_writer();
            }
        }
        while self.busy_writers.get() > 0 {
            self.writers_finished.notified().await;
        }
    }

    fn spawn_writer(self: &Rc<Self>) {
        let log = Rc::clone(self);
        self.device.world.spawn(async move {
            loop {
                log.write_in_place().await;
                if !log.writers.next_job().await {
                    return;
                }
            }
        });
    }

    async fn write_in_place(&self) {
        // A closure, so that the borrow ends before the write.
        let next = || self.queue.borrow_mut().pop_front();
        while self.journal.check().is_ok()
            && let Some(placement) = next()
        {
            self.stranded.forget(placement.addresses());
            if let Err(error) = self.device.disk.write(placement.address, placement.data.clone()).await {
                Box::pin(self.retry_write_back(placement, error)).await;
            }
        }
        self.busy_writers.update(|count| count - 1);
        if self.busy_writers.get() == 0 {
            self.writers_finished.notify_all();
        }
    }

    async fn retry_write_back(&self, placement: Placement<DataOf<W>>, error: DiskError) {
        if let Err(error) = self.stranded.retry_or_keep(placement.address, &placement.data, error).await {
            self.journal.stop(&error.to_string());
        }
    }
}
