//! Per-block checksums: XXH3, seeded with the block's logical address (PROTOCOL S4, S7).
//!
//! Recovery and healing take equal checksums for equal data, which rules out a CRC. A block that embeds its own
//! CRC-32C, such as the superblock of ext4, has the same CRC-32C in every version.

use ashlar_io::BLOCK_BYTES;
use twox_hash::XxHash3_64;

use crate::ids::{ExtentId, ExtentIndex};

/// The stored checksum of a block, or a reserved value for unwritten, zeroed and lost blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[repr(transparent)]
pub struct Checksum(pub u32);

impl Checksum {
    /// Never written: reads as zeroes.
    pub const UNWRITTEN: Self = Self(0);
    /// Deallocated or zeroed: reads as zeroes.
    pub const ZERO: Self = Self(1);
    /// The checksum page was lost (S4). No data matches this value, so the block is repaired from another replica.
    pub const LOST: Self = Self(2);

    /// Avoids the values that mark a block as unwritten, zeroed or lost.
    #[inline]
    const fn from_hash(hash: u32) -> Self {
        if hash <= Self::LOST.0 { Self(hash + Self::LOST.0 + 1) } else { Self(hash) }
    }

    /// Returns the value to store for intact data that must not be served, because it may be outdated (PROTOCOL R27).
    /// It fails verification, but still shows that the data is undamaged.
    pub const fn withheld(self) -> Self {
        if !self.0 > Self::LOST.0 { Self(!self.0) } else { Self::LOST }
    }

    /// Returns whether the block must be read from the device, as opposed to reading as zeroes.
    pub const fn has_data(self) -> bool {
        self.0 > Self::ZERO.0
    }
}

/// Size of the volume ID and the numbers of the segment, extent and block.
const ADDRESS_BYTES: usize = 28;

/// Computes the checksums of one extent's blocks.
#[derive(Debug, Clone, Copy)]
pub struct Checksummer {
    extent: ExtentId,
}

impl Checksummer {
    /// Creates a checksummer for the blocks of `extent`.
    pub const fn new(extent: ExtentId) -> Self {
        Self { extent }
    }

    /// Returns a checksummer for another extent of the same segment.
    pub const fn for_extent(self, index: ExtentIndex) -> Self {
        Self::new(ExtentId { index, ..self.extent })
    }

    /// Computes the checksum of `bytes` as block number `block` of the extent.
    pub fn checksum(&self, block: u32, bytes: &[u8]) -> Checksum {
        debug_assert_eq!(bytes.len(), BLOCK_BYTES);
        let seed = XxHash3_64::oneshot(&self.address(block));
        Checksum::from_hash(XxHash3_64::oneshot_with_seed(seed, bytes) as u32)
    }

    /// Computes one checksum per block of `bytes`, starting at block number `first`.
    #[inline]
    pub fn checksums(self, first: u32, bytes: &[u8]) -> impl Iterator<Item = Checksum> + '_ {
        (first..)
            .zip(bytes.as_chunks::<BLOCK_BYTES>().0)
            .map(move |(block, bytes)| self.checksum(block, bytes))
    }

    /// Returns whether `bytes` are the data of block number `block`, which has the checksum `stored`.
    #[inline]
    pub fn verify(&self, block: u32, bytes: &[u8], stored: Checksum) -> bool {
        self.checksum(block, bytes) == stored
    }

    #[inline]
    fn address(&self, block: u32) -> [u8; ADDRESS_BYTES] {
        let ExtentId { segment, index } = self.extent;
        let mut address = [0; ADDRESS_BYTES];
        address[..16].copy_from_slice(segment.volume.0.as_bytes());
        address[16..20].copy_from_slice(&segment.index.0.to_le_bytes());
        address[20..24].copy_from_slice(&index.0.to_le_bytes());
        address[24..].copy_from_slice(&block.to_le_bytes());
        address
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::{SegmentIndex, VolumeId};
    use uuid::Uuid;

    use super::*;
    use crate::ids::SegmentId;

    const SEGMENT: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(9)), index: SegmentIndex(3) };
    const CHECKSUMMER: Checksummer = Checksummer::new(ExtentId { segment: SEGMENT, index: ExtentIndex(4) });

    fn with_embedded_crc(fill: u8) -> Vec<u8> {
        let mut block = vec![fill; BLOCK_BYTES - size_of::<u32>()];
        block.extend(crc32c::crc32c(&block).to_le_bytes());
        block
    }

    /// The expected value comes from the reference implementation of XXH3.
    #[test]
    fn checksums_match_the_format_reference() {
        let block = Vec::from_iter((0..BLOCK_BYTES).map(|offset| (offset % 251) as u8));
        assert_eq!(CHECKSUMMER.checksum(7, &block), Checksum(0xb9f3_9aec));
    }

    #[test]
    fn block_passes_at_its_own_address_only() {
        let block = [1; BLOCK_BYTES];
        let stored = CHECKSUMMER.checksum(7, &block);
        assert!(CHECKSUMMER.verify(7, &block, stored));
        assert!(!CHECKSUMMER.verify(7, &[2; BLOCK_BYTES], stored));
        assert!(!CHECKSUMMER.verify(8, &block, stored));
        assert!(!CHECKSUMMER.for_extent(ExtentIndex(5)).verify(7, &block, stored));
        assert!(!CHECKSUMMER.verify(7, &block, stored.withheld()));
    }

    #[test]
    fn versions_that_embed_their_crc_have_different_checksums() {
        let old = with_embedded_crc(1);
        let new = with_embedded_crc(2);
        assert_eq!(crc32c::crc32c(&old), crc32c::crc32c(&new));
        assert!(!CHECKSUMMER.verify(7, &old, CHECKSUMMER.checksum(7, &new)));
    }

    #[test]
    fn no_hash_becomes_a_reserved_value() {
        let stored = [0, 1, 2, 3, u32::MAX].map(|hash| Checksum::from_hash(hash).0);
        assert_eq!(stored, [3, 4, 5, 3, u32::MAX]);
    }
}
