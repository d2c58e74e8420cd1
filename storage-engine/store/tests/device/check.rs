//! Tests that the offline check reports each kind of damage with the right location and severity, and no false
//! positives.

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::disk::SimDisk;
use ashlar_store::device::check::{Counts, Progress};
use ashlar_store::device::{self, CheckReport, Component, Depth, Finding, Severity};
use ashlar_store::format::journal;
use ashlar_store::format::{PhysicalExtent, Slot};
use proptest::prelude::*;

use crate::device::disk::{TestDisk, run, world};
use crate::device::fixture::{Fixture, JOURNAL, LANE, SLAB, id};
use crate::device::format::formatted;

fn check(disk: &SimDisk, depth: Depth) -> CheckReport {
    run(device::check(&world(), disk, depth, |_| ())).expect("the device opens")
}

/// Returns the findings of a full check.
fn findings(fixture: &Fixture) -> Vec<Finding> {
    check(&fixture.disk, Depth::Data).findings
}

/// Asserts that there is exactly one finding and returns it.
fn single_finding(fixture: &Fixture) -> (Severity, Component, Option<u64>) {
    let findings = findings(fixture);
    let [finding] = findings.as_slice() else { panic!("expected exactly one finding: {findings:?}") };
    (finding.severity, finding.component.clone(), finding.address)
}

/// Like [`single_finding`], but returns only the severity.
fn single_severity(fixture: &Fixture) -> Severity {
    let (severity, ..) = single_finding(fixture);
    severity
}

/// Asserts that either bad copy of the block at `address` is a warning, and that both together have `severity`.
fn assert_copies_are_checked(address: u64, component: &Component, severity: Severity) {
    let copies = Fixture::new().superblock.layout.copies(address);
    for (copy, is_unreadable) in copies.into_iter().flat_map(|copy| [(copy, false), (copy, true)]) {
        let fixture = Fixture::new();
        if is_unreadable {
            fixture.disk.device().make_unreadable(copy)
        } else {
            fixture.corrupt(copy)
        }
        assert_eq!(single_finding(&fixture), (Severity::Warning, component.clone(), Some(copy)));
    }
    let fixture = Fixture::new();
    fixture.lose(address);
    let found = findings(&fixture).into_iter().map(|found| (found.severity, found.component, found.address));
    assert_eq!(Vec::from_iter(found), copies.map(|copy| (severity, component.clone(), Some(copy))));
}

#[test]
fn a_new_device_has_no_findings() {
    let (disk, superblock) = formatted();
    let report = check(&disk, Depth::Data);
    assert_eq!(report.findings, []);
    assert_eq!(report.device.superblock, superblock);
    assert_eq!(report.counts, Counts::default());
}

#[test]
fn crashed_device_has_no_findings() {
    let fixture = Fixture::new();
    let writes = fixture.disk.writes();
    let mut progress = Vec::new();
    let report = run(device::check(&world(), &fixture.disk, Depth::Data, |update| progress.push(update)));
    let report = report.expect("open device");
    assert_eq!(report.findings, []);
    assert_eq!(report.worst(), None);
    // Eight blocks in the unchanged extent, seven in the changed one (the eighth was zeroed) and one in the new one.
    let counts = Counts { journal_blocks: 4, extents: 3, checksum_pages: 2, data_blocks: 8 + 7 + 1 };
    assert_eq!(report.counts, counts);
    assert_eq!(progress.last(), Some(&Progress { done: 3, total: 3 }));
    assert_eq!(fixture.disk.writes(), writes, "a check writes nothing");
}

#[test]
fn a_bad_superblock_copy_is_a_warning() {
    let fixture = Fixture::new();
    let address = fixture.superblock.layout.superblocks()[3];
    fixture.corrupt(address);
    assert_eq!(
        single_finding(&fixture),
        (Severity::Warning, Component::Superblock { copy: 3 }, Some(address))
    );
}

#[test]
fn a_lost_catalog_is_an_error() {
    let fixture = Fixture::new();
    let address = fixture.superblock.layout.catalog(Slot::Odd).first;
    fixture.corrupt(address);
    assert_eq!(single_finding(&fixture), (Severity::Warning, Component::Catalog, Some(address)));
    fixture.corrupt(fixture.superblock.layout.copies(address)[1]);
    let findings = findings(&fixture);
    assert_eq!(findings.len(), 4, "both slots are bad: {findings:?}");
    assert!(
        findings
            .iter()
            .all(|finding| finding.severity == Severity::Error && finding.component == Component::Catalog)
    );
}

