//! Journal writer: group commit, watermarks and space accounting (PROTOCOL S1, S5, S10, S4).
//!
//! Records accumulate in a block until it is submitted. Every write waits for its block, so a block is delayed only
//! when the delay costs less than another journal write would:
//!
//! - With an idle core and device, a block is submitted together with the data of its first record.
//! - While the core keeps receiving writes, the block collects them for a short time.
//! - While another block is in flight, the block waits for that one, or until it is full.
//! - On a saturated device, where each journal write displaces a data write, the block waits until it is full or half
//!   of its data writes have completed.
//! - While the other lanes keep the device busy, a small block waits for the lane's data writes too. With many
//!   lanes, each has so few writes that it would otherwise need a block for almost every one.
//!
//! The write of a lone volume beside a busy one ends all of these delays.
//!
//! With a volatile cache, a record that must precede its data normally needs a flush. If the device has Force Unit
//! Access, the block is written with that instead. It then counts as flushed, provided that all earlier blocks are
//! (S6).

mod bridge;
mod commit;
pub(super) mod progress;
mod state;
mod watermarks;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, Disk, World};

use self::progress::{BlockState, Progress, Ticket};
use self::state::JournalState;
use super::flush::FlushCoalescer;
use super::medium::Medium;
use super::tasks::Workers;
use super::types::{JournalPosition, LaneError, LaneLocation};
use super::write_load::WriteLoad;
use crate::format::journal::RECORD_BYTES;
use crate::format::{JournalBuilder, RecentBlocks, Record};

/// Bytes per block reserved for commit watermark records.
const MARK_BYTES: usize = 256;

/// Journal usage that triggers a checkpoint, early enough that writes can continue while it runs (S4).
const CHECKPOINT_PERCENT: u64 = 50;

/// Share of the journal that ordinary records leave free for the records that let the tail advance (S4).
const RESERVE_PERCENT: u64 = 10;

/// Share of the journal reserved for checkpoints, which would deadlock if they had to wait for space.
const CHECKPOINT_RESERVE_PERCENT: u64 = 5;

/// Blocks that even a checkpoint leaves free: one being filled, and one to start the next incarnation.
const SPARE_BLOCKS: u64 = 2;

/// Journal position determined by recovery.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResumePoint {
    /// Sequence of the next block.
    pub(super) sequence: u64,
    /// Oldest block that recovery needs.
    pub(super) tail: u64,
    /// Number of the next record.
    pub(super) record: u64,
    /// The first record whose data is not known to have landed.
    pub(super) landed: u64,
    /// The new incarnation.
    pub(super) incarnation: u32,
    /// Minimum incarnation of the blocks at or after the tail.
    pub(super) oldest_incarnation: u32,
    /// CRC of the previous block.
    pub(super) previous_crc: u32,
}

/// The oldest block that recovery needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tail {
    pub(super) sequence: u64,
    /// Number of the first record of that block.
    pub(super) first_record: u64,
}

/// Determines how much of the journal a record may use (S4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceClass {
    /// Must leave 10% free.
    Ordinary,
    /// May use half of that reserve: watermark and free records.
    Reserve,
}

/// Supplies commit watermark records for a block that is about to be sealed (S1).
pub(super) trait MarkSource<B> {
    /// Appends as many records as fit and returns the count.
    fn append(&self, block: &mut JournalBuilder<B>) -> u32;

    /// Returns whether any record is waiting to be appended.
    fn pending(&self) -> bool;
}

