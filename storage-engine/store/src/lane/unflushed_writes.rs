//! Tracks the blocks whose last write has a record that may still be in the volatile cache (PROTOCOL S20).
//!
//! A power loss can keep the data of a write and lose its record. If that could happen to two writes of one block, one
//! replica might end up with the first and another with the second. Neither would match a checksum, and nothing would
//! distinguish them from corruption. The second write therefore waits for a flush, which covers both records.
//!
//! Any flush resets the tracking. Uniformly random writes to N blocks cause about one extra flush per √N writes, and
//! rewriting a single block causes one per two writes.

use rustc_hash::FxHashMap;

use crate::format::Extent;
use crate::ids::Blocks;

/// Number of consecutive blocks that share an entry, so that a 128 KiB write needs one or two.
const GROUP_BLOCKS: u32 = u32::BITS;

/// Maximum number of entries, about 3 MiB. Beyond it, the next write waits for a flush.
const ENTRIES_MAX: usize = 1 << 16;

/// Number of entries below which flushed ones are not worth removing.
const PRUNE_ENTRIES_MIN: usize = 1024;

/// The number of flushes that a lane had started at some time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct FlushEpoch(u64);

#[derive(Default)]
struct Group {
    /// One bit per block.
    blocks: u32,
    /// When the last of these writes completed.
    epoch: FlushEpoch,
}

/// The parallel writes that no flush covers yet. Flushed entries are ignored until they are removed in a batch.
#[derive(Default)]
pub(super) struct UnflushedWrites {
    groups: FxHashMap<(Extent, u32), Group>,
    current: FlushEpoch,
    /// Writes that completed in earlier epochs are durable.
    flushed: FlushEpoch,
}

/// Iterates over the groups that `blocks` touches, with the bits of the blocks in each.
fn groups(blocks: Blocks) -> impl Iterator<Item = (u32, u32)> {
    (blocks.first() / GROUP_BLOCKS..blocks.end().div_ceil(GROUP_BLOCKS)).map(move |group| {
        let start = group * GROUP_BLOCKS;
        let (before, after) =
            (blocks.first().saturating_sub(start), (start + GROUP_BLOCKS).saturating_sub(blocks.end()));
        (group, u32::MAX << before & u32::MAX >> after)
    })
}

impl UnflushedWrites {
    /// Tracks a write whose record has been written.
    #[inline]
    pub(super) fn add(&mut self, extent: Extent, blocks: Blocks) {
        for (index, bits) in groups(blocks) {
            let group = self.groups.entry((extent, index)).or_default();
            let kept = if group.epoch >= self.flushed { group.blocks } else { 0 };
            *group = Group { blocks: kept | bits, epoch: self.current };
        }
    }

    /// Returns whether a write to `blocks` must wait for a flush.
    #[inline]
    pub(super) fn needs_flush(&self, extent: Extent, blocks: Blocks) -> bool {
        let overlaps = |(index, bits)| {
            let group = self.groups.get(&(extent, index));
            group.is_some_and(|group| group.epoch >= self.flushed && group.blocks & bits != 0)
        };
        !self.groups.is_empty() && (self.groups.len() >= ENTRIES_MAX || groups(blocks).any(overlaps))
    }

    /// Notes the start of a flush, which covers all writes added so far.
    pub(super) fn begin_flush(&mut self) -> FlushEpoch {
        self.current.0 += 1;
        self.current
    }

    /// Notes that the flush for which [`Self::begin_flush`] returned `epoch` has succeeded.
    pub(super) fn end_flush(&mut self, epoch: FlushEpoch) {
        self.flushed = self.flushed.max(epoch);
        if self.groups.len() >= PRUNE_ENTRIES_MIN {
            self.groups.retain(|_, group| group.epoch >= self.flushed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(first: u32, count: u32) -> Blocks {
        Blocks::new(first, count).expect("within the extent")
    }

    #[test]
    fn only_overlapping_writes_need_a_flush() {
        let mut writes = UnflushedWrites::default();
        writes.add(Extent(3), blocks(30, 35));
        let needs_flush = |block| writes.needs_flush(Extent(3), blocks(block, 1));
        assert!((0..1024).all(|block| needs_flush(block) == (30..65).contains(&block)));
        assert!(!writes.needs_flush(Extent(4), Blocks::ALL));
    }

    #[test]
    fn flush_covers_only_the_writes_that_completed_before_it_started() {
        let mut writes = UnflushedWrites::default();
        writes.add(Extent(0), blocks(0, 1));
        let flush = writes.begin_flush();
        writes.add(Extent(1), blocks(0, 1));
        assert!(writes.needs_flush(Extent(0), blocks(0, 1)));
        writes.end_flush(flush);
        writes.add(Extent(0), blocks(1, 1));
        assert!(!writes.needs_flush(Extent(0), blocks(0, 1)));
        assert!(writes.needs_flush(Extent(1), blocks(0, 1)));
    }

    #[test]
    fn full_table_forces_a_flush_that_empties_it() {
        let mut writes = UnflushedWrites::default();
        (1..=ENTRIES_MAX as u32).for_each(|extent| writes.add(Extent(extent), blocks(0, 1)));
        assert!(writes.needs_flush(Extent(0), blocks(0, 1)));
        let flush = writes.begin_flush();
        writes.end_flush(flush);
        assert!(writes.groups.is_empty());
    }
}
