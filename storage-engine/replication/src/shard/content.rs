//! What a delta holds for its blocks.

use ashlar_store::{Blocks, Checksum, EXTENT_BLOCKS};

use crate::peer::UpdateKind;

pub(crate) type ExtentChecksums = Box<[Checksum; EXTENT_BLOCKS as usize]>;

/// What a delta holds for a block (SNAPSHOTS L2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Data, which may be corrupt.
    Data,
    Zeroes,
    Inherited,
}

impl Content {
    /// Returns the update that gives `blocks` this content, unless it needs data.
    pub(crate) fn update<D>(self, blocks: Blocks) -> Option<UpdateKind<D>> {
        match self {
            Self::Data => None,
            Self::Zeroes => Some(UpdateKind::Zero(blocks)),
            Self::Inherited => Some(UpdateKind::Erase(blocks)),
        }
    }
}
