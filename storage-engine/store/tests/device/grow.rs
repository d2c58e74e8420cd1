//! Tests that growing a device is atomic across power loss.

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::disk::{Refusal, SimDisk};
use ashlar_store::device;
use ashlar_store::format::{BlockKind, Superblock};

use crate::device::disk::{Survivors, TestDisk, run, world};
use crate::device::format::{BLOCKS, formatted};

/// Returns the addresses of all blocks with the superblock magic number.
fn superblocks(disk: &SimDisk) -> Vec<u64> {
    let magic = BlockKind::Superblock.magic();
    disk.content()
        .into_iter()
        .filter(|(_, bytes)| bytes.starts_with(&magic))
        .map(|(block, _)| block)
        .collect()
}

fn grow(disk: &SimDisk, superblock: &Superblock) -> Superblock {
    run(device::grow(&world(), disk, superblock)).expect("disk I/O succeeds")
}

#[test]
fn device_grows_to_fill_disk() {
    for added in [1, 2, 5000, BLOCKS] {
        let (disk, before) = formatted();
        let disk = disk.resized(BLOCKS + added);
        let after = grow(&disk, &before);
        disk.power_loss(Survivors::None);
        assert_eq!(after.layout.device_blocks(), BLOCKS + added);
        let opened = run(device::open(&world(), &disk)).expect("open grown device");
        assert_eq!(opened.superblock, after);
        assert_eq!(opened.grown_by, 0);
        assert!(!opened.needs_restoring(), "{:?}", opened.copies);
        assert_eq!(superblocks(&disk), after.layout.superblocks(), "the old copies are wiped");
        assert_eq!(after.layout.slabs() > before.layout.slabs(), added > before.layout.slab_blocks());
    }
}

#[test]
fn grow_is_noop_when_size_is_unchanged() {
    let (disk, before) = formatted();
    let writes = disk.writes();
    assert_eq!(grow(&disk, &before), before);
    assert_eq!(disk.writes(), writes);
}

/// Checks that if a front copy has the new size, the device also opens at that size from the back copies alone.
fn back_copies_are_current(disk: &SimDisk, size: u64) -> bool {
    let front = [0, 1].map(|block| Superblock::decode(&disk.block(block), block));
    if !front.iter().flatten().any(|copy| copy.layout.device_blocks() == size) {
        return true;
    }
    let disk = disk.duplicate();
    for offset in [0, BLOCK_BYTES as u64] {
        disk.poke(offset, &[0; BLOCK_BYTES]);
    }
    run(device::open(&world(), &disk)).is_ok_and(|opened| opened.superblock.layout.device_blocks() == size)
}

#[test]
fn front_superblocks_are_updated_last() {
    for operations in 0..10 {
        let (disk, before) = formatted();
        disk.power_loss(Survivors::All);
        let disk = disk.resized(BLOCKS + 5000);
        disk.device().fail_after(operations);
        let _interrupted = run(device::grow(&world(), &disk, &before));
        disk.power_loss(Survivors::All);
        assert!(back_copies_are_current(&disk, BLOCKS + 5000), "after {operations} operations");
    }
}

#[test]
fn crash_leaves_old_or_new_size() {
    for added in [1, 2, 5000] {
        for seed in 0..8 {
            let mut old = 0;
            let mut new = 0;
            for operations in 0.. {
                let (disk, before) = formatted();
                disk.power_loss(Survivors::All);
                let disk = disk.resized(BLOCKS + added);
                disk.device().fail_after(operations);
                let done = run(device::grow(&world(), &disk, &before)).is_ok();
                disk.power_loss(if seed == 0 { Survivors::None } else { Survivors::Random });
                let opened = run(device::open(&world(), &disk)).expect("open device");
                match opened.superblock.layout.device_blocks() {
                    BLOCKS => old += 1,
                    blocks => {
                        assert_eq!(blocks, BLOCKS + added);
                        new += 1;
                    }
                }
                assert!(back_copies_are_current(&disk, BLOCKS + added));
                let restored =
                    run(device::restore(&world(), &disk, &opened.superblock)).expect("disk I/O succeeds");
                let again = run(device::open(&world(), &disk)).expect("open device");
                assert_eq!(again.superblock, restored, "the restored superblock is current");
                let grown = grow(&disk, &restored);
                assert_eq!(grown.layout.device_blocks(), BLOCKS + added);
                if done {
                    break;
                }
            }
            assert!(old > 0 && new > 0, "{old} times the old size, {new} times the new");
        }
    }
}

#[test]
fn grown_device_opens_from_back_superblocks() {
    let (disk, before) = formatted();
    let disk = disk.resized(2 * BLOCKS);
    let after = grow(&disk, &before);
    disk.poke(0, &[0; BLOCK_BYTES]);
    disk.poke(BLOCK_BYTES as u64, &[0; BLOCK_BYTES]);
    let opened = run(device::open(&world(), &disk)).expect("the back copies are good");
    assert_eq!(opened.superblock, after);
}

#[test]
fn superblock_copy_is_unwritable_only_while_other_blocks_take_writes() {
    let (disk, superblock) = formatted();
    let address = superblock.layout.superblocks()[1];
    let is_unwritable = || run(device::is_copy_unwritable(&world(), &disk, &superblock.layout, address));
    let contents = disk.block(address);
    assert!(!is_unwritable(), "the error was transient");
    disk.device().set_refusal(Some(Refusal::Writes));
    assert!(!is_unwritable(), "the whole device refuses writes");
    disk.device().set_refusal(None);
    disk.device().set_unwritable([address]);
    assert!(is_unwritable());
    assert_eq!(disk.block(address), contents);
}
