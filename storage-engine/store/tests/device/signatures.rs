//! Tests that a forced format erases what would make another program, or Ashlar, misread the disk.

use ashlar_io::BLOCK_BYTES;
use ashlar_store::device::{ExistingData, FormatError, FormatOptions, Signature};

use crate::device::disk::{TestDisk as _, blank_disk};
use crate::device::format::{BLOCKS, format, options};

const BYTES: u64 = BLOCKS * BLOCK_BYTES as u64;

#[test]
fn damaged_superblock_is_overwritten_only_by_force() {
    let disk = blank_disk(BLOCKS);
    disk.poke(BYTES - 4096, b"ASLS");
    let before = disk.content();
    let error = format(&disk, &options(1)).expect_err("disk is not empty");
    assert!(matches!(error, FormatError::NotEmpty(Signature::AshlarUnreadable)), "{error}");
    assert_eq!(disk.content(), before, "nothing was written");
}

#[test]
fn forced_format_erases_the_signatures_that_it_is_given() {
    let signatures = vec![(1 << 20) + 5, BYTES - (128 << 10)];
    let [marked, blank] = [&signatures[..], &[]].map(|marks| {
        let disk = blank_disk(BLOCKS);
        for offset in marks {
            disk.poke(*offset, b"magic");
        }
        let existing = ExistingData::Overwrite { signatures: signatures.clone() };
        format(&disk, &FormatOptions { existing, ..options(1) }).expect("format with overwrite");
        disk.content()
    });
    assert_eq!(marked, blank);
}
