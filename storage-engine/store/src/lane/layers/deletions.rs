//! Fails the reads of a clone whose source snapshot has been deleted (SNAPSHOTS L13).
//!
//! No takeover fences the primary of a deleted clone, so it can still read while the source's primary reuses the
//! snapshot's blocks. Their requests meet only in the lane. Every request that could change what a snapshot sees also
//! shows that it is gone, because no snapshot ends a layer within a delta.

use std::ops::Range;

use ashlar_io::{Bug, World};

use super::Layers;
use crate::format::shard::ShardSlot;
use crate::ids::{Delta, Layer};
use crate::lane::layer_types::{Ancestor, Head, Retention};
use crate::lane::types::LaneError;

/// The layers of a shard whose snapshots are known to be deleted. The ranges are sorted, and a snapshot that may still
/// exist separates each from the next.
#[derive(Debug, Clone, Default)]
pub(in crate::lane) struct DeletedSnapshots(Vec<Range<Layer>>);

impl DeletedSnapshots {
    fn insert(&mut self, new: Range<Layer>) {
        let first = self.0.partition_point(|old| old.end < new.start);
        if self.0.get(first).is_some_and(|old| old.start <= new.start && new.end <= old.end) {
            return;
        }
        let end = self.0.partition_point(|old| old.start <= new.end);
        let joined = self.0.drain(first..end).fold(new, |a, b| a.start.min(b.start)..a.end.max(b.end));
        self.0.insert(first, joined);
        debug_assert!(self.0.is_sorted_by(|a, b| a.end < b.start), "a snapshot separates the ranges");
    }

    fn contains(&self, layer: Layer) -> bool {
        self.0
            .get(self.0.partition_point(|range| range.end <= layer))
            .is_some_and(|range| range.contains(&layer))
    }
}

impl<W: World> Layers<W> {
    /// Records the deletions that `delta` implies. Must precede any change to it.
    #[inline]
    pub(super) fn record_delta(&self, slot: ShardSlot, delta: Delta) {
        if delta.first() < delta.last() {
            self.deleted.borrow_mut().entry(slot).or_default().insert(delta.first()..delta.last());
        }
    }

    /// Records the deletions that `retention` implies. Must precede reclamation.
    pub(super) fn record_retention(&self, slot: ShardSlot, retention: &Retention) {
        for delta in retention.deltas() {
            self.record_delta(slot, delta);
        }
        if retention.head == Head::Deleted
            && let Some(unseen) = Delta::new(retention.snapshots.last().copied(), Layer(u32::MAX))
        {
            self.record_delta(slot, unseen);
        }
    }

    /// Fails if one of `ancestors` has been deleted. A read must call this after its data has arrived.
    pub(super) fn check_ancestors(&self, ancestors: &[Ancestor]) -> Result<(), LaneError> {
        let deleted = self.deleted.borrow();
        let tables = self.tables.borrow();
        if deleted.is_empty() {
            return Ok(());
        }
        for &Ancestor { shard, layer } in ancestors {
            if let Some(slot) = tables.slot(shard)
                && let Some(layers) = deleted.get(&slot)
                && layers.contains(layer)
                && !self.device.world.bug(Bug::ReadDeletedAncestor)
            {
                return Err(LaneError::DeletedAncestor { segment: shard.segment, layer });
            }
        }
        Ok(())
    }

    /// Returns the deletions that a copy of the shard must know too.
    pub(in crate::lane) fn deleted_snapshots(&self, slot: ShardSlot) -> Option<DeletedSnapshots> {
        self.deleted.borrow().get(&slot).cloned()
    }

    /// Gives the copy of a shard the deletions of its source.
    pub(in crate::lane) fn set_deleted_snapshots(&self, slot: ShardSlot, deleted: DeletedSnapshots) {
        self.deleted.borrow_mut().insert(slot, deleted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_unless_a_snapshot_separates_them() {
        let mut deleted = DeletedSnapshots::default();
        for (start, end) in [(7, 8), (1, 2), (3, 4), (2, 3), (5, 9), (1, 3)] {
            deleted.insert(Layer(start)..Layer(end));
        }
        assert_eq!(deleted.0, [Layer(1)..Layer(4), Layer(5)..Layer(9)]);
        assert_eq!(Vec::from_iter((0..10).filter(|layer| !deleted.contains(Layer(*layer)))), [0, 4, 9]);
    }
}
