//! Tracks first writes to zero blocks until they are durably marked as landed (PROTOCOL S12).
//!
//! A zero block has no checksum to verify. If its data matches no record, recovery cannot tell a first write that did
//! not land from an unrecorded overwrite that did. An overwrite therefore waits for its own record until the landed
//! watermark covers the first write.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use crate::format::PhysicalExtent;
use crate::ids::Blocks;

/// First writes that the durable landed watermark does not cover yet.
#[derive(Default)]
pub(super) struct FirstWrites {
    /// Number of the record of the first write, by extent and block.
    first: FxHashMap<(PhysicalExtent, u32), u64>,
    /// The same entries in order of completion, which is close enough to record order for pruning.
    order: VecDeque<(u64, PhysicalExtent, u32)>,
}

impl FirstWrites {
    /// Tracks `record` as the first write to a zero block, replacing any entry from before the block was zeroed.
    pub(super) fn add(&mut self, extent: PhysicalExtent, block: u32, record: u64) {
        self.first.insert((extent, block), record);
        self.order.push_back((record, extent, block));
        debug_assert!(self.first.len() <= self.order.len(), "every tracked block is eventually pruned");
    }

    /// Returns whether no blocks are tracked.
    pub(super) fn is_empty(&self) -> bool {
        self.first.is_empty()
    }

    /// Returns the number of entries awaiting pruning.
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns whether any of `blocks` is tracked.
    pub(super) fn overlaps(&self, extent: PhysicalExtent, blocks: Blocks) -> bool {
        (blocks.first()..blocks.end()).any(|block| self.first.contains_key(&(extent, block)))
    }

    /// Removes entries below the durable landed watermark.
    pub(super) fn prune(&mut self, landed: u64) {
        while let Some((record, extent, block)) = self.order.front().copied() {
            if record >= landed {
                return;
            }
            self.order.pop_front();
            // Keep the entry if the block was zeroed and written again since.
            if self.first.get(&(extent, block)) == Some(&record) {
                self.first.remove(&(extent, block));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_write_counts_until_it_has_landed() {
        let mut writes = FirstWrites::default();
        let extent = PhysicalExtent(3);
        let blocks = |first| Blocks::new(first, 2).expect("within the extent");
        writes.add(extent, 5, 10);
        writes.add(extent, 6, 12);
        assert!(writes.overlaps(extent, blocks(4)));
        assert!(!writes.overlaps(extent, blocks(7)));
        assert!(!writes.overlaps(PhysicalExtent(4), blocks(5)));
        writes.prune(11);
        assert!(!writes.overlaps(extent, blocks(4)));
        assert!(writes.overlaps(extent, blocks(5)));
    }

    #[test]
    fn block_that_was_zeroed_and_written_again_waits_for_the_second_write() {
        let mut writes = FirstWrites::default();
        let extent = PhysicalExtent(3);
        let block = Blocks::new(5, 1).expect("within the extent");
        writes.add(extent, 5, 10);
        writes.add(extent, 5, 20);
        writes.prune(15);
        assert!(writes.overlaps(extent, block));
        writes.prune(21);
        assert!(!writes.overlaps(extent, block) && writes.is_empty());
    }
}
