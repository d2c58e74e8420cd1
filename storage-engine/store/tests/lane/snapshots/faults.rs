//! Snapshots on full devices, with interrupted reclamation and with damaged metadata.

use std::pin::pin;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::disk::{Content, DeviceSettings};
use ashlar_sim::executor::Simulation;
use ashlar_store::device::Severity;
use ashlar_store::format::{PackMap, PhysicalExtent, Slot};
use ashlar_store::lane::{BufferSource, LaneConfig, LaneError, View};
use ashlar_store::{Blocks, Delta, EXTENT_BLOCKS, ExtentId, ExtentIndex, Layer, Version};
use futures_util::future::{join_all, poll_immediate};

use super::replica::resync;
use super::volume::{SimLane, Volume, chunks, write_values};
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, run, run_in};

/// The physical extents of [`one_snapshot`].
const HOME: PhysicalExtent = PhysicalExtent(0);
const PACK: PhysicalExtent = PhysicalExtent(1);

/// Creates a volume with a snapshot of eight blocks of 1, and a head in which the middle four are 2.
async fn one_snapshot(fixture: &Fixture) -> (SimLane, Volume) {
    let lane = fixture.layered_lane().await;
    let mut volume = Volume::new(0);
    volume.write(fixture, &lane, 0, blocks(0, 8), 1).await.expect("write blocks");
    volume.snapshot();
    volume.write(fixture, &lane, 0, blocks(2, 4), 2).await.expect("write blocks");
    (lane, volume)
}

async fn assert_head(lane: &SimLane, volume: &Volume) {
    assert_eq!(volume.read(lane, volume.head(), 0, blocks(0, 8)).await, Ok(vec![1, 1, 2, 2, 2, 2, 1, 1]));
}

/// Creates three snapshots and a head, whose blocks all hold their layer plus one. Every pack has cells of all layers
/// but the first, so deleting one of them empties no pack.
async fn interleaved_snapshots(fixture: &Fixture) -> (SimLane, Volume) {
    let lane = fixture.layered_lane().await;
    let mut volume = Volume::new(0);
    volume.fill(fixture, &lane, 0, 1).await;
    let heads = [(); 3].map(|()| {
        volume.snapshot();
        volume.clone()
    });
    for range in chunks(EXTENT_BLOCKS) {
        for head in &heads {
            head.write(fixture, &lane, 0, range, u64::from(head.head().0) + 1).await.expect("write blocks");
        }
    }
    (lane, volume)
}

async fn assert_interleaved(lane: &SimLane, volume: &Volume) {
    for view in volume.retention.deltas().into_iter().map(|delta| delta.last()) {
        for range in chunks(EXTENT_BLOCKS) {
            assert_eq!(volume.read(lane, view, 0, range).await, Ok(vec![u64::from(view.0) + 1; 32]));
        }
    }
}

/// Closes the lane with its journal tail past all changes.
async fn close(fixture: &Fixture, lane: SimLane) {
    lane.settle().await.expect("settle changes");
    lane.close().await.expect("close lane");
    fixture.kill(lane).await;
}

/// Allocates all free extents to another volume.
async fn fill_device(fixture: &Fixture, lane: &SimLane) {
    fixture.world().sleep(Duration::from_millis(10)).await;
    fixture.fill(lane, fixture.shard(lane).await).await;
}

#[test]
fn write_without_space_changes_nothing() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        for range in chunks(1008) {
            volume.write(&fixture, &lane, 1, range, 3).await.expect("fill the pack");
        }
        fill_device(&fixture, &lane).await;
        let refused = volume.write(&fixture, &lane, 0, blocks(0, 4), 4).await;
        assert!(
            matches!(refused, Err(LaneError::NoSpace { extent, .. }) if extent.index == ExtentIndex(0)),
            "{refused:?}"
        );
        assert!(matches!(
            volume.zero(&fixture, &lane, 0, blocks(0, 4)).await,
            Err(LaneError::NoSpace { .. })
        ));
        assert_head(&lane, &volume).await;
        volume.write(&fixture, &lane, 0, blocks(2, 4), 5).await.expect("overwrite without space");
    });
}

#[test]
fn updates_that_queue_behind_a_refusal_do_not_wait_again() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        for range in chunks(1008) {
            volume.write(&fixture, &lane, 1, range, 3).await.expect("fill the pack");
        }
        fill_device(&fixture, &lane).await;
        let refuse = async |count| {
            let start = fixture.world().now();
            let results =
                join_all((0..count).map(|block| volume.zero(&fixture, &lane, 0, blocks(block, 1)))).await;
            assert!(results.iter().all(|result| matches!(result, Err(LaneError::NoSpace { .. }))));
            fixture.world().now().since(start)
        };
        let one = refuse(1).await;
        let eight = refuse(8).await;
        assert!(eight < one * 3 / 2, "one refusal took {one:?}, and eight took {eight:?}");
    });
}

