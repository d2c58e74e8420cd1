//! Journal writer: group commit, watermarks and space accounting (PROTOCOL S1, S5, S10, S15).
//!
//! Records accumulate in a block until it is submitted. Every write waits for its block, so a block is delayed only
//! when the delay costs less than another journal write would:
//!
//! - With an idle core and device, a block is submitted together with the data of its first record.
//! - While the core keeps receiving writes, the block collects them for a short time.
//! - While another block is in flight, the block waits for that one, or until it is about half full.
//! - On a saturated device, where each journal write displaces a data write, the block waits until it is full or half
//!   of its data writes have completed.
//!
//! With a volatile cache, a record that must precede its data normally needs a flush. If the device has Force Unit
//! Access, the block is written with that instead. It then counts as flushed, provided that all earlier blocks are
//! (S6).

mod progress;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Buffer, Bug, Disk, DiskError, World};

use self::progress::{BlockState, Progress};
use super::flush::DeviceFlushes;
use super::types::{DataOf, JournalPosition, LaneError, LaneLocation};
use crate::format::journal::RECORD_BYTES;
use crate::format::journal_anchor::ANCHOR_INTERVAL;
use crate::format::{JournalAnchor, JournalBuilder, JournalHeader, RecentBlocks, Record};

pub(super) use self::progress::Ticket;

/// Maximum concurrent journal writes. More would shrink group commit batches (S10); fewer would underuse the device.
const BLOCKS_IN_FLIGHT: usize = 4;

/// The device counts as saturated if recent journal writes took this many times longer than the fastest.
const SATURATION_FACTOR: u32 = 8;

/// Number of journal writes over which the latency is averaged, so that a short burst of speed does not end saturation.
const LATENCY_SAMPLES: u32 = 8;

/// Minimum number of data writes in flight for which a block waits on a saturated device. Shallow queues never wait.
const SATURATED_WRITES_MIN: u32 = 4;

/// A block stops collecting writes from further reactor iterations at this count, which meets the target of S10.
const COLLECT_WRITES: u32 = 20;

/// Maximum time for which a block collects writes from further reactor iterations.
const COLLECT_TIME: Duration = Duration::from_micros(200);

/// Bytes per block reserved for commit watermark records and the summary of the previous block (S21).
const MARK_BYTES: usize = 512;

/// Journal usage that triggers a checkpoint, early enough that writes can continue while it runs (S15).
const CHECKPOINT_PERCENT: u64 = 50;

/// Share of the journal that ordinary records leave free for the records that let the tail advance (S15).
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

/// Determines how much of the journal a record may use (S15).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceClass {
    /// Must leave 10% free.
    Ordinary,
    /// May use half of that reserve: watermark, close and free records.
    Reserve,
}

/// A journal block that has not been submitted yet.
struct PendingBlock<B> {
    builder: JournalBuilder<B>,
    state: Rc<BlockState>,
}

/// A block that is ready to be written.
struct SealedBlock<D> {
    sequence: u64,
    data: D,
    /// Whether to write it with Force Unit Access.
    wants_fua: bool,
}

/// A block that is being written.
struct InFlightBlock {
    state: Rc<BlockState>,
    written: bool,
    is_fua: bool,
    /// Landed watermark in the block's header.
    landed: u64,
    changes_shards: bool,
}

/// What a flush covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct FlushCoverage {
    written: u64,
    change_written: u64,
    landed_written: u64,
    completed: u64,
}

struct JournalState<B> {
    next_sequence: u64,
    tail: u64,
    incarnation: u32,
    /// Sequence of the first block of this incarnation.
    incarnation_start: u64,
    /// Minimum incarnation of the blocks before that.
    oldest_incarnation: u32,
    previous_crc: u32,
    recent: RecentBlocks,
    /// Whether the newest block needs a successor, without which its loss could not be detected (S21).
    needs_successor: bool,
    /// First record number of each block from the tail to the newest sealed block.
    first_records: VecDeque<u64>,
    /// Full blocks, oldest first, followed by the block being filled.
    queue: VecDeque<PendingBlock<B>>,
    in_flight: VecDeque<InFlightBlock>,
    /// All blocks below are written.
    written: u64,
    /// With a volatile cache: all blocks below are flushed (S5, S6).
    flushed: u64,
    /// The written blocks from this one on have used Force Unit Access.
    fua_from: u64,
    /// The newest written and the newest durable block of this incarnation that change a shard, or 0 (S25).
    change_written: u64,
    change_durable: u64,
    progress: Progress,
    /// All records below have landed: completed and, on a volatile device, flushed.
    landed: u64,
    /// Whether in-doubt records from an earlier incarnation are still in the journal. The landed watermark is held
    /// until their outcome is durable or the tail has passed them; otherwise the next recovery would trust them.
    in_doubt: bool,
    /// Landed watermark in the newest submitted block.
    landed_sent: u64,
    /// Landed watermark in the newest written block.
    landed_written: u64,
    /// Landed watermark in the newest durable block.
    landed_durable: u64,
}

