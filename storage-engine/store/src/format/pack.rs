//! Pack maps. A pack is an extent whose blocks, called cells, hold blocks or zero ranges of any extent and layer of one
//! shard. Its map has a tag for each cell and is stored behind the cells (`docs/design/snapshots.md`).

use std::fmt;
use std::ops::Range;

use ashlar_io::BLOCK_BYTES;
use smallvec::SmallVec;
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{BadBlock, bad_field};
use super::layout::{COPIES, Layout, PhysicalExtent, Slot};
use crate::checksum::Checksum;
use crate::ids::{Blocks, EXTENT_BLOCKS, ExtentId, ExtentIndex, Layer, LogicalBlock};

/// Number of cells per pack. The remaining blocks hold two copies of both map slots.
pub const PACK_CELLS: u32 = EXTENT_BLOCKS - 4 * PackMap::BLOCKS as u32;

/// Size of the tags of one pack in bytes.
const TAGS_BYTES: usize = PACK_CELLS as usize * size_of::<RawTag>();

const _: () = assert!(TAGS_BYTES <= PackMap::BLOCKS * BLOCK_BYTES, "the tags fit in a map");

/// Position of the kind within [`RawTag::kind_and_count`].
const KIND_SHIFT: u32 = 14;

/// Runs that a lookup scans before it resorts to a binary search: two cache lines.
const SCANNED_RUNS: usize = 8;

/// What a layer holds for a range of blocks. Within a layer, a greater kind hides a lesser one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TagKind {
    /// Nothing: the blocks are inherited. A cell with such a tag is free.
    Absent = 0,
    /// Zeroes.
    Zero = 1,
    Data = 2,
}

impl TagKind {
    /// Returns the reserved checksum of blocks of this kind, or `None` for data.
    pub const fn marker(self) -> Option<Checksum> {
        match self {
            TagKind::Absent => Some(Checksum::UNWRITTEN),
            TagKind::Zero => Some(Checksum::ZERO),
            TagKind::Data => None,
        }
    }
}

/// Identifies logical blocks in a layer. One cell holds one block of data, or a whole range of zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tag {
    /// What the blocks hold.
    pub kind: TagKind,
    pub layer: Layer,
    /// The logical extent, never a pack.
    pub index: ExtentIndex,
    /// The blocks within that extent.
    pub blocks: Blocks,
}

impl Tag {
    /// The tag of a free cell.
    pub const FREE: Self =
        Self { kind: TagKind::Absent, layer: Layer::BASE, index: ExtentIndex::FIRST, blocks: Blocks::ALL };

    /// Returns the address with which the checksum of a cell's data is seeded (PROTOCOL S7).
    pub const fn address(self) -> LogicalBlock {
        LogicalBlock { extent: self.index, block: self.blocks.first() }
    }

    /// Iterates over the tags of consecutive cells that are filled with this tag's blocks.
    pub fn per_cell(self) -> impl Iterator<Item = Self> {
        let mut singles = self.blocks.singles();
        std::iter::from_fn(move || match self.kind {
            TagKind::Absent => Some(Self::FREE),
            TagKind::Zero => Some(self),
            TagKind::Data => singles.next().map(|blocks| Self { blocks, ..self }),
        })
    }

    /// Returns one tag for these cells and the cell after them, if there is one. Reverses [`Tag::per_cell`].
    pub fn join(self, next: Self) -> Option<Self> {
        if self.kind != TagKind::Data {
            return (self == next).then_some(self);
        }
        let blocks = self.blocks.join(next.blocks)?;
        (Self { blocks: self.blocks, ..next } == self).then_some(Self { blocks, ..self })
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(super) struct RawTag {
    layer: U32,
    index: U32,
    first: U16,
    kind_and_count: U16,
}

impl From<Tag> for RawTag {
    fn from(tag: Tag) -> Self {
        Self {
            layer: tag.layer.0.into(),
            index: tag.index.0.into(),
            first: (tag.blocks.first() as u16).into(),
            kind_and_count: ((tag.kind as u16) << KIND_SHIFT | tag.blocks.count() as u16).into(),
        }
    }
}

impl RawTag {
    /// Returns whether this is a valid tag of one block of data.
    #[inline]
    fn is_block(&self) -> bool {
        self.kind_and_count.get() == (TagKind::Data as u16) << KIND_SHIFT | 1
            && u32::from(self.first.get()) < EXTENT_BLOCKS
            && !ExtentIndex(self.index.get()).is_pack()
    }

    #[inline]
    pub(super) fn decode(&self) -> Option<Tag> {
        let bits = u32::from(self.kind_and_count.get());
        let kind = match bits >> KIND_SHIFT {
            0 => TagKind::Absent,
            1 => TagKind::Zero,
            2 => TagKind::Data,
            _ => return None,
        };
        let blocks = Blocks::new(self.first.get().into(), bits % (1 << KIND_SHIFT))?;
        let layer = Layer(self.layer.get());
        let index = ExtentIndex(self.index.get());
        (!index.is_pack()).then_some(Tag { kind, layer, index, blocks })
    }
}

/// Reference from a table entry to the current map of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapRef {
    /// The slot that holds the map.
    pub slot: Slot,
    pub crc: u32,
}

/// Consecutive cells of a pack that one tag describes: the blocks of a data tag in order, or one zero range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CellRun {
    pub first: u32,
    /// What the cells hold. Never [`TagKind::Absent`].
    pub tag: Tag,
}

