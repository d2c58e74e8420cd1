//! Copies of earlier journal blocks, stored in the unused space of later ones (PROTOCOL S5).
//!
//! Most journal blocks are far from full. Each therefore repeats the records of its predecessors, newest first, for as
//! long as they fit. Where they do not fit, it lists the shards that they change. The copies follow the records.

use std::collections::VecDeque;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::journal::{JournalBlock, JournalHeader, RECORD_BYTES, Records};
use super::layout::Layout;
use super::record::Record;
use super::shard::ShardSlot;

/// Number of predecessors that a block describes at most, which covers 128 KiB of adjacent damage.
const COPIES_MAX: usize = 32;

/// Size of a [`ShardMask`] in bytes. A lane of the reference server has about 1,500 shards, so three share a bit.
const MASK_BYTES: usize = 64;

/// Space that a block needs to list the shards of its predecessor.
pub const SUMMARY_BYTES: usize = size_of::<RawCopy>() + MASK_BYTES;

/// Length value of an entry that has a mask instead of records.
const LENGTH_MASK: u16 = u16::MAX;

/// A superset of the shards whose blocks some records change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardMask([u8; MASK_BYTES]);

impl ShardMask {
    /// No shard.
    pub const EMPTY: Self = Self([0; MASK_BYTES]);

    /// Every shard, including those that the lane does not know.
    pub const ALL: Self = Self([u8::MAX; MASK_BYTES]);

    /// Adds the shards that could return outdated data if `record` were lost.
    #[inline(always)]
    pub fn add(&mut self, record: &Record<'_>) {
        match record {
            Record::Write { subject, .. }
            | Record::Zero { subject, .. }
            | Record::Allocate { subject, .. }
            | Record::Free { subject }
            | Record::Placed { subject, .. }
            | Record::Updated { subject, .. } => {
                self.0[subject.shard.0 as usize / 8 % MASK_BYTES] |= 1 << (subject.shard.0 % 8);
            }
            Record::Shard(_)
            | Record::ShardRemoved { .. }
            | Record::Imported { .. }
            | Record::Damaged { .. } => *self = Self::ALL,
            // Without these, a block at worst fails its checksum, a watermark is too low or a repair is repeated. Slab
            // ownership is also in the slab headers.
            Record::Resolved { .. }
            | Record::Committed { .. }
            | Record::Empty { .. }
            | Record::Repaired { .. }
            | Record::SlabAcquired { .. }
            | Record::SlabReleased { .. } => {}
        }
    }

    /// Returns whether the shard may be in the set.
    pub fn contains(&self, shard: ShardSlot) -> bool {
        self.0[shard.0 as usize / 8 % MASK_BYTES] & (1 << (shard.0 % 8)) != 0
    }
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawCopy {
    length: U16,
    crc: U32,
    incarnation: U32,
    first_record: U64,
    landed: U64,
}

/// What a journal block has of one predecessor.
#[derive(Debug, Clone, Copy)]
pub enum BlockCopy<'a> {
    /// All its records. The header's predecessor CRC and acked-through are zero.
    Whole(JournalBlock<'a>),
    /// Only the shards that it changed.
    Summary(ShardMask),
}

/// Decodes the copies in the block `sequence`, newest first. Stops at the first one that is malformed.
pub(super) fn decode<'a>(
    mut bytes: &'a [u8],
    sequence: u64,
    layout: &'a Layout,
) -> impl Iterator<Item = (u64, BlockCopy<'a>)> {
    (1..sequence).rev().map_while(move |sequence| {
        let (raw, rest) = RawCopy::ref_from_prefix(bytes).ok()?;
        if raw.length.get() == LENGTH_MASK {
            let (mask, rest) = rest.split_first_chunk()?;
            bytes = rest;
            return Some((sequence, BlockCopy::Summary(ShardMask(*mask))));
        }
        let (records, rest) = rest.split_at_checked(raw.length.get().into())?;
        bytes = rest;
        let header = JournalHeader {
            sequence,
            incarnation: raw.incarnation.get(),
            predecessor: 0,
            first_record: super::block::counter("first record", raw.first_record).ok()?,
            acked_through: 0,
            landed: raw.landed.get(),
        };
        let block = JournalBlock::new(header, raw.crc.get(), Records { own: records, copies: &[] }, layout);
        Some((sequence, BlockCopy::Whole(block.ok()?)))
    })
}

#[derive(Debug)]
struct RecentBlock {
    raw: RawCopy,
    mask: ShardMask,
    records: Vec<u8>,
}

/// The newest consecutive blocks of a journal.
#[derive(Debug, Default)]
pub struct RecentBlocks(VecDeque<RecentBlock>);

impl RecentBlocks {
    /// Adds a block that recovery has read.
    pub fn push_recovered(&mut self, block: &JournalBlock<'_>) {
        self.push(&block.header, block.crc, block.record_bytes(), ShardMask::ALL);
    }

    /// Computes the masks of the recovered blocks, which would be wasted on those that are displaced during replay.
    pub fn finish_recovery(&mut self, layout: &Layout) {
        for RecentBlock { mask, records, .. } in &mut self.0 {
            *mask = ShardMask::EMPTY;
            for record in super::journal::decode_records(records, layout) {
                mask.add(&record);
            }
        }
    }

    /// Forgets all blocks, because the next one is unknown.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Adds the newest block, reusing the memory of the oldest.
    pub(super) fn push(&mut self, header: &JournalHeader, crc: u32, bytes: &[u8], mask: ShardMask) {
        let oldest = if self.0.len() == COPIES_MAX { self.0.pop_back() } else { None };
        let mut records = oldest.map_or_else(|| Vec::with_capacity(RECORD_BYTES), |oldest| oldest.records);
        records.clear();
        records.extend_from_slice(bytes);
        let raw = RawCopy {
            length: (bytes.len() as u16).into(),
            crc: crc.into(),
            incarnation: header.incarnation.into(),
            first_record: header.first_record.into(),
            landed: header.landed.into(),
        };
        self.0.push_front(RecentBlock { raw, mask, records });
    }

    /// Encodes as many copies as fit in `out`, and returns their length.
    pub(super) fn encode(&self, out: &mut [u8]) -> usize {
        let mut used = 0;
        for RecentBlock { raw, mask, records } in &self.0 {
            let Some((head, rest)) = out[used..].split_at_mut_checked(size_of::<RawCopy>()) else { break };
            let (raw, body) = match rest.len() {
                space if space >= records.len() => (*raw, &records[..]),
                MASK_BYTES.. => (RawCopy { length: LENGTH_MASK.into(), ..*raw }, &mask.0[..]),
                _ => break,
            };
            head.copy_from_slice(raw.as_bytes());
            rest[..body.len()].copy_from_slice(body);
            used += head.len() + body.len();
        }
        used
    }
}
