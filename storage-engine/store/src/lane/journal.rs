//! Journal writer: group commit, watermarks and space accounting (PROTOCOL S1, S5, S10, S15).
//!
//! Records accumulate in a block while earlier blocks are being written. A block is submitted when no other is in
//! flight or when it is full enough. Each block counts its *completed* records (data written) and its *applied* records
//! (also visible in the tables). The oldest block with incomplete records holds back the landed watermark, and the
//! oldest with unapplied records holds back the tail.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use ashlar_io::sync::{Event, Notify};
use ashlar_io::{Buffer, Bug, Disk, World};

use super::DataOf;
use super::flush::DeviceFlushes;
use super::types::{LaneError, LaneLocation};
use crate::format::journal::RECORD_BYTES;
use crate::format::{JournalBuilder, JournalHeader, Record};

/// Maximum concurrent journal writes. More would shrink group commit batches (S10); fewer would underuse the device.
const BLOCKS_IN_FLIGHT: usize = 4;

/// Bytes per block reserved for commit watermark records.
const MARK_BYTES: usize = 512;

/// Journal usage that triggers a checkpoint (S15).
const CHECKPOINT_PERCENT: u64 = 50;

/// Share of the journal that ordinary records leave free (S15).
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

/// Determines how much of the journal a record may use (S15).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceClass {
    /// Must leave 10% free.
    Ordinary,
    /// May use half of that reserve: watermark, close and free records.
    Reserve,
}

/// Progress of a journal block until all its records are applied.
#[derive(Debug)]
struct BlockState {
    /// Number of its first record.
    first_record: u64,
    records: Cell<u32>,
    completed: Cell<u32>,
    applied: Cell<u32>,
    durable: Cell<bool>,
    /// Set when the block is durable or the lane stops.
    resolved: Event,
}

impl BlockState {
    fn new(first_record: u64) -> Self {
        let (records, completed, applied) = (Cell::new(0), Cell::new(0), Cell::new(0));
        Self { first_record, records, completed, applied, durable: Cell::new(false), resolved: Event::new() }
    }
}

/// Handle to an appended record, which may not be durable yet.
#[derive(Debug, Clone)]
pub(super) struct Ticket {
    /// Number of the record.
    pub(super) record: u64,
    block: Rc<BlockState>,
}

impl Ticket {
    /// Marks the record's data as written. Call exactly once.
    pub(super) fn mark_completed(&self) {
        self.block.completed.set(self.block.completed.get() + 1);
    }

    /// Marks the record as applied to the tables. Call exactly once.
    pub(super) fn mark_applied(&self) {
        self.block.applied.set(self.block.applied.get() + 1);
    }

    /// Marks a record that has no data as both completed and applied.
    pub(super) fn done(&self) {
        self.mark_completed();
        self.mark_applied();
    }
}

/// A journal block that has not been submitted yet.
struct PendingBlock<B> {
    builder: JournalBuilder<B>,
    state: Rc<BlockState>,
}

/// A block that is being written.
struct InFlightBlock {
    state: Rc<BlockState>,
    written: bool,
    /// Landed watermark in the block's header.
    landed: u64,
}

/// Tracks the completed and applied watermarks.
struct Progress {
    /// The oldest block with unapplied records, and all later blocks.
    blocks: VecDeque<Rc<BlockState>>,
    /// Number of the next record.
    next: u64,
    /// All records below have completed.
    completed: u64,
    /// All records below are applied.
    applied: u64,
}

impl Progress {
    fn begin_block(&mut self) -> Rc<BlockState> {
        let state = Rc::new(BlockState::new(self.next));
        self.blocks.push_back(Rc::clone(&state));
        state
    }

    /// Assigns the next record number to a record in the newest block.
    fn push(&mut self, block: &BlockState) -> u64 {
        block.records.set(block.records.get() + 1);
        self.next += 1;
        self.next - 1
    }

    /// Advances each watermark to the first record of the oldest unfinished block. Watermarks never move backward.
    fn advance(&mut self) {
        let is_applied = |block: &Rc<BlockState>| block.applied.get() == block.records.get();
        while self.blocks.len() > 1 && self.blocks.front().is_some_and(is_applied) {
            self.blocks.pop_front();
        }
        let frontier = |done: fn(&BlockState) -> &Cell<u32>| {
            let open = self.blocks.iter().find(|block| done(block).get() < block.records.get());
            open.map_or(self.next, |block| block.first_record)
        };
        let (completed, applied) = (frontier(|block| &block.completed), frontier(|block| &block.applied));
        self.completed = self.completed.max(completed);
        self.applied = self.applied.max(applied);
    }
}

