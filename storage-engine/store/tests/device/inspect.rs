//! Tests for offline device inspection.

use ashlar_store::device;
use ashlar_store::device::inspect::{EventKind, JournalSummary, RootReport, SlabReport};
use ashlar_store::format::Slot;

use crate::device::disk::{run, world};
use crate::device::fixture::{Fixture, LANE, SLAB, checksum, events, id, version};

#[test]
fn inspect_reports_state_after_crash() {
    let fixture = Fixture::new();
    let report = run(device::inspect(&world(), &fixture.disk)).expect("open device");
    assert_eq!(report.device.superblock, fixture.superblock);
    assert_eq!(report.catalog, Some((1, 0)));
    assert_eq!(report.slabs_unowned, fixture.superblock.layout.slabs() - 1);
    let lane = &report.lanes[LANE as usize];
    let [even, odd] = &lane.roots;
    let newest = RootReport { generation: 2, incarnation: 3, tail: 10, slabs: 1, shards: 1 };
    assert_eq!(*even, Ok(newest));
    assert_eq!(odd.map(|root| root.generation), Ok(1));
    let journal = JournalSummary {
        tail: 10,
        end: 14,
        incarnation: 3,
        first_record: 100,
        next_record: 107,
        landed: 105,
        gap: None,
        restored: Vec::new(),
    };
    assert_eq!(lane.journal, Some(journal));
    assert_eq!(lane.shards[0].committed, version(7), "the journal has a later mark than the root");
    assert_eq!(lane.slabs, [SlabReport { slab: SLAB, generation: 1, used: 3, free: 61 }]);
    let extents: Vec<_> =
        lane.extents.iter().map(|extent| (extent.extent, extent.extent_id, extent.in_doubt_blocks)).collect();
    let expected = [(fixture.unchanged, id(0), 0), (fixture.changed, id(32), 1), (fixture.fresh, id(64), 0)];
    assert_eq!(extents, expected);
    assert_eq!(lane.extents[1].last, version(9));
    assert_eq!(lane.extents[1].checksum_page, Some(2));
    assert!(report.lanes[0].extents.is_empty() && report.lanes[0].slabs.is_empty());
}

#[test]
fn block_history_reports_page_records_and_data() {
    let fixture = Fixture::new();
    let histories = run(device::history(&world(), &fixture.disk, id(32), 5)).expect("open device");
    let [history] = histories.as_slice() else { panic!("expected exactly one lane: {histories:?}") };
    assert_eq!(history.lane, LANE);
    assert_eq!(history.extent, fixture.changed);
    assert_eq!(history.address, fixture.superblock.layout.extent_block(fixture.changed, 5));
    assert_eq!(history.page, Ok(checksum(32, 5, 1)));
    let shown: Vec<_> = history.events.iter().map(|event| (event.record, event.landed, event.kind)).collect();
    assert_eq!(shown, events());
    assert_eq!(history.found, checksum(32, 5, 1), "the old bytes are still there");
    fixture.data(fixture.changed, 32, 5, 2);
    let histories = run(device::history(&world(), &fixture.disk, id(32), 5)).expect("open device");
    assert_eq!(histories[0].found, checksum(32, 5, 2));
}

#[test]
fn block_history_locates_the_logged_copy() {
    let fixture = Fixture::new();
    let copy = fixture.log_write(3);
    let histories = run(device::history(&world(), &fixture.disk, id(32), 3)).expect("open device");
    let expected = EventKind::Written { checksum: checksum(32, 3, 2), log_address: Some(copy) };
    assert_eq!(histories[0].events[0].kind, expected);
}

#[test]
fn unallocated_block_has_no_history() {
    let fixture = Fixture::new();
    assert_eq!(run(device::history(&world(), &fixture.disk, id(96), 0)).expect("open device"), []);
    assert_eq!(run(device::history(&world(), &fixture.disk, id(32), 1024)).expect("open device"), []);
}

#[test]
fn history_reports_corrupt_checksum_page() {
    let fixture = Fixture::new();
    fixture.lose(fixture.superblock.layout.checksum_page(fixture.changed, Slot::Even));
    let histories = run(device::history(&world(), &fixture.disk, id(32), 5)).expect("open device");
    assert!(histories[0].page.is_err());
}

#[test]
fn superblocks_are_listed_when_open_fails() {
    let fixture = Fixture::new();
    let addresses = fixture.superblock.layout.superblocks();
    for address in addresses {
        fixture.corrupt(address);
    }
    assert!(run(device::inspect(&world(), &fixture.disk)).is_err());
    let found = run(device::inspect::superblocks(&world(), &fixture.disk)).expect("disk I/O succeeds");
    let found: Vec<_> = found.into_iter().map(|(address, copy)| (address, copy.is_err())).collect();
    assert_eq!(found, addresses.map(|address| (address, true)));
}
