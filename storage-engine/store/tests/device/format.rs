//! Tests that formatting is atomic and does not overwrite existing data unless forced.

use ashlar_io::{BLOCK_BYTES, Disk, NodeId, PoolId};
use ashlar_sim::disk::SimDisk;
use ashlar_store::device::{
    self, ExistingData, FormatError, FormatOptions, OpenError, Signature, TornBlocks, read_catalog,
};
use ashlar_store::format::{DeviceId, Label, Layout, LayoutError, Root, RootHeader, Slot, Superblock};
use uuid::Uuid;

use crate::device::disk::{Survivors, TestDisk, blank_disk, run, world};

/// Default test disk size in blocks (1 GiB).
pub(crate) const BLOCKS: u64 = 1 << 18;

pub(crate) fn options(id: u128) -> FormatOptions {
    FormatOptions {
        device: DeviceId(Uuid::from_u128(id)),
        node: NodeId(Uuid::from_u128(1)),
        pool: PoolId(Uuid::from_u128(2)),
        lanes: 4,
        label: Label::new("bay 7").expect("valid label"),
        formatted_at: 1_800_000_000,
        torn: TornBlocks::Detect,
        existing: ExistingData::Refuse,
    }
}

pub(crate) fn overwriting(id: u128) -> FormatOptions {
    FormatOptions { existing: ExistingData::Overwrite { signatures: Vec::new() }, ..options(id) }
}

pub(crate) fn format(disk: &SimDisk, options: &FormatOptions) -> Result<Superblock, FormatError> {
    run(device::format(&world(), disk, options))
}

pub(crate) fn formatted() -> (SimDisk, Superblock) {
    let disk = blank_disk(BLOCKS);
    let superblock = format(&disk, &options(7)).expect("format empty disk");
    (disk, superblock)
}

/// Reads the initial root of a lane.
fn root(disk: &SimDisk, superblock: &Superblock, lane: u32) -> Root {
    let layout = &superblock.layout;
    let first = disk.block(layout.root(lane, Slot::Odd).first);
    let header =
        RootHeader::decode(&first, layout, superblock.device, lane, Slot::Odd).expect("read back metadata");
    header.decode_body(&[], layout).expect("decode empty root body")
}

fn assert_complete(disk: &SimDisk, superblock: &Superblock) {
    for lane in 0..superblock.layout.lanes() {
        assert_eq!(root(disk, superblock, lane), Root::empty(lane));
    }
    let catalog = run(read_catalog(&world(), disk, superblock)).expect("read back metadata");
    assert_eq!(catalog.generation, 1);
    assert_eq!(catalog.bytes, Vec::<u8>::new());
}

#[test]
fn formatted_disk_opens_with_same_superblock() {
    let (disk, superblock) = formatted();
    disk.power_loss(Survivors::None);
    let opened = run(device::open(&world(), &disk)).expect("open formatted device");
    assert_eq!(opened.superblock, superblock);
    assert!(!opened.needs_restoring(), "all copies are good: {:?}", opened.copies);
    assert_eq!(opened.grown_by, 0);
    assert_eq!(superblock.label.as_str(), "bay 7");
    assert_eq!(Layout::plan_for(ashlar_io::Disk::geometry(&disk), 4), Ok(superblock.layout));
    assert_eq!(superblock.layout.journal(0).blocks, 2048, "a volatile cache needs 32 MiB of journals");
    assert_complete(&disk, &superblock);
}

#[test]
fn a_device_is_not_formatted_again_unless_forced() {
    let (disk, superblock) = formatted();
    let before = disk.content();
    let rejected = format(&disk, &options(8));
    let Err(FormatError::NotEmpty(found)) = rejected else { panic!("{rejected:?}") };
    assert_eq!(found, Signature::Ashlar(superblock.device));
    let found = run(device::signature::find(&world(), &disk)).expect("disk I/O succeeds");
    assert_eq!(found.len(), 4, "every copy is found: {found:?}");
    assert_eq!(disk.content(), before, "nothing was written");

    let again = format(&disk, &overwriting(8)).expect("format with overwrite");
    let opened = run(device::open(&world(), &disk)).expect("open formatted device");
    assert_eq!(opened.superblock, again);
    assert!(!opened.needs_restoring(), "nothing of the old device is left: {:?}", opened.copies);
}

