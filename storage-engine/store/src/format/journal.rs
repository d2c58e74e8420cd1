//! Journal block encoding. The journal is a ring of blocks, each chained to its predecessor by CRC (PROTOCOL S5).

use std::ops::DerefMut;

use ashlar_io::BLOCK_BYTES;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{self, BadBlock, BlockKind, BlockLocation, DeviceId, HEADER_BYTES, bad_field};
use super::journal_copies::{self, COPY_HEADER_BYTES, Copies, RecentBlocks};
use super::layout::Layout;
use super::record::{BadRecord, Record, WRITE_BYTES};

/// Byte offset of the first record.
const RECORDS_OFFSET: usize = HEADER_BYTES + size_of::<Raw>();
/// Bytes available for records in one block. The other half is for a copy of its predecessor (PROTOCOL S5).
pub const RECORD_BYTES: usize = (BLOCK_BYTES - RECORDS_OFFSET - COPY_HEADER_BYTES) / 2;
/// Largest write, in blocks, whose record fits in one journal block with a log address.
pub const MAX_WRITE_BLOCKS: u32 = ((RECORD_BYTES - WRITE_BYTES - size_of::<U64>()) / size_of::<U32>()) as u32;

const _: () =
    assert!(RECORD_BYTES == 1995 && MAX_WRITE_BLOCKS == 488, "sizes must match the on-disk format reference");

/// Header of a journal block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalHeader {
    /// Block sequence number, starting at 1. The ring position is this number modulo the journal length.
    pub sequence: u64,
    /// Incremented each time the lane is opened.
    pub incarnation: u32,
    /// CRC of the previous block, or 0 in the very first block.
    pub predecessor: u32,
    /// Number of its first record. Records are numbered without gaps over the life of a lane.
    pub first_record: u64,
    /// All blocks up to this sequence were durable when this one was written.
    pub acked_through: u64,
    /// The data of all records below this number is durable (PROTOCOL S1).
    pub landed: u64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    incarnation: U32,
    lane: U16,
    record_bytes: U16,
    predecessor: U32,
    copy_bytes: U16,
    reserved: U16,
    first_record: U64,
    acked_through: U64,
    landed: U64,
}

/// A journal block that is being filled.
#[derive(Debug)]
pub struct JournalBuilder<B> {
    block: B,
    used: usize,
    records: u32,
    changes_shards: bool,
}

impl<B: DerefMut<Target = [u8]>> JournalBuilder<B> {
    /// Starts an empty journal block in `block`.
    ///
    /// # Panics
    /// If `block` is not 4096 bytes.
    pub fn new(block: B) -> Self {
        assert_eq!(block.len(), BLOCK_BYTES, "a journal block is one block");
        Self { block, used: 0, records: 0, changes_shards: false }
    }

    /// Appends a record and returns its index in the block, or `None` if it does not fit.
    #[inline(always)]
    pub fn push(&mut self, record: &Record<'_>) -> Option<u32> {
        self.used +=
            record.encode(&mut self.block[RECORDS_OFFSET + self.used..RECORDS_OFFSET + RECORD_BYTES])?;
        self.records += 1;
        self.changes_shards |= changes_shard(record);
        Some(self.records - 1)
    }

    /// Returns the free space in bytes (see [`Record::encoded_bytes`]).
    pub const fn remaining(&self) -> usize {
        RECORD_BYTES - self.used
    }

    /// Returns the number of records.
    pub const fn records(&self) -> u32 {
        self.records
    }

    /// Returns whether the block has no records.
    pub const fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Returns whether losing the block could expose outdated data.
    pub fn changes_shards(&self) -> bool {
        self.changes_shards
    }

    /// Finalizes the block and returns it with its CRC, which the next block must reference.
    ///
    /// # Panics
    /// If the device has no such lane.
    pub fn seal(mut self, header: &JournalHeader, layout: &Layout, device: DeviceId, lane: u32) -> (B, u32) {
        let crc = self.finish(header, Copies::default(), layout, device, lane);
        (self.block, crc)
    }

