//! Tests that catalog updates are atomic.

use ashlar_store::device::{CatalogError, allocate_catalog, extend_catalog, read_catalog, write_catalog};
use ashlar_store::format::Slot;

use crate::device::disk::{Survivors, TestDisk, run, world};
use crate::device::format::formatted;

fn bytes(length: usize, first: u8) -> Vec<u8> {
    (0..length).map(|index| (index as u8).wrapping_mul(31).wrapping_add(first)).collect()
}

#[test]
fn allocation_keeps_a_catalog_of_any_size() {
    for length in [0, 1, 4096, 4097, usize::MAX] {
        let (disk, superblock) = formatted();
        let capacity = (superblock.layout.catalog(Slot::Even).blocks - 2) as usize * 4096;
        let content = bytes(length.min(capacity), 1);
        run(write_catalog(&world(), &disk, &superblock, 1, &content)).expect("write catalog");
        run(allocate_catalog(&world(), &disk, &superblock)).expect("allocate catalog");
        assert_eq!(run(read_catalog(&world(), &disk, &superblock)).expect("read catalog").bytes, content);
    }
}

#[test]
fn catalog_round_trips() {
    let (disk, superblock) = formatted();
    let capacity = (superblock.layout.catalog(Slot::Even).blocks - 2) as usize * 4096;
    let mut generation = 1;
    for length in [0, 1, 4095, 4096, 4097, capacity] {
        let content = bytes(length, generation as u8);
        let written = run(write_catalog(&world(), &disk, &superblock, generation, &content))
            .expect("data fits in the slot or block");
        disk.power_loss(Survivors::None);
        disk.poke(superblock.layout.scratch_block() * 4096, b"probe");
        let read = run(read_catalog(&world(), &disk, &superblock)).expect("read back metadata");
        assert_eq!(read.generation, written.header.generation);
        assert_eq!(read.bytes, content);
        generation = read.generation;
    }
    let rejected = run(write_catalog(&world(), &disk, &superblock, generation, &bytes(capacity + 1, 0)));
    assert!(matches!(rejected, Err(CatalogError::TooLarge(_))));
}

#[test]
fn crash_leaves_old_or_new_catalog() {
    let (disk, superblock) = formatted();
    let old = run(write_catalog(&world(), &disk, &superblock, 1, &bytes(200_000, 1)))
        .expect("data fits in the slot or block");
    for seed in 0..8 {
        for operations in 0.. {
            let disk = disk.duplicate();
            disk.device().fail_after(operations);
            let new = bytes(210_000, 2);
            let done = run(write_catalog(&world(), &disk, &superblock, old.header.generation, &new)).is_ok();
            disk.power_loss(if seed == 0 { Survivors::None } else { Survivors::Random });
            let read = run(read_catalog(&world(), &disk, &superblock)).expect("one slot is valid");
            assert!(
                read.bytes == bytes(200_000, 1) && !done || read.bytes == new,
                "generation {}",
                read.generation
            );
            if done {
                break;
            }
        }
    }
}

#[test]
fn extension_is_atomic_and_requires_its_base() {
    let (disk, superblock) = formatted();
    let write = |generation, bytes: &[u8]| {
        run(write_catalog(&world(), &disk, &superblock, generation, bytes)).expect("write catalog")
    };
    let older = write(1, &bytes(5000, 1)).header;
    let _ = write(2, b"newest");
    let extend = |disk: &_| run(extend_catalog(&world(), disk, &superblock, older, &bytes(9000, 2)));
    let extended = [bytes(5000, 1), vec![0; 8192 - 5000], bytes(9000, 2)].concat();
    for operations in 0.. {
        let disk = disk.duplicate();
        disk.device().fail_after(operations);
        let done = extend(&disk).is_ok();
        disk.power_loss(Survivors::Random);
        let read = run(read_catalog(&world(), &disk, &superblock)).expect("one slot is valid");
        assert!(read.bytes == b"newest" && !done || read.bytes == extended, "generation {}", read.generation);
        if done {
            break;
        }
    }
    write(3, b"other");
    assert!(matches!(extend(&disk), Err(CatalogError::Replaced(2))));
}

#[test]
fn corrupt_catalog_falls_back_to_its_copy_and_then_to_the_older_slot() {
    let (disk, superblock) = formatted();
    run(write_catalog(&world(), &disk, &superblock, 1, b"old")).expect("data fits in the slot or block");
    run(write_catalog(&world(), &disk, &superblock, 2, b"new")).expect("data fits in the slot or block");
    let [new, old] = [Slot::Odd, Slot::Even]
        .map(|slot| superblock.layout.copies(superblock.layout.catalog(slot).first + 1));
    for (body, expected) in [(new[0], b"new"), (new[1], b"old"), (old[1], b"old")] {
        disk.poke(body * 4096, b"x");
        assert_eq!(run(read_catalog(&world(), &disk, &superblock)).expect("a copy is valid").bytes, expected);
    }
    disk.poke(old[0] * 4096, b"x");
    let error = run(read_catalog(&world(), &disk, &superblock)).expect_err("both slots are corrupt");
    assert!(matches!(error, CatalogError::BothBad { .. }), "{error:?}");
}
