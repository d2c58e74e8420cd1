//! Blocks of extents that were open at a crash and were not verified since (PROTOCOL S2).

use std::collections::BTreeMap;

use crate::format::Extent;
use crate::ids::{Blocks, EXTENT_BLOCKS};

const WORDS: usize = EXTENT_BLOCKS as usize / 64;

/// Unverified blocks, by extent.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    extents: BTreeMap<Extent, Box<[u64; WORDS]>>,
}

impl Suspects {
    /// Marks all blocks of an extent as suspect.
    pub(super) fn add(&mut self, extent: Extent) {
        self.extents.insert(extent, Box::new([u64::MAX; WORDS]));
    }

    /// Returns whether a block is still suspect.
    pub(super) fn contains(&self, extent: Extent, block: u32) -> bool {
        self.extents.get(&extent).is_some_and(|words| words[block as usize / 64] >> (block % 64) & 1 == 1)
    }

    /// Marks blocks as verified. Returns true if this cleared the extent's last suspect block.
    pub(super) fn mark_verified(&mut self, extent: Extent, blocks: Blocks) -> bool {
        let Some(words) = self.extents.get_mut(&extent) else { return false };
        for block in blocks.indices() {
            words[block / 64] &= !(1 << (block % 64));
        }
        if words.iter().any(|word| *word != 0) {
            return false;
        }
        self.extents.remove(&extent);
        true
    }

    /// Stops tracking a freed extent.
    pub(super) fn remove(&mut self, extent: Extent) {
        self.extents.remove(&extent);
    }

    /// Returns the extents with unverified blocks.
    pub(super) fn extents(&self) -> Vec<Extent> {
        self.extents.keys().copied().collect()
    }
}
