//! Extent table pages, which map a slab's physical extents to logical extents.

use ashlar_io::{PrimaryEpoch, SegmentIndex, VolumeId};
use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{self, BadBlock, BlockKind, BlockLocation, HEADER_BYTES, PageRef, bad_field};
use super::layout::{ENTRIES_PER_PAGE, Layout, Slot, TablePage};
use super::pack::MapRef;
use super::shard::ShardSlot;
use crate::ids::{ExtentId, ExtentIndex, SegmentId, Version};

/// Size of an entry in bytes.
pub const ENTRY_BYTES: usize = size_of::<RawEntry>();

/// Byte offset of the first entry.
const ENTRIES_OFFSET: usize = 64;

const STATE_FREE: u8 = 0;
const STATE_ALLOCATED: u8 = 1;

const FLAG_CHECKSUMS: u8 = 1 << 0;
const FLAG_MAP: u8 = 1 << 1;
const FLAG_MAP_ODD: u8 = 1 << 2;
const FLAGS: u8 = FLAG_CHECKSUMS | FLAG_MAP | FLAG_MAP_ODD;

/// Table entry for one physical extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Entry {
    /// Generation of the newest checksum page written for this extent, or 0 if none. Preserved when the extent is
    /// freed, so that generations are never reused.
    pub page_generation: u64,
    /// The current allocation, or `None` if the extent is free.
    pub allocation: Option<Allocation>,
}

/// State of an allocated extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Allocation {
    /// The logical extent stored here.
    pub extent: ExtentId,
    /// Slot of the owning shard.
    pub shard: ShardSlot,
    /// Version of its last change.
    pub last: Version,
    /// CRC of the checksum page at [`Entry::page_generation`], or `None` if this allocation has no page yet.
    pub page_crc: Option<u32>,
    /// The map of a pack, once a checkpoint has written one.
    pub map: Option<MapRef>,
}

impl Entry {
    /// Returns the reference to the extent's checksum page, if it has one.
    pub fn page(&self) -> Option<PageRef> {
        let crc = self.allocation?.page_crc?;
        Some(PageRef { generation: self.page_generation, crc })
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawEntry {
    volume: [u8; 16],
    segment: U32,
    index: U32,
    epoch: U32,
    state: u8,
    flags: u8,
    reserved: [u8; 2],
    sequence: U64,
    page_generation: U64,
    page_crc: U32,
    shard: U32,
    map_crc: U32,
    reserved_end: [u8; 4],
}

const _: () = assert!(size_of::<RawEntry>() == 64, "an entry is 64 bytes");

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawPage {
    slab: U32,
    first: U32,
}

impl From<&Entry> for RawEntry {
    fn from(entry: &Entry) -> Self {
        let mut raw = RawEntry::new_zeroed();
        raw.page_generation = entry.page_generation.into();
        if let Some(allocation) = &entry.allocation {
            raw.volume = allocation.extent.segment.volume.0.into_bytes();
            raw.segment = allocation.extent.segment.index.0.into();
            raw.index = allocation.extent.index.0.into();
            raw.shard = allocation.shard.0.into();
            raw.epoch = allocation.last.epoch.0.into();
            raw.sequence = allocation.last.sequence.into();
            raw.state = STATE_ALLOCATED;
            raw.flags = if allocation.page_crc.is_some() { FLAG_CHECKSUMS } else { 0 };
            raw.page_crc = allocation.page_crc.unwrap_or(0).into();
            if let Some(map) = allocation.map {
                raw.flags |= FLAG_MAP | if map.slot == Slot::Odd { FLAG_MAP_ODD } else { 0 };
                raw.map_crc = map.crc.into();
            }
        }
        raw
    }
}

impl RawEntry {
    fn decode(&self) -> Result<Entry, BadBlock> {
        let page_generation = block::counter("entry checksum page generation", self.page_generation)?;
        let allocation = match self.state {
            STATE_FREE => None,
            STATE_ALLOCATED => {
                if self.flags & !FLAGS != 0 {
                    return Err(bad_field("entry flags", self.flags));
                }
                let page_crc = (self.flags & FLAG_CHECKSUMS != 0).then_some(self.page_crc.get());
                if page_crc.is_some() && page_generation == 0 {
                    return Err(bad_field("entry checksum page generation", page_generation));
                }
                let segment = SegmentId {
                    volume: VolumeId(Uuid::from_bytes(self.volume)),
                    index: SegmentIndex(self.segment.get()),
                };
                let slot = if self.flags & FLAG_MAP_ODD != 0 { Slot::Odd } else { Slot::Even };
                Some(Allocation {
                    extent: ExtentId { segment, index: ExtentIndex(self.index.get()) },
                    shard: ShardSlot(self.shard.get()),
                    last: Version { epoch: PrimaryEpoch(self.epoch.get()), sequence: self.sequence.get() },
                    page_crc,
                    map: (self.flags & FLAG_MAP != 0).then_some(MapRef { slot, crc: self.map_crc.get() }),
                })
            }
            state => return Err(bad_field("entry state", state)),
        };
        Ok(Entry { page_generation, allocation })
    }
}

/// Encodes `page` for `location` and returns the reference to store in the root. `entries` must
/// yield all entries of the page in order.
///
/// # Panics
/// If `block` is not 4096 bytes or the entries do not fit.
pub fn encode_page<'a>(
    block: &mut [u8],
    location: BlockLocation,
    generation: u64,
    page: TablePage,
    entries: impl IntoIterator<Item = &'a Entry>,
) -> PageRef {
    block.fill(0);
    let raw = RawPage { slab: page.slab.0.into(), first: (page.number * ENTRIES_PER_PAGE).into() };
    block[HEADER_BYTES..HEADER_BYTES + size_of::<RawPage>()].copy_from_slice(raw.as_bytes());
    let mut offset = ENTRIES_OFFSET;
    for entry in entries {
        block[offset..offset + ENTRY_BYTES].copy_from_slice(RawEntry::from(entry).as_bytes());
        offset += ENTRY_BYTES;
    }
    let crc = block::seal(block, BlockKind::TablePage, location, generation);
    PageRef { generation, crc }
}

/// Verifies `page` against the root's reference and returns its entries.
///
/// # Errors
/// Fails if the page is corrupt, stale or has an invalid field.
pub fn decode_page(
    block: &[u8],
    location: BlockLocation,
    expected: PageRef,
    layout: &Layout,
    page: TablePage,
) -> Result<Vec<Entry>, BadBlock> {
    let header = block::open(block, BlockKind::TablePage, location)?;
    if header.generation != expected.generation {
        return Err(bad_field("generation", header.generation));
    }
    if header.crc != expected.crc {
        return Err(BadBlock::Crc { stored: expected.crc, computed: header.crc });
    }
    let raw: &RawPage = block::fields(block, HEADER_BYTES)?;
    if raw.slab.get() != page.slab.0 {
        return Err(bad_field("slab", raw.slab.get()));
    }
    let first = page.number.saturating_mul(ENTRIES_PER_PAGE);
    if raw.first.get() != first {
        return Err(bad_field("first extent", raw.first.get()));
    }
    let entries = layout.extents_per_slab().saturating_sub(first).min(ENTRIES_PER_PAGE);
    (0..entries as usize)
        .map(|index| block::fields::<RawEntry>(block, ENTRIES_OFFSET + index * ENTRY_BYTES)?.decode())
        .collect()
}