    /// Like [`Self::seal`], but fills the unused space with copies of `recent`, and then adds the block to it.
    ///
    /// # Panics
    /// If the device has no such lane.
    pub fn seal_with_copies(
        mut self,
        header: &JournalHeader,
        recent: &mut RecentBlocks,
        layout: &Layout,
        device: DeviceId,
        lane: u32,
    ) -> (B, u32) {
        let end = RECORDS_OFFSET + self.used;
        let copies = recent.encode(&mut self.block[end..]);
        let crc = self.finish(header, copies, layout, device, lane);
        recent.push(header, crc, &self.block[RECORDS_OFFSET..end]);
        (self.block, crc)
    }

    fn finish(
        &mut self,
        header: &JournalHeader,
        copies: Copies,
        layout: &Layout,
        device: DeviceId,
        lane: u32,
    ) -> u32 {
        let raw = Raw {
            incarnation: header.incarnation.into(),
            // The casts are lossless: at most 16 lanes and 4016 bytes.
            lane: (lane as u16).into(),
            record_bytes: (self.used as u16).into(),
            predecessor: header.predecessor.into(),
            copy_bytes: (copies.bytes as u16).into(),
            reserved: U16::ZERO,
            first_record: header.first_record.into(),
            acked_through: header.acked_through.into(),
            landed: header.landed.into(),
        };
        let address = layout.journal_block(lane, header.sequence);
        self.block[HEADER_BYTES..RECORDS_OFFSET].copy_from_slice(raw.as_bytes());
        let records_end = RECORDS_OFFSET + self.used;
        self.block[records_end + copies.bytes..].fill(0);
        let location = BlockLocation { device, address };
        let crc = |block: &[u8]| crc32c::crc32c(&block[..records_end]).wrapping_add(copies.crc_sum);
        block::seal_with(&mut self.block, BlockKind::Journal, location, header.sequence, crc)
    }
}

/// Computes the value of a journal block's CRC field from arbitrary contents. It is the sum of the CRC of the header
/// and records, the CRC of each copy, and the bytes of the padding.
///
/// At a low queue depth, nine tenths of a block are copies and padding. With a sum, each copy needs its CRC computed
/// once, and not in each of the 32 blocks that repeat it.
///
/// # Panics
/// If `block` is shorter than its header.
pub fn crc(block: &[u8]) -> u32 {
    let raw: &Raw = block::fields(block, HEADER_BYTES).expect("a journal block has a header");
    let (own, rest) = block.split_at(block.len().min(RECORDS_OFFSET + usize::from(raw.record_bytes.get())));
    let (copies, padding) = rest.split_at(rest.len().min(raw.copy_bytes.get().into()));
    let padding: u32 = padding.iter().map(|byte| u32::from(*byte)).sum();
    block::crc(own).wrapping_add(journal_copies::crc_sum(copies)).wrapping_add(padding)
}

/// Returns whether a shard could return outdated data if `record` were lost.
#[inline(always)]
fn changes_shard(record: &Record<'_>) -> bool {
    match record {
        Record::Write { .. }
        | Record::Zero { .. }
        | Record::Allocate { .. }
        | Record::Free { .. }
        | Record::Placed { .. }
        | Record::Updated { .. }
        | Record::Shard(_)
        | Record::ShardRemoved { .. }
        | Record::Imported { .. }
        | Record::Damaged { .. } => true,
        // Without these, a block at worst fails its checksum, a watermark is too low or a repair is repeated. Slab
        // ownership is also in the slab headers.
        Record::Resolved { .. }
        | Record::Committed { .. }
        | Record::Empty { .. }
        | Record::Repaired { .. }
        | Record::SlabAcquired { .. }
        | Record::SlabReleased { .. } => false,
    }
}

/// Reason a journal block is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadJournal {
    /// The block failed verification.
    #[error(transparent)]
    Block(#[from] BadBlock),
    /// The CRC matches, but a record is malformed.
    #[error("invalid record {index}: {cause}")]
    Record {
        /// Index of the record in the block.
        index: u32,
        /// The decoding error.
        cause: BadRecord,
    },
}