#[test]
fn snapshots_are_deleted_on_a_full_device_in_any_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
        run(async move |fixture: Fixture| {
            let (lane, mut volume) = interleaved_snapshots(&fixture).await;
            for layer in order {
                fill_device(&fixture, &lane).await;
                volume.retention.snapshots.remove(&Layer(layer));
                let reclaimed = volume.reclaim(&lane).await.expect("reclaim space");
                assert!(reclaimed.freed_extents >= 1 && !reclaimed.is_deferred, "{reclaimed:?}");
                assert_interleaved(&lane, &volume).await;
            }
            assert_eq!(lane.extent_count(lane.slot(volume.shard).expect("shard exists")), 1);
        });
    }
}

#[test]
fn draining_survives_repeated_power_loss() {
    for (settings, micros_max) in
        [(DeviceSettings::durable(DEVICE_BLOCKS), 600), (DeviceSettings::volatile(DEVICE_BLOCKS), 20_000)]
    {
        let count_interrupted_moves = async move |fixture: Fixture| {
            let (mut lane, mut volume) = interleaved_snapshots(&fixture).await;
            volume.retention.snapshots.remove(&Layer(1));
            volume.reclaim(&lane).await.expect("reclaim space");
            volume.retention.snapshots.remove(&Layer(2));
            let mut random = fixture.simulation.random();
            let mut duplicates = 0;
            let usage = |lane: &SimLane, volume: &Volume| {
                lane.pack_usage(lane.slot(volume.shard).expect("shard exists"))
            };
            while usage(&lane, &volume).packs > 2 {
                let reclaiming = lane;
                let reclaimed = volume.clone();
                fixture.world().spawn(async move { drop(reclaimed.reclaim(&reclaiming).await) });
                fixture.simulation.world().sleep(Duration::from_micros(random.below(micros_max))).await;
                fixture.lose_power();
                lane = fixture.layered_lane().await;
                assert_interleaved(&lane, &volume).await;
                if (1025..=1024 + 32).contains(&usage(&lane, &volume).used_cells) {
                    // An overwrite must hide the second copy that an interrupted move has left.
                    duplicates += 1;
                    volume.fill(&fixture, &lane, 0, 9).await;
                    close(&fixture, lane).await;
                    lane = fixture.layered_lane().await;
                    for range in chunks(EXTENT_BLOCKS) {
                        assert_eq!(volume.read(&lane, volume.head(), 0, range).await, Ok(vec![9; 32]));
                    }
                    volume.fill(&fixture, &lane, 0, 4).await;
                    lane.settle().await.expect("settle changes");
                }
            }
            duplicates
        };
        let interrupts =
            |seed| run_in(&Simulation::new(seed), settings.clone(), 1, count_interrupted_moves) > 0;
        assert!((1..=8).any(interrupts), "no move was interrupted");
    }
}

/// A cell is released only after its copy in the home has landed (SNAPSHOTS L9).
#[test]
fn folding_survives_a_power_loss() {
    for seed in 0..64 {
        run_in(
            &Simulation::new(seed),
            DeviceSettings::volatile(DEVICE_BLOCKS),
            1,
            async |fixture: Fixture| {
                let (lane, mut volume) = one_snapshot(&fixture).await;
                lane.settle().await.expect("settle changes");
                volume.retention.snapshots.clear();
                let reclaimed = volume.clone();
                fixture.world().spawn(async move { drop(reclaimed.reclaim(&lane).await) });
                let delay = Duration::from_micros(fixture.simulation.random().below(6000));
                fixture.simulation.world().sleep(delay).await;
                fixture.lose_power();
                assert_head(&fixture.layered_lane().await, &volume).await;
            },
        );
    }
}

#[test]
fn folding_is_deferred_without_space_for_the_home() {
    run(async |fixture: Fixture| {
        let (lane, mut volume) = one_snapshot(&fixture).await;
        volume.write(&fixture, &lane, 1, blocks(0, 1), 3).await.expect("write block");
        fill_device(&fixture, &lane).await;
        volume.retention.snapshots.clear();
        let reclaimed = volume.reclaim(&lane).await.expect("reclaim space");
        assert_eq!(reclaimed.moved_blocks, 4);
        assert!(reclaimed.is_deferred);
        assert_eq!(volume.read(&lane, volume.head(), 1, blocks(0, 2)).await, Ok(vec![3, 0]));
    });
}

