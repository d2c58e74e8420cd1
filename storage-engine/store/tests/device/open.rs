//! Tests for opening devices with damaged, conflicting or unsupported superblocks.

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::disk::SimDisk;
use ashlar_store::device::{self, OpenDevice, OpenError};
use ashlar_store::format::{BadSuperblock, DeviceId, Superblock};
use uuid::Uuid;

use crate::device::disk::{TestDisk, blank_disk, run, world};
use crate::device::format::{BLOCKS, format, formatted, overwriting};

fn open(disk: &SimDisk) -> Result<OpenDevice, OpenError> {
    run(device::open(&world(), disk))
}

/// Corrupts one byte of a superblock copy.
fn corrupt(disk: &SimDisk, address: u64) {
    let byte = disk.block(address)[100];
    disk.poke(address * BLOCK_BYTES as u64 + 100, &[byte ^ 1]);
}

/// Writes a superblock copy modified by `change`, with a valid CRC.
fn put(disk: &SimDisk, superblock: &Superblock, address: u64, change: impl FnOnce(&mut [u8])) {
    let mut block = vec![0; BLOCK_BYTES];
    superblock.encode(&mut block, address);
    change(&mut block);
    block[4..8].fill(0);
    let crc = crc32c::crc32c(&block);
    block[4..8].copy_from_slice(&crc.to_le_bytes());
    disk.poke(address * BLOCK_BYTES as u64, &block);
}

#[test]
fn tiny_file_is_not_a_device() {
    for blocks in 0..2 {
        let error = open(&blank_disk(blocks)).expect_err("disk is too small");
        assert!(matches!(error, OpenError::NotFormatted), "{error:?}");
    }
}

#[test]
fn any_single_good_copy_is_enough() {
    let (disk, superblock) = formatted();
    let copies = superblock.layout.superblocks();
    let faults: [fn(&SimDisk, u64); 2] = [corrupt, |disk, block| disk.device().make_unreadable(block)];
    for (good, corrupt) in copies.into_iter().flat_map(|good| faults.map(|corrupt| (good, corrupt))) {
        let disk = disk.duplicate();
        for copy in copies.into_iter().filter(|copy| *copy != good) {
            corrupt(&disk, copy);
        }
        let opened = open(&disk).expect("one copy is good");
        assert!(opened.needs_restoring());
        // The previous generation differs only in its number.
        let expected = Superblock { generation: opened.superblock.generation, ..superblock.clone() };
        assert_eq!(opened.superblock, expected);
        let restored = run(device::restore(&world(), &disk, &opened.superblock)).expect("disk I/O succeeds");
        let again = open(&disk).expect("open restored device");
        assert_eq!(again.superblock, restored);
        assert!(!again.needs_restoring(), "{:?}", again.copies);
    }
}

#[test]
fn all_superblocks_corrupt_reports_cause_and_remedy() {
    let (disk, superblock) = formatted();
    for copy in superblock.layout.superblocks() {
        corrupt(&disk, copy);
    }
    let error = open(&disk).expect_err("no copy is good");
    assert!(matches!(error, OpenError::AllBad { .. }), "{error:?}");
    assert!(error.to_string().contains("CRC") && error.to_string().contains("--force"), "{error}");
}

#[test]
fn unreadable_superblocks_report_io_error() {
    let (disk, superblock) = formatted();
    for copy in superblock.layout.superblocks() {
        disk.device().make_unreadable(copy);
    }
    let error = open(&disk).expect_err("no copy is good");
    assert!(matches!(error, OpenError::Disk(_)), "{error:?}");
}

#[test]
fn empty_disk_is_not_a_device() {
    let error = open(&blank_disk(BLOCKS)).expect_err("disk is empty");
    assert!(matches!(error, OpenError::NotFormatted), "{error:?}");
    assert!(error.to_string().contains("ashlar device format"), "{error}");
}

#[test]
fn shrunk_disk_is_rejected() {
    let (disk, _) = formatted();
    let disk = disk.resized(BLOCKS - 10);
    let error = open(&disk).expect_err("disk is truncated");
    assert!(
        matches!(error, OpenError::Shrunk { expected: BLOCKS, found } if found == BLOCKS - 10),
        "{error:?}"
    );
}