#[test]
fn a_bad_older_root_is_a_warning_and_a_bad_newest_root_an_error() {
    let fixture = Fixture::new();
    let address = fixture.superblock.layout.root(LANE, Slot::Odd).first;
    assert_copies_are_checked(address, &Component::Root { lane: LANE }, Severity::Warning);

    let fixture = Fixture::new();
    fixture.lose(fixture.superblock.layout.root(LANE, Slot::Even).first);
    let findings = findings(&fixture);
    let lost = findings.iter().find(|finding| finding.severity == Severity::Error);
    let lost = lost.expect("journal blocks needed by the older root are missing");
    assert_eq!(lost.component, Component::Journal { lane: LANE });
}

#[test]
fn corrupt_root_body_is_detected() {
    let fixture = Fixture::new();
    fixture.lose(fixture.superblock.layout.root(LANE, Slot::Even).first + 1);
    assert_eq!(check(&fixture.disk, Depth::Metadata).worst(), Some(Severity::Error));
}

#[test]
fn a_lane_without_a_root_is_an_error() {
    let fixture = Fixture::new();
    for slot in Slot::BOTH {
        fixture.lose(fixture.superblock.layout.root(LANE, slot).first);
    }
    let findings = findings(&fixture);
    assert_eq!(findings.len(), 4, "{findings:?}");
    assert!(findings.iter().all(|finding| finding.severity == Severity::Error));
}

#[test]
fn journal_gap_is_an_error_but_torn_last_block_is_not() {
    let fixture = Fixture::new();
    let address = |sequence| fixture.superblock.layout.journal_block(LANE, sequence);
    fixture.corrupt(address(*JOURNAL.end()));
    assert_eq!(findings(&fixture), [], "the last block was never recorded as durable");

    let fixture = Fixture::new();
    let missing = JOURNAL.start() + 1;
    fixture.corrupt(address(missing));
    let findings = findings(&fixture);
    let hole = findings.iter().find(|finding| finding.component == Component::Journal { lane: LANE });
    let hole = hole.expect("gap below acked-through is reported");
    assert_eq!(hole.severity, Severity::Error);
    assert_eq!(hole.address, Some(address(missing)));
    assert!(hole.message.contains(&missing.to_string()), "{hole}");
}

#[test]
fn corrupt_slab_header_is_a_warning() {
    let fixture = Fixture::new();
    let address = fixture.superblock.layout.slab(SLAB).header(Slot::Odd);
    fixture.corrupt(address);
    assert_eq!(
        single_finding(&fixture),
        (Severity::Warning, Component::SlabHeader { slab: SLAB }, Some(address))
    );
}

#[test]
fn stale_slab_header_is_a_warning_and_newer_header_wins() {
    let fixture = Fixture::new();
    fixture.lose(fixture.superblock.layout.slab(SLAB).header(Slot::Odd));
    fixture.slab_header(None, 0);
    assert_eq!(single_severity(&fixture), Severity::Warning);

    let fixture = Fixture::new();
    fixture.slab_header(Some(0), 2);
    let report = check(&fixture.disk, Depth::Data);
    assert_eq!(report.findings, []);
    assert_eq!(report.counts.extents, 0, "extents of the previous owner are ignored");
}

#[test]
fn logged_block_is_a_warning_until_it_is_in_place() {
    let fixture = Fixture::new();
    fixture.log_write(3);
    let address = fixture.superblock.layout.extent_block(fixture.changed, 3);
    let component = Component::Data { extent: fixture.changed, extent_id: id(32), blocks: vec![3] };
    assert_eq!(single_finding(&fixture), (Severity::Warning, component, Some(address)));
    fixture.data(fixture.changed, 32, 3, 2);
    assert_eq!(findings(&fixture), []);
}

#[test]
fn torn_block_is_an_error_only_without_an_intact_logged_copy() {
    let fixture = Fixture::new();
    let copy = fixture.log_write(3);
    fixture.corrupt(fixture.superblock.layout.extent_block(fixture.changed, 3));
    assert_eq!(single_severity(&fixture), Severity::Warning);
    fixture.corrupt(copy);
    assert_eq!(single_severity(&fixture), Severity::Error);
}

#[test]
fn missing_data_is_an_error_only_below_the_commit_watermark() {
    let fixture = Fixture::new();
    fixture.commit(8);
    assert_eq!(findings(&fixture), []);
    fixture.commit(9);
    assert_eq!(single_severity(&fixture), Severity::Error);
}