#[test]
fn discard_frees_the_home_of_a_clone_without_exposing_its_source() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        let clone = volume.clone_at(Layer::BASE, 1);
        for index in 0..3 {
            clone.write(&fixture, &lane, index, blocks(0, 1), 3).await.expect("write block");
            clone.zero(&fixture, &lane, index, Blocks::ALL).await.expect("discard extent");
        }
        clone.reclaim(&lane).await.expect("reclaim space");
        assert_eq!(lane.extent_count(lane.slot(clone.shard).expect("shard exists")), 1, "one pack");
        assert_eq!(clone.read(&lane, clone.head(), 0, blocks(0, 8)).await, Ok(vec![0; 8]));
    });
}

#[test]
fn update_on_one_replica_is_undone_by_copying_the_delta() {
    run(async |fixture: Fixture| {
        let lanes = fixture.open_layered(LaneConfig::default()).await.expect("open lanes");
        let mut volume = Volume::new(0);
        let both = [&lanes[0], &lanes[1]];
        for (range, value) in [(blocks(0, 8), 1), (blocks(2, 4), 2)] {
            volume.snapshot();
            for lane in both {
                volume.write(&fixture, lane, 0, range, value).await.expect("write blocks");
            }
        }
        volume.write(&fixture, &lanes[1], 0, blocks(0, 4), 3).await.expect("write blocks");
        volume.zero(&fixture, &lanes[1], 0, blocks(5, 3)).await.expect("discard blocks");
        resync(&fixture, &volume, both, Version::ZERO).await.expect("undo the updates");
        assert_head(&lanes[1], &volume).await;
    });
}

#[test]
fn flattened_clone_outlives_its_source() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        let mut clone = volume.clone_at(Layer::BASE, 1);
        let snapshot = clone.snapshot();
        clone.write(&fixture, &lane, 0, blocks(2, 4), 2).await.expect("write blocks");
        let inherited = clone.read(&lane, snapshot, 0, blocks(0, 8)).await.expect("read blocks");
        let base = clone.delta(snapshot);
        let change = clone.change(&fixture, &lane, 0).await;
        write_values(&fixture, &lane, base, change, blocks(0, 8), &inherited)
            .await
            .expect("copy inherited blocks");
        clone.ancestors.clear();
        lane.delete_shard(volume.shard).await.expect("delete source");
        assert_head(&lane, &clone).await;
        assert_eq!(clone.read(&lane, snapshot, 0, blocks(0, 8)).await, Ok(vec![1; 8]));
    });
}

#[test]
fn missing_ancestor_is_an_error() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        let clone = volume.clone_at(Layer::BASE, 1);
        lane.shard(clone.shard).await.expect("add shard");
        lane.delete_shard(volume.shard).await.expect("delete shard");
        let read = clone.read(&lane, clone.head(), 0, blocks(0, 1)).await;
        assert_eq!(read, Err(LaneError::MissingShard { segment: volume.shard.segment }));
    });
}

#[test]
fn corrupt_inherited_block_is_reported_with_its_layer() {
    run(async |fixture: Fixture| {
        let (lane, mut volume) = one_snapshot(&fixture).await;
        volume.write(&fixture, &lane, 0, blocks(2, 1), 3).await.expect("overwrite a cell");
        let layer = volume.snapshot();
        lane.settle().await.expect("settle changes");
        fixture.kill(lane).await;
        fixture.device.corrupt(fixture.layout.extent_block(PACK, 0));
        let lane = fixture.layered_lane().await;
        let read = volume.read(&lane, volume.head(), 0, blocks(0, 8)).await;
        let extent = ExtentId { segment: volume.shard.segment, index: ExtentIndex(0) };
        assert_eq!(read, Err(LaneError::InheritedMismatch { extent, layer, blocks: vec![2] }));
    });
}

#[test]
fn bad_sector_under_a_redirected_block_does_not_fail_the_head() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        fixture.device.make_unreadable(fixture.layout.extent_block(HOME, 3));
        assert_head(&lane, &volume).await;
        assert!(matches!(volume.read(&lane, Layer::BASE, 0, blocks(0, 8)).await, Err(LaneError::Disk(_))));
    });
}