impl CellRun {
    pub const fn cells(self) -> Range<u32> {
        let count = if matches!(self.tag.kind, TagKind::Data) { self.tag.blocks.count() } else { 1 };
        self.first..self.first + count
    }

    /// Returns the part of the run that lies within `cells`.
    pub fn within(self, cells: Range<u32>) -> Option<Self> {
        let part = self.first.max(cells.start)..self.cells().end.min(cells.end);
        if self.tag.kind != TagKind::Data {
            return (!part.is_empty()).then_some(self);
        }
        let blocks = Blocks::new(self.tag.blocks.first() + part.start - self.first, part.len() as u32)?;
        Some(Self { first: part.start, tag: Tag { blocks, ..self.tag } })
    }

    /// Extends the run by `next` if that continues it, and returns whether it does.
    fn absorb(&mut self, next: Self) -> bool {
        if self.tag.kind != TagKind::Data || self.cells().end != next.first {
            return false;
        }
        let Some(tag) = self.tag.join(next.tag) else { return false };
        self.tag = tag;
        true
    }
}

/// A [`CellRun`] in 14 bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct StoredRun {
    first: u16,
    tag: RawTag,
}

impl From<CellRun> for StoredRun {
    fn from(run: CellRun) -> Self {
        Self { first: run.first as u16, tag: run.tag.into() }
    }
}

impl StoredRun {
    #[inline]
    fn decode(&self) -> Option<CellRun> {
        Some(CellRun { first: self.first.into(), tag: self.tag.decode()? })
    }

    /// Like [`CellRun::absorb`].
    #[inline]
    fn absorb(&mut self, next: Self) -> bool {
        // Scattered writes rarely get past this comparison.
        if self.tag.index != next.tag.index {
            return false;
        }
        if let Some(mut run) = self.decode()
            && let Some(next) = next.decode()
            && run.absorb(next)
        {
            *self = run.into();
            return true;
        }
        false
    }
}

/// A few neighboring runs, in order.
pub type CellRuns = SmallVec<CellRun, 4>;

/// The tags of a pack's cells. The default has only free cells.
///
/// The device has one tag per cell. Memory has the longest possible runs, in order, so a pack that was filled
/// sequentially takes a few dozen bytes.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct PackMap(Vec<StoredRun>);

impl fmt::Debug for PackMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl PackMap {
    /// Size of a map in blocks.
    pub const BLOCKS: usize = 3;

    /// Returns the device addresses of both copies of a map slot.
    ///
    /// # Panics
    /// If the device has no such extent.
    pub fn addresses(layout: &Layout, pack: PhysicalExtent, slot: Slot) -> [u64; COPIES] {
        [0, 2].map(|copy| layout.extent_block(pack, PACK_CELLS) + (copy + slot.index()) * Self::BLOCKS as u64)
    }

    /// Returns the tag of a cell, or `None` if a pack has no such cell.
    pub fn get(&self, cell: u32) -> Option<Tag> {
        if cell >= PACK_CELLS {
            return None;
        }
        let run = self.runs(cell..cell + 1).next().and_then(|run| run.within(cell..cell + 1));
        Some(run.map_or(Tag::FREE, |run| run.tag))
    }

    /// Returns whether `run` is a run of the map, or a part of one.
    pub fn contains(&self, run: CellRun) -> bool {
        let stored = self.runs(run.first..run.first + 1).next();
        stored.and_then(|stored| stored.within(run.cells())) == Some(run)
    }

