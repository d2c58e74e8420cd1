//! The check that `qemu-img` lacks for a growing Bochs image: it reads whatever is missing from the file as zeroes.
//!
//! The header is followed by the catalog, which has the position of each extent of the disk, and then by the extents.
//! Each of these is a bitmap and data, both padded to whole sectors.

use std::io::{ErrorKind, Result};
use std::os::unix::fs::FileExt as _;

use ashlar_client::image_probe::little_endian;

use super::SECTOR_BYTES;
use super::input::Input;

/// The catalog entry of an extent that is not in the file.
const UNALLOCATED: u32 = u32::MAX;

/// Returns whether the file ends before its last extent does. `qemu-img` must have opened it, which limits the catalog
/// to 4 MiB.
pub(super) fn is_truncated(input: &Input) -> Result<bool> {
    let field = |offset| little_endian(&input.head, offset, 4).unwrap_or(0);
    let header_bytes = field(68);
    let catalog_bytes = field(72) * 4;
    let extent_bytes = field(76).next_multiple_of(SECTOR_BYTES) + field(80).next_multiple_of(SECTOR_BYTES);
    let mut catalog = vec![0; catalog_bytes as usize];
    match input.file.read_exact_at(&mut catalog, header_bytes) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(true),
        result => result?,
    }
    let positions = catalog.as_chunks().0.iter().copied().map(u32::from_le_bytes);
    let last = positions.filter(|position| *position != UNALLOCATED).max();
    let extents = last.map_or(0, |position| u64::from(position) + 1);
    Ok(input.bytes < extents.saturating_mul(extent_bytes).saturating_add(header_bytes + catalog_bytes))
}
