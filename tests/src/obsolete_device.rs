//! Devices whose format version is too old, for the tests of their refusal.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use ashlar_io::BLOCK_BYTES;
use ashlar_store::format::Superblock;
use ashlar_store::format::block::{self, BlockKind, BlockLocation, HEADER_BYTES};
use ashlar_store::format::superblock::FORMAT_VERSION;

/// Lowers the format version in all superblock copies of a device file.
///
/// # Panics
/// If the file is not a formatted device, or on an I/O error.
pub fn make_obsolete(path: &Path) {
    let file = File::options().read(true).write(true).open(path).expect("open device");
    let mut bytes = vec![0; BLOCK_BYTES];
    file.read_exact_at(&mut bytes, 0).expect("read superblock");
    let superblock = Superblock::decode(&bytes, 0).expect("decode superblock");
    // The version is the first field after the header.
    bytes[HEADER_BYTES..][..size_of::<u32>()].copy_from_slice(&(FORMAT_VERSION - 1).to_le_bytes());
    for address in superblock.layout.superblocks() {
        let location = BlockLocation { device: superblock.device, address };
        block::seal(&mut bytes, BlockKind::Superblock, location, superblock.generation);
        file.write_all_at(&bytes, address * BLOCK_BYTES as u64).expect("write superblock");
    }
}