struct JournalState<B> {
    next_sequence: u64,
    tail: u64,
    incarnation: u32,
    /// First block of this incarnation, and the minimum incarnation of the blocks before it.
    incarnation_start: (u64, u32),
    previous_crc: u32,
    /// First record number of each block from the tail to the newest sealed block.
    first_records: VecDeque<u64>,
    /// Full blocks, oldest first, followed by the block being filled.
    queue: VecDeque<PendingBlock<B>>,
    in_flight: VecDeque<InFlightBlock>,
    /// All blocks below are written.
    written: u64,
    /// With a volatile cache: all blocks below are flushed (S5, S6).
    flushed: u64,
    progress: Progress,
    /// All records below have landed: completed and, on a volatile device, flushed.
    landed: u64,
    /// Whether in-doubt records from an earlier incarnation are still in the journal. The landed watermark is held
    /// until a checkpoint moves the tail past them; otherwise the next recovery would trust them without verification.
    in_doubt: bool,
    /// Landed watermark in the newest submitted block.
    landed_sent: u64,
    /// Landed watermark in the newest written block.
    landed_written: u64,
    /// Landed watermark in the newest durable block.
    landed_durable: u64,
}

impl<B: Buffer> JournalState<B> {
    /// Begins a block in `buffer`.
    fn start_block(&mut self, buffer: B) {
        let state = self.progress.begin_block();
        self.queue.push_back(PendingBlock { builder: JournalBuilder::new(buffer), state });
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
    volatile: bool,
    /// See [`super::LaneConfig::early_bytes`].
    early_bytes: usize,
    state: RefCell<JournalState<W::Buffer>>,
    marks: RefCell<Option<Weak<dyn MarkSource<W::Buffer>>>>,
    write_scheduled: Cell<bool>,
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
        (site, early_bytes): (LaneLocation, usize),
        flushes: Arc<DeviceFlushes>,
        resume: ResumePoint,
    ) -> Rc<Self> {
        let volatile = disk.geometry().volatile_cache;
        let state = JournalState {
            next_sequence: resume.sequence,
            tail: resume.tail,
            incarnation: resume.incarnation,
            incarnation_start: (resume.sequence, resume.oldest_incarnation),
            previous_crc: resume.previous_crc,
            first_records: VecDeque::new(),
            queue: VecDeque::new(),
            in_flight: VecDeque::new(),
            written: resume.sequence,
            flushed: resume.sequence,
            progress: Progress {
                blocks: VecDeque::new(),
                next: resume.record,
                completed: resume.record,
                applied: resume.record,
            },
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

    /// Sets the first record number of each recovered block, starting at the tail.
    pub(super) fn set_first_records(&self, first_records: VecDeque<u64>) {
        self.state.borrow_mut().first_records = first_records;
    }

    /// Returns the number of blocks in use, including those not yet submitted.
    fn used(&self) -> u64 {
        let state = self.state.borrow();
        state.next_sequence + state.queue.len() as u64 - state.tail
    }

    /// Returns whether journal usage requires a checkpoint (S15).
    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.used() * 100 >= self.blocks * CHECKPOINT_PERCENT
    }

    /// Returns whether records of this class may be appended.
    pub(super) fn has_space(&self, class: SpaceClass) -> bool {
        let reserve = match class {
            SpaceClass::Ordinary if self.world.bug(Bug::FillJournalReserve) => 0,
            SpaceClass::Ordinary => RESERVE_PERCENT,
            SpaceClass::Reserve => CHECKPOINT_RESERVE_PERCENT,
        };
        self.used() < self.blocks * (100 - reserve) / 100
    }

    /// Returns the furthest tail up to `target`, as (block, first record), for which there is space to carry forward
    /// the passed records. `records` holds their numbers and sizes in ascending order.
    pub(super) fn reachable_tail(&self, target: (u64, u64), records: &[(u64, usize)]) -> (u64, u64) {
        let available = self.blocks.saturating_sub(self.used() + SPARE_BLOCKS);
        let state = self.state.borrow();
        let mut records = records.iter().peekable();
        let (mut blocks, mut remaining) = (0, 0);
        let mut reached = (state.tail, state.first_records.front().copied().unwrap_or(target.1));
        for (block, first) in (state.tail..=target.0).zip(&state.first_records) {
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
            reached = (block, *first);
        }
        reached
    }

    /// Waits until records of this class may be appended.
    pub(super) async fn wait_for_space(&self, wait_for_space: SpaceClass) -> Result<(), LaneError> {
        loop {
            self.check()?;
            if self.has_space(wait_for_space) {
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
        waiting.iter().for_each(|block| block.resolved.set());
        self.freed.notify_all();
        self.checkpoint_due.notify_all();
        self.on_stop.notify_all();
    }

    /// Appends a record without checking for space. Callers that can block call [`Journal::wait_for_space`] first.
    pub(super) fn append(self: &Rc<Self>, record: &Record<'_>) -> Ticket {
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
            debug_assert!(fitted.is_some(), "a record fits into an empty block");
            Ticket { record: progress.push(&block.state), block: Rc::clone(&block.state) }
        };
        self.schedule_write();
        ticket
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

    /// Writes a watermark-only block if the journal is idle and a watermark has advanced (S1).
    pub(super) fn mark_idle(self: &Rc<Self>) {
        let pending = self.marks().is_some_and(|marks| marks.pending());
        {
            let mut state = self.state.borrow_mut();
            self.update_watermarks(&mut state);
            let landed = state.landed > state.landed_sent;
            if !(pending || landed) || !state.queue.is_empty() {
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
    pub(super) async fn wait_durable(&self, ticket: &Ticket) -> Result<(), LaneError> {
        if !ticket.block.durable.get() {
            self.check()?;
            ticket.block.resolved.wait().await;
        }
        if ticket.block.durable.get() { Ok(()) } else { self.check() }
    }

    /// Updates the completed, applied and landed watermarks.
    fn update_watermarks(&self, state: &mut JournalState<W::Buffer>) {
        state.progress.advance();
        if (!self.volatile && !state.in_doubt) || self.world.bug(Bug::MarkLandedEarly) {
            state.landed = state.progress.completed;
        }
    }

    /// Schedules a block write if one is due. The task runs after all currently ready tasks, so records from one
    /// reactor iteration share a block.
    fn schedule_write(self: &Rc<Self>) {
        if self.write_scheduled.get() || !self.should_write() {
            return;
        }
        self.write_scheduled.set(true);
        let journal = Rc::clone(self);
        self.world.spawn(async move {
            journal.write_scheduled.set(false);
            let Some((sequence, data)) = journal.seal() else { return };
            // The next block may be due as well.
            journal.schedule_write();
            let address = journal.site.layout.journal_block(journal.site.lane, sequence);
            match super::retry::write(&journal.world, &journal.disk, address, &data).await {
                Ok(()) => journal.block_written(sequence),
                Err(error) => journal.stop(&format!("failed to write journal: {error}")),
            }
        });
    }

    fn should_write(&self) -> bool {
        let state = self.state.borrow();
        let Some(block) = state.queue.front() else { return false };
        if self.stopped.borrow().is_some() || state.next_sequence - state.tail >= self.blocks {
            return false;
        }
        match state.in_flight.len() {
            0 => true,
            BLOCKS_IN_FLIGHT.. => false,
            _ => state.queue.len() > 1 || RECORD_BYTES - block.builder.remaining() >= self.early_bytes,
        }
    }

    /// Seals the oldest pending block if a write is still due.
    fn seal(&self) -> Option<(u64, DataOf<W>)> {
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
        state.next_sequence += 1;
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
        state.landed_sent = landed;
        state.first_records.push_back(block.state.first_record);
        state.in_flight.push_back(InFlightBlock { state: block.state, written: false, landed });
        let LaneLocation { device, layout, lane } = &self.site;
        let (buffer, crc) = block.builder.seal(&header, layout, *device, *lane);
        state.previous_crc = crc;
        drop(state);
        self.blocks_written.set(self.blocks_written.get() + 1);
        if self.is_checkpoint_due() {
            self.checkpoint_due.notify_one();
        }
        Some((sequence, buffer.freeze()))
    }

    /// Handles a completed block write. Blocks are acknowledged in sequence order (S5).
    fn block_written(self: &Rc<Self>, sequence: u64) {
        let durable: Vec<_> = {
            let mut state = self.state.borrow_mut();
            let index = (sequence - state.written) as usize;
            if let Some(sent) = state.in_flight.get_mut(index) {
                sent.written = true;
                if self.world.bug(Bug::AcknowledgeOutOfOrder) {
                    sent.state.durable.set(true);
                    sent.state.resolved.set();
                }
            }
            let mut durable = Vec::new();
            while state.in_flight.front().is_some_and(|sent| sent.written) {
                let Some(sent) = state.in_flight.pop_front() else { break };
                durable.push(sent.state);
                state.written += 1;
                state.landed_written = sent.landed;
            }
            if !self.volatile {
                state.landed_durable = state.landed_written;
            }
            durable
        };
        for block in durable {
            block.durable.set(true);
            block.resolved.set();
        }
        self.schedule_write();
    }

    /// Returns the positions that a flush starting now covers: written blocks, their landed watermark and completed
    /// records.
    pub(super) fn before_flush(&self) -> (u64, u64, u64) {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        (state.written, state.landed_written, state.progress.completed)
    }

    /// Records a successful flush, given the positions from [`Journal::before_flush`].
    pub(super) fn after_flush(&self, (written, landed, completed): (u64, u64, u64)) {
        let mut state = self.state.borrow_mut();
        state.flushed = state.flushed.max(written);
        state.landed_durable = state.landed_durable.max(landed);
        if self.volatile && !state.in_doubt {
            state.landed = state.landed.max(completed);
        }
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

    /// Returns the tail block and its first record number for a checkpoint of the currently applied records.
    pub(super) fn next_tail(&self) -> (u64, u64) {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        let applied = match self.world.bug(Bug::CheckpointUnlanded) {
            true => state.progress.next,
            false => state.progress.applied,
        };
        let written = (state.written - state.tail) as usize;
        // Keep the newest written block that starts at or below the applied watermark: it may be only partly applied.
        let blocks = state.first_records.iter().take(written).take_while(|&&first| first <= applied).count();
        match blocks.checked_sub(1) {
            None => (state.tail, state.first_records.front().copied().unwrap_or(applied)),
            Some(last) => (state.tail + last as u64, state.first_records[last]),
        }
    }

    /// Frees the blocks before `tail` after a checkpoint.
    pub(super) fn move_tail(self: &Rc<Self>, tail: u64) {
        {
            let mut state = self.state.borrow_mut();
            let freed = (tail - state.tail) as usize;
            state.first_records.drain(..freed);
            state.tail = tail;
            state.in_doubt &= tail < state.incarnation_start.0;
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

    /// Returns whether the tail has passed all blocks of earlier incarnations.
    pub(super) fn tail_in_current_incarnation(&self) -> bool {
        let state = self.state.borrow();
        state.tail >= state.incarnation_start.0
    }

    /// Returns a lower bound on the incarnation of the blocks at or after `tail` (PROTOCOL S5).
    pub(super) fn incarnation_from(&self, tail: u64) -> u32 {
        let state = self.state.borrow();
        if tail >= state.incarnation_start.0 { state.incarnation } else { state.incarnation_start.1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_record_holds_back_watermarks() {
        let mut progress = Progress { blocks: VecDeque::new(), next: 10, completed: 10, applied: 10 };
        let mut append =
            |block: &Rc<BlockState>| Ticket { record: progress.push(block), block: Rc::clone(block) };
        let first = Rc::new(BlockState::new(10));
        let records = [append(&first), append(&first)];
        let second = Rc::new(BlockState::new(12));
        let last = append(&second);
        progress.blocks.extend([first, second]);
        let marks = |progress: &mut Progress| {
            progress.advance();
            (progress.completed, progress.applied)
        };
        records[1].done();
        last.mark_completed();
        assert_eq!(marks(&mut progress), (10, 10));
        records[0].mark_completed();
        assert_eq!(marks(&mut progress), (13, 10));
        records[0].mark_applied();
        assert_eq!(marks(&mut progress), (13, 12));
        last.mark_applied();
        assert_eq!(marks(&mut progress), (13, 13));
    }

    #[test]
    fn watermarks_do_not_regress_when_block_gains_records() {
        let mut progress = Progress { blocks: VecDeque::new(), next: 1, completed: 1, applied: 1 };
        let block = progress.begin_block();
        Ticket { record: progress.push(&block), block: Rc::clone(&block) }.done();
        progress.advance();
        assert_eq!((progress.completed, progress.applied), (2, 2));
        progress.push(&block);
        progress.advance();
        assert_eq!((progress.completed, progress.applied), (2, 2));
    }
}