#[test]
fn overwrites_are_logged_if_the_disk_can_tear_them_or_on_request() {
    let is_logged =
        |disk, torn| format(&disk, &FormatOptions { torn, ..options(1) }).expect("format").non_atomic_writes;
    assert!(is_logged(blank_disk(BLOCKS).tearing(), TornBlocks::Detect));
    assert!(is_logged(blank_disk(BLOCKS), TornBlocks::Assume));
    assert!(!is_logged(blank_disk(BLOCKS), TornBlocks::Detect));
}

#[test]
fn undersized_disk_is_not_modified() {
    let disk = blank_disk(1000);
    let rejected = format(&disk, &options(1));
    assert!(
        matches!(rejected, Err(FormatError::Layout(LayoutError::TooSmall { blocks: 1000 }))),
        "{rejected:?}"
    );
    assert_eq!(disk.writes(), 0);
}

/// Simulates a power loss after each possible number of format operations and passes the resulting disk to `verify`.
fn crash_at_every_write(disk: &SimDisk, options: &FormatOptions, mut verify: impl FnMut(&SimDisk)) {
    for seed in 0..4 {
        let mut operations = 0;
        loop {
            let disk = disk.duplicate();
            disk.device().fail_after(operations);
            let done = format(&disk, options).is_ok();
            disk.power_loss(if seed == 0 { Survivors::None } else { Survivors::Random });
            verify(&disk);
            if done {
                break;
            }
            operations += 1;
        }
        assert!(operations > 10, "only {operations} operations were needed");
    }
}

#[test]
fn crash_leaves_unformatted_or_complete_device() {
    for disk in [blank_disk(BLOCKS), blank_disk(BLOCKS).tearing()] {
        let options = FormatOptions { torn: TornBlocks::Assume, ..options(1) };
        let mut unformatted = 0;
        let mut complete = 0;
        crash_at_every_write(&disk, &options, |disk| match run(device::open(&world(), disk)) {
            Ok(opened) => {
                complete += 1;
                assert_eq!(opened.superblock.device, options.device);
                assert_complete(disk, &opened.superblock);
            }
            Err(OpenError::NotFormatted) => {
                unformatted += 1;
                format(disk, &options).expect("format again without force");
            }
            Err(error) => panic!("{error}"),
        });
        assert!(unformatted > 10 && complete > 4, "{unformatted} unformatted, {complete} complete");
    }
}

#[test]
fn crash_during_reformat_leaves_old_new_or_no_device() {
    let (disk, _) = formatted();
    disk.power_loss(Survivors::All);
    let new = overwriting(8);
    let mut seen = [0; 3];
    crash_at_every_write(&disk, &new, |disk| {
        let state = match run(device::open(&world(), disk)) {
            Ok(opened) if opened.superblock.device == new.device => {
                assert_complete(disk, &opened.superblock);
                0
            }
            Ok(opened) => {
                assert_eq!(opened.superblock.device, DeviceId(Uuid::from_u128(7)));
                assert_complete(disk, &opened.superblock);
                1
            }
            Err(OpenError::NotFormatted) => 2,
            Err(error) => panic!("{error}"),
        };
        seen[state] += 1;
    });
    assert!(seen.iter().all(|count| *count > 0), "new, old and none were seen: {seen:?}");
}

#[test]
fn blocks_of_an_earlier_format_do_not_verify() {
    let (disk, old) = formatted();
    let new = format(&disk, &overwriting(8)).expect("format with overwrite");
    let first = disk.block(old.layout.root(0, Slot::Odd).first);
    assert!(RootHeader::decode(&first, &new.layout, old.device, 0, Slot::Odd).is_err());
    assert_eq!(root(&disk, &new, 0), Root::empty(0));
}

#[test]
fn format_write_count_is_independent_of_disk_size() {
    let disk = blank_disk(BLOCKS);
    let large = blank_disk(1 << 34);
    format(&disk, &options(1)).expect("format empty disk");
    format(&large, &options(1)).expect("64 TiB can be formatted");
    assert_eq!(disk.writes(), large.writes(), "write count is independent of disk size");
    assert_eq!(large.geometry().blocks * BLOCK_BYTES as u64, 64 << 40);
}