/// Write-side state of a lane's journal.
pub(super) struct Journal<W: World> {
    world: W,
    disk: W::Disk,
    pub(super) medium: Rc<Medium<W>>,
    pub(super) load: Rc<WriteLoad>,
    site: LaneLocation,
    /// Ring size in blocks.
    blocks: u64,
    pub(super) volatile: bool,
    /// See [`crate::lane::LaneConfig::early_bytes`].
    early_bytes: usize,
    state: RefCell<JournalState<W::Buffer>>,
    marks: RefCell<Option<Weak<dyn MarkSource<W::Buffer>>>>,
    /// Each writes one block at a time.
    pub(super) writers: Workers,
    /// Whether a writer is about to seal a block.
    write_scheduled: Cell<bool>,
    /// Lowest latency of a journal write so far.
    min_latency_ns: Cell<u64>,
    /// Exponential moving average of that latency.
    mean_latency_ns: Cell<u64>,
    saturated: Cell<bool>,
    /// Writes whose data follows their record, and has not been written yet.
    record_first_writes: Cell<u32>,
    /// Whether the other lanes kept the device busy when the last block was written.
    is_crowded: Cell<bool>,
    /// Notified when the tail advances.
    pub(super) freed: Notify,
    /// Notified when a checkpoint is due.
    pub(super) checkpoint_due: Notify,
    checkpoint_requested: Cell<bool>,
    flushes: Rc<FlushCoalescer<W>>,
    stopped: RefCell<Option<String>>,
    /// Notified when the lane stops.
    on_stop: Notify,
    /// Blocks written since opening.
    pub(super) blocks_written: Cell<u64>,
}

impl<W: World> Journal<W> {
    pub(super) fn new(
        medium: Rc<Medium<W>>,
        load: Rc<WriteLoad>,
        site: LaneLocation,
        early_bytes: usize,
        flushes: Rc<FlushCoalescer<W>>,
        resume: ResumePoint,
    ) -> Rc<Self> {
        let world = medium.world.clone();
        let disk = medium.disk.clone();
        let volatile = disk.geometry().volatile_cache;
        let state = JournalState {
            next_sequence: resume.sequence,
            tail: resume.tail,
            incarnation: resume.incarnation,
            incarnation_start: resume.sequence,
            oldest_incarnation: resume.oldest_incarnation,
            previous_crc: resume.previous_crc,
            recent: RecentBlocks::default(),
            needs_successor: false,
            first_records: VecDeque::new(),
            queue: VecDeque::new(),
            in_flight: VecDeque::new(),
            is_bridging: false,
            written: resume.sequence,
            flushed: resume.sequence,
            fua_from: resume.sequence,
            change_written: 0,
            change_durable: 0,
            progress: Progress::new(resume.record),
            landed: resume.landed,
            landed_sent: resume.landed,
            landed_written: resume.landed,
            landed_durable: resume.landed,
            in_doubt: resume.landed < resume.record,
        };
        Rc::new(Self {
            world,
            disk,
            medium,
            load,
            site,
            blocks: site.layout.journal(site.lane).blocks,
            volatile,
            early_bytes,
            state: RefCell::new(state),
            marks: RefCell::new(None),
            writers: Workers::default(),
            write_scheduled: Cell::new(false),
            min_latency_ns: Cell::new(u64::MAX),
            mean_latency_ns: Cell::default(),
            saturated: Cell::new(false),
            record_first_writes: Cell::new(0),
            is_crowded: Cell::new(false),
            freed: Notify::new(),
            checkpoint_due: Notify::new(),
            checkpoint_requested: Cell::new(false),
            flushes,
            stopped: RefCell::new(None),
            on_stop: Notify::new(),
            blocks_written: Cell::new(0),
        })
    }

    /// Sets the source of commit watermark records.
    pub(super) fn set_marks(&self, marks: &Rc<dyn MarkSource<W::Buffer>>) {
        *self.marks.borrow_mut() = Some(Rc::downgrade(marks));
    }

    fn marks(&self) -> Option<Rc<dyn MarkSource<W::Buffer>>> {
        self.marks.borrow().as_ref()?.upgrade()
    }

    /// Sets the first record number of each recovered block, starting at the tail, and the newest of those blocks.
    pub(super) fn set_recovered(&self, first_records: VecDeque<u64>, recent: RecentBlocks) {
        let mut state = self.state.borrow_mut();
        state.first_records = first_records;
        state.recent = recent;
        state.assert_ordered();
    }

    /// Returns the number of blocks in use, including those not yet submitted.
    #[inline]
    pub(super) fn used(&self) -> u64 {
        let state = self.state.borrow();
        state.next_sequence + state.queue.len() as u64 - state.tail
    }

