//! Per-block checksums: CRC-32C seeded with the block's logical address (PROTOCOL S4, S7), and the fingerprints that
//! tell versions with the same checksum apart (S20).

use ashlar_io::{BLOCK_BYTES, World};

use crate::ids::{ExtentId, ExtentIndex, LogicalBlock};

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

impl From<u32> for Checksum {
    fn from(value: u32) -> Self {
        Self(value)
    }
}

impl From<Checksum> for u32 {
    fn from(checksum: Checksum) -> Self {
        checksum.0
    }
}

/// A second digest of a block, by which recovery recognizes the data of a journal record (PROTOCOL S20).
///
/// A block that embeds its own CRC-32C, such as the superblock of ext4, has the same [`Checksum`] in every version. The
/// fingerprint is a Fletcher sum, whose integer additions are unrelated to the polynomial arithmetic of a CRC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub u32);

impl Fingerprint {
    /// Interleaved sums, which lets the compiler use vector instructions.
    const COLUMNS: usize = 4;
    /// 2^64 divided by the golden ratio: an odd multiplier that spreads each bit over all higher ones.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    /// Computes the fingerprint of one block.
    pub fn of(bytes: &[u8]) -> Self {
        debug_assert_eq!(bytes.len(), BLOCK_BYTES);
        let mut columns = [FletcherSum::default(); Self::COLUMNS];
        let (words, _) = bytes.as_chunks::<8>();
        let (rows, _) = words.as_chunks::<{ Self::COLUMNS }>();
        // An inner loop would not be unrolled in test builds, and would take most of a simulation's time.
        for row in rows {
            columns[0].add(row[0]);
            columns[1].add(row[1]);
            columns[2].add(row[2]);
            columns[3].add(row[3]);
        }
        let sums = columns.map(|column| column.sum);
        let weighted = columns.map(|column| column.weighted);
        let mut mixed = 0u64;
        for sum in sums.into_iter().chain(weighted) {
            mixed = (mixed ^ sum).wrapping_mul(Self::MULTIPLIER).rotate_left(u32::BITS);
        }
        Self(mixed as u32)
    }
}

/// One column of a [`Fingerprint`].
#[derive(Debug, Clone, Copy, Default)]
struct FletcherSum {
    sum: u64,
    /// The sum of all values of `sum`, which depends on the order of the words.
    weighted: u64,
}

impl FletcherSum {
    #[inline(always)]
    fn add(&mut self, word: [u8; 8]) {
        self.sum = self.sum.wrapping_add(u64::from_le_bytes(word));
        self.weighted = self.weighted.wrapping_add(self.sum);
    }
}

impl From<u32> for Fingerprint {
    fn from(value: u32) -> Self {
        Self(value)
    }
}

impl From<Fingerprint> for u32 {
    fn from(fingerprint: Fingerprint) -> Self {
        fingerprint.0
    }
}

/// Computes the checksums of one extent's blocks.
#[derive(Debug, Clone, Copy)]
pub struct Checksummer {
    /// Continues a CRC-32C.
    append: fn(u32, &[u8]) -> u32,
    /// CRC of the segment ID.
    segment: u32,
    extent: ExtentIndex,
}

impl Checksummer {
    /// Creates a checksummer for the blocks of `extent`.
    pub fn new(extent: ExtentId) -> Self {
        Self::with(extent, crc32c::crc32c_append)
    }

    /// Like [`Checksummer::new`], but uses [`World::accelerated_crc32c`]. The checksums are the same.
    #[inline]
    pub fn accelerated<W: World>(extent: ExtentId) -> Self {
        Self::with(extent, |crc, bytes| {
            W::accelerated_crc32c(crc, bytes).unwrap_or_else(|| crc32c::crc32c_append(crc, bytes))
        })
    }

    #[inline]
    fn with(extent: ExtentId, append: fn(u32, &[u8]) -> u32) -> Self {
        let volume = append(0, extent.segment.volume.0.as_bytes());
        Self { append, segment: append(volume, &extent.segment.index.0.to_le_bytes()), extent: extent.index }
    }

    /// Returns a checksummer for another extent of the same segment.
    pub const fn for_extent(self, extent: ExtentIndex) -> Self {
        Self { extent, ..self }
    }

    /// Computes the checksum of `bytes` as a block of any extent of the same segment.
    pub fn checksum_at(self, address: LogicalBlock, bytes: &[u8]) -> Checksum {
        self.for_extent(address.extent).checksum(address.block, bytes)
    }

    /// Computes the checksum of `bytes` as block number `block` of the extent.
    #[inline]
    pub fn checksum(self, block: u32, bytes: &[u8]) -> Checksum {
        debug_assert_eq!(bytes.len(), BLOCK_BYTES);
        // Extent and block number, four bytes each, little-endian.
        let position = u64::from(block) << 32 | u64::from(self.extent.0);
        let crc = (self.append)(self.segment, &position.to_le_bytes());
        match (self.append)(crc, bytes) {
            // Values 0 to 2 would mark the block as unwritten, zeroed or lost (S4).
            crc @ 0..=2 => Checksum(crc + 3),
            crc => Checksum(crc),
        }
    }

    /// Computes one checksum per block of `bytes`, starting at block number `first`.
    pub fn checksums(self, first: u32, bytes: &[u8]) -> impl Iterator<Item = Checksum> + '_ {
        (first..).zip(bytes.chunks_exact(BLOCK_BYTES)).map(move |(block, bytes)| self.checksum(block, bytes))
    }
}
