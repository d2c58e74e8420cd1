//! Copies of earlier journal blocks, stored in the unused space of later ones (PROTOCOL S5).
//!
//! A block's own records take at most half of it, so those of its predecessor always fit. Most blocks are far from
//! full, and also repeat further predecessors, newest first. The copies follow the records.

use std::collections::VecDeque;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::journal::{JournalBlock, JournalHeader, RECORD_BYTES, Records};
use super::layout::Layout;

/// Number of predecessors that a block repeats at most, which covers 128 KiB of adjacent damage.
const COPIES_MAX: usize = 32;

/// Space that a copy takes besides its records.
pub(super) const COPY_HEADER_BYTES: usize = size_of::<RawCopy>();

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawCopy {
    length: U16,
    crc: U32,
    incarnation: U32,
    first_record: U64,
    landed: U64,
}

/// Returns whether the last of consecutive blocks, whose records have these sizes, repeats all the others.
pub fn repeats_all(record_bytes: &[usize]) -> bool {
    let copies = record_bytes.len().saturating_sub(1);
    let bytes = record_bytes.iter().sum::<usize>() + copies * COPY_HEADER_BYTES;
    copies <= COPIES_MAX && bytes <= 2 * RECORD_BYTES + COPY_HEADER_BYTES
}

/// Decodes the copies in the block `sequence`, newest first. Stops at the first one that is malformed. The predecessor
/// CRC and the acked-through of a copy are zero.
pub(super) fn decode<'a>(
    mut bytes: &'a [u8],
    sequence: u64,
    layout: &'a Layout,
) -> impl Iterator<Item = JournalBlock<'a>> {
    (1..sequence).rev().map_while(move |sequence| {
        let (raw, rest) = RawCopy::ref_from_prefix(bytes).ok()?;
        let (records, rest) = rest.split_at_checked(raw.length.get().into())?;
        if records.len() > RECORD_BYTES {
            return None;
        }
        bytes = rest;
        let header = JournalHeader {
            sequence,
            incarnation: raw.incarnation.get(),
            predecessor: 0,
            first_record: super::block::counter("first record", raw.first_record).ok()?,
            acked_through: 0,
            landed: raw.landed.get(),
        };
        JournalBlock::new(header, raw.crc.get(), Records { own: records, copies: &[] }, layout).ok()
    })
}

#[derive(Debug)]
struct RecentBlock {
    raw: RawCopy,
    records: Vec<u8>,
}

/// The newest consecutive blocks of a journal.
#[derive(Debug, Default)]
pub struct RecentBlocks(VecDeque<RecentBlock>);

impl RecentBlocks {
    /// Adds a block that recovery has read.
    pub fn push_recovered(&mut self, block: &JournalBlock<'_>) {
        self.push(&block.header, block.crc, block.record_bytes());
    }

    /// Forgets all blocks, because the next one is unknown.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Adds the newest block, reusing the memory of the oldest.
    pub(super) fn push(&mut self, header: &JournalHeader, crc: u32, bytes: &[u8]) {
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
        self.0.push_front(RecentBlock { raw, records });
    }

    /// Encodes as many copies as fit in `out`, and returns their length.
    pub(super) fn encode(&self, out: &mut [u8]) -> usize {
        let mut used = 0;
        for RecentBlock { raw, records } in &self.0 {
            let Some(copy) = out.get_mut(used..used + COPY_HEADER_BYTES + records.len()) else {
                debug_assert!(used > 0, "a block has room for its predecessor");
                break;
            };
            let (head, body) = copy.split_at_mut(COPY_HEADER_BYTES);
            head.copy_from_slice(raw.as_bytes());
            body.copy_from_slice(records);
            used += copy.len();
        }
        used
    }
}
