//! Advances the landed watermark with flushes, and the tail with checkpoints (PROTOCOL S1, S6).

use std::rc::Rc;

use ashlar_io::{Bug, World};

use super::state::JournalState;
use super::{Journal, Tail};
use crate::lane::flush::FlushScope;
use crate::lane::tasks::POLL_INTERVAL;
use crate::lane::types::LaneError;

/// What a flush covers.
#[derive(Debug, Clone, Copy)]
struct FlushCoverage {
    written: u64,
    change_written: u64,
    landed_written: u64,
    completed: u64,
}

impl<W: World> Journal<W> {
    /// Updates the completed, applied and landed watermarks.
    pub(super) fn update_watermarks(&self, state: &mut JournalState<W::Buffer>) {
        state.progress.advance();
        if (!self.volatile && !state.in_doubt) || self.world.bug(Bug::MarkLandedEarly) {
            state.landed = state.progress.completed;
        }
        state.assert_ordered();
    }

    /// Flushes the device, then advances the watermarks to their positions before the flush (S6).
    pub(in crate::lane) async fn flush(&self, scope: FlushScope) -> Result<(), LaneError> {
        self.check()?;
        let before = self.before_flush();
        let flushed = self.flushes.flush(scope).await;
        self.check()?;
        flushed?;
        self.after_flush(before);
        Ok(())
    }

    /// Returns what a flush covers that starts now.
    fn before_flush(&self) -> FlushCoverage {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        let JournalState { written, change_written, landed_written, .. } = *state;
        FlushCoverage { written, change_written, landed_written, completed: state.progress.completed }
    }

    /// Records a successful flush.
    fn after_flush(&self, covered: FlushCoverage) {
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
    pub(in crate::lane) fn end_doubt(&self) {
        let mut state = self.state.borrow_mut();
        state.progress.advance();
        assert_eq!(state.progress.completed, state.progress.next, "recovery journals no data");
        state.in_doubt = false;
        state.landed = state.progress.completed;
    }

    /// Returns whether the next recovery would resolve the in-doubt records of an earlier incarnation again.
    pub(in crate::lane) fn is_in_doubt(&self) -> bool {
        self.state.borrow().in_doubt
    }

    /// Returns the first record whose data may still be in flight. The landed watermark cannot pass it.
    pub(in crate::lane) fn completed(&self) -> u64 {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        state.progress.completed
    }

    /// Returns the durable landed watermark.
    pub(in crate::lane) fn landed_durable(&self) -> u64 {
        self.state.borrow().landed_durable
    }

    /// Returns whether a completed record is still unflushed, or the later block that says that it has landed. Without
    /// that block, recovery could not tell damage to the record from the end of the journal (S5).
    pub(in crate::lane) fn is_flush_due(&self) -> bool {
        let mut state = self.state.borrow_mut();
        self.update_watermarks(&mut state);
        self.volatile && state.landed_durable < state.progress.completed
    }

    /// Returns the tail for a checkpoint of the currently applied records.
    pub(in crate::lane) fn next_tail(&self) -> Tail {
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
    pub(in crate::lane) fn move_tail(self: &Rc<Self>, tail: u64) {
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

    /// Waits until the result of recovery is durable, which it is at once unless the journal was full. Until then,
    /// another recovery could revive a cell that this one has freed (SNAPSHOTS L3).
    pub(in crate::lane) async fn wait_for_recovery_result(&self) -> Result<(), LaneError> {
        while self.is_in_doubt() {
            self.check()?;
            self.request_checkpoint();
            self.world.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
