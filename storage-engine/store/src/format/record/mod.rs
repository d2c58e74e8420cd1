//! Journal records and their encoding.

mod checksums;
mod decoder;

use ashlar_io::PrimaryEpoch;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

pub use self::checksums::RecordChecksums;
use self::decoder::Body;
use super::damage_record::{RawRepaired, RawShardId, Repaired};
use super::layout::{Layout, PhysicalExtent, Slab};
use super::pack::{RawTag, Tag};
use super::root::ShardEntry;
use super::shard::{Origin, ShardSlot};
use crate::checksum::Checksum;
use crate::ids::{Blocks, ExtentId, ExtentIndex, ShardId, Version};

/// Record flag: the change applies to this replica only (PROTOCOL S3).
const FLAG_COPY: u8 = 1 << 0;
/// Record flag: carried forward from the journal tail (PROTOCOL S1).
const FLAG_CARRIED: u8 = 1 << 1;
/// Record flag: the checksums are followed by the address of a logged copy (PROTOCOL S2).
const FLAG_LOGGED: u8 = 1 << 2;

/// Size of the record header in bytes.
const HEAD_BYTES: usize = size_of::<RawHead>();

/// Fields common to all records that change an extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeSubject {
    pub extent: PhysicalExtent,
    pub shard: ShardSlot,
    /// Logical extent index within the segment. Recorded because the physical extent may be reused before the record is
    /// replayed.
    pub index: ExtentIndex,
    pub version: Version,
    /// Origin of the change. Resync copies and repairs are exempt from sequence contiguity (PROTOCOL R5).
    pub origin: Origin,
    /// Whether this is a copy of an older record, appended again so that the tail could advance (PROTOCOL S1).
    pub carried: bool,
}

impl ChangeSubject {
    /// Creates the subject of an empty record. Only `shard` and `version` are meaningful.
    pub const fn empty(shard: ShardSlot, version: Version) -> Self {
        Self {
            extent: PhysicalExtent(0),
            shard,
            index: ExtentIndex::FIRST,
            version,
            origin: Origin::Shard,
            carried: false,
        }
    }

    fn flags(&self) -> u8 {
        let copy = if self.origin == Origin::Shard { 0 } else { FLAG_COPY };
        copy | if self.carried { FLAG_CARRIED } else { 0 }
    }
}

/// A journal record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// With a tag of its own, the compiler sees the kind of a new record and keeps only the code that encodes it.
#[repr(u8)]
pub enum Record<'a> {
    /// Blocks were written.
    Write {
        /// Extent and version of the change.
        subject: ChangeSubject,
        /// The written range.
        blocks: Blocks,
        /// One checksum per block.
        checksums: RecordChecksums<'a>,
        /// Device address of the contiguous copy in the write log, if the write is logged (PROTOCOL S2).
        log_address: Option<u64>,
    },
    /// Blocks were zeroed or deallocated.
    Zero {
        /// Extent and version of the change.
        subject: ChangeSubject,
        /// The zeroed range.
        blocks: Blocks,
    },
    /// An extent was allocated. All its blocks start out unwritten.
    Allocate {
        /// Extent and version of the change.
        subject: ChangeSubject,
        /// The logical extent it now stores.
        extent_id: ExtentId,
    },
    /// An extent was freed.
    Free {
        /// Extent and version of the change.
        subject: ChangeSubject,
    },
    /// Recovery found that an in-doubt block does not hold its newest record's data. Takes effect only below the landed
    /// watermark (PROTOCOL S1).
    Resolved {
        extent: PhysicalExtent,
        /// Index of the block within the extent.
        block: u16,
        /// The block's checksum.
        checksum: Checksum,
    },
    /// Everything up to this version is durable on every in-sync replica (PROTOCOL S1).
    Committed { shard: ShardSlot, version: Version },
    /// A shard was added, or its stage or base changed.
    Shard(ShardEntry),
    /// A shard was removed from the lane.
    ShardRemoved { shard: ShardSlot },
    /// The lane acquired a slab (PROTOCOL S7).
    SlabAcquired {
        slab: Slab,
        /// The new owner generation.
        generation: u64,
    },
    /// The lane released a slab (PROTOCOL S7).
    SlabReleased {
        slab: Slab,
        /// Owner generation before the release.
        generation: u64,
    },
    /// Fills an assigned but unused sequence number, because a gap would look like a lost record (PROTOCOL S3).
    Empty {
        shard: ShardSlot,
        /// The unused version.
        version: Version,
        /// See [`ChangeSubject::carried`].
        carried: bool,
    },
    /// Sets the version of an extent that a shard move has copied (PROTOCOL V1).
    Imported {
        extent: PhysicalExtent,
        /// Version of its last change in the source lane.
        version: Version,
    },
    /// Part of a change to a layer: data, zero markers or nothing were placed in a pack or home extent (SNAPSHOTS L3).
    Placed {
        /// The pack or home extent, and the version of the change.
        subject: ChangeSubject,
        /// The range within that extent.
        blocks: Blocks,
        /// What the range now holds.
        tag: Tag,
        /// One checksum per block for [`TagKind::Data`](super::TagKind::Data), otherwise none.
        checksums: RecordChecksums<'a>,
        /// Device address of the contiguous copy in the write log, if the write is logged (PROTOCOL S2).
        log_address: Option<u64>,
    },
    /// A replicated change to a layer, wherever it was placed. Recovery only reports it (PROTOCOL S1).
    Updated {
        /// Shard and version of the change. The physical extent is meaningless.
        subject: ChangeSubject,
        /// The change.
        tag: Tag,
        /// One checksum per block for [`TagKind::Data`](super::TagKind::Data), otherwise none.
        checksums: RecordChecksums<'a>,
    },
    /// The shard that is added next replaces one that may have been lost, so its blocks are uncertain (PROTOCOL S22).
    Damaged { shard: ShardId },
    /// Uncertain blocks were rewritten, and the change is durable (PROTOCOL S22).
    Repaired(Repaired),
}

