//! Gets the journal past blocks that cannot be written (PROTOCOL S34).
//!
//! Recovery replaces a missing block with the copy in its successor, if a later block says that it was durable (S5).
//! Once both are written, an unwritable block is therefore as good as any other:
//!
//! ```text
//! block   state        acked-through
//! 9001    unwritable   9000
//! 9002    written      9000            was already in flight, and repeats 9001
//! 9003    written      9002            is sealed after 9002 is durable; then all three are acknowledged
//! ```

use std::rc::Rc;

use ashlar_io::{Bug, DiskError, World};

use super::state::JournalState;
use super::{Journal, SPARE_BLOCKS};
use crate::format::journal_copies::repeats_all;
use crate::lane::flush::FlushScope;
use crate::lane::medium::Written;
use crate::lane::tasks::POLL_INTERVAL;
use crate::lane::types::LaneError;

impl<B> JournalState<B> {
    fn mark_unwritable(&mut self, sequence: u64) {
        self.in_flight[(sequence - self.written) as usize].is_unwritable = true;
    }

    /// Returns whether each unwritable block is repeated by the next block that is not.
    fn has_all_copies(&self) -> bool {
        let blocks = Vec::from_iter(&self.in_flight);
        let mut runs = blocks.split_inclusive(|block| !block.is_unwritable);
        runs.all(|run| repeats_all(&Vec::from_iter(run.iter().map(|block| block.record_bytes))))
    }
}

impl<W: World> Journal<W> {
    /// Handles a block whose write has failed with `error`, on a device that takes other writes.
    pub(super) async fn bridge(self: &Rc<Self>, sequence: u64, error: DiskError) {
        if self.world.bug(Bug::SkipUnwritableJournalBlock) {
            return self.block_written(sequence, false);
        }
        {
            let mut state = self.state.borrow_mut();
            state.mark_unwritable(sequence);
            if std::mem::replace(&mut state.is_bridging, true) {
                return;
            }
        }
        match self.write_witness(error).await {
            Ok((witness, is_fua)) => {
                let mut state = self.state.borrow_mut();
                state.is_bridging = false;
                for block in &mut state.in_flight {
                    block.written |= block.is_unwritable;
                }
                drop(state);
                self.block_written(witness, is_fua);
            }
            Err(error) => self.stop(&format!("failed to write journal: {error}")),
        }
    }

    /// Writes a block that declares all earlier ones durable. Returns its sequence number, and whether its write has
    /// used Force Unit Access.
    async fn write_witness(&self, mut error: DiskError) -> Result<(u64, bool), LaneError> {
        while self.state.borrow().in_flight.iter().any(|block| !block.written && !block.is_unwritable) {
            self.check()?;
            self.world.sleep(POLL_INTERVAL).await;
        }
        self.flush(FlushScope::Everything).await?;
        // The medium limits the number of unwritable blocks.
        loop {
            self.check()?;
            if self.used() + SPARE_BLOCKS > self.blocks {
                break;
            }
            if self.state.borrow().queue.is_empty() {
                self.state.borrow_mut().start_block(self.world.spare_buffer(1));
            }
            let block = self.seal();
            // Recovery would report the loss of a block without a copy.
            if !self.state.borrow().has_all_copies() {
                break;
            }
            match self.write_block(&block).await? {
                (Written::Complete, is_fua) => return Ok((block.sequence, is_fua)),
                (Written::Incomplete(cause), _) => error = cause,
            }
            self.state.borrow_mut().mark_unwritable(block.sequence);
        }
        self.medium.give_up(error.block..error.block + 1, error.kind);
        Err(error.into())
    }
}
