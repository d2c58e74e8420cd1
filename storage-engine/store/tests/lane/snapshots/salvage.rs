//! Offline reads of damaged volumes, snapshots and clones.

use std::collections::BTreeMap;
use std::convert::Infallible;

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::Simulation;
use ashlar_sim::disk::{Content, DeviceSettings};
use ashlar_store::device::{self, Defect, LaneFault, Salvage, SalvagePlan, SegmentPlan};
use ashlar_store::format::{PhysicalExtent, Slab, Slot};
use ashlar_store::{Layer, ShardIndex};

use super::volume::{Volume, decode};
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, run, run_in};

/// Makes a volume use shard 0, which has all extents of a segment with one shard.
fn unsharded(mut volume: Volume) -> Volume {
    volume.shard.index = ShardIndex(0);
    volume
}

/// Returns a plan for two extents, which are in one shard.
fn plan(volume: &Volume, snapshot: Option<Layer>, segment: SegmentPlan) -> SalvagePlan {
    let volume = volume.shard.segment.volume;
    SalvagePlan { volume, snapshot, blocks: 2048, segment_extents: 2, shards: 1, segments: vec![segment] }
}

/// Returns the values in the image by block, and the first block, length and defect of each range.
async fn salvage(fixture: &Fixture, plan: &SalvagePlan) -> (Vec<(u64, u64)>, Vec<(u64, u64, Defect)>) {
    let writes = || fixture.device.counts().values().map(|count| count.writes).sum::<u64>();
    let world = fixture.world();
    let disk = fixture.open_disk().await;
    let mut image = BTreeMap::new();
    let superblock = device::open(&world, &disk).await.expect("open device").superblock;
    let before = writes();
    let mut salvage = Salvage::new(world, 1);
    let faults = salvage.add_device(disk, &superblock).await;
    assert!(faults.iter().all(|fault| matches!(fault, LaneFault::Rootless(_))), "{faults:?}");
    let write = |first: u64, bytes: &[u8]| {
        image.extend((first..).zip(bytes.as_chunks::<BLOCK_BYTES>().0.iter().map(|block| decode(block))));
        Ok::<_, Infallible>(())
    };
    let Ok(defects) = salvage.read(plan, write).await;
    assert_eq!(writes(), before, "the device is not modified");
    fixture.kill(salvage).await;
    (
        image.into_iter().collect(),
        defects.iter().map(|range| (range.first, range.blocks, range.defect)).collect(),
    )
}

#[test]
fn views_are_read_from_a_crashed_device() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut volume = unsharded(Volume::new(0));
        volume.write(&fixture, &lane, 0, blocks(0, 2), 1).await.expect("write blocks");
        let snapshot = volume.snapshot();
        let clone = unsharded(volume.clone_at(snapshot, 1));
        volume.write(&fixture, &lane, 0, blocks(1, 1), 2).await.expect("write block");
        clone.write(&fixture, &lane, 1, blocks(0, 1), 3).await.expect("write block");
        fixture.kill(lane).await;
        let inherits =
            SegmentPlan { ancestors: vec![(volume.shard.segment.volume, snapshot)], ..Default::default() };
        for (plan, expected) in [
            (plan(&volume, None, SegmentPlan::default()), vec![(0, 1), (1, 2)]),
            (plan(&volume, Some(snapshot), SegmentPlan::default()), vec![(0, 1), (1, 1)]),
            (plan(&clone, None, inherits), vec![(0, 1), (1, 1), (1024, 3)]),
        ] {
            assert_eq!(salvage(&fixture, &plan).await, (expected, Vec::new()));
        }
        let absent = |has_all_devices| {
            plan(&Volume::new(2), None, SegmentPlan { has_all_devices, ..Default::default() })
        };
        assert_eq!(salvage(&fixture, &absent(true)).await.1, []);
        assert_eq!(salvage(&fixture, &absent(false)).await.1, [(0, 2048, Defect::Missing)]);
    });
}

