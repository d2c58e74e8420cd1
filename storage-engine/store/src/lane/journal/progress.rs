//! Tracks journal records from their append until they are applied (PROTOCOL S1).
//!
//! Each block counts its *completed* records (data written) and its *applied* records (also visible in the tables). The
//! oldest block with incomplete records holds back the landed watermark, and the oldest with unapplied records holds
//! back the tail.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Waker;

/// Maximum number of block states kept for reuse; enough for 4,096 writes in flight.
const SPARE_STATES: usize = 64;

/// Progress of a journal block until all its records are applied.
#[derive(Debug, Default)]
pub(super) struct BlockState {
    /// Number of its first record.
    pub(super) first_record: u64,
    records: Cell<u32>,
    completed: Cell<u32>,
    applied: Cell<u32>,
    /// Number of records that have data.
    pub(super) writes: Cell<u32>,
    /// Number of records whose data is written in parallel with the block, and how many of these have completed.
    pub(super) parallel_writes: Cell<u32>,
    pub(super) parallel_writes_done: Cell<u32>,
    pub(super) durable: Cell<bool>,
    /// Whether a write waits until the block is past the volatile cache.
    pub(super) wants_fua: Cell<bool>,
    /// Whether it has a record that must not wait for others to join it.
    pub(super) is_urgent: Cell<bool>,
    /// The block's sequence number, once it has been sealed.
    pub(super) sequence: Cell<u64>,
    /// Tasks to wake when the block is durable or the lane stops.
    waiters: RefCell<Vec<Waker>>,
}

impl BlockState {
    fn new(first_record: u64) -> Self {
        Self { first_record, ..Self::default() }
    }

    /// Returns the number that follows that of its last record.
    pub(super) fn end_record(&self) -> u64 {
        self.first_record + u64::from(self.records.get())
    }

    /// Adds a waiter, or updates the one at `index`.
    #[inline]
    pub(super) fn register(&self, index: &mut Option<usize>, waker: &Waker) {
        let mut waiters = self.waiters.borrow_mut();
        match index.and_then(|index| waiters.get_mut(index)) {
            Some(registered) => registered.clone_from(waker),
            None => {
                *index = Some(waiters.len());
                waiters.push(waker.clone());
            }
        }
    }

    pub(super) fn wake_all(&self) {
        self.waiters.borrow_mut().drain(..).for_each(Waker::wake);
    }

    pub(super) fn mark_durable(&self) {
        debug_assert!(self.sequence.get() > 0, "only a sealed block becomes durable");
        self.durable.set(true);
        self.wake_all();
    }
}

/// Handle to an appended record, which may not be durable yet.
#[derive(Debug, Clone)]
pub(in crate::lane) struct Ticket {
    /// Number of the record.
    pub(in crate::lane) record: u64,
    pub(super) block: Rc<BlockState>,
}

impl Ticket {
    /// Returns whether the record and all before it are written. They may still be in a volatile cache.
    pub(in crate::lane) fn is_written(&self) -> bool {
        self.block.durable.get()
    }

    /// Marks the record's data as written in place. Call exactly once.
    #[inline]
    pub(in crate::lane) fn mark_completed(&self) {
        let completed = self.block.completed.get();
        // Counting a record twice would let the landed watermark pass another whose data is not written.
        assert!(completed < self.block.records.get(), "each record completes once");
        self.block.completed.set(completed + 1);
    }

    /// Marks the record as applied to the tables. Call exactly once.
    #[inline]
    pub(in crate::lane) fn mark_applied(&self) {
        let applied = self.block.applied.get();
        assert!(applied < self.block.completed.get(), "each record is applied once, after it has completed");
        self.block.applied.set(applied + 1);
    }

    /// Marks the record as both completed and applied.
    pub(in crate::lane) fn done(&self) {
        self.mark_completed();
        self.mark_applied();
    }
}

/// Tracks the completed and applied watermarks.
pub(super) struct Progress {
    /// The oldest block with unapplied records, and all later blocks.
    blocks: VecDeque<Rc<BlockState>>,
    /// Number of the next record.
    pub(super) next: u64,
    /// All records below have completed.
    pub(super) completed: u64,
    /// All records below are applied.
    pub(super) applied: u64,
    /// States of applied blocks, oldest first. Each is reused once nothing else refers to it.
    spare: VecDeque<Rc<BlockState>>,
}

impl Progress {
    /// Starts at record number `next`.
    pub(super) fn new(next: u64) -> Self {
        Self { blocks: VecDeque::new(), next, completed: next, applied: next, spare: VecDeque::new() }
    }

    pub(super) fn begin_block(&mut self) -> Rc<BlockState> {
        let state = match self.spare.front_mut().and_then(Rc::get_mut) {
            Some(state) => {
                *state =
                    BlockState { waiters: std::mem::take(&mut state.waiters), ..BlockState::new(self.next) };
                self.spare.pop_front().expect("the state is at the front")
            }
            None => Rc::new(BlockState::new(self.next)),
        };
        self.blocks.push_back(Rc::clone(&state));
        state
    }

    /// Assigns the next record number to a record in the newest block.
    #[inline]
    pub(super) fn push(&mut self, block: &BlockState) -> u64 {
        debug_assert_eq!(block.end_record(), self.next, "records are added only to the newest block");
        block.records.set(block.records.get() + 1);
        self.next += 1;
        self.next - 1
    }

    /// Advances each watermark to the first record of the oldest unfinished block. Watermarks never move backward.
    pub(super) fn advance(&mut self) {
        let is_applied = |block: &Rc<BlockState>| block.applied.get() == block.records.get();
        while self.blocks.len() > 1 && self.blocks.front().is_some_and(is_applied) {
            self.spare.truncate(SPARE_STATES - 1);
            if let Some(block) = self.blocks.pop_front() {
                self.spare.push_back(block);
            }
        }
        let frontier = |done: fn(&BlockState) -> &Cell<u32>| {
            let open = self.blocks.iter().find(|block| done(block).get() < block.records.get());
            open.map_or(self.next, |block| block.first_record)
        };
        let completed = frontier(|block| &block.completed);
        let applied = frontier(|block| &block.applied);
        self.completed = self.completed.max(completed);
        self.applied = self.applied.max(applied);
        debug_assert!(self.applied <= self.completed, "a record is applied only after it has completed");
        debug_assert!(self.completed <= self.next, "only appended records complete");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_record_holds_back_watermarks() {
        let mut progress = Progress::new(10);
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
        let mut progress = Progress::new(1);
        let block = progress.begin_block();
        Ticket { record: progress.push(&block), block: Rc::clone(&block) }.done();
        progress.advance();
        assert_eq!((progress.completed, progress.applied), (2, 2));
        progress.push(&block);
        progress.advance();
        assert_eq!((progress.completed, progress.applied), (2, 2));
    }
}