#[test]
fn lost_checksum_page_does_not_expose_older_data() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        let clone = volume.clone_at(Layer::BASE, 1);
        clone.write(&fixture, &lane, 0, blocks(2, 1), 3).await.expect("write block");
        close(&fixture, lane).await;
        for (extent, slot) in
            [PACK, PhysicalExtent(2)].into_iter().flat_map(|extent| Slot::BOTH.map(|slot| (extent, slot)))
        {
            fixture.lose(fixture.layout.checksum_page(extent, slot));
        }
        let lane = fixture.layered_lane().await;
        for volume in [volume, clone] {
            let read = volume.read(&lane, volume.head(), 0, blocks(2, 1)).await;
            assert!(matches!(read, Err(LaneError::Mismatch { .. })), "{read:?}");
        }
    });
}

#[test]
fn pack_map_survives_the_loss_of_one_copy() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        close(&fixture, lane).await;
        fixture.device.make_unreadable(PackMap::addresses(&fixture.layout, PACK, Slot::Even)[0]);
        let lane = fixture.layered_lane().await;
        assert_head(&lane, &volume).await;
        fixture.checkpoint(&lane).await;
        assert_eq!(lane.scrub_metadata(volume.shard).await, Ok(0), "the checkpoint rewrote the map");
        fixture.device.corrupt(PackMap::addresses(&fixture.layout, PACK, Slot::Odd)[1]);
        assert_eq!(lane.scrub_metadata(volume.shard).await, Ok(1));
        fixture.checkpoint(&lane).await;
        assert_eq!(lane.scrub_metadata(volume.shard).await, Ok(0));
    });
}

#[test]
fn lost_pack_map_never_exposes_older_versions() {
    run(async |fixture: Fixture| {
        let (lane, volume) = one_snapshot(&fixture).await;
        close(&fixture, lane).await;
        let errors = async || fixture.findings(Severity::Error).await.expect("check device").len();
        assert_eq!(errors().await, 0);
        fixture.device.corrupt(fixture.layout.extent_block(PACK, 1));
        assert_eq!(errors().await, 1, "the offline check verifies cells");
        for address in PackMap::addresses(&fixture.layout, PACK, Slot::Even) {
            fixture.device.overwrite(address, Content::ZERO);
        }
        assert_eq!(errors().await, 2);
        let lane = fixture.layered_lane().await;
        let shard = volume.shard;
        let block = blocks(0, 1);
        lane.limit_damaged_extents(shard, [ExtentIndex(0)]);
        lane.limit_damaged_layers(shard, Layer(1));
        let is_readable = async |layer| {
            let view = View { shard, delta: Delta::single(Layer(layer)), ancestors: &[] };
            lane.read_view(view, ExtentIndex(0), block, BufferSource::Spare).await.is_ok()
        };
        // The snapshot had no cells. The head must not inherit from it, because its own version may be lost.
        assert_eq!([is_readable(0).await, is_readable(1).await, is_readable(2).await], [true, false, false]);
        lane.mark_repaired(shard, Some(Delta::single(Layer(1))), ExtentIndex(0), Blocks::ALL)
            .await
            .expect("repair");
        assert!(is_readable(2).await && lane.damage().shards.is_empty());
    });
}

#[test]
fn read_that_overlaps_the_repair_of_an_ancestor_returns_the_repaired_data() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let source = Volume::new(0);
        let clone = source.clone_at(Layer::BASE, 1);
        source.write(&fixture, &lane, 0, blocks(0, 2), 1).await.expect("write blocks");
        clone.write(&fixture, &lane, 0, blocks(2, 1), 2).await.expect("write block");
        fixture.lose_table_page(lane).await;
        let lane = fixture.layered_lane().await;
        lane.limit_damaged_extents(source.shard, [ExtentIndex(0)]);
        // The clone's own extent was not in the page.
        lane.mark_repaired(clone.shard, Some(clone.delta(Layer::BASE)), ExtentIndex(0), Blocks::ALL)
            .await
            .expect("repair");
        let repair = async |block| {
            source.write(&fixture, &lane, 0, block, 1).await.expect("write block");
            lane.mark_repaired(source.shard, Some(source.delta(Layer::BASE)), ExtentIndex(0), block)
                .await
                .expect("repair");
        };
        // This allocates a new home, in which the second block looks unwritten.
        repair(blocks(0, 1)).await;
        let read = || clone.read(&lane, clone.head(), 0, blocks(1, 2));
        assert!(matches!(read().await, Err(LaneError::InheritedMismatch { .. })));
        let mut reading = pin!(read());
        assert!(poll_immediate(&mut reading).await.is_none(), "the clone's own block needs a device read");
        repair(blocks(1, 1)).await;
        assert_eq!(reading.await, Ok(vec![1, 2]));
    });
}
