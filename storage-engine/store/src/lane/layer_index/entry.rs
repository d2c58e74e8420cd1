//! Locations of blocks, and the entries of the index that point to them.

use smallvec::SmallVec;

use crate::format::{CellRun, Tag, TagKind};
use crate::ids::{Blocks, ExtentIndex, Layer};

/// One value for each block of a request. Requests of up to 32 KiB need no allocation.
pub(in crate::lane) type PerBlock<T> = SmallVec<T, 8>;

/// A cell of a pack or a block of a home, within a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::lane) struct Location {
    /// Extent index of the pack or home.
    pub(in crate::lane) index: ExtentIndex,
    pub(in crate::lane) block: u32,
}

impl Location {
    /// Returns the range of `count` blocks that starts here.
    pub(in crate::lane) fn blocks(self, count: usize) -> Blocks {
        Blocks::new(self.block, count as u32).expect("locations lie within their extent")
    }

    pub(in crate::lane) fn is_followed_by(self, next: Self) -> bool {
        self.index == next.index && self.block + 1 == next.block
    }
}

/// A cell in use. Of two entries for a block, the greater hides the lesser. Data entries with the same layer exist only
/// after an interrupted move; their locations then decide, in the same way after every restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::lane) struct Entry {
    pub(in crate::lane) layer: Layer,
    pub(in crate::lane) kind: TagKind,
    pub(in crate::lane) cell: Location,
    pub(in crate::lane) blocks: Blocks,
}

impl Entry {
    /// Returns one entry for a whole run of `pack`. It has the same order relative to others as each of its cells.
    pub(in crate::lane) fn of_run(pack: ExtentIndex, CellRun { first, tag }: CellRun) -> Self {
        Self {
            layer: tag.layer,
            kind: tag.kind,
            cell: Location { index: pack, block: first },
            blocks: tag.blocks,
        }
    }

    /// Returns the entry of the cell that holds `block`, which must be one of the entry's blocks.
    #[inline]
    pub(in crate::lane) fn cell_of(self, block: u32) -> Self {
        debug_assert!(self.blocks.indices().contains(&(block as usize)), "the entry covers the block");
        if self.kind != TagKind::Data {
            return self;
        }
        let cell = Location { block: self.cell.block + block - self.blocks.first(), ..self.cell };
        Self { cell, blocks: Location { block, ..cell }.blocks(1), ..self }
    }

    /// Iterates over the entries of the individual cells.
    pub(in crate::lane) fn cells(self) -> impl Iterator<Item = Self> {
        let count = if self.kind == TagKind::Data { self.blocks.count() } else { 1 };
        (self.blocks.first()..self.blocks.first() + count).map(move |block| self.cell_of(block))
    }

    /// Returns the cell's tag, given the index of the logical extent.
    pub(in crate::lane) fn tag(self, index: ExtentIndex) -> Tag {
        Tag { kind: self.kind, layer: self.layer, index, blocks: self.blocks }
    }
}

/// Blocks that one device I/O can serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::lane) enum Run {
    /// None has an entry.
    Absent,
    /// Their newest entries are the consecutive cells from this one on, all in this layer.
    Cells(Location, Layer),
}
