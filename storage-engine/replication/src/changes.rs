//! Tracks which blocks a replica changes while another is out of sync (PROTOCOL R34).
//!
//! Extent versions tell a resync which 4 MiB extents to compare. Within them, checksums find most differences, but
//! equal checksums prove nothing (R5), so without more information both sides must be read in full. A block that
//! neither side has changed since they were last identical needs no such proof.
//!
//! The replicas keep the record, not the primary, so it outlasts failovers and switchovers. It is only in memory, and
//! is lost if the replica restarts or its shard moves.

use std::collections::BTreeMap;

use ashlar_store::lane::{LayerUpdate, TailRecord};
use ashlar_store::{Blocks, ExtentIndex, Version};

use crate::block_set::BlockSet;
use crate::peer::{ChangedBlocks, Update};
use crate::recovery::in_doubt::as_layer_update;

/// Maximum number of extents for which a shard tracks changes: all that a shard of the standard layout has. At 150
/// bytes each, that is 38 MiB for each TiB in which every extent changes.
const EXTENTS_MAX: usize = 256;

/// The changes of one shard replica.
#[derive(Debug)]
pub(crate) struct ChangeTracker {
    since: Version,
    extents: BTreeMap<ExtentIndex, BlockSet>,
    /// Whether an extent was left out because of [`EXTENTS_MAX`].
    has_overflowed: bool,
}

impl ChangeTracker {
    /// Starts with the replica's commit watermark, and the plain and layered updates that it has above it.
    pub(crate) fn new(committed: Version, tail: &[TailRecord], layered: Vec<LayerUpdate>) -> Self {
        let mut tracker = Self { since: committed, extents: BTreeMap::new(), has_overflowed: false };
        for LayerUpdate { tag, .. } in tail.iter().filter_map(as_layer_update).chain(layered) {
            tracker.add(tag.index, tag.blocks);
        }
        tracker
    }

    /// Records an update, whether or not it has succeeded.
    pub(crate) fn record<D>(&mut self, update: &Update<D>) {
        if let Some(blocks) = update.kind.blocks() {
            self.add(update.extent, blocks);
        }
    }

    pub(crate) fn add(&mut self, extent: ExtentIndex, blocks: Blocks) {
        if self.extents.len() < EXTENTS_MAX || self.extents.contains_key(&extent) {
            self.extents.entry(extent).or_default().add(blocks);
        } else {
            self.has_overflowed = true;
        }
    }

    /// Returns the changes of an extent, unless they may be incomplete.
    pub(crate) fn changed_blocks(&self, extent: ExtentIndex) -> Option<ChangedBlocks> {
        let blocks = match self.extents.get(&extent) {
            Some(blocks) => blocks.clone(),
            None if self.has_overflowed => return None,
            None => BlockSet::default(),
        };
        Some(ChangedBlocks { since: self.since, blocks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_beyond_the_limit_are_unknown_and_the_others_stay_exact() {
        let mut tracker = ChangeTracker::new(Version::ZERO, &[], Vec::new());
        for extent in (0..=EXTENTS_MAX as u32).map(ExtentIndex) {
            tracker.add(extent, crate::fake::blocks(3, 1));
        }
        tracker.add(ExtentIndex(0), crate::fake::blocks(5, 1));
        let first = tracker.changed_blocks(ExtentIndex(0)).expect("the extent is tracked").blocks;
        assert_eq!(Vec::from_iter((0..9).filter(|block| first.contains(*block))), [3, 5]);
        assert_eq!(tracker.changed_blocks(ExtentIndex(EXTENTS_MAX as u32)), None);
    }
}