    /// Returns whether journal usage requires a checkpoint (S4).
    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.used() * 100 >= self.blocks * CHECKPOINT_PERCENT
    }

    /// Asks for a checkpoint even if none is due.
    pub(super) fn request_checkpoint(&self) {
        self.checkpoint_requested.set(true);
        self.checkpoint_due.notify_one();
    }

    /// Returns whether a checkpoint has been requested since the last one began.
    pub(super) fn is_checkpoint_requested(&self) -> bool {
        self.checkpoint_requested.get()
    }

    /// Notes that a checkpoint begins, which serves all requests so far.
    pub(super) fn clear_checkpoint_request(&self) {
        self.checkpoint_requested.set(false);
    }

    /// Returns whether records of this class may be appended.
    #[inline]
    pub(super) fn has_space(&self, class: SpaceClass) -> bool {
        self.has_space_for(class, 0)
    }

    /// Returns whether records of this class may still be appended after `blocks` more blocks.
    #[inline]
    pub(super) fn has_space_for(&self, class: SpaceClass, blocks: u64) -> bool {
        let reserve = match class {
            SpaceClass::Ordinary if self.world.bug(Bug::FillJournalReserve) => 0,
            SpaceClass::Ordinary => RESERVE_PERCENT,
            SpaceClass::Reserve => CHECKPOINT_RESERVE_PERCENT,
        };
        self.used() + blocks < self.blocks * (100 - reserve) / 100
    }

    /// Returns the furthest tail up to `target` for which there is space to carry forward the passed records.
    /// `records` holds their numbers and sizes in ascending order.
    pub(super) fn reachable_tail(&self, target: Tail, records: &[(u64, usize)]) -> Tail {
        let available = self.blocks.saturating_sub(self.used() + SPARE_BLOCKS);
        let state = self.state.borrow();
        let mut records = records.iter().peekable();
        let mut blocks = 0;
        let mut remaining = 0;
        let first_record = state.first_records.front().copied().unwrap_or(target.first_record);
        let mut reached = Tail { sequence: state.tail, first_record };
        for (sequence, first) in (state.tail..=target.sequence).zip(&state.first_records) {
            while let Some((_, bytes)) = records.next_if(|(record, _)| record < first) {
                if *bytes > remaining {
                    blocks += 1;
                    remaining = RECORD_BYTES - MARK_BYTES;
                }
                remaining = remaining.saturating_sub(*bytes);
            }
            if blocks > available {
                break;
            }
            reached = Tail { sequence, first_record: *first };
        }
        reached
    }

    /// Waits until records of this class may be appended.
    pub(super) async fn wait_for_space(&self, class: SpaceClass) -> Result<(), LaneError> {
        loop {
            self.check()?;
            if self.has_space(class) {
                return Ok(());
            }
            self.checkpoint_due.notify_one();
            self.freed.notified().await;
        }
    }

    /// Returns an error if the lane has stopped. A failed flush on any lane of the device stops it (S6).
    #[inline]
    pub(super) fn check(&self) -> Result<(), LaneError> {
        if self.flushes.failure().is_none() && self.stopped.borrow().is_none() {
            return Ok(());
        }
        Err(self.stop_error())
    }

    /// Returns the error of a lane that has stopped, or whose device has failed a flush.
    #[cold]
    fn stop_error(&self) -> LaneError {
        if let Some(cause) = self.flushes.failure() {
            self.stop(cause);
        }
        LaneError::Stopped(self.stopped.borrow().clone().expect("the lane has stopped"))
    }

    /// Waits until the lane stops, and returns the cause.
    pub(super) async fn stopped(&self) -> LaneError {
        loop {
            if let Err(error) = self.check() {
                return error;
            }
            self.on_stop.notified().await;
        }
    }

    /// Stops the lane and fails all waiters.
    #[cold]
    pub(super) fn stop(&self, cause: &str) {
        let mut stopped = self.stopped.borrow_mut();
        if stopped.is_some() {
            return;
        }
        *stopped = Some(cause.to_owned());
        drop(stopped);
        self.medium.record_stop(cause);
        let waiting: Vec<_> = {
            let state = self.state.borrow();
            let queued = state.queue.iter().map(|block| Rc::clone(&block.state));
            state.in_flight.iter().map(|sent| Rc::clone(&sent.state)).chain(queued).collect()
        };
        for block in &waiting {
            block.wake_all();
        }
        self.freed.notify_all();
        self.checkpoint_due.notify_all();
        self.on_stop.notify_all();
    }

    /// Appends a record without checking for space. Callers that can block call [`Journal::wait_for_space`] first.
    pub(super) fn append(self: &Rc<Self>, record: &Record<'_>) -> Ticket {
        self.append_inline(record)
    }

    /// Like [`Journal::append`], but compiled into the caller, where only the encoding of its kind of record remains.
    #[inline(always)]
    pub(super) fn append_inline(self: &Rc<Self>, record: &Record<'_>) -> Ticket {
        debug_assert!(self.is_decodable(record), "recovery can decode every record: {record:?}");
        let ticket = {
            let state = &mut *self.state.borrow_mut();
            let size = record.encoded_bytes();
            let fits = state.queue.back().is_some_and(|block| size + MARK_BYTES <= block.builder.remaining());
            if !fits || self.world.bug(Bug::DisableGroupCommit) {
                self.start_next_block(state);
            }
            let block = state.queue.back_mut().expect("queue has a current block");
            let fitted = block.builder.push(record);
            assert!(fitted.is_some(), "a record fits into an empty block");
            Ticket { record: state.progress.push(&block.state), block: Rc::clone(&block.state) }
        };
        self.schedule_write();
        ticket
    }

    /// Completes the block that is being filled, if there is one, and begins another.
    #[inline(never)]
    fn start_next_block(&self, state: &mut JournalState<W::Buffer>) {
        self.append_marks(state);
        state.start_block(self.world.spare_buffer(1));
    }

    /// Returns whether replay would accept `record`. One that it rejects makes the whole block invalid.
    fn is_decodable(&self, record: &Record<'_>) -> bool {
        let mut bytes = [0; RECORD_BYTES];
        let Some(length) = record.encode(&mut bytes) else { return false };
        Record::decode(&bytes[..length], &self.site.layout).is_ok()
    }

    /// Records that the data of a record that was just appended waits for it. Its block is written with Force Unit
    /// Access, if the device has that.
    #[inline]
    pub(super) fn begin_record_first_write(&self, ticket: &Ticket) {
        debug_assert_eq!(ticket.block.sequence.get(), 0, "the block has not been sealed");
        ticket.block.writes.update(|count| count + 1);
        ticket.block.wants_fua.set(self.disk.geometry().fua);
        self.record_first_writes.update(|count| count + 1);
    }

    /// Records that the data of a write that was passed to [`Journal::begin_record_first_write`] has been written.
    #[inline]
    pub(super) fn end_record_first_write(self: &Rc<Self>) {
        self.record_first_writes.update(|count| count - 1);
        if self.is_crowded.get() {
            self.schedule_write();
        }
    }

    /// Submits the block of a record that was just appended without waiting for more records.
    #[cold]
    pub(super) fn expedite(self: &Rc<Self>, ticket: &Ticket) {
        ticket.block.is_urgent.set(true);
        self.schedule_write();
    }

    /// Returns whether a written record and all before it are past any volatile cache without another flush.
    #[inline]
    pub(super) fn is_flushed(&self, ticket: &Ticket) -> bool {
        debug_assert!(ticket.is_written(), "the record is written");
        if !self.volatile {
            return true;
        }
        ticket.block.wants_fua.get() && ticket.block.sequence.get() < self.state.borrow().flushed
    }

    /// Records that the data of `ticket` is being written without waiting for the record.
    pub(super) fn begin_parallel_write(&self, ticket: &Ticket) {
        ticket.block.writes.update(|count| count + 1);
        ticket.block.parallel_writes.update(|count| count + 1);
    }

    /// Records the completion of a write that was passed to [`Journal::begin_parallel_write`].
    #[inline]
    pub(super) fn end_parallel_write(self: &Rc<Self>, ticket: &Ticket) {
        ticket.block.parallel_writes_done.update(|count| count + 1);
        debug_assert!(
            ticket.block.parallel_writes_done <= ticket.block.parallel_writes,
            "only writes that have begun end"
        );
        if self.saturated.get() || self.is_crowded.get() {
            self.schedule_write();
        }
    }

    /// Appends pending commit watermarks as the last records of the current block.
    #[inline]
    fn append_marks(&self, state: &mut JournalState<W::Buffer>) {
        let JournalState { queue, progress, .. } = state;
        let Some(block) = queue.back_mut() else { return };
        let Some(marks) = self.marks() else { return };
        for _ in 0..marks.append(&mut block.builder) {
            let record = progress.push(&block.state);
            Ticket { record, block: Rc::clone(&block.state) }.done();
        }
    }

    /// Writes a watermark-only block if the journal is idle and a watermark has advanced (S1), or if the newest block
    /// has no copy (S5).
    pub(super) fn mark_idle(self: &Rc<Self>) {
        let pending = self.marks().is_some_and(|marks| marks.pending());
        {
            let mut state = self.state.borrow_mut();
            self.update_watermarks(&mut state);
            let landed = state.landed > state.landed_sent;
            let is_due = pending || landed || state.needs_successor;
            if !is_due || !state.queue.is_empty() {
                return;
            }
        }
        if !self.has_space(SpaceClass::Reserve) {
            return;
        }
        self.state.borrow_mut().start_block(self.world.spare_buffer(1));
        self.schedule_write();
    }

    /// Forces a block write without adding a record. Once the ticket is durable, so are all earlier blocks and the
    /// current incarnation (S5).
    pub(super) fn barrier(self: &Rc<Self>) -> Ticket {
        let ticket = {
            let mut state = self.state.borrow_mut();
            if state.queue.is_empty() {
                state.start_block(self.world.spare_buffer(1));
            }
            let record = state.progress.next;
            let block = state.queue.back().expect("queue has a current block");
            Ticket { record, block: Rc::clone(&block.state) }
        };
        self.schedule_write();
        ticket
    }

    /// Waits until a record and all before it are on the device (S5).
    #[inline(always)]
    pub(super) fn wait_durable<'a>(
        &'a self,
        ticket: &'a Ticket,
    ) -> impl Future<Output = Result<(), LaneError>> {
        Durable { journal: self, block: &ticket.block, waiter: None }
    }

    /// Returns the sequence number of the oldest live block.
    pub(super) fn tail(&self) -> u64 {
        self.state.borrow().tail
    }

    /// Returns the sequence number up to which all blocks are written.
    pub(super) fn written_through(&self) -> u64 {
        self.state.borrow().written - 1
    }

    pub(super) fn position(&self) -> JournalPosition {
        if self.medium.is_read_only() {
            // The device has nothing of this incarnation, and would later pass for one that was rolled back (S25).
            return JournalPosition::default();
        }
        let state = self.state.borrow();
        JournalPosition { incarnation: state.incarnation, sequence: state.change_durable }
    }

    /// Returns the number of the next record.
    pub(super) fn next_record(&self) -> u64 {
        self.state.borrow().progress.next
    }

    /// Returns whether the tail has passed all blocks of earlier incarnations.
    pub(super) fn tail_in_current_incarnation(&self) -> bool {
        let state = self.state.borrow();
        state.tail >= state.incarnation_start
    }

    /// Returns a lower bound on the incarnation of the blocks at or after `tail` (PROTOCOL S5).
    pub(super) fn incarnation_from(&self, tail: u64) -> u32 {
        let state = self.state.borrow();
        if tail >= state.incarnation_start { state.incarnation } else { state.oldest_incarnation }
    }
}

/// The future of [`Journal::wait_durable`]. Unlike a `poll_fn`, it can be forced to become part of its caller's code.
struct Durable<'a, W: World> {
    journal: &'a Journal<W>,
    block: &'a BlockState,
    waiter: Option<usize>,
}

impl<W: World> Future for Durable<'_, W> {
    type Output = Result<(), LaneError>;

    #[inline(always)]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if self.block.durable.get() {
            return Poll::Ready(Ok(()));
        }
        self.journal.check()?;
        self.block.register(&mut self.waiter, context.waker());
        Poll::Pending
    }
}
