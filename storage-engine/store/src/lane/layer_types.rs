//! Request and result types for snapshots and clones.

use std::collections::BTreeSet;

use crate::checksum::Checksum;
use crate::format::Tag;
use crate::ids::{Delta, Layer, ShardId, Version};

/// A snapshot from which a clone inherits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ancestor {
    /// The corresponding shard of the snapshot's volume, which must be in the same lane.
    pub shard: ShardId,
    /// The layer that the snapshot ended.
    pub layer: Layer,
}

/// One shard of a snapshot or of a writable volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct View<'a> {
    pub shard: ShardId,
    /// The view's own delta. It inherits all older layers.
    pub delta: Delta,
    /// For a clone, its source snapshot, then the source of that snapshot's volume, and so on.
    pub ancestors: &'a [Ancestor],
}

/// State of the writable end of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Head {
    /// The volume is written in this layer, or in a newer one that the caller has yet to learn of.
    Live(Layer),
    /// The volume was deleted or reverted. Only its snapshots remain.
    Deleted,
}

/// What a volume's unwritten blocks read as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lineage {
    /// Zeroes.
    Original,
    /// The blocks of an ancestor.
    Clone,
}

/// The views of a volume that must stay readable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retention {
    /// All snapshots, including pending ones and deleted ones that are still the ancestor of a clone.
    pub snapshots: BTreeSet<Layer>,
    pub head: Head,
    /// Whether the volume has ancestors.
    pub lineage: Lineage,
}

impl Retention {
    /// Returns the delta that contains `layer`, or `None` if no view sees it. A layer above the head is a delta of its
    /// own, because a snapshot may have ended it (SNAPSHOTS L8).
    pub fn delta_of(&self, layer: Layer) -> Option<Delta> {
        let next = self.snapshots.range(layer..).next().copied();
        let last = match self.head {
            Head::Live(head) if layer > head => return Some(Delta::single(layer)),
            Head::Live(head) => next.map_or(head, |next| next.min(head)),
            Head::Deleted => next?,
        };
        Delta::new(self.snapshots.range(..layer).next_back().copied(), last)
    }

    /// Returns the deltas of the snapshots and the head, oldest first.
    pub fn deltas(&self) -> Vec<Delta> {
        let mut views = self.snapshots.clone();
        if let Head::Live(head) = self.head {
            views.insert(head);
        }
        views.into_iter().filter_map(|layer| self.delta_of(layer)).collect()
    }
}

/// The blocks that a delta holds in some range.
#[derive(Debug)]
pub struct DeltaData<B> {
    /// The data, or `None` if no block has any. Blocks without data are zero-filled.
    pub buffer: Option<B>,
    /// The stored checksum of each block. [`Checksum::UNWRITTEN`] means that the block is inherited.
    pub checksums: Vec<Checksum>,
    /// Indices in the extent of the blocks whose data does not match their checksum.
    pub corrupt: Vec<u32>,
}

/// A replicated change to a layer that is above its shard's commit watermark (PROTOCOL S1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerUpdate {
    /// Version of the change.
    pub version: Version,
    /// The blocks, the last layer of the delta, and whether the blocks were written, zeroed or erased.
    pub tag: Tag,
    /// For a write, one checksum per block.
    pub checksums: Vec<Checksum>,
}

/// The space that one view has in a shard, in blocks. All blocks of a home count, because they are allocated even if
/// they hold no data. Data that is inherited from another volume is not counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ViewUsage {
    pub layer: Layer,
    /// Blocks that no other view of the volume sees.
    pub exclusive: u64,
    /// Blocks that another view of the volume sees as well.
    pub shared: u64,
}

/// The packs of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PackUsage {
    /// Number of packs. Each takes one extent.
    pub packs: u64,
    /// Cells that are in use.
    pub used_cells: u64,
    /// Cells that the shard can fill without allocating.
    pub free_cells: u64,
}

/// What snapshots cost in a shard (CONTROL C33).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Footprint {
    /// Blocks of all homes and packs, less those that the head keeps and can overwrite in place.
    pub held_blocks: u64,
    /// Cells that are in use, including those of the head.
    pub cells: u64,
    /// See [`crate::lane::Lane::excess_extents`].
    pub excess_extents: u64,
}

impl std::ops::AddAssign for Footprint {
    fn add_assign(&mut self, other: Self) {
        self.held_blocks = self.held_blocks.saturating_add(other.held_blocks);
        self.cells = self.cells.saturating_add(other.cells);
        self.excess_extents = self.excess_extents.saturating_add(other.excess_extents);
    }
}

/// Result of [`crate::lane::Lane::reclaim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Reclaimed {
    /// Cells that were released.
    pub released_cells: u64,
    /// Blocks that were copied to their home or to another pack.
    pub moved_blocks: u64,
    /// Packs and homes that were freed.
    pub freed_extents: u64,
    /// Blocks that stay where they are until they are repaired.
    pub corrupt_blocks: u64,
    /// Whether work was left because the device is read-only or has no space for a home, or the shard is moving.
    pub is_deferred: bool,
}
