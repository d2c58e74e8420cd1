//! Lane roots. The root is written last in each checkpoint; it references the current table pages and records where
//! journal replay starts (PROTOCOL S4).

use std::collections::BTreeSet;

use ashlar_io::{BLOCK_BYTES, PrimaryEpoch, SegmentIndex, VolumeId};
use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{self, BadBlock, BlockKind, BlockLocation, DeviceId, HEADER_BYTES, PageRef, bad_field};
use super::cell_summary::{self, CellSummary};
use super::damage::LaneDamage;
use super::journal_anchor::JournalAnchor;
use super::layout::{Area, Layout, Slab, Slot};
use super::shard::{ShardSlot, ShardStage};
use crate::ids::{SegmentId, ShardId, ShardIndex, Version};

/// Shard flags: the stages of a move, which exclude each other (PROTOCOL V4).
const FLAG_INCOMING: u32 = 1 << 0;
const FLAG_RETIRED: u32 = 1 << 1;

/// Checkpointed state of a lane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Root {
    /// Incremented at each checkpoint. Its parity selects the slot.
    pub generation: u64,
    pub lane: u32,
    /// Minimum incarnation of the journal blocks at or after the tail (PROTOCOL S5).
    pub incarnation: u32,
    /// Sequence of the oldest journal block that recovery needs.
    pub tail: u64,
    /// Number of the first record of the tail block.
    pub first_record: u64,
    /// All journal blocks up to this sequence number, including those with carried-forward records, are durable before
    /// this root is (PROTOCOL S5). 0 in the initial root.
    pub acked_through: u64,
    /// Slabs that the lane owns.
    pub slabs: Vec<SlabEntry>,
    /// Shards stored in the lane.
    pub shards: Vec<ShardEntry>,
    /// The damage section, if any block is uncertain (PROTOCOL S22).
    pub damage: Option<LaneDamage>,
    /// The summary section. Encoding omits the summaries that do not fit.
    pub summaries: Vec<(ShardSlot, CellSummary)>,
}

/// A slab of a lane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlabEntry {
    pub slab: Slab,
    /// Owner generation. The entry is outdated if the slab header has a higher one (PROTOCOL S7).
    pub owner_generation: u64,
    /// One reference per table page. `None` means the page was never written and all its extents are free.
    pub pages: Vec<Option<PageRef>>,
}

/// A shard of a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardEntry {
    /// Compact identifier used in journal records.
    pub slot: ShardSlot,
    pub shard: ShardId,
    /// Commit watermark: the version up to which changes are durable on every in-sync replica (PROTOCOL S1).
    pub committed: Version,
    /// The version above which an unfinished resync must compare extents, or zero (PROTOCOL R5).
    pub base: Version,
    /// Whether this copy is live or part of a move.
    pub stage: ShardStage,
}

impl ShardEntry {
    pub(super) fn flags(&self) -> u32 {
        match self.stage {
            ShardStage::Live => 0,
            ShardStage::Incoming => FLAG_INCOMING,
            ShardStage::Retired => FLAG_RETIRED,
        }
    }

    /// Returns the stage, or `None` if `flags` is invalid.
    pub(super) fn decode_flags(flags: u32) -> Option<ShardStage> {
        match flags {
            0 => Some(ShardStage::Live),
            FLAG_INCOMING => Some(ShardStage::Incoming),
            FLAG_RETIRED => Some(ShardStage::Retired),
            _ => None,
        }
    }
}

/// An encoded root, which is the same in both copies. Write order: body, flush, first block, flush.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RootImage {
    /// Destination slot.
    pub slot: Area,
    /// The slot's first block.
    pub first: Vec<u8>,
    /// The remaining blocks, zero-padded; may be empty.
    pub body: Vec<u8>,
}

/// A lane has more slab and shard entries than fit in a root slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("metadata root of lane {lane} is too large: {bytes} bytes, maximum {capacity}")]
pub struct RootTooLarge {
    pub lane: u32,
    /// Body size in bytes.
    pub bytes: u64,
    /// Slot capacity in bytes.
    pub capacity: u64,
}