#[test]
fn bad_sector_is_an_error_of_its_block() {
    let fixture = Fixture::new();
    let address = fixture.superblock.layout.extent_block(fixture.unchanged, 2);
    fixture.disk.device().make_unreadable(address);
    let component = Component::Data { extent: fixture.unchanged, extent_id: id(0), blocks: vec![2] };
    assert_eq!(single_finding(&fixture), (Severity::Error, component, Some(address)));
}

#[test]
fn a_table_page_without_a_valid_copy_is_an_error() {
    let address = Fixture::new().superblock.layout.slab(SLAB).table_page(1, Slot::Even);
    assert_copies_are_checked(address, &Component::TablePage { slab: SLAB, page: 1 }, Severity::Error);
}

#[test]
fn a_checksum_page_without_a_valid_copy_is_an_error() {
    let Fixture { superblock, unchanged: extent, .. } = Fixture::new();
    let address = superblock.layout.checksum_page(extent, Slot::Odd);
    assert_copies_are_checked(
        address,
        &Component::ChecksumPage { extent, extent_id: id(0) },
        Severity::Error,
    );
}

#[test]
fn mismatch_is_an_error_in_any_allocated_extent() {
    let blocks = |fixture: &Fixture, extent: PhysicalExtent, corrupted: &[u32]| {
        for block in corrupted {
            fixture.corrupt(fixture.superblock.layout.extent_block(extent, *block));
        }
    };
    let fixture = Fixture::new();
    blocks(&fixture, fixture.unchanged, &[2, 4]);
    let address = fixture.superblock.layout.extent_block(fixture.unchanged, 2);
    let component = Component::Data { extent: fixture.unchanged, extent_id: id(0), blocks: vec![2, 4] };
    assert_eq!(single_finding(&fixture), (Severity::Error, component, Some(address)));
    assert_eq!(check(&fixture.disk, Depth::Metadata).findings, [], "a metadata check does not read data");

    let fixture = Fixture::new();
    blocks(&fixture, fixture.changed, &[6]);
    assert_eq!(single_severity(&fixture), Severity::Error);

    let fixture = Fixture::new();
    blocks(&fixture, fixture.fresh, &[0]);
    assert_eq!(single_severity(&fixture), Severity::Error, "the write has landed");

    let fixture = Fixture::new();
    blocks(&fixture, fixture.freed, &[0, 1, 2]);
    assert_eq!(findings(&fixture), [], "freed extents are not checked");
}

#[test]
fn in_doubt_write_accepts_old_or_new_data() {
    let fixture = Fixture::new();
    fixture.data(fixture.changed, 32, 5, 2);
    assert_eq!(findings(&fixture), [], "new data is accepted");
    fixture.data(fixture.changed, 32, 5, 3);
    assert_eq!(single_severity(&fixture), Severity::Error, "a crash leaves no data without its record");
}

#[test]
fn misdirected_write_is_reported_at_its_address() {
    let fixture = Fixture::new();
    fixture.data(fixture.unchanged, 0, 3, 1);
    assert_eq!(findings(&fixture), []);
    let elsewhere = fixture.superblock.layout.extent_block(fixture.unchanged, 4);
    let bytes = fixture.disk.block(fixture.superblock.layout.extent_block(fixture.unchanged, 3));
    fixture.disk.poke(elsewhere * BLOCK_BYTES as u64, &bytes);
    let (_, _, address) = single_finding(&fixture);
    assert_eq!(address, Some(elsewhere));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// Checking and inspecting never panic, whatever the device contains.
    #[test]
    fn corrupt_device_never_panics(
        changes in prop::collection::vec((any::<prop::sample::Index>(), 8_usize..300, any::<[u8; 3]>()), 1..12),
        reseal: bool,
    ) {
        let fixture = Fixture::new();
        let blocks: Vec<u64> = fixture.disk.content().into_keys().collect();
        for (block, offset, value) in changes {
            let block = *block.get(&blocks);
            let mut bytes = fixture.disk.block(block);
            bytes[offset..offset + 3].copy_from_slice(&value);
            if reseal && bytes.starts_with(b"ASL") {
                bytes[4..8].fill(0);
                let crc = if bytes.starts_with(b"ASLJ") { journal::crc(&bytes) } else { crc32c::crc32c(&bytes) };
                bytes[4..8].copy_from_slice(&crc.to_le_bytes());
            }
            fixture.disk.poke(block * BLOCK_BYTES as u64, &bytes);
        }
        // Errors are acceptable; only panics fail the test.
        let _ = run(device::check(&world(), &fixture.disk, Depth::Data, |_| ()));
        let _ = run(device::inspect(&world(), &fixture.disk));
        let _ = run(device::history(&world(), &fixture.disk, id(32), 5));
    }
}
