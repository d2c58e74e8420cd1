//! Tests that catalog updates are atomic.

use ashlar_store::device::{CatalogError, read_catalog, write_catalog};
use ashlar_store::format::Slot;

use crate::device::disk::{Survivors, TestDisk, run, world};
use crate::device::format::formatted;

fn bytes(length: usize, first: u8) -> Vec<u8> {
    (0..length).map(|index| (index as u8).wrapping_mul(31).wrapping_add(first)).collect()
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
        assert_eq!(read, written);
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
            let done = run(write_catalog(&world(), &disk, &superblock, old.generation, &new)).is_ok();
            disk.power_loss(if seed == 0 { Survivors::None } else { Survivors::Random });
            let read = run(read_catalog(&world(), &disk, &superblock)).expect("one slot is valid");
            assert!(read == old && !done || read.bytes == new, "generation {}", read.generation);
            if done {
                break;
            }
        }
    }
}

#[test]
fn corrupt_catalog_falls_back_to_older_slot_or_fails() {
    let (disk, superblock) = formatted();
    let old =
        run(write_catalog(&world(), &disk, &superblock, 1, b"old")).expect("data fits in the slot or block");
    run(write_catalog(&world(), &disk, &superblock, 2, b"new")).expect("data fits in the slot or block");
    let body = |slot| (superblock.layout.catalog(slot).first + 1) * 4096;
    disk.poke(body(Slot::Odd), b"x");
    assert_eq!(run(read_catalog(&world(), &disk, &superblock)).expect("older slot is valid"), old);
    disk.poke(body(Slot::Even), b"x");
    let error = run(read_catalog(&world(), &disk, &superblock)).expect_err("both slots are corrupt");
    assert!(matches!(error, CatalogError::BothBad { .. }), "{error:?}");
}
