//! Verification progress within extents that were open at a crash (PROTOCOL S2).

use std::collections::BTreeMap;

use crate::format::PhysicalExtent;
use crate::ids::{Blocks, EXTENT_BLOCKS};

const WORDS: usize = EXTENT_BLOCKS as usize / 64;

/// The verified blocks of suspect extents. A crash can leave every extent suspect, so an extent has a bitmap only once
/// some of its blocks are verified.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    verified: BTreeMap<PhysicalExtent, Box<[u64; WORDS]>>,
}

impl Suspects {
    /// Returns whether a block of a suspect extent has been verified.
    pub(super) fn is_verified(&self, extent: PhysicalExtent, block: u32) -> bool {
        self.verified.get(&extent).is_some_and(|words| words[block as usize / 64] >> (block % 64) & 1 == 1)
    }

    /// Marks blocks of a suspect extent as verified. Returns true, and stops tracking the extent, if all now are.
    pub(super) fn mark_verified(&mut self, extent: PhysicalExtent, blocks: Blocks) -> bool {
        let words = self.verified.entry(extent).or_default();
        for block in blocks.indices() {
            words[block / 64] |= 1 << (block % 64);
        }
        if words.iter().any(|word| *word != u64::MAX) {
            return false;
        }
        self.verified.remove(&extent);
        true
    }

    /// Stops tracking a freed extent.
    pub(super) fn remove(&mut self, extent: PhysicalExtent) {
        self.verified.remove(&extent);
    }
}
