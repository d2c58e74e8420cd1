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

/// Space for copies in a block that has no records.
const COPIES_BYTES_MAX: usize = 2 * RECORD_BYTES + COPY_HEADER_BYTES;

/// Size of the buffer of [`RecentBlocks`]. The space beyond the copies themselves makes moving them rare.
const BUFFER_BYTES: usize = 4 * COPIES_BYTES_MAX;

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
    copies <= COPIES_MAX && bytes <= COPIES_BYTES_MAX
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

/// Returns the sum of the CRCs of the copies in `bytes`, which may be malformed.
pub(super) fn crc_sum(mut bytes: &[u8]) -> u32 {
    let mut sum = 0_u32;
    while !bytes.is_empty() {
        let length = RawCopy::ref_from_prefix(bytes).map_or(0, |(raw, _)| usize::from(raw.length.get()));
        let (copy, rest) = bytes.split_at(bytes.len().min(COPY_HEADER_BYTES + length));
        sum = sum.wrapping_add(crc32c::crc32c(copy));
        bytes = rest;
    }
    sum
}

/// Describes any number of encoded copies.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Copies {
    pub(super) bytes: usize,
    /// See [`crc_sum`].
    pub(super) crc_sum: u32,
}

impl Copies {
    fn with(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, crc_sum: self.crc_sum.wrapping_add(other.crc_sum) }
    }

    fn without(self, other: Self) -> Self {
        Self { bytes: self.bytes - other.bytes, crc_sum: self.crc_sum.wrapping_sub(other.crc_sum) }
    }
}

/// The copies of the newest consecutive blocks of a journal, encoded and in order, so that a block takes them with one
/// `memcpy`. A new copy goes in front of the others, which move to the end of the buffer when there is no room for it.
#[derive(Debug)]
pub struct RecentBlocks {
    buffer: Vec<u8>,
    /// The offset of the newest copy in `buffer`.
    start: usize,
    /// Oldest first.
    each: VecDeque<Copies>,
    all: Copies,
}

impl Default for RecentBlocks {
    fn default() -> Self {
        Self {
            buffer: vec![0; BUFFER_BYTES],
            start: BUFFER_BYTES,
            each: VecDeque::new(),
            all: Copies::default(),
        }
    }
}

impl RecentBlocks {
    /// Adds a block that recovery has read.
    pub fn push_recovered(&mut self, block: &JournalBlock<'_>) {
        self.push(&block.header, block.crc, block.record_bytes());
    }

    /// Forgets all blocks, because the next one is unknown.
    pub fn clear(&mut self) {
        self.each.clear();
        self.all = Copies::default();
    }

    /// Adds the newest block, and forgets those that no later block can repeat.
    #[inline]
    pub(super) fn push(&mut self, header: &JournalHeader, crc: u32, records: &[u8]) {
        let bytes = COPY_HEADER_BYTES + records.len();
        while self.each.len() == COPIES_MAX || self.all.bytes + bytes > COPIES_BYTES_MAX {
            self.all = self.all.without(self.each.pop_front().expect("a block has room for one copy"));
        }
        if self.start < bytes {
            let start = BUFFER_BYTES - self.all.bytes;
            self.buffer.copy_within(self.start..self.start + self.all.bytes, start);
            self.start = start;
        }
        let raw = RawCopy {
            length: (records.len() as u16).into(),
            crc: crc.into(),
            incarnation: header.incarnation.into(),
            first_record: header.first_record.into(),
            landed: header.landed.into(),
        };
        self.start -= bytes;
        let encoded = &mut self.buffer[self.start..][..bytes];
        encoded[..COPY_HEADER_BYTES].copy_from_slice(raw.as_bytes());
        encoded[COPY_HEADER_BYTES..].copy_from_slice(records);
        let copy = Copies { bytes, crc_sum: crc32c::crc32c(encoded) };
        self.each.push_back(copy);
        self.all = self.all.with(copy);
    }

    /// Encodes as many copies as fit in `out`.
    #[inline]
    pub(super) fn encode(&self, out: &mut [u8]) -> Copies {
        let mut copies = self.all;
        let mut omitted = 0;
        while copies.bytes > out.len() {
            copies = copies.without(self.each[omitted]);
            omitted += 1;
        }
        debug_assert!(copies.bytes > 0 || self.each.is_empty(), "a block has room for its predecessor");
        out[..copies.bytes].copy_from_slice(&self.buffer[self.start..][..copies.bytes]);
        copies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_repeats_the_newest_predecessors_that_fit() {
        let mut recent = RecentBlocks::default();
        let mut pushed: Vec<Vec<u8>> = Vec::new();
        for sequence in 1..2_000 {
            // Runs of small blocks reach the limit in number, and large ones the limit in bytes.
            let length =
                if sequence % 200 < 100 { sequence % 60 } else { sequence * 97 % (RECORD_BYTES + 1) };
            let mut out = vec![0; COPIES_BYTES_MAX - length];
            let encoded = recent.encode(&mut out);
            let mut rest = &out[..encoded.bytes];
            assert_eq!(encoded.crc_sum, crc_sum(rest));
            let mut room = out.len();
            for records in pushed.iter().rev().take(COPIES_MAX) {
                let Some(left) = room.checked_sub(COPY_HEADER_BYTES + records.len()) else { break };
                room = left;
                let (raw, body) = RawCopy::ref_from_prefix(rest).expect("find the copy");
                assert_eq!(&body[..raw.length.get().into()], records);
                rest = &body[records.len()..];
            }
            assert!(rest.is_empty(), "block {sequence} has too many copies");

            let header = JournalHeader {
                sequence: sequence as u64,
                incarnation: 1,
                predecessor: 0,
                first_record: 0,
                acked_through: 0,
                landed: 0,
            };
            let records = vec![sequence as u8; length];
            recent.push(&header, 0, &records);
            pushed.push(records);
        }
    }
}
