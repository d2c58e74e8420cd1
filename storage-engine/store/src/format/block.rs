//! Common header of metadata blocks: magic number, CRC, device ID, address and generation.

use std::fmt;

use ashlar_io::BLOCK_BYTES;
pub use ashlar_io::DeviceId;
use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ids::COUNTER_MAX;

/// Size of the common header in bytes. Type-specific fields follow it.
pub const HEADER_BYTES: usize = size_of::<RawHeader>();

/// Byte range of the CRC field.
const CRC_BYTES: std::ops::Range<usize> = 4..8;

/// Kinds of metadata blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BlockKind {
    /// A copy of the superblock.
    Superblock,
    /// First block of a catalog slot.
    Catalog,
    /// First block of a root slot.
    Root,
    SlabHeader,
    /// Table page of a slab.
    TablePage,
    /// Journal block of a lane.
    Journal,
    /// Journal anchor of a lane.
    JournalAnchor,
    /// Index of the spare blocks of a lane.
    SpareIndex,
}

impl BlockKind {
    /// Returns the magic number for this block type.
    pub const fn magic(self) -> [u8; 4] {
        match self {
            BlockKind::Superblock => *b"ASLS",
            BlockKind::Catalog => *b"ASLC",
            BlockKind::Root => *b"ASLR",
            BlockKind::SlabHeader => *b"ASLH",
            BlockKind::TablePage => *b"ASLT",
            BlockKind::Journal => *b"ASLJ",
            BlockKind::JournalAnchor => *b"ASLA",
            BlockKind::SpareIndex => *b"ASLX",
        }
    }
}

impl fmt::Display for BlockKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BlockKind::Superblock => "superblock",
            BlockKind::Catalog => "catalog block",
            BlockKind::Root => "root block",
            BlockKind::SlabHeader => "slab header",
            BlockKind::TablePage => "table page",
            BlockKind::Journal => "journal block",
            BlockKind::JournalAnchor => "journal anchor",
            BlockKind::SpareIndex => "spare index",
        })
    }
}

/// Expected location of a block. A block written for another device or address fails verification (PROTOCOL S4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BlockLocation {
    pub device: DeviceId,
    /// Block address on the device.
    pub address: u64,
}

/// Locates and verifies one version of a page that alternates between two slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PageRef {
    /// Page generation, starting at 1. Its parity selects the slot (see [`super::Slot::of`]).
    pub generation: u64,
    pub crc: u32,
}

/// Header fields of a verified block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Incremented each time the structure is written.
    pub generation: u64,
    /// CRC of the block.
    pub crc: u32,
}

/// Reason a metadata block failed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadBlock {
    /// The buffer has the wrong length.
    #[error("invalid block length: {0} bytes, expected {BLOCK_BYTES}")]
    Length(usize),
    /// The device returned a read error.
    #[error("block is unreadable")]
    Unreadable,
    /// The device returned a write error.
    #[error("block cannot be written")]
    Unwritable,
    /// The block was durable, but something else is in its place.
    #[error("durable block is missing")]
    Missing,
    /// The block is valid, but its other copy has a later generation.
    #[error("outdated generation {0}")]
    Outdated(u64),
    /// The magic number does not match the expected block type.
    #[error("bad magic number for a {expected}")]
    Magic {
        /// The expected block type.
        expected: BlockKind,
    },
    /// The CRC does not match the contents.
    #[error("CRC mismatch: computed {computed:#010x}, stored {stored:#010x}")]
    Crc {
        /// CRC stored in the block or in the structure that references it.
        stored: u32,
        /// CRC computed from the contents.
        computed: u32,
    },
    /// The block was written for another device.
    #[error("block belongs to device {found}")]
    Device {
        /// Device ID in the header.
        found: DeviceId,
    },
    /// The block was written for another address.
    #[error("misdirected block: header has address {found}, expected {expected}")]
    Address {
        /// Address the block was read from.
        expected: u64,
        /// Address in the header.
        found: u64,
    },
    /// The CRC matches, but a field is invalid.
    #[error("invalid {field}: {value}")]
    Field {
        /// Field name.
        field: &'static str,
        /// The invalid value.
        value: u64,
    },
}

impl BadBlock {
    /// Returns whether a slot with this fault has never been written, given the `generation` in the other slot.
    pub fn is_unused_slot(self, generation: u64) -> bool {
        generation == 1 && matches!(self, Self::Magic { .. } | Self::Device { .. })
    }
}

/// Creates a [`BadBlock::Field`] error.
pub(crate) fn bad_field(field: &'static str, value: impl Into<u64>) -> BadBlock {
    BadBlock::Field { field, value: value.into() }
}