impl<B: Buffer> JournalState<B> {
    /// Asserts the order of the journal's positions and watermarks (S1, S5).
    fn assert_ordered(&self) {
        debug_assert!(self.tail <= self.written, "the tail passes only written blocks");
        debug_assert!(self.flushed <= self.written, "only written blocks are flushed");
        debug_assert_eq!(
            self.written + self.in_flight.len() as u64,
            self.next_sequence,
            "a sealed block is written or in flight"
        );
        debug_assert_eq!(
            self.tail + self.first_records.len() as u64,
            self.next_sequence,
            "the first record of each live block is known"
        );
        debug_assert!(self.change_durable <= self.change_written, "a change is written before it is durable");
        debug_assert!(
            self.landed_durable <= self.landed_written,
            "a watermark is written before it is durable"
        );
        debug_assert!(
            self.landed_written <= self.landed_sent,
            "a watermark is submitted before it is written"
        );
        debug_assert!(self.landed_sent <= self.landed, "the landed watermark never moves backward");
        debug_assert!(self.landed <= self.progress.completed, "only completed records have landed");
    }

    /// Begins a block in `buffer`.
    fn start_block(&mut self, buffer: B) {
        let state = self.progress.begin_block();
        self.queue.push_back(PendingBlock { builder: JournalBuilder::new(buffer), state });
    }

    /// Counts all written blocks as flushed if those that no flush has covered have used Force Unit Access.
    fn flush_fua_blocks(&mut self) {
        if (self.fua_from..self.written).contains(&self.flushed) {
            self.flushed = self.written;
            self.landed_durable = self.landed_written;
            self.change_durable = self.change_written;
        }
    }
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
    site: LaneLocation,
    /// Ring size in blocks.
    blocks: u64,
    pub(super) volatile: bool,
    /// See [`super::LaneConfig::early_bytes`].
    early_bytes: usize,
    state: RefCell<JournalState<W::Buffer>>,
    marks: RefCell<Option<Weak<dyn MarkSource<W::Buffer>>>>,
    write_scheduled: Cell<bool>,
    /// Lowest latency of a journal write so far.
    min_latency: Cell<Duration>,
    /// Exponential moving average of that latency.
    mean_latency: Cell<Duration>,
    saturated: Cell<bool>,
    /// Notified when the tail advances.
    pub(super) freed: Notify,
    /// Notified when a checkpoint is due.
    pub(super) checkpoint_due: Notify,
    flushes: Arc<DeviceFlushes>,
    stopped: RefCell<Option<String>>,
    /// Notified when the lane stops.
    pub(super) on_stop: Notify,
    /// Blocks written since opening.
    pub(super) blocks_written: Cell<u64>,
}