#[test]
fn damaged_and_outdated_ranges_are_listed() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let volume = unsharded(Volume::new(0));
        for index in 0..2 {
            volume
                .write(&fixture, &lane, index, blocks(0, 3), u64::from(index) + 1)
                .await
                .expect("write blocks");
        }
        lane.close().await.expect("close lane");
        fixture.kill(lane).await;
        let stale = SegmentPlan { in_sync_pools: Some([].into()), ..Default::default() };
        let (image, defects) = salvage(&fixture, &plan(&volume, None, stale)).await;
        assert_eq!(image.len(), 6);
        assert_eq!(defects, [(0, 2048, Defect::Outdated)]);
        let block = |block| fixture.layout.extent_block(PhysicalExtent(0), block);
        fixture.device.make_unreadable(block(1));
        fixture
            .device
            .overwrite(block(2), fixture.device.peek(fixture.layout.extent_block(PhysicalExtent(1), 0)));
        let plan = plan(&volume, None, SegmentPlan::default());
        let (image, defects) = salvage(&fixture, &plan).await;
        assert_eq!(image, [(0, 1), (2, 2), (1024, 2), (1025, 2), (1026, 2)]);
        let missing = Defect::Missing;
        let unverified = Defect::Unverified;
        assert_eq!(defects, [(1, 1, missing), (2, 1, unverified)]);
        // The journal still has all records of extent 1, which therefore needs neither page.
        for slot in Slot::BOTH {
            fixture.lose(fixture.layout.checksum_page(PhysicalExtent(0), slot));
        }
        let (_, defects) = salvage(&fixture, &plan).await;
        assert_eq!(defects, [(0, 1, unverified), (1, 1, missing), (2, 1, unverified), (3, 1021, missing)]);
        for slot in Slot::BOTH {
            fixture.lose(fixture.layout.slab(Slab(0)).table_page(0, slot));
        }
        let (image, defects) = salvage(&fixture, &plan).await;
        assert_eq!(image.len(), 3);
        assert_eq!(defects[0], (0, 1024, Defect::Missing));
    });
}

#[test]
fn data_that_is_only_in_the_write_log_is_read() {
    run_in(&Simulation::new(1), DeviceSettings::volatile(DEVICE_BLOCKS), 2, async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let volume = unsharded(Volume::new(0));
        while lane.counters().logged_writes == 0 {
            volume.write(&fixture, &lane, 0, blocks(0, 2), 1).await.expect("write blocks");
        }
        volume.write(&fixture, &lane, 0, blocks(1, 1), 3).await.expect("write block");
        fixture.kill(lane).await;
        let in_place = fixture.device.peek(fixture.layout.extent_block(PhysicalExtent(0), 1));
        assert_eq!(in_place.bytes().map(decode), Some(1));
        let plan = plan(&volume, None, SegmentPlan::default());
        assert_eq!(salvage(&fixture, &plan).await, (vec![(0, 1), (1, 3)], Vec::new()));
    });
}

fn zero_front(fixture: &Fixture, end: u64) {
    for address in 0..end {
        fixture.device.poke(address, Content::ZERO);
    }
}

/// The zeroes end before, in and after the journal, which has gone around its ring. Only what they take of the journal
/// after the last checkpoint can be missing.
#[test]
fn lane_without_roots_is_read_from_its_slabs_and_the_rest_of_its_journal() {
    for is_closed in [false, true] {
        for eighths in 0..=8 {
            run(async move |fixture: Fixture| {
                let lane = fixture.layered_lane().await;
                let journal = fixture.layout.journal(0);
                let mut volume = unsharded(Volume::new(0));
                let rounds = journal.blocks * 3 / 2;
                for value in 1..=rounds {
                    volume.write(&fixture, &lane, 0, blocks(0, 2), value).await.expect("write blocks");
                    let change = volume.change(&fixture, &lane, 0).await;
                    lane.mark_committed(change.shard, change.version);
                }
                let snapshot = volume.snapshot();
                volume.write(&fixture, &lane, 0, blocks(1, 1), 2).await.expect("write block");
                fixture.checkpoint(&lane).await;
                let checkpointed = lane.position().sequence;
                volume.write(&fixture, &lane, 1, blocks(0, 1), 3).await.expect("write block");
                if is_closed {
                    lane.close().await.expect("close lane");
                }
                fixture.kill(lane).await;
                let end = journal.first + journal.blocks * eighths / 8;
                zero_front(&fixture, end);

                let mut expected = vec![(0, rounds), (1, 2)];
                if is_closed || fixture.layout.journal_block(0, checkpointed) >= end {
                    expected.push((1024, 3));
                }
                let (image, defects) = salvage(&fixture, &plan(&volume, None, SegmentPlan::default())).await;
                assert_eq!(image, expected, "{eighths} eighths, closed: {is_closed}");
                assert_eq!(defects, [(0, 2048, Defect::Outdated)]);
                let (image, _) =
                    salvage(&fixture, &plan(&volume, Some(snapshot), SegmentPlan::default())).await;
                assert_eq!(image, [(0, rounds), (1, rounds)]);
            });
        }
    }
}

#[test]
fn lane_without_roots_and_checkpoints_is_read_from_its_journal() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let volume = unsharded(Volume::new(0));
        volume.write(&fixture, &lane, 1, blocks(0, 1), 3).await.expect("write block");
        fixture.kill(lane).await;
        zero_front(&fixture, fixture.layout.journal(0).first);
        assert_eq!(salvage(&fixture, &plan(&volume, None, SegmentPlan::default())).await.0, [(1024, 3)]);
    });
}