/// The first block of a root slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootHeader {
    /// See [`Root::generation`].
    pub generation: u64,
    /// See [`Root::lane`].
    pub lane: u32,
    /// See [`Root::incarnation`].
    pub incarnation: u32,
    /// See [`Root::tail`].
    pub tail: u64,
    /// See [`Root::first_record`].
    pub first_record: u64,
    /// See [`Root::acked_through`].
    pub acked_through: u64,
    slabs: u32,
    shards: u32,
    body_bytes: u32,
    body_crc: u32,
    damage_bytes: u32,
    summary_bytes: u32,
    summary_crc: u32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    lane: U32,
    incarnation: U32,
    tail: U64,
    first_record: U64,
    slabs: U32,
    shards: U32,
    body_bytes: U32,
    body_crc: U32,
    acked_through: U64,
    damage_bytes: U32,
    summary_bytes: U32,
    summary_crc: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawSlab {
    slab: U32,
    reserved: U32,
    owner_generation: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawPageRef {
    generation: U64,
    crc: U32,
    reserved: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawVersion {
    epoch: U32,
    reserved: U32,
    sequence: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawShard {
    volume: [u8; 16],
    segment: U32,
    shard: U32,
    slot: U32,
    flags: U32,
    committed: RawVersion,
    base: RawVersion,
}

const SLAB_BYTES: usize = size_of::<RawSlab>();
const PAGE_BYTES: usize = size_of::<RawPageRef>();
const SHARD_BYTES: usize = size_of::<RawShard>();
const _: () = assert!(
    SLAB_BYTES == 16 && PAGE_BYTES == 16 && SHARD_BYTES == 64,
    "sizes must match the on-disk format reference"
);

impl RawVersion {
    fn new(version: Version) -> Self {
        Self { epoch: version.epoch.0.into(), reserved: U32::ZERO, sequence: version.sequence.into() }
    }

    fn get(&self) -> Version {
        Version { epoch: PrimaryEpoch(self.epoch.get()), sequence: self.sequence.get() }
    }
}

impl Root {
    /// Returns the initial root of a newly formatted lane: no slabs, no shards and an empty journal.
    pub const fn empty(lane: u32) -> Self {
        Self {
            generation: 1,
            lane,
            incarnation: 0,
            tail: 1,
            first_record: 1,
            acked_through: 0,
            slabs: Vec::new(),
            shards: Vec::new(),
            damage: None,
            summaries: Vec::new(),
        }
    }

    /// Returns the body size in bytes for the given entry counts.
    pub fn body_bytes(layout: &Layout, slabs: usize, shards: usize) -> u64 {
        let slab = SLAB_BYTES + PAGE_BYTES * layout.table_pages() as usize;
        slabs as u64 * slab as u64 + shards as u64 * SHARD_BYTES as u64
    }

    /// Returns the maximum body size in bytes.
    pub fn capacity(layout: &Layout) -> u64 {
        (layout.root(0, Slot::Even).blocks - 1) * BLOCK_BYTES as u64
    }

    /// Returns the maximum number of shards per lane. They fit in the root even if the lane owns every slab.
    pub fn shards_max(layout: &Layout) -> u64 {
        let capacity = Self::capacity(layout);
        let rest = capacity.saturating_sub(Self::body_bytes(layout, layout.slabs() as usize, 0));
        // Reserve half of the capacity for slabs added when the device grows.
        rest.min(capacity / 2) / SHARD_BYTES as u64
    }

    /// Encodes the root for the slot selected by its generation. Each slab entry must have [`Layout::table_pages`] page
    /// references.
    ///
    /// # Errors
    /// Fails if the body exceeds the slot capacity.
    ///
    /// # Panics
    /// If the device has no such lane.
    pub fn encode(&self, layout: &Layout, device: DeviceId) -> Result<RootImage, RootTooLarge> {
        self.encode_reusing(RootImage::default(), layout, device)
    }

    /// Like [`Root::encode`], but reuses the memory of `old`.
    pub(crate) fn encode_reusing(
        &self,
        old: RootImage,
        layout: &Layout,
        device: DeviceId,
    ) -> Result<RootImage, RootTooLarge> {
        let slot = layout.root(self.lane, Slot::of(self.generation));
        let bytes = Self::body_bytes(layout, self.slabs.len(), self.shards.len());
        let capacity = Self::capacity(layout);
        if bytes > capacity {
            return Err(RootTooLarge { lane: self.lane, bytes, capacity });
        }
        let RootImage { mut first, mut body, .. } = old;
        body.clear();
        body.reserve((bytes as usize).next_multiple_of(BLOCK_BYTES));
        for slab in &self.slabs {
            push_slab(&mut body, slab, layout.table_pages());
        }
        for shard in &self.shards {
            push_shard(&mut body, shard);
        }
        // The last block of the slot may hold the journal anchor.
        let has_anchor = JournalAnchor::address(layout, self.lane).is_some();
        let capacity = if has_anchor { capacity - BLOCK_BYTES as u64 } else { capacity };
        if let Some(damage) = &self.damage {
            damage.encode(&mut body);
            if body.len() as u64 > capacity {
                return Err(RootTooLarge { lane: self.lane, bytes: body.len() as u64, capacity });
            }
        }
        let body_bytes = body.len();
        cell_summary::encode(&self.summaries, &mut body, capacity);
        let (entries, summaries) = body.split_at(body_bytes);
        let raw = Raw {
            lane: self.lane.into(),
            incarnation: self.incarnation.into(),
            tail: self.tail.into(),
            first_record: self.first_record.into(),
            slabs: (self.slabs.len() as u32).into(),
            shards: (self.shards.len() as u32).into(),
            body_bytes: (body_bytes as u32).into(),
            body_crc: crc32c::crc32c(entries).into(),
            acked_through: self.acked_through.into(),
            damage_bytes: ((body_bytes as u64 - bytes) as u32).into(),
            summary_bytes: (summaries.len() as u32).into(),
            summary_crc: crc32c::crc32c(summaries).into(),
        };
        body.resize(body.len().next_multiple_of(BLOCK_BYTES), 0);
        first.clear();
        first.resize(BLOCK_BYTES, 0);
        first[HEADER_BYTES..HEADER_BYTES + size_of::<Raw>()].copy_from_slice(raw.as_bytes());
        block::seal(
            &mut first,
            BlockKind::Root,
            BlockLocation { device, address: slot.first },
            self.generation,
        );
        Ok(RootImage { slot, first, body })
    }
}

fn push_slab(body: &mut Vec<u8>, entry: &SlabEntry, pages: u32) {
    debug_assert_eq!(
        entry.pages.len(),
        pages as usize,
        "wrong number of table pages for slab {}",
        entry.slab
    );
    let raw = RawSlab {
        slab: entry.slab.0.into(),
        reserved: U32::ZERO,
        owner_generation: entry.owner_generation.into(),
    };
    body.extend_from_slice(raw.as_bytes());
    for page in entry.pages.iter().copied().chain(std::iter::repeat(None)).take(pages as usize) {
        let page = page.unwrap_or(PageRef { generation: 0, crc: 0 });
        let raw =
            RawPageRef { generation: page.generation.into(), crc: page.crc.into(), reserved: U32::ZERO };
        body.extend_from_slice(raw.as_bytes());
    }
}

fn push_shard(body: &mut Vec<u8>, entry: &ShardEntry) {
    let raw = RawShard {
        volume: entry.shard.segment.volume.0.into_bytes(),
        segment: entry.shard.segment.index.0.into(),
        shard: entry.shard.index.0.into(),
        slot: entry.slot.0.into(),
        flags: entry.flags().into(),
        committed: RawVersion::new(entry.committed),
        base: RawVersion::new(entry.base),
    };
    body.extend_from_slice(raw.as_bytes());
}

impl RootHeader {
    /// Decodes the first block of a root slot of `lane`.
    ///
    /// # Errors
    /// Fails if the block is corrupt or has an invalid field.
    ///
    /// # Panics
    /// If the device has no such lane.
    pub fn decode(
        block: &[u8],
        layout: &Layout,
        device: DeviceId,
        lane: u32,
        slot: Slot,
    ) -> Result<Self, BadBlock> {
        let area = layout.root(lane, slot);
        let header = block::open(block, BlockKind::Root, BlockLocation { device, address: area.first })?;
        let raw: &Raw = block::fields(block, HEADER_BYTES)?;
        if Slot::of(header.generation) != slot {
            return Err(bad_field("generation", header.generation));
        }
        if raw.lane.get() != lane {
            return Err(bad_field("lane", raw.lane.get()));
        }
        let slabs = raw.slabs.get();
        let shards = raw.shards.get();
        let bytes = raw.body_bytes.get();
        if slabs > layout.slabs() {
            return Err(bad_field("number of slabs", slabs));
        }
        let damage_bytes = raw.damage_bytes.get();
        if Root::body_bytes(layout, slabs as usize, shards as usize) + u64::from(damage_bytes)
            != u64::from(bytes)
        {
            return Err(bad_field("number of shards", shards));
        }
        if u64::from(bytes) + u64::from(raw.summary_bytes.get()) > Root::capacity(layout) {
            return Err(bad_field("body length", bytes));
        }
        Ok(Self {
            generation: header.generation,
            lane,
            incarnation: raw.incarnation.get(),
            tail: block::counter("tail", raw.tail)?,
            first_record: block::counter("first record", raw.first_record)?,
            acked_through: block::counter("acked-through", raw.acked_through)?,
            slabs,
            shards,
            body_bytes: bytes,
            body_crc: raw.body_crc.get(),
            damage_bytes,
            summary_bytes: raw.summary_bytes.get(),
            summary_crc: raw.summary_crc.get(),
        })
    }

    /// Returns the number of blocks that follow the header: the body and the summary section.
    pub const fn body_blocks(&self) -> u64 {
        (self.body_bytes as u64 + self.summary_bytes as u64).div_ceil(BLOCK_BYTES as u64)
    }

    /// Verifies and decodes the body.
    ///
    /// # Errors
    /// Fails if the body is truncated, has a CRC mismatch or contains an invalid entry.
    pub fn decode_body(&self, body: &[u8], layout: &Layout) -> Result<Root, BadBlock> {
        let verified = |offset: u32, length: u32, stored| {
            let bytes = body.get(offset as usize..).and_then(|rest| rest.get(..length as usize));
            let bytes = bytes.ok_or(BadBlock::Length(body.len()))?;
            let computed = crc32c::crc32c(bytes);
            if computed == stored { Ok(bytes) } else { Err(BadBlock::Crc { stored, computed }) }
        };
        let bytes = verified(0, self.body_bytes, self.body_crc)?;
        let summaries = verified(self.body_bytes, self.summary_bytes, self.summary_crc)?;
        let pages = layout.table_pages() as usize;
        let slabs_end = self.slabs as usize * (SLAB_BYTES + PAGE_BYTES * pages);
        let (slabs, shards) = bytes.split_at_checked(slabs_end).ok_or(BadBlock::Length(bytes.len()))?;
        let (shards, damage) = shards
            .split_at_checked(self.shards as usize * SHARD_BYTES)
            .ok_or(BadBlock::Length(bytes.len()))?;
        let damage = match damage {
            [] => None,
            _ => Some(
                LaneDamage::decode(damage).ok_or_else(|| bad_field("damage section", self.damage_bytes))?,
            ),
        };
        let slabs =
            slabs.chunks_exact(SLAB_BYTES + PAGE_BYTES * pages).map(|entry| slab_entry(entry, layout));
        let slabs: Vec<_> = slabs.collect::<Result<_, _>>()?;
        let mut listed = BTreeSet::new();
        if let Some(repeated) = slabs.iter().find(|entry| !listed.insert(entry.slab)) {
            return Err(bad_field("repeated slab", repeated.slab.0));
        }
        Ok(Root {
            generation: self.generation,
            lane: self.lane,
            incarnation: self.incarnation,
            tail: self.tail,
            first_record: self.first_record,
            acked_through: self.acked_through,
            slabs,
            shards: shards.as_chunks::<SHARD_BYTES>().0.iter().map(shard_entry).collect::<Result<_, _>>()?,
            damage,
            summaries: cell_summary::decode(summaries)
                .ok_or_else(|| bad_field("summary section", self.summary_bytes))?,
        })
    }
}

fn slab_entry(bytes: &[u8], layout: &Layout) -> Result<SlabEntry, BadBlock> {
    let raw: &RawSlab = block::fields(bytes, 0)?;
    let slab = Slab(raw.slab.get());
    if !layout.has_slab(slab) {
        return Err(bad_field("slab", slab.0));
    }
    let pages = (0..layout.table_pages() as usize)
        .map(|page| {
            let raw: &RawPageRef = block::fields(bytes, SLAB_BYTES + page * PAGE_BYTES)?;
            let page = PageRef { generation: raw.generation.get(), crc: raw.crc.get() };
            Ok((page.generation != 0).then_some(page))
        })
        .collect::<Result<_, BadBlock>>()?;
    Ok(SlabEntry { slab, owner_generation: block::counter("owner generation", raw.owner_generation)?, pages })
}

fn shard_entry(bytes: &[u8; SHARD_BYTES]) -> Result<ShardEntry, BadBlock> {
    let raw: &RawShard = block::fields(bytes, 0)?;
    let flags = raw.flags.get();
    let stage = ShardEntry::decode_flags(flags).ok_or_else(|| bad_field("shard flags", flags))?;
    let segment =
        SegmentId { volume: VolumeId(Uuid::from_bytes(raw.volume)), index: SegmentIndex(raw.segment.get()) };
    Ok(ShardEntry {
        slot: ShardSlot(raw.slot.get()),
        shard: ShardId { segment, index: ShardIndex(raw.shard.get()) },
        stage,
        committed: raw.committed.get(),
        base: raw.base.get(),
    })
}