impl<W: World> Journal<W> {
    pub(super) fn new(
        world: W,
        disk: W::Disk,
        site: LaneLocation,
        early_bytes: usize,
        flushes: Arc<DeviceFlushes>,
        resume: ResumePoint,
    ) -> Rc<Self> {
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
            site,
            blocks: site.layout.journal(site.lane).blocks,
            volatile,
            early_bytes,
            state: RefCell::new(state),
            marks: RefCell::new(None),
            write_scheduled: Cell::new(false),
            min_latency: Cell::new(Duration::MAX),
            mean_latency: Cell::default(),
            saturated: Cell::new(false),
            freed: Notify::new(),
            checkpoint_due: Notify::new(),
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

    /// Returns whether journal usage requires a checkpoint (S15).
    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.used() * 100 >= self.blocks * CHECKPOINT_PERCENT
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

    /// Returns an error if the lane has stopped. A failed flush on any lane of the device stops it (S19).
    #[inline]
    pub(super) fn check(&self) -> Result<(), LaneError> {
        if let Some(cause) = self.flushes.failure() {
            self.stop(cause);
        }
        match &*self.stopped.borrow() {
            Some(cause) => Err(LaneError::Stopped(cause.clone())),
            None => Ok(()),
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
    #[inline]
    pub(super) fn append(self: &Rc<Self>, record: &Record<'_>) -> Ticket {
        debug_assert!(self.is_decodable(record), "recovery can decode every record: {record:?}");
        let ticket = {
            let mut state = self.state.borrow_mut();
            let size = record.encoded_bytes();
            let fits = state.queue.back().is_some_and(|block| size + MARK_BYTES <= block.builder.remaining());
            if !fits || self.world.bug(Bug::DisableGroupCommit) {
                self.append_marks(&mut state);
                state.start_block(self.world.spare_buffer(1));
            }
            let JournalState { queue, progress, .. } = &mut *state;
            let block = queue.back_mut().expect("queue has a current block");
            let fitted = block.builder.push(record);
            assert!(fitted.is_some(), "a record fits into an empty block");
            Ticket { record: progress.push(&block.state), block: Rc::clone(&block.state) }
        };
        self.schedule_write();
        ticket
    }

    /// Returns whether replay would accept `record`. One that it rejects makes the whole block invalid.
    fn is_decodable(&self, record: &Record<'_>) -> bool {
        let mut bytes = [0; RECORD_BYTES];
        let Some(length) = record.encode(&mut bytes) else { return false };
        Record::decode(&bytes[..length], &self.site.layout).is_ok()
    }

    /// Has the block of a record that was just appended written with Force Unit Access, if the device has that.
    pub(super) fn request_fua(&self, ticket: &Ticket) {
        debug_assert_eq!(ticket.block.sequence.get(), 0, "the block has not been sealed");
        ticket.block.wants_fua.set(self.disk.geometry().fua);
    }

    /// Returns whether a written record and all before it are past the volatile cache without another flush.
    pub(super) fn is_flushed_by_fua(&self, ticket: &Ticket) -> bool {
        debug_assert!(ticket.is_written(), "the record is written");
        ticket.block.wants_fua.get() && ticket.block.sequence.get() < self.state.borrow().flushed
    }

    /// Records that the data of `ticket` is being written without waiting for the record.
    pub(super) fn begin_parallel_write(&self, ticket: &Ticket) {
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
        if self.saturated.get() {
            self.schedule_write();
        }
    }

    /// Appends pending commit watermarks as the last records of the current block.
    fn append_marks(&self, state: &mut JournalState<W::Buffer>) {
        let Some(marks) = self.marks() else { return };
        let JournalState { queue, progress, .. } = state;
        let Some(block) = queue.back_mut() else { return };
        for _ in 0..marks.append(&mut block.builder) {
            let record = progress.push(&block.state);
            Ticket { record, block: Rc::clone(&block.state) }.done();
        }
    }

    /// Writes a watermark-only block if the journal is idle and a watermark has advanced (S1), or if the newest block
    /// has no copy (S21).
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
    pub(super) fn wait_durable(&self, ticket: &Ticket) -> impl Future<Output = Result<(), LaneError>> {
        let mut waiter = None;
        poll_fn(move |context| {
            if ticket.block.durable.get() {
                return Poll::Ready(Ok(()));
            }
            self.check()?;
            ticket.block.register(&mut waiter, context.waker());
            Poll::Pending
        })
    }

    /// Updates the completed, applied and landed watermarks.
    fn update_watermarks(&self, state: &mut JournalState<W::Buffer>) {
        state.progress.advance();
        if (!self.volatile && !state.in_doubt) || self.world.bug(Bug::MarkLandedEarly) {
            state.landed = state.progress.completed;
        }
        state.assert_ordered();
    }

    /// Schedules a block write if one is due.
    #[inline]
    fn schedule_write(self: &Rc<Self>) {
        if !self.write_scheduled.get() && self.should_write() {
            self.spawn_writer();
        }
    }

    #[inline(never)]
    fn spawn_writer(self: &Rc<Self>) {
        self.write_scheduled.set(true);
        let journal = Rc::clone(self);
        self.world.spawn(async move {
            journal.collect_writes().await;
            journal.write_scheduled.set(false);
            let Some(SealedBlock { sequence, data, wants_fua }) = journal.seal() else { return };
            // The next block may be due as well.
            journal.schedule_write();
            let address = journal.site.layout.journal_block(journal.site.lane, sequence);
            if let Some((anchor, anchor_address)) = journal.anchor_for(sequence)
                && let Err(error) = journal.write_anchor(anchor, anchor_address).await
            {
                journal.stop(&format!("failed to write journal anchor: {error}"));
                return;
            }
            let started = journal.world.now();
            // A failed write is retried without Force Unit Access, so that its waiters flush.
            let is_fua = wants_fua && journal.disk.write_fua(address, data.clone()).await.is_ok();
            let written = match is_fua {
                true => Ok(()),
                false => super::retry::write(&journal.world, &journal.disk, address, &data).await,
            };
            match written {
                Ok(()) => journal.block_written(sequence, is_fua, journal.world.now().since(started)),
                Err(error) => journal.stop(&format!("failed to write journal: {error}")),
            }
        });
    }

    /// Returns the anchor to write with a block, and its address. The block waits for it, so that the journal cannot
    /// run ahead of the anchor (S5).
    fn anchor_for(&self, sequence: u64) -> Option<(JournalAnchor, u64)> {
        let state = self.state.borrow();
        let is_due = sequence.is_multiple_of(ANCHOR_INTERVAL) || sequence == state.incarnation_start;
        if !is_due {
            return None;
        }
        let address = JournalAnchor::address(&self.site.layout, self.site.lane)?;
        Some((JournalAnchor { sequence, incarnation: state.incarnation }, address))
    }

    async fn write_anchor(&self, anchor: JournalAnchor, address: u64) -> Result<(), DiskError> {
        let mut buffer = self.world.spare_buffer(1);
        anchor.encode(&mut buffer, self.site.device, address);
        super::retry::write(&self.world, &self.disk, address, &buffer.freeze()).await
    }

    /// Waits for the writes of this reactor iteration, and for those of the next as long as more keep arriving. A
    /// single write is never delayed beyond its own iteration.
    async fn collect_writes(&self) {
        let deadline = self.world.now() + COLLECT_TIME;
        self.world.drained().await;
        let mut collected = 1;
        loop {
            let writes =
                self.state.borrow().queue.front().map_or(0, |block| block.state.parallel_writes.get());
            if writes <= collected || writes >= COLLECT_WRITES || self.world.now() >= deadline {
                return;
            }
            collected = writes;
            self.world.yield_now().await;
            self.world.drained().await;
        }
    }

    fn should_write(&self) -> bool {
        let state = self.state.borrow();
        let Some(block) = state.queue.front() else { return false };
        if self.stopped.borrow().is_some() || state.next_sequence - state.tail >= self.blocks {
            return false;
        }
        let done = block.state.parallel_writes_done.get();
        let writing = block.state.parallel_writes.get() - done;
        if state.in_flight.len() >= BLOCKS_IN_FLIGHT {
            return false;
        }
        let is_full = state.queue.len() > 1;
        if is_full {
            return true;
        }
        let awaits_data = self.saturated.get() && writing >= SATURATED_WRITES_MIN && writing > done;
        if awaits_data {
            return false;
        }
        state.in_flight.is_empty() || RECORD_BYTES - block.builder.remaining() >= self.early_bytes
    }

    /// Seals the oldest pending block if a write is still due.
    fn seal(&self) -> Option<SealedBlock<DataOf<W>>> {
        if !self.should_write() {
            return None;
        }
        let mut state = self.state.borrow_mut();
        if state.queue.len() == 1 {
            self.append_marks(&mut state);
        }
        self.update_watermarks(&mut state);
        let block = state.queue.pop_front()?;
        let sequence = state.next_sequence;
        assert!(sequence - state.tail < self.blocks, "the head never overwrites the tail");
        debug_assert_eq!(
            block.state.end_record(),
            block.state.first_record + u64::from(block.builder.records()),
            "replay numbers the records as their tickets do"
        );
        state.next_sequence += 1;
        block.state.sequence.set(sequence);
        // Only a flush also covers an anchor.
        let wants_fua = block.state.wants_fua.get()
            && !sequence.is_multiple_of(ANCHOR_INTERVAL)
            && sequence != state.incarnation_start;
        // On a volatile device a block is durable once it was flushed (S5, S6).
        let durable = if self.volatile { state.flushed } else { state.written };
        let landed = state.landed;
        let header = JournalHeader {
            sequence,
            incarnation: state.incarnation,
            predecessor: state.previous_crc,
            first_record: block.state.first_record,
            acked_through: durable - 1,
            landed,
        };
        assert!(header.acked_through < sequence, "a block declares only earlier blocks durable");
        state.landed_sent = landed;
        let changes_shards = block.builder.changes_shards();
        state.needs_successor = changes_shards;
        state.first_records.push_back(block.state.first_record);
        state.in_flight.push_back(InFlightBlock {
            state: block.state,
            written: false,
            is_fua: false,
            landed,
            changes_shards,
        });
        let LaneLocation { device, layout, lane } = &self.site;
        let (buffer, crc) =
            block.builder.seal_with_copies(&header, &mut state.recent, layout, *device, *lane);
        state.previous_crc = crc;
        debug_assert!(state.in_flight.len() <= BLOCKS_IN_FLIGHT, "journal writes are bounded");
        drop(state);
        self.blocks_written.set(self.blocks_written.get() + 1);
        if self.is_checkpoint_due() {
            self.checkpoint_due.notify_one();
        }
        Some(SealedBlock { sequence, data: buffer.freeze(), wants_fua })
    }

    /// Handles a completed block write. Blocks are acknowledged in sequence order (S5).
    fn block_written(self: &Rc<Self>, sequence: u64, is_fua: bool, latency: Duration) {
        self.min_latency.update(|min| min.min(latency));
        self.mean_latency.update(|mean| mean - mean / LATENCY_SAMPLES + latency / LATENCY_SAMPLES);
        self.saturated
            .set(self.mean_latency.get() > self.min_latency.get().saturating_mul(SATURATION_FACTOR));
        let mut state = self.state.borrow_mut();
        let index = (sequence - state.written) as usize;
        let sent = state.in_flight.get_mut(index).expect("a block is in flight until it is written");
        debug_assert!(!sent.written, "each block is written once");
        sent.written = true;
        sent.is_fua = is_fua;
        if self.world.bug(Bug::AcknowledgeOutOfOrder) {
            sent.state.mark_durable();
        }
        while state.in_flight.front().is_some_and(|sent| sent.written) {
            let Some(sent) = state.in_flight.pop_front() else { break };
            sent.state.mark_durable();
            debug_assert_eq!(sent.state.sequence.get(), state.written, "blocks are acknowledged in order");
            if sent.changes_shards {
                state.change_written = state.written;
            }
            state.written += 1;
            state.landed_written = sent.landed;
            if sent.is_fua {
                state.flush_fua_blocks();
            } else {
                state.fua_from = state.written;
            }
        }
        if !self.volatile {
            state.landed_durable = state.landed_written;
            state.change_durable = state.change_written;
        }
        state.assert_ordered();
        drop(state);
        self.schedule_write();
    }

    /// Returns what a flush covers that starts now.
    pub(super) fn before_flush(&self) -> FlushCoverage {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        let JournalState { written, change_written, landed_written, .. } = *state;
        FlushCoverage { written, change_written, landed_written, completed: state.progress.completed }
    }

    /// Records a successful flush.
    pub(super) fn after_flush(&self, covered: FlushCoverage) {
        let mut state = self.state.borrow_mut();
        state.flushed = state.flushed.max(covered.written);
        state.change_durable = state.change_durable.max(covered.change_written);
        state.landed_durable = state.landed_durable.max(covered.landed_written);
        state.flush_fua_blocks();
        if self.volatile && !state.in_doubt {
            state.landed = state.landed.max(covered.completed);
        }
        state.assert_ordered();
    }

    /// Lets the landed watermark pass the in-doubt records. Their outcome and all records so far must be flushed.
    pub(super) fn end_doubt(&self) {
        let mut state = self.state.borrow_mut();
        state.progress.advance();
        assert_eq!(state.progress.completed, state.progress.next, "recovery journals no data");
        state.in_doubt = false;
        state.landed = state.progress.completed;
    }

    /// Returns whether the next recovery would resolve the in-doubt records of an earlier incarnation again.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.state.borrow().in_doubt
    }

    /// Returns the durable landed watermark.
    pub(super) fn landed_durable(&self) -> u64 {
        self.state.borrow().landed_durable
    }

    /// Returns whether any completed record is still unflushed.
    pub(super) fn is_flush_due(&self) -> bool {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        self.volatile && state.landed < state.progress.completed
    }

    /// Returns the tail for a checkpoint of the currently applied records.
    pub(super) fn next_tail(&self) -> Tail {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        let applied = match self.world.bug(Bug::CheckpointUnlanded) {
            true => state.progress.next,
            false => state.progress.applied,
        };
        let written = (state.written - state.tail) as usize;
        // Keep the newest written block that starts at or below the applied watermark: it may be only partly applied.
        let blocks = state.first_records.iter().take(written).take_while(|&&first| first <= applied).count();
        let passed = blocks.saturating_sub(1);
        let first_record = state.first_records.get(passed).copied().unwrap_or(applied);
        Tail { sequence: state.tail + passed as u64, first_record }
    }

    /// Frees the blocks before `tail` after a checkpoint.
    pub(super) fn move_tail(self: &Rc<Self>, tail: u64) {
        {
            let mut state = self.state.borrow_mut();
            assert!(state.tail <= tail, "the tail never moves backward");
            assert!(tail < state.written, "the journal keeps its newest written block");
            let freed = (tail - state.tail) as usize;
            state.first_records.drain(..freed);
            state.tail = tail;
            state.in_doubt &= tail < state.incarnation_start;
            self.update_watermarks(&mut state);
        }
        self.freed.notify_all();
        self.schedule_write();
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