/// A journal block whose header and records have been validated.
#[derive(Debug, Clone, Copy)]
pub struct JournalBlock<'a> {
    pub header: JournalHeader,
    /// CRC of this block, referenced by the next one.
    pub crc: u32,
    /// Number of records.
    pub records: u32,
    bytes: Records<'a>,
    layout: &'a Layout,
}

/// The encoded contents of a block.
#[derive(Debug, Clone, Copy)]
pub(super) struct Records<'a> {
    pub(super) own: &'a [u8],
    pub(super) copies: &'a [u8],
}

impl<'a> JournalBlock<'a> {
    /// Validates a block read from `address` in the journal of `lane`.
    ///
    /// # Errors
    /// Fails if the block is corrupt or contains an invalid field or record.
    ///
    /// # Panics
    /// If the device has no such lane.
    pub fn open(
        block: &'a [u8],
        layout: &'a Layout,
        device: DeviceId,
        lane: u32,
        address: u64,
    ) -> Result<Self, BadJournal> {
        let found = block::open_with(block, BlockKind::Journal, BlockLocation { device, address }, crc)?;
        let raw: &Raw = block::fields(block, HEADER_BYTES)?;
        let sequence = found.generation;
        if sequence == 0 || layout.journal_block(lane, sequence) != address {
            return Err(bad_field("sequence", sequence).into());
        }
        if u32::from(raw.lane.get()) != lane {
            return Err(bad_field("lane", raw.lane.get()).into());
        }
        let used = usize::from(raw.record_bytes.get());
        let bytes = block[RECORDS_OFFSET..][..RECORD_BYTES]
            .get(..used)
            .ok_or_else(|| bad_field("length of records", raw.record_bytes.get()))?;
        if raw.acked_through.get() >= sequence {
            return Err(bad_field("acked-through", raw.acked_through.get()).into());
        }
        let header = JournalHeader {
            sequence,
            incarnation: raw.incarnation.get(),
            predecessor: raw.predecessor.get(),
            first_record: block::counter("first record", raw.first_record)?,
            acked_through: raw.acked_through.get(),
            landed: raw.landed.get(),
        };
        let copies = block[RECORDS_OFFSET + used..].get(..raw.copy_bytes.get().into());
        let copies = copies.ok_or_else(|| bad_field("length of copies", raw.copy_bytes.get()))?;
        Self::new(header, found.crc, Records { own: bytes, copies }, layout)
    }

    /// Validates and counts the records.
    pub(super) fn new(
        header: JournalHeader,
        crc: u32,
        bytes: Records<'a>,
        layout: &'a Layout,
    ) -> Result<Self, BadJournal> {
        let mut rest = bytes.own;
        let mut records = 0;
        while !rest.is_empty() {
            let (_, length) =
                Record::decode(rest, layout).map_err(|cause| BadJournal::Record { index: records, cause })?;
            rest = &rest[length..];
            records += 1;
        }
        Ok(Self { header, crc, records, bytes, layout })
    }

    /// Iterates over the records and their record numbers.
    pub fn records(&self) -> impl Iterator<Item = (u64, Record<'a>)> + use<'a> {
        (self.header.first_record..).zip(decode_records(self.bytes.own, self.layout))
    }

    /// Returns the copy of the earlier block `sequence`, if this one has it.
    pub fn copy_of(&self, sequence: u64) -> Option<Self> {
        let mut copies = journal_copies::decode(self.bytes.copies, self.header.sequence, self.layout);
        copies.find(|copy| copy.header.sequence == sequence)
    }

    pub(super) fn record_bytes(&self) -> &'a [u8] {
        self.bytes.own
    }
}

/// Iterates over records that have been validated, so that decoding fails only at the end of the input.
fn decode_records<'a>(mut rest: &'a [u8], layout: &'a Layout) -> impl Iterator<Item = Record<'a>> {
    std::iter::from_fn(move || {
        let (record, length) = Record::decode(rest, layout).ok()?;
        rest = &rest[length..];
        Some(record)
    })
}
