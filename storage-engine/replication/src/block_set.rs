//! A set of blocks within one extent.

use ashlar_store::{Blocks, EXTENT_BLOCKS};

/// One bit for each block of an extent. On the heap, so that maps of many stay compact.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BlockSet(pub(crate) Box<[u64; EXTENT_BLOCKS as usize / 64]>);

impl BlockSet {
    pub(crate) fn add(&mut self, blocks: Blocks) {
        for block in blocks.indices() {
            self.0[block / 64] |= 1 << (block % 64);
        }
    }

    pub(crate) fn remove(&mut self, blocks: Blocks) {
        for block in blocks.indices() {
            self.0[block / 64] &= !(1 << (block % 64));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn contains(&self, block: u32) -> bool {
        self.0.get(block as usize / 64).is_some_and(|word| word & (1 << (block % 64)) != 0)
    }

    pub(crate) fn is_all(&self) -> bool {
        self.0.iter().all(|word| *word == u64::MAX)
    }
}

impl std::ops::BitOr<&Self> for BlockSet {
    type Output = Self;

    fn bitor(mut self, other: &Self) -> Self {
        for (word, other) in self.0.iter_mut().zip(other.0.iter()) {
            *word |= other;
        }
        self
    }
}
