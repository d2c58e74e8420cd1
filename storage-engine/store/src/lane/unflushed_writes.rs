//! Tracks the blocks whose last write has a record that may still be in the volatile cache (PROTOCOL S20).
//!
//! A power loss can keep the data of a write and lose its record. If that could happen to two writes of one block, one
//! replica might end up with the first and another with the second. Neither would match a checksum, and nothing would
//! distinguish them from corruption. The second write therefore waits for a flush, which covers both records.
//!
//! Any flush of the device resets the tracking, whichever lane has issued it. Uniformly random writes to N blocks of a
//! device cause about one extra flush per √N writes, and rewriting a single block causes one per two writes.

use rustc_hash::FxHashMap;

use super::flush::FlushSequence;
use crate::format::PhysicalExtent;
use crate::ids::Blocks;

/// Number of consecutive blocks that share an entry, so that a 128 KiB write needs one or two.
const GROUP_BLOCKS: u32 = u32::BITS;

/// Maximum number of entries, about 3 MiB. Beyond it, the next write waits for a flush.
const ENTRIES_MAX: usize = 1 << 16;

/// Number of entries below which flushed ones are not worth removing.
const PRUNE_ENTRIES_MIN: usize = 1024;

#[derive(Default)]
struct Group {
    /// One bit per block.
    blocks: u32,
    /// When the last of these writes will be durable.
    durable_at: FlushSequence,
}

/// The parallel writes that no flush covers yet. Flushed entries are ignored until they are removed in a batch.
#[derive(Default)]
pub(super) struct UnflushedWrites {
    groups: FxHashMap<(PhysicalExtent, u32), Group>,
    pruned_at: FlushSequence,
}

/// Iterates over the groups that `blocks` touches, with the bits of the blocks in each.
fn groups(blocks: Blocks) -> impl Iterator<Item = (u32, u32)> {
    (blocks.first() / GROUP_BLOCKS..blocks.end().div_ceil(GROUP_BLOCKS)).map(move |group| {
        let start = group * GROUP_BLOCKS;
        let before = blocks.first().saturating_sub(start);
        let after = (start + GROUP_BLOCKS).saturating_sub(blocks.end());
        (group, (u32::MAX << before) & (u32::MAX >> after))
    })
}

impl UnflushedWrites {
    /// Tracks a write whose record has been written.
    #[inline]
    pub(super) fn add(&mut self, extent: PhysicalExtent, blocks: Blocks, now: FlushSequence) {
        for (index, bits) in groups(blocks) {
            let group = self.groups.entry((extent, index)).or_default();
            debug_assert!(group.durable_at <= now.after_next_flush(), "one flush covers all earlier writes");
            let kept = if group.durable_at > now { group.blocks } else { 0 };
            *group = Group { blocks: kept | bits, durable_at: now.after_next_flush() };
        }
    }

    /// Returns whether a write to `blocks` must wait for a flush.
    #[inline]
    pub(super) fn needs_flush(&mut self, extent: PhysicalExtent, blocks: Blocks, now: FlushSequence) -> bool {
        debug_assert!(now >= self.pruned_at, "the flush counter never decreases");
        if self.groups.len() >= PRUNE_ENTRIES_MIN && now > self.pruned_at {
            self.groups.retain(|_, group| group.durable_at > now);
            self.pruned_at = now;
        }
        let overlaps = |(index, bits)| {
            let group = self.groups.get(&(extent, index));
            group.is_some_and(|group| group.durable_at > now && group.blocks & bits != 0)
        };
        !self.groups.is_empty() && (self.groups.len() >= ENTRIES_MAX || groups(blocks).any(overlaps))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(first: u32, count: u32) -> Blocks {
        Blocks::new(first, count).expect("within the extent")
    }

    const IDLE: FlushSequence = FlushSequence(0);
    const FLUSHING: FlushSequence = FlushSequence(1);
    const FLUSHED: FlushSequence = FlushSequence(2);

    #[test]
    fn only_overlapping_writes_need_a_flush() {
        let mut writes = UnflushedWrites::default();
        writes.add(PhysicalExtent(3), blocks(30, 35), IDLE);
        let mut needs_flush = |block| writes.needs_flush(PhysicalExtent(3), blocks(block, 1), IDLE);
        assert!((0..1024).all(|block| needs_flush(block) == (30..65).contains(&block)));
        assert!(!writes.needs_flush(PhysicalExtent(4), Blocks::ALL, IDLE));
    }

    #[test]
    fn flush_covers_only_the_writes_that_completed_before_it_started() {
        let mut writes = UnflushedWrites::default();
        writes.add(PhysicalExtent(0), blocks(0, 1), IDLE);
        writes.add(PhysicalExtent(1), blocks(0, 1), FLUSHING);
        assert!(writes.needs_flush(PhysicalExtent(0), blocks(0, 1), FLUSHING));
        writes.add(PhysicalExtent(0), blocks(1, 1), FLUSHED);
        assert!(!writes.needs_flush(PhysicalExtent(0), blocks(0, 1), FLUSHED));
        assert!(writes.needs_flush(PhysicalExtent(1), blocks(0, 1), FLUSHED));
    }

    #[test]
    fn full_table_forces_a_flush_that_empties_it() {
        let mut writes = UnflushedWrites::default();
        for extent in 1..=ENTRIES_MAX as u32 {
            writes.add(PhysicalExtent(extent), blocks(0, 1), IDLE);
        }
        assert!(writes.needs_flush(PhysicalExtent(0), blocks(0, 1), IDLE));
        assert!(!writes.needs_flush(PhysicalExtent(0), blocks(0, 1), FLUSHED));
        assert!(writes.groups.is_empty());
    }
}