/// Reason a journal record is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadRecord {
    /// The record does not fit in the rest of its block.
    #[error("invalid record length {length} with {remaining} bytes remaining in the block")]
    Length {
        /// Record length in bytes.
        length: usize,
        /// Bytes remaining in the block.
        remaining: usize,
    },
    /// The record kind is unknown.
    #[error("unknown record kind {0}")]
    Kind(u8),
    /// The flags are not valid for the record kind.
    #[error("invalid record flags {0:#04x}")]
    Flags(u8),
    /// The length is wrong for the record kind.
    #[error("invalid length {length} for record kind {kind}")]
    Size {
        kind: u8,
        /// Record length in bytes.
        length: usize,
    },
    /// The extent does not exist on the device.
    #[error("extent {0} is out of range")]
    Extent(PhysicalExtent),
    /// The slab does not exist on the device.
    #[error("slab {0} is out of range")]
    Slab(Slab),
    /// The generation exceeds [`crate::COUNTER_MAX`].
    #[error("generation {0} is out of range")]
    Generation(u64),
    /// The block range exceeds the device.
    #[error("block range {address}+{count} exceeds the device")]
    Address {
        /// First block.
        address: u64,
        /// Number of blocks.
        count: u32,
    },
    /// The tag is malformed or does not match the record's block range.
    #[error("invalid layer tag")]
    Tag,
    /// The block range is empty or exceeds the extent.
    #[error("block range {first}+{count} is empty or exceeds the extent")]
    Blocks {
        /// First block.
        first: u16,
        /// Number of blocks.
        count: u16,
    },
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHead {
    kind: u8,
    flags: u8,
    length: U16,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct RawVersion {
    epoch: U32,
    sequence: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawBlocks {
    extent: U32,
    shard: U32,
    index: U32,
    first: U16,
    count: U16,
    version: RawVersion,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawAllocate {
    extent: U32,
    volume: [u8; 16],
    segment: U32,
    index: U32,
    shard: U32,
    version: RawVersion,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawFree {
    extent: U32,
    shard: U32,
    index: U32,
    version: RawVersion,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawMark {
    shard: U32,
    version: RawVersion,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawShard {
    slot: U32,
    volume: [u8; 16],
    segment: U32,
    shard: U32,
    flags: U32,
    committed: RawVersion,
    base: RawVersion,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawSlab {
    slab: U32,
    generation: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawResolved {
    extent: U32,
    block: U16,
    checksum: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawImported {
    extent: U32,
    version: RawVersion,
}

/// On-disk values of the record kinds.
mod kind {
    pub(super) const WRITE: u8 = 1;
    pub(super) const ZERO: u8 = 2;
    pub(super) const ALLOCATE: u8 = 3;
    pub(super) const FREE: u8 = 4;
    pub(super) const COMMITTED: u8 = 8;
    pub(super) const SHARD: u8 = 9;
    pub(super) const SHARD_REMOVED: u8 = 10;
    pub(super) const SLAB_ACQUIRED: u8 = 11;
    pub(super) const SLAB_RELEASED: u8 = 12;
    pub(super) const EMPTY: u8 = 13;
    pub(super) const RESOLVED: u8 = 15;
    pub(super) const IMPORTED: u8 = 16;
    pub(super) const PLACED: u8 = 17;
    pub(super) const UPDATED: u8 = 18;
    pub(super) const DAMAGED: u8 = 19;
    pub(super) const REPAIRED: u8 = 20;
}

/// Size of a write record in bytes, excluding checksums and a log address.
pub const WRITE_BYTES: usize = HEAD_BYTES + size_of::<RawBlocks>();

impl From<Version> for RawVersion {
    fn from(version: Version) -> Self {
        Self { epoch: version.epoch.0.into(), sequence: version.sequence.into() }
    }
}

impl RawVersion {
    fn get(&self) -> Version {
        Version { epoch: PrimaryEpoch(self.epoch.get()), sequence: self.sequence.get() }
    }
}

impl<'a> Record<'a> {
    /// Returns the encoded size in bytes.
    #[inline(always)]
    pub fn encoded_bytes(&self) -> usize {
        HEAD_BYTES
            + match self {
                Record::Write { checksums, log_address, .. } => {
                    size_of::<RawBlocks>() + checksums.encoded_bytes() + log_address_bytes(*log_address)
                }
                Record::Zero { .. } => size_of::<RawBlocks>(),
                Record::Allocate { .. } => size_of::<RawAllocate>(),
                Record::Free { .. } => size_of::<RawFree>(),
                Record::ShardRemoved { .. } => size_of::<U32>(),
                Record::Committed { .. } | Record::Empty { .. } => size_of::<RawMark>(),
                Record::Shard(_) => size_of::<RawShard>(),
                Record::SlabAcquired { .. } | Record::SlabReleased { .. } => size_of::<RawSlab>(),
                Record::Resolved { .. } => size_of::<RawResolved>(),
                Record::Imported { .. } => size_of::<RawImported>(),
                Record::Damaged { .. } => size_of::<RawShardId>(),
                Record::Repaired(_) => size_of::<RawRepaired>(),
                Record::Placed { checksums, log_address, .. } => {
                    size_of::<RawBlocks>()
                        + size_of::<RawTag>()
                        + checksums.encoded_bytes()
                        + log_address_bytes(*log_address)
                }
                Record::Updated { checksums, .. } => {
                    size_of::<RawBlocks>() + size_of::<RawTag>() + checksums.encoded_bytes()
                }
            }
    }

    /// Encodes the record at the start of `out` and returns its length. Returns `None`, leaving `out` unchanged, if it
    /// does not fit. A write must have one checksum per block.
    #[inline(always)]
    pub fn encode(&self, out: &mut [u8]) -> Option<usize> {
        let length = self.encoded_bytes();
        let out = out.get_mut(..length)?;
        let head =
            RawHead { kind: self.kind(), flags: self.flags(), length: u16::try_from(length).ok()?.into() };
        let (raw, body) = out.split_at_mut(HEAD_BYTES);
        raw.copy_from_slice(head.as_bytes());
        self.encode_body(body);
        Some(length)
    }

    #[inline(always)]
    fn encode_body(&self, out: &mut [u8]) {
        match self {
            Record::Write { subject, blocks, checksums, log_address } => {
                debug_assert_eq!(checksums.len(), blocks.count() as usize, "a checksum per block");
                let (raw, rest) = out.split_at_mut(size_of::<RawBlocks>());
                raw.copy_from_slice(raw_blocks(subject, *blocks).as_bytes());
                encode_log_address(checksums.encode(rest), *log_address);
            }
            Record::Placed { subject, blocks, tag, checksums, log_address } => {
                let rest = encode_tagged(out, &raw_blocks(subject, *blocks), *tag, checksums);
                encode_log_address(rest, *log_address);
            }
            Record::Updated { subject, tag, checksums } => {
                encode_tagged(out, &raw_blocks(subject, tag.blocks), *tag, checksums);
            }
            Record::Zero { subject, blocks } => {
                out.copy_from_slice(raw_blocks(subject, *blocks).as_bytes());
            }
            Record::Allocate { subject, extent_id } => {
                let raw = RawAllocate {
                    extent: subject.extent.0.into(),
                    volume: extent_id.segment.volume.0.into_bytes(),
                    segment: extent_id.segment.index.0.into(),
                    index: extent_id.index.0.into(),
                    shard: subject.shard.0.into(),
                    version: subject.version.into(),
                };
                out.copy_from_slice(raw.as_bytes());
            }
            Record::Free { subject } => {
                let raw = RawFree {
                    extent: subject.extent.0.into(),
                    shard: subject.shard.0.into(),
                    index: subject.index.0.into(),
                    version: subject.version.into(),
                };
                out.copy_from_slice(raw.as_bytes());
            }
            Record::ShardRemoved { shard } => out.copy_from_slice(&shard.0.to_le_bytes()),
            Record::Committed { shard, version } | Record::Empty { shard, version, .. } => {
                let raw = RawMark { shard: shard.0.into(), version: (*version).into() };
                out.copy_from_slice(raw.as_bytes());
            }
            Record::Imported { extent, version } => {
                out.copy_from_slice(
                    RawImported { extent: extent.0.into(), version: (*version).into() }.as_bytes(),
                );
            }
            Record::Damaged { shard } => out.copy_from_slice(RawShardId::from(*shard).as_bytes()),
            Record::Repaired(repaired) => out.copy_from_slice(RawRepaired::from(*repaired).as_bytes()),
            Record::Shard(entry) => out.copy_from_slice(raw_shard(entry).as_bytes()),
            Record::SlabAcquired { slab, generation } | Record::SlabReleased { slab, generation } => {
                let raw = RawSlab { slab: slab.0.into(), generation: (*generation).into() };
                out.copy_from_slice(raw.as_bytes());
            }
            Record::Resolved { extent, block, checksum } => {
                let raw = RawResolved {
                    extent: extent.0.into(),
                    block: (*block).into(),
                    checksum: checksum.0.into(),
                };
                out.copy_from_slice(raw.as_bytes());
            }
        }
    }

    #[inline(always)]
    const fn kind(&self) -> u8 {
        match self {
            Record::Write { .. } => kind::WRITE,
            Record::Zero { .. } => kind::ZERO,
            Record::Allocate { .. } => kind::ALLOCATE,
            Record::Free { .. } => kind::FREE,
            Record::Committed { .. } => kind::COMMITTED,
            Record::Shard(_) => kind::SHARD,
            Record::ShardRemoved { .. } => kind::SHARD_REMOVED,
            Record::SlabAcquired { .. } => kind::SLAB_ACQUIRED,
            Record::SlabReleased { .. } => kind::SLAB_RELEASED,
            Record::Empty { .. } => kind::EMPTY,
            Record::Resolved { .. } => kind::RESOLVED,
            Record::Imported { .. } => kind::IMPORTED,
            Record::Placed { .. } => kind::PLACED,
            Record::Updated { .. } => kind::UPDATED,
            Record::Damaged { .. } => kind::DAMAGED,
            Record::Repaired(_) => kind::REPAIRED,
        }
    }

    #[inline(always)]
    fn flags(&self) -> u8 {
        match self {
            Record::Write { subject, log_address, .. } | Record::Placed { subject, log_address, .. } => {
                subject.flags() | if log_address.is_some() { FLAG_LOGGED } else { 0 }
            }
            Record::Zero { subject, .. }
            | Record::Allocate { subject, .. }
            | Record::Updated { subject, .. }
            | Record::Free { subject } => subject.flags(),
            Record::Empty { carried: true, .. } => FLAG_CARRIED,
            _ => 0,
        }
    }

    /// Decodes the record at the start of `input` and returns it with its encoded length.
    ///
    /// # Errors
    /// Fails if the record is malformed or refers to a location outside the device.
    pub fn decode(input: &'a [u8], layout: &Layout) -> Result<(Self, usize), BadRecord> {
        let Ok((head, _)) = RawHead::ref_from_prefix(input) else {
            return Err(BadRecord::Length { length: HEAD_BYTES, remaining: input.len() });
        };
        let length = usize::from(head.length.get());
        let Some(body) = input.get(HEAD_BYTES..length) else {
            return Err(BadRecord::Length { length, remaining: input.len() });
        };
        let record = Body { kind: head.kind, flags: head.flags, bytes: body, layout }.decode()?;
        Ok((record, length))
    }
}

#[inline]
fn raw_blocks(subject: &ChangeSubject, blocks: Blocks) -> RawBlocks {
    RawBlocks {
        extent: subject.extent.0.into(),
        shard: subject.shard.0.into(),
        index: subject.index.0.into(),
        first: (blocks.first() as u16).into(),
        count: (blocks.count() as u16).into(),
        version: subject.version.into(),
    }
}

fn log_address_bytes(log_address: Option<u64>) -> usize {
    if log_address.is_some() { size_of::<U64>() } else { 0 }
}

#[inline]
fn encode_log_address(out: &mut [u8], log_address: Option<u64>) {
    if let Some(address) = log_address {
        out.copy_from_slice(&address.to_le_bytes());
    }
}

/// Returns the rest of `out`.
fn encode_tagged<'o>(
    out: &'o mut [u8],
    blocks: &RawBlocks,
    tag: Tag,
    checksums: &RecordChecksums<'_>,
) -> &'o mut [u8] {
    let (raw, rest) = out.split_at_mut(size_of::<RawBlocks>());
    raw.copy_from_slice(blocks.as_bytes());
    let (raw, rest) = rest.split_at_mut(size_of::<RawTag>());
    raw.copy_from_slice(RawTag::from(tag).as_bytes());
    checksums.encode(rest)
}

fn raw_shard(entry: &ShardEntry) -> RawShard {
    RawShard {
        slot: entry.slot.0.into(),
        volume: entry.shard.segment.volume.0.into_bytes(),
        segment: entry.shard.segment.index.0.into(),
        shard: entry.shard.index.0.into(),
        flags: entry.flags().into(),
        committed: entry.committed.into(),
        base: entry.base.into(),
    }
}
