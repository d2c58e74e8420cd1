//! Checksum pages: one checksum per block of an extent. A page has no header; its CRC and generation are stored in the
//! extent table.

use ashlar_io::BLOCK_BYTES;
use zerocopy::FromBytes;
use zerocopy::little_endian::U32;

use super::block::{BadBlock, BlockLocation, PageRef};
use crate::checksum::Checksum;
use crate::ids::EXTENT_BLOCKS;

/// Number of checksums per page.
pub const PAGE_CHECKSUMS: usize = EXTENT_BLOCKS as usize;

const _: () =
    assert!(PAGE_CHECKSUMS * size_of::<U32>() == BLOCK_BYTES, "a page holds the checksums of one extent");

/// Computes a CRC over the page and its device, address and generation, so that a misdirected or stale page fails
/// verification (PROTOCOL S4).
fn crc(page: &[u8], location: BlockLocation, generation: u64) -> u32 {
    let crc = crc32c::crc32c(page);
    let crc = crc32c::crc32c_append(crc, location.device.0.as_bytes());
    let crc = crc32c::crc32c_append(crc, &location.address.to_le_bytes());
    crc32c::crc32c_append(crc, &generation.to_le_bytes())
}

/// Encodes a page for `location` and returns the reference to store in the extent table.
///
/// # Panics
/// If `block` is not 4096 bytes.
pub fn encode(
    block: &mut [u8],
    location: BlockLocation,
    generation: u64,
    checksums: &[Checksum; PAGE_CHECKSUMS],
) -> PageRef {
    assert_eq!(block.len(), BLOCK_BYTES, "a checksum page is one block");
    for (bytes, checksum) in block.as_chunks_mut::<{ size_of::<U32>() }>().0.iter_mut().zip(checksums) {
        *bytes = checksum.0.to_le_bytes();
    }
    PageRef { generation, crc: crc(block, location, generation) }
}

/// Verifies that the block read from `location` is the page referenced by `expected`.
///
/// # Errors
/// Fails on a length or CRC mismatch.
pub fn verify(block: &[u8], location: BlockLocation, expected: PageRef) -> Result<(), BadBlock> {
    if block.len() != BLOCK_BYTES {
        return Err(BadBlock::Length(block.len()));
    }
    let computed = crc(block, location, expected.generation);
    if computed != expected.crc {
        return Err(BadBlock::Crc { stored: expected.crc, computed });
    }
    Ok(())
}

/// Verifies and decodes a page.
///
/// # Errors
/// See [`verify`].
pub fn decode(
    block: &[u8],
    location: BlockLocation,
    expected: PageRef,
) -> Result<Box<[Checksum; PAGE_CHECKSUMS]>, BadBlock> {
    verify(block, location, expected)?;
    let raw = <[U32; PAGE_CHECKSUMS]>::ref_from_bytes(block).map_err(|_| BadBlock::Length(block.len()))?;
    let mut checksums = Box::new([Checksum::UNWRITTEN; PAGE_CHECKSUMS]);
    for (checksum, raw) in checksums.iter_mut().zip(raw) {
        *checksum = Checksum(raw.get());
    }
    Ok(checksums)
}