/// Decodes a field that is limited to [`COUNTER_MAX`].
pub(crate) fn counter(field: &'static str, raw: U64) -> Result<u64, BadBlock> {
    if raw.get() <= COUNTER_MAX { Ok(raw.get()) } else { Err(bad_field(field, raw.get())) }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 4],
    crc: U32,
    device: [u8; 16],
    address: U64,
    generation: U64,
}

/// Computes a block's CRC with the CRC field treated as zero.
pub(super) fn crc(block: &[u8]) -> u32 {
    let head = crc32c::crc32c(&block[..CRC_BYTES.start]);
    let head = crc32c::crc32c_append(head, &[0; 4]);
    crc32c::crc32c_append(head, &block[CRC_BYTES.end..])
}

/// Writes the header of a block whose body is complete, and returns the CRC.
///
/// # Panics
/// If `block` is not 4096 bytes.
pub fn seal(block: &mut [u8], kind: BlockKind, location: BlockLocation, generation: u64) -> u32 {
    // The CRC field is still zero, so one pass gives the same result as `crc`.
    seal_with(block, kind, location, generation, crc32c::crc32c)
}

/// Like [`seal`], for a kind of block that defines its own CRC. `crc` is called while the CRC field is zero.
#[inline]
pub(super) fn seal_with(
    block: &mut [u8],
    kind: BlockKind,
    location: BlockLocation,
    generation: u64,
    crc: impl FnOnce(&[u8]) -> u32,
) -> u32 {
    assert_eq!(block.len(), BLOCK_BYTES, "a {kind} is one block");
    let mut header = RawHeader {
        magic: kind.magic(),
        crc: U32::ZERO,
        device: *location.device.0.as_bytes(),
        address: location.address.into(),
        generation: generation.into(),
    };
    block[..HEADER_BYTES].copy_from_slice(header.as_bytes());
    header.crc = crc(block).into();
    block[CRC_BYTES].copy_from_slice(header.crc.as_bytes());
    header.crc.get()
}

/// Verifies a block of `kind` that was read from `location`.
///
/// # Errors
/// Returns the first failed check, in this order: length, magic, CRC, address, device.
pub fn open(block: &[u8], kind: BlockKind, location: BlockLocation) -> Result<Header, BadBlock> {
    open_with(block, kind, location, crc)
}

/// Like [`open`], for a kind of block that defines its own CRC.
pub(super) fn open_with(
    block: &[u8],
    kind: BlockKind,
    location: BlockLocation,
    crc: fn(&[u8]) -> u32,
) -> Result<Header, BadBlock> {
    let (device, header) = verify(block, kind, location.address, crc)?;
    if device != location.device {
        return Err(BadBlock::Device { found: device });
    }
    Ok(header)
}

/// Like [`open`], but returns the device ID instead of checking it.
///
/// # Errors
/// See [`open`].
pub fn open_any_device(block: &[u8], kind: BlockKind, address: u64) -> Result<(DeviceId, Header), BadBlock> {
    verify(block, kind, address, crc)
}

fn verify(
    block: &[u8],
    kind: BlockKind,
    address: u64,
    crc: fn(&[u8]) -> u32,
) -> Result<(DeviceId, Header), BadBlock> {
    if block.len() != BLOCK_BYTES {
        return Err(BadBlock::Length(block.len()));
    }
    let Ok((header, _)) = RawHeader::ref_from_prefix(block) else {
        return Err(BadBlock::Length(block.len()));
    };
    if header.magic != kind.magic() {
        return Err(BadBlock::Magic { expected: kind });
    }
    let computed = crc(block);
    if header.crc.get() != computed {
        return Err(BadBlock::Crc { stored: header.crc.get(), computed });
    }
    if header.address.get() != address {
        return Err(BadBlock::Address { expected: address, found: header.address.get() });
    }
    let device = DeviceId(Uuid::from_bytes(header.device));
    Ok((device, Header { generation: counter("generation", header.generation)?, crc: computed }))
}

/// Returns the generation in a block's header without verifying anything.
pub(crate) fn unverified_generation(block: &[u8]) -> u64 {
    RawHeader::ref_from_prefix(block).map_or(0, |(header, _)| header.generation.get())
}

/// Interprets the bytes at `offset` of a verified block as a `T`.
pub(crate) fn fields<T>(block: &[u8], offset: usize) -> Result<&T, BadBlock>
where
    T: FromBytes + KnownLayout + Immutable + Unaligned,
{
    let bytes = block.get(offset..).unwrap_or_default();
    T::ref_from_prefix(bytes).map(|(fields, _)| fields).map_err(|_| BadBlock::Length(block.len()))
}