    /// Gives `cells` the tags of [`Tag::per_cell`]. Cells that a pack does not have are ignored. Returns the runs in
    /// and next to `cells`, before and after the change.
    pub fn fill(&mut self, cells: Range<u32>, tag: Tag) -> [CellRuns; 2] {
        let cells = cells.start..cells.end.min(PACK_CELLS);
        if cells.is_empty() {
            return Default::default();
        }
        // The neighbors may be split or joined.
        let near = self.positions(cells.start.saturating_sub(1)..cells.end + 1);
        let old: CellRuns = self.0[near.clone()].iter().filter_map(StoredRun::decode).collect();
        let count = match tag.kind {
            TagKind::Absent => 0,
            TagKind::Zero => cells.len(),
            TagKind::Data => 1,
        };
        let new = cells.clone().take(count).filter_map(|first| CellRun { first, tag }.within(cells.clone()));
        let before = old.iter().filter_map(|run| run.within(0..cells.start));
        let after = old.iter().filter_map(|run| run.within(cells.end..PACK_CELLS));
        let mut runs = CellRuns::new();
        for run in before.chain(new).chain(after) {
            if !runs.last_mut().is_some_and(|last| last.absorb(run)) {
                runs.push(run);
            }
        }
        self.0.splice(near, runs.iter().copied().map(StoredRun::from));
        [old, runs]
    }

    /// Iterates over all runs, in order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = CellRun> {
        self.0.iter().filter_map(StoredRun::decode)
    }

    /// Iterates over the runs that overlap `cells`, in order.
    pub fn runs(&self, cells: Range<u32>) -> impl Iterator<Item = CellRun> {
        let candidates = self.0[self.positions(cells.clone())].iter().filter_map(StoredRun::decode);
        candidates.filter(move |run| run.cells().end > cells.start)
    }

    /// Returns the positions of the runs that start within `cells`, and of the one before them.
    fn positions(&self, cells: Range<u32>) -> Range<usize> {
        let starting_before = |cell: u32| {
            // Packs fill nearly in order, and scattered writes have a run per cell. The result is thus usually close to
            // its upper bound, and a scan from there avoids the cache misses of a binary search.
            let candidates = &self.0[..self.0.len().min(cell as usize)];
            let (far, near) = candidates.split_at(candidates.len().saturating_sub(SCANNED_RUNS));
            let is_before = |run: &StoredRun| u32::from(run.first) < cell;
            match near.iter().rposition(is_before) {
                Some(last) => far.len() + last + 1,
                None => far.partition_point(is_before),
            }
        };
        starting_before(cells.start + 1).saturating_sub(1)..starting_before(cells.end.max(cells.start + 1))
    }

    /// Returns the allocated memory in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.0.capacity() * size_of::<StoredRun>()
    }

    /// Encodes the map of `pack` and returns its CRC.
    ///
    /// # Panics
    /// If `out` is shorter than [`PackMap::BLOCKS`] blocks.
    pub fn encode(&self, out: &mut [u8], pack: ExtentId) -> u32 {
        out.fill(0);
        for run in self.iter() {
            for (cell, tag) in run.cells().zip(run.tag.per_cell()) {
                out[cell as usize * size_of::<RawTag>()..][..size_of::<RawTag>()]
                    .copy_from_slice(RawTag::from(tag).as_bytes());
            }
        }
        crc(&out[..TAGS_BYTES], pack)
    }

    /// Verifies and decodes a copy of the map of `pack`.
    ///
    /// # Errors
    /// Fails if the copy is corrupt, stale or has an invalid tag.
    pub fn decode(bytes: &[u8], pack: ExtentId, expected: MapRef) -> Result<Self, BadBlock> {
        let (tags, _) = <[RawTag]>::ref_from_prefix_with_elems(bytes, PACK_CELLS as usize)
            .map_err(|_| BadBlock::Length(bytes.len()))?;
        let computed = crc(tags.as_bytes(), pack);
        if computed != expected.crc {
            return Err(BadBlock::Crc { stored: expected.crc, computed });
        }
        let mut runs = Vec::<StoredRun>::with_capacity(tags.len());
        for (cell, raw) in (0..).zip(tags) {
            if !raw.is_block() {
                if *raw == RawTag::new_zeroed() {
                    continue;
                }
                let is_zero_range = raw.decode().is_some_and(|tag| tag.kind == TagKind::Zero);
                if !is_zero_range {
                    return Err(bad_field("tag of cell", cell));
                }
            }
            let run = StoredRun { first: cell, tag: *raw };
            if !runs.last_mut().is_some_and(|last| last.absorb(run)) {
                runs.push(run);
            }
        }
        runs.shrink_to_fit();
        Ok(Self(runs))
    }
}

fn crc(tags: &[u8], pack: ExtentId) -> u32 {
    let crc = crc32c::crc32c_append(crc32c::crc32c(tags), pack.segment.volume.0.as_bytes());
    let crc = crc32c::crc32c_append(crc, &pack.segment.index.0.to_le_bytes());
    crc32c::crc32c_append(crc, &pack.index.0.to_le_bytes())
}
