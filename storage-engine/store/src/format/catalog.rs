//! Catalog encoding. The catalog holds replication metadata (PROTOCOL R4, R10) and is opaque to the store.

use ashlar_io::BLOCK_BYTES;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{self, BadBlock, BlockKind, BlockLocation, DeviceId, HEADER_BYTES, bad_field};
use super::layout::{Area, Layout, Slot};

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    bytes: U64,
    crc: U32,
}

/// An encoded catalog, which is the same in both copies. Write order: body, flush, first block, flush.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogImage {
    /// Destination slot.
    pub slot: Area,
    /// The slot's first block.
    pub first: Vec<u8>,
    /// The contents of the first block.
    pub header: CatalogHeader,
    /// The last blocks of the body, which are all unless the catalog was extended. Zero-padded; may be empty.
    pub body: Vec<u8>,
}

/// The catalog exceeds its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("catalog size {bytes} bytes exceeds the device limit of {capacity} bytes")]
pub struct CatalogTooLarge {
    /// Catalog size in bytes.
    pub bytes: u64,
    /// Slot capacity in bytes.
    pub capacity: u64,
}

/// The first block of a catalog slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatalogHeader {
    /// Incremented on each write.
    pub generation: u64,
    /// Body length in bytes.
    pub bytes: u64,
    crc: u32,
}

/// Returns the maximum body length. The first block is the header, and the last is [`Layout::scratch_block`] or unused.
pub fn capacity_bytes(slot: Area) -> u64 {
    (slot.blocks - 2) * BLOCK_BYTES as u64
}

impl CatalogImage {
    /// Encodes `bytes` for the slot selected by `generation`.
    ///
    /// # Errors
    /// Fails if `bytes` exceeds the slot capacity.
    pub fn new(
        layout: &Layout,
        device: DeviceId,
        generation: u64,
        bytes: &[u8],
    ) -> Result<Self, CatalogTooLarge> {
        Self::encode(layout, device, CatalogHeader { generation, bytes: 0, crc: 0 }, bytes)
    }

    /// Encodes the next generation in the slot of `older`. Its body is that of `older`, zeroes up to the next block
    /// boundary, and `bytes`.
    ///
    /// # Errors
    /// Fails if that exceeds the slot capacity.
    pub fn extended(
        layout: &Layout,
        device: DeviceId,
        older: CatalogHeader,
        bytes: &[u8],
    ) -> Result<Self, CatalogTooLarge> {
        let padded = older.body_blocks() * BLOCK_BYTES as u64;
        let crc = crc32c::crc32c_append(older.crc, &[0; BLOCK_BYTES][..(padded - older.bytes) as usize]);
        let kept = CatalogHeader { generation: older.generation.saturating_add(2), bytes: padded, crc };
        Self::encode(layout, device, kept, bytes)
    }

    /// Encodes a catalog whose body consists of the whole blocks that `kept` describes, and `bytes`.
    fn encode(
        layout: &Layout,
        device: DeviceId,
        kept: CatalogHeader,
        bytes: &[u8],
    ) -> Result<Self, CatalogTooLarge> {
        let generation = kept.generation;
        let total = kept.bytes + bytes.len() as u64;
        let slot = layout.catalog(Slot::of(generation));
        let capacity = capacity_bytes(slot);
        if total > capacity {
            return Err(CatalogTooLarge { bytes: total, capacity });
        }
        let header = CatalogHeader { generation, bytes: total, crc: crc32c::crc32c_append(kept.crc, bytes) };
        let raw = Raw { bytes: total.into(), crc: header.crc.into() };
        let mut first = vec![0; BLOCK_BYTES];
        first[HEADER_BYTES..HEADER_BYTES + size_of::<Raw>()].copy_from_slice(raw.as_bytes());
        block::seal(
            &mut first,
            BlockKind::Catalog,
            BlockLocation { device, address: slot.first },
            generation,
        );
        let mut body = bytes.to_vec();
        body.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        Ok(Self { slot, first, header, body })
    }

    /// Returns the block address of [`Self::body`].
    pub fn body_address(&self) -> u64 {
        self.slot.first + 1 + self.header.body_blocks() - (self.body.len() / BLOCK_BYTES) as u64
    }
}

impl CatalogHeader {
    /// Decodes the first block of a slot.
    ///
    /// # Errors
    /// Fails if the block is corrupt or has an invalid field.
    pub fn decode(block: &[u8], layout: &Layout, device: DeviceId, slot: Slot) -> Result<Self, BadBlock> {
        let area = layout.catalog(slot);
        let header = block::open(block, BlockKind::Catalog, BlockLocation { device, address: area.first })?;
        let raw: &Raw = block::fields(block, HEADER_BYTES)?;
        if Slot::of(header.generation) != slot {
            return Err(bad_field("generation", header.generation));
        }
        let bytes = raw.bytes.get();
        if bytes > capacity_bytes(area) {
            return Err(bad_field("length", bytes));
        }
        Ok(Self { generation: header.generation, bytes, crc: raw.crc.get() })
    }

    /// Returns the number of body blocks that follow the header.
    pub const fn body_blocks(&self) -> u64 {
        self.bytes.div_ceil(BLOCK_BYTES as u64)
    }

    /// Verifies the body and returns the payload without padding.
    ///
    /// # Errors
    /// Fails if the body is truncated or its CRC does not match.
    pub fn open_body<'a>(&self, body: &'a [u8]) -> Result<&'a [u8], BadBlock> {
        let bytes = usize::try_from(self.bytes).unwrap_or(usize::MAX);
        let bytes = body.get(..bytes).ok_or(BadBlock::Length(body.len()))?;
        let computed = crc32c::crc32c(bytes);
        if computed != self.crc {
            return Err(BadBlock::Crc { stored: self.crc, computed });
        }
        Ok(bytes)
    }
}
