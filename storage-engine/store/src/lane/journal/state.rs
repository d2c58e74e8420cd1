//! The positions and watermarks of a journal, and the blocks that are not written yet.

use std::collections::VecDeque;
use std::rc::Rc;

use ashlar_io::Buffer;

use super::progress::{BlockState, Progress};
use crate::format::{JournalBuilder, RecentBlocks};

/// A journal block that has not been submitted yet.
pub(super) struct PendingBlock<B> {
    pub(super) builder: JournalBuilder<B>,
    pub(super) state: Rc<BlockState>,
}

/// A block that is being written.
pub(super) struct InFlightBlock {
    pub(super) state: Rc<BlockState>,
    pub(super) written: bool,
    /// Set if its place cannot be written (S34).
    pub(super) is_unwritable: bool,
    pub(super) record_bytes: usize,
    pub(super) is_fua: bool,
    /// Landed watermark in the block's header.
    pub(super) landed: u64,
    pub(super) changes_shards: bool,
}

pub(super) struct JournalState<B> {
    pub(super) next_sequence: u64,
    pub(super) tail: u64,
    pub(super) incarnation: u32,
    /// Sequence of the first block of this incarnation.
    pub(super) incarnation_start: u64,
    /// Minimum incarnation of the blocks before that.
    pub(super) oldest_incarnation: u32,
    pub(super) previous_crc: u32,
    pub(super) recent: RecentBlocks,
    /// Whether the newest block needs a successor, without which its loss could not be detected (S5).
    pub(super) needs_successor: bool,
    /// First record number of each block from the tail to the newest sealed block.
    pub(super) first_records: VecDeque<u64>,
    /// Full blocks, oldest first, followed by the block being filled.
    pub(super) queue: VecDeque<PendingBlock<B>>,
    pub(super) in_flight: VecDeque<InFlightBlock>,
    /// Whether a task is getting past unwritable blocks, during which no other one seals a block.
    pub(super) is_bridging: bool,
    /// All blocks below are written.
    pub(super) written: u64,
    /// With a volatile cache: all blocks below are flushed (S5, S6).
    pub(super) flushed: u64,
    /// The written blocks from this one on have used Force Unit Access.
    pub(super) fua_from: u64,
    /// The newest written and the newest durable block of this incarnation that change a shard, or 0 (S25).
    pub(super) change_written: u64,
    pub(super) change_durable: u64,
    pub(super) progress: Progress,
    /// All records below have landed: completed and, on a volatile device, flushed.
    pub(super) landed: u64,
    /// Whether in-doubt records from an earlier incarnation are still in the journal. The landed watermark is held
    /// until their outcome is durable or the tail has passed them; otherwise the next recovery would trust them.
    pub(super) in_doubt: bool,
    /// Landed watermark in the newest submitted block.
    pub(super) landed_sent: u64,
    /// Landed watermark in the newest written block.
    pub(super) landed_written: u64,
    /// Landed watermark in the newest durable block.
    pub(super) landed_durable: u64,
}

impl<B: Buffer> JournalState<B> {
    /// Asserts the order of the journal's positions and watermarks (S1, S5).
    pub(super) fn assert_ordered(&self) {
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
    pub(super) fn start_block(&mut self, buffer: B) {
        let state = self.progress.begin_block();
        self.queue.push_back(PendingBlock { builder: JournalBuilder::new(buffer), state });
    }

    /// Returns the writes in the oldest pending block, or 0 if it must not wait for more.
    pub(super) fn collectable_writes(&self) -> u32 {
        let block = self.queue.front().filter(|block| !block.state.is_urgent.get());
        block.map_or(0, |block| block.state.writes.get())
    }

    /// Counts all written blocks as flushed if those that no flush has covered have used Force Unit Access.
    pub(super) fn flush_fua_blocks(&mut self) {
        if (self.fua_from..self.written).contains(&self.flushed) {
            self.flushed = self.written;
            self.landed_durable = self.landed_written;
            self.change_durable = self.change_written;
        }
    }
}