#[test]
fn a_disk_that_became_larger_opens_with_its_old_size() {
    let (disk, superblock) = formatted();
    let disk = disk.resized(BLOCKS + 5000);
    let opened = open(&disk).expect("open enlarged disk");
    assert_eq!(opened.superblock, superblock);
    assert_eq!(opened.grown_by, 5000);
    assert!(!opened.needs_restoring());
}

#[test]
fn highest_generation_wins() {
    let (disk, superblock) = formatted();
    let newer = Superblock { generation: superblock.generation + 1, ..superblock.clone() };
    let address = superblock.layout.superblocks()[newer.copies()[1]];
    put(&disk, &newer, address, |_| ());
    assert_eq!(open(&disk).expect("open device").superblock, newer);
}

#[test]
fn unsupported_format_is_rejected_despite_valid_older_copies() {
    let (disk, superblock) = formatted();
    let newer = Superblock { generation: superblock.generation + 1, ..superblock.clone() };
    let address = superblock.layout.superblocks()[newer.copies()[0]];
    put(&disk, &newer, address, |block| block[40] = 5);
    let error = open(&disk).expect_err("unknown version");
    assert!(matches!(error, OpenError::UnsupportedFormat(BadSuperblock::Version { found: 5 })), "{error:?}");
    put(&disk, &newer, address, |block| block[44] = 4);
    let error = open(&disk).expect_err("feature bit is unsupported");
    assert!(matches!(error, OpenError::UnsupportedFormat(BadSuperblock::Features { bits: 4 })), "{error:?}");
}

#[test]
fn device_of_an_earlier_version_is_refused_untouched() {
    for version in [1, 2] {
        let (disk, superblock) = formatted();
        for address in superblock.layout.superblocks() {
            put(&disk, &superblock, address, |block| block[40] = version);
        }
        // The back copies suffice, also once the front copies are corrupt.
        for address in [0, 1, 2] {
            let before = disk.device().fingerprint();
            let error = open(&disk).expect_err("version is obsolete");
            assert!(matches!(error, OpenError::Obsolete), "{error:?}");
            assert!(error.to_string().contains("`ashlar backup recover`"), "{error}");
            let options = device::FormatOptions { existing: device::ExistingData::Refuse, ..overwriting(2) };
            let refusal = format(&disk, &options).expect_err("device is not empty").to_string();
            assert!(refusal.contains("device of Ashlar 0.5 or earlier"), "{refusal}");
            assert_eq!(disk.device().fingerprint(), before);
            corrupt(&disk, address);
        }
        format(&disk, &overwriting(2)).expect("overwrite device");
        open(&disk).expect("open new device");
    }
}

#[test]
fn obsolete_back_copy_of_a_previous_format_is_ignored() {
    let (disk, superblock) = formatted();
    put(&disk, &superblock, superblock.layout.superblocks()[3], |block| block[40] = 2);
    assert!(open(&disk).expect("open device").needs_restoring());
}

#[test]
fn back_copy_of_another_device_is_ignored() {
    let (disk, superblock) = formatted();
    let (other, _) = formatted();
    for _ in 0..3 {
        let opened = open(&other).expect("open formatted device");
        run(device::restore(&world(), &other, &opened.superblock)).expect("disk I/O succeeds");
    }
    let foreign = format(&other, &overwriting(9)).expect("format with overwrite");
    let foreign = run(device::restore(&world(), &other, &foreign)).expect("disk I/O succeeds");
    assert!(foreign.generation > superblock.generation);
    let last = BLOCKS - 1;
    disk.poke(last * BLOCK_BYTES as u64, &other.block(last));
    let opened = open(&disk).expect("front copies identify the device");
    assert_eq!(opened.superblock.device, superblock.device);
    assert!(opened.needs_restoring());
}

#[test]
fn conflicting_front_copies_are_rejected() {
    let (disk, superblock) = formatted();
    let other = Superblock { device: DeviceId(Uuid::from_u128(99)), generation: 3, ..superblock };
    put(&disk, &other, 1, |_| ());
    let error = open(&disk).expect_err("front copies conflict");
    assert!(matches!(error, OpenError::ConflictingSuperblocks { .. }), "{error:?}");
}
