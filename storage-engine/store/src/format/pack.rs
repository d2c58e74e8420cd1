//! Pack maps. A pack is an extent whose blocks, called cells, hold blocks or zero ranges of any extent and layer of one
//! shard. Its map has a tag for each cell and is stored behind the cells (`docs/design/snapshots.md`).

use std::fmt;

use ashlar_io::BLOCK_BYTES;
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{BadBlock, bad_field};
use super::layout::{Extent, Layout, Slot};
use crate::checksum::Checksum;
use crate::ids::{Blocks, EXTENT_BLOCKS, ExtentId, Layer};

/// Number of cells per pack. The remaining blocks hold two copies of both map slots.
pub const PACK_CELLS: u32 = EXTENT_BLOCKS - 4 * PackMap::BLOCKS as u32;

/// Size of the tags of one pack in bytes.
const TAGS_BYTES: usize = PACK_CELLS as usize * size_of::<RawTag>();

const _: () = assert!(TAGS_BYTES <= PackMap::BLOCKS * BLOCK_BYTES, "the tags fit in a map");

/// Position of the kind within [`RawTag::kind_and_count`].
const KIND_SHIFT: u32 = 14;

/// What a layer holds for a range of blocks. Within a layer, a greater kind hides a lesser one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TagKind {
    /// Nothing: the blocks are inherited. A cell with such a tag is free.
    Absent = 0,
    /// Zeroes.
    Zero = 1,
    /// Data.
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
    /// The layer.
    pub layer: Layer,
    /// Index of the logical extent within the segment.
    pub index: u32,
    /// The blocks within that extent.
    pub blocks: Blocks,
}

impl Tag {
    /// The tag of a free cell.
    pub const FREE: Self = Self { kind: TagKind::Absent, layer: Layer::BASE, index: 0, blocks: Blocks::ALL };

    /// Returns the extent index and the block with which the checksum of a cell's data is seeded (PROTOCOL S7).
    pub const fn address(self) -> (u32, u32) {
        (self.index, self.blocks.first())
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
            index: tag.index.into(),
            first: (tag.blocks.first() as u16).into(),
            kind_and_count: ((tag.kind as u16) << KIND_SHIFT | tag.blocks.count() as u16).into(),
        }
    }
}

impl RawTag {
    pub(super) fn decode(&self) -> Option<Tag> {
        let bits = u32::from(self.kind_and_count.get());
        let kind = *[TagKind::Absent, TagKind::Zero, TagKind::Data].get(bits as usize >> KIND_SHIFT)?;
        let blocks = Blocks::new(self.first.get().into(), bits % (1 << KIND_SHIFT))?;
        let (layer, index) = (Layer(self.layer.get()), self.index.get());
        (index < ExtentId::FIRST_PACK).then_some(Tag { kind, layer, index, blocks })
    }
}

/// Reference from a table entry to the current map of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapRef {
    /// The slot that holds the map.
    pub slot: Slot,
    /// CRC of the map.
    pub crc: u32,
}

/// The tags of a pack's cells. The default has only free cells.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct PackMap(
    /// Encoded, which takes less memory. Cells beyond the end are free.
    Vec<RawTag>,
);

impl fmt::Debug for PackMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.used()).finish()
    }
}

impl PackMap {
    /// Size of a map in blocks.
    pub const BLOCKS: usize = 3;

    /// Returns the device addresses of both copies of a map slot.
    ///
    /// # Panics
    /// If the device has no such extent.
    pub fn addresses(layout: &Layout, pack: Extent, slot: Slot) -> [u64; 2] {
        [0, 2].map(|copy| layout.extent_block(pack, PACK_CELLS) + (copy + slot.index()) * Self::BLOCKS as u64)
    }

    /// Returns the tag of a cell, or `None` if a pack has no such cell.
    pub fn get(&self, cell: u32) -> Option<Tag> {
        (cell < PACK_CELLS).then(|| self.0.get(cell as usize).and_then(RawTag::decode).unwrap_or(Tag::FREE))
    }

    /// Sets the tag of a cell. Does nothing if a pack has no such cell.
    pub fn set(&mut self, cell: u32, tag: Tag) {
        self.0.resize(PACK_CELLS as usize, RawTag::new_zeroed());
        if let Some(raw) = self.0.get_mut(cell as usize) {
            *raw = if tag.kind == TagKind::Absent { RawTag::new_zeroed() } else { tag.into() };
        }
    }

    /// Iterates over the cells that are not free, with their tags.
    pub fn used(&self) -> impl Iterator<Item = (u32, Tag)> {
        (0..).zip(&self.0).filter_map(|(cell, raw)| Some((cell, raw.decode()?)))
    }

    /// Encodes the map of `pack` and returns its CRC.
    ///
    /// # Panics
    /// If `out` is shorter than [`PackMap::BLOCKS`] blocks.
    pub fn encode(&self, out: &mut [u8], pack: ExtentId) -> u32 {
        let tags = self.0.as_bytes();
        out[..tags.len()].copy_from_slice(tags);
        out[tags.len()..].fill(0);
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
        let is_valid = |raw: &RawTag| match raw.decode() {
            Some(tag) => tag.kind == TagKind::Zero || tag.kind == TagKind::Data && tag.blocks.count() == 1,
            None => *raw == RawTag::new_zeroed(),
        };
        match tags.iter().position(|raw| !is_valid(raw)) {
            Some(cell) => Err(bad_field("tag of cell", cell as u32)),
            None => Ok(Self(tags.to_vec())),
        }
    }
}

fn crc(tags: &[u8], pack: ExtentId) -> u32 {
    let crc = crc32c::crc32c_append(crc32c::crc32c(tags), pack.segment.volume.as_bytes());
    let crc = crc32c::crc32c_append(crc, &pack.segment.index.to_le_bytes());
    crc32c::crc32c_append(crc, &pack.index.to_le_bytes())
}
