//! The device I/O and the space that snapshots cost.

use std::collections::BTreeSet;

use ashlar_sim::disk::{DeviceSettings, Latency};
use ashlar_sim::executor::Simulation;
use ashlar_sim::random::Random;
use ashlar_store::lane::LaneConfig;
use ashlar_store::{EXTENT_BLOCKS, ExtentId, ExtentIndex, Layer, Version};

use super::replica::resync;
use super::volume::{SimLane, Volume, chunks};
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, extent, run, run_in};

/// Device requests and simulated time.
#[derive(Debug)]
struct Cost {
    reads: u64,
    writes: u64,
    time_ns: u64,
}

async fn measure(fixture: &Fixture, work: impl Future<Output = ()>) -> Cost {
    let now = || Cost {
        reads: fixture.reads(),
        writes: fixture.device.counts().values().map(|count| count.writes).sum(),
        time_ns: fixture.simulation.now_ns(),
    };
    let before = now();
    work.await;
    let after = now();
    Cost {
        reads: after.reads - before.reads,
        writes: after.writes - before.writes,
        time_ns: after.time_ns - before.time_ns,
    }
}

async fn commit(fixture: &Fixture, lane: &SimLane, volume: &Volume) {
    let change = volume.change(fixture, lane, 0).await;
    lane.mark_committed(change.shard, change.version);
}

#[test]
fn first_write_after_a_snapshot_costs_as_much_as_a_plain_write() {
    const WRITES: u32 = 1000;
    let simulation = Simulation::new(1);
    simulation.disable_latency_spikes();
    // The journal is large enough to need no checkpoint.
    let settings =
        DeviceSettings { write: Latency::micros(20, 0), ..DeviceSettings::durable(8 * DEVICE_BLOCKS) };
    run_in(&simulation, settings, 1, async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut volume = Volume::new(0);
        let shard = fixture.shard(&lane).await;
        let write_plain = async || {
            for block in 0..WRITES {
                fixture.write(&lane, shard, extent(0), blocks(block, 1), 1).await.expect("write block");
            }
        };
        volume.fill(&fixture, &lane, 0, 1).await;
        let plain = measure(&fixture, write_plain()).await;
        volume.snapshot();
        let write_first = async {
            for block in 0..WRITES {
                volume
                    .write(&fixture, &lane, 0, blocks(block * 7 % WRITES, 1), 2)
                    .await
                    .expect("write block");
            }
        };
        let first = measure(&fixture, write_first).await;
        println!("reads, writes and nanoseconds: plain {plain:?}, first {first:?}");
        assert_eq!(first.reads, 0);
        assert_eq!(first.writes, 2 * u64::from(WRITES), "the data and one journal block");
        assert_eq!(first.reads, plain.reads);
        assert_eq!(first.writes, plain.writes);
        assert!(first.time_ns * 100 <= plain.time_ns * 105, "both I/Os run in parallel");
    });
}

#[test]
fn reads_do_not_depend_on_the_number_of_snapshots() {
    for snapshots in [1, 256] {
        run(async move |fixture: Fixture| {
            let lane = fixture.layered_lane().await;
            let mut volume = Volume::new(0);
            volume.fill(&fixture, &lane, 0, 1).await;
            for block in 0..256 {
                if block < snapshots {
                    volume.snapshot();
                }
                volume.write(&fixture, &lane, 0, blocks(block * 3 + 40, 1), 2).await.expect("write block");
            }
            commit(&fixture, &lane, &volume).await;
            let read =
                async |view, range| drop(volume.read(&lane, view, 0, range).await.expect("read blocks"));
            for view in [Layer::BASE, volume.head()] {
                for block in 0..EXTENT_BLOCKS {
                    assert_eq!(measure(&fixture, read(view, blocks(block, 1))).await.reads, 1);
                }
            }
            assert_eq!(
                measure(&fixture, read(volume.head(), blocks(10, 32))).await.reads,
                2,
                "the home and one cell"
            );
        });
    }
}

/// The shard has its full size, but only the homes' first blocks are written. Redirection does not depend on the rest.
#[test]
fn snapshots_take_space_in_proportion_to_the_changes() {
    const EXTENTS: u32 = 256;
    const WRITES: u32 = EXTENTS * EXTENT_BLOCKS * 13 / 10_000;
    run_in(&Simulation::new(1), DeviceSettings::durable(4 * DEVICE_BLOCKS), 2, async |fixture: Fixture| {
        let lanes = fixture.open_layered(LaneConfig::default()).await.expect("open lanes");
        let lane = &lanes[0];
        let mut volume = Volume::new(0);
        let mut random = Random::new(1);
        for index in 0..EXTENTS {
            volume.write(&fixture, lane, index, blocks(0, 1), 1).await.expect("write block");
        }
        let full = lane.occupancy().extents;
        for _ in 0..24 {
            volume.snapshot();
            let mut written = BTreeSet::new();
            while written.len() < WRITES as usize {
                written
                    .insert((random.below(EXTENTS.into()) as u32, random.below(EXTENT_BLOCKS.into()) as u32));
            }
            for (index, block) in written {
                volume.write(&fixture, lane, index, blocks(block, 1), 2).await.expect("write block");
            }
            commit(&fixture, lane, &volume).await;
        }
        let used = (lane.occupancy().extents - full) * u64::from(EXTENT_BLOCKS);
        let changed = u64::from(24 * WRITES);
        println!("{used} blocks for {changed} changed blocks");
        assert!(used * 100 <= changed * 115);
        volume.retention.snapshots.clear();
        volume.reclaim(lane).await.expect("reclaim space");
        assert_eq!(lane.occupancy().extents, full);
    });
}

#[test]
fn clone_gets_homes_only_for_streams_and_for_extents_that_are_half_written() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut source = Volume::new(0);
        source.fill(&fixture, &lane, 0, 1).await;
        let layer = source.snapshot();
        let clone = source.clone_at(layer, 1);
        let slot = lane.shard(clone.shard).await.expect("add shard");
        let homes = || Vec::from_iter(lane.extents(slot).iter().map(|home| home.index.0));
        for index in 0..40 {
            clone.write(&fixture, &lane, index, blocks(index * 25, 1), 2).await.expect("write block");
        }
        assert_eq!(homes(), Vec::<u32>::new());
        assert_eq!(lane.extent_count(slot), 1);
        clone.write(&fixture, &lane, 40, blocks(0, 32), 3).await.expect("write blocks");
        for range in chunks(EXTENT_BLOCKS / 2) {
            clone.write(&fixture, &lane, 0, range, 4).await.expect("write blocks");
        }
        assert_eq!(homes(), [40]);
        commit(&fixture, &lane, &clone).await;
        clone.reclaim(&lane).await.expect("reclaim space");
        assert_eq!(homes(), [0, 40]);
        assert_eq!(lane.pack_usage(slot).used_cells, 39);
        let read = clone.read(&lane, clone.head(), 0, blocks(511, 2)).await.expect("read blocks");
        assert_eq!(read, [4, 1]);
    });
}

#[test]
fn usage_reads_no_checksums() {
    const EXTENTS: u32 = 16;
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut volume = Volume::new(0);
        for index in 0..EXTENTS {
            volume.write(&fixture, &lane, index, blocks(0, 1), 1).await.expect("write block");
        }
        volume.snapshot();
        volume.write(&fixture, &lane, 0, blocks(0, 2), 2).await.expect("write blocks");
        // Enough versions for the count to yield in between.
        for index in 1..=8 {
            volume.zero(&fixture, &lane, index, blocks(0, EXTENT_BLOCKS)).await.expect("discard extent");
        }
        commit(&fixture, &lane, &volume).await;
        fixture.checkpoint(&lane).await;
        fixture.kill(lane).await;
        let lane = fixture.layered_lane().await;
        let count = async {
            let usage = lane.view_usage(volume.shard, &volume.retention).await.expect("count usage");
            let usage = Vec::from_iter(usage.iter().map(|view| (view.exclusive, view.shared)));
            assert_eq!(usage, [(8 * 1024 + 2, 8 * 1024 - 2), (2, 8 * 1024 - 2)]);
        };
        assert_eq!(measure(&fixture, count).await.reads, 0);
        let home = ExtentId { segment: volume.shard.segment, index: ExtentIndex(EXTENTS - 1) };
        let load = async { drop(lane.checksums(home).await.expect("load checksums")) };
        assert_eq!(measure(&fixture, load).await.reads, 1, "the cache was cold");
    });
}

#[test]
fn rebuild_copies_each_shared_block_once() {
    run(async |fixture: Fixture| {
        let lanes = fixture.open_layered(LaneConfig::default()).await.expect("open lanes");
        let lane = &lanes[0];
        let mut volume = Volume::new(0);
        volume.fill(&fixture, lane, 0, 1).await;
        for block in 0..10 {
            volume.snapshot();
            volume.write(&fixture, lane, 0, blocks(block, 4), 2).await.expect("write blocks");
        }
        let clone = volume.clone_at(Layer(5), 1);
        clone.write(&fixture, lane, 0, blocks(100, 3), 3).await.expect("write blocks");
        for (volume, live) in [(&volume, 1024 + 40), (&clone, 3)] {
            assert_eq!(
                resync(&fixture, volume, [lane, &lanes[1]], Version::ZERO).await.expect("rebuild"),
                live
            );
        }
        assert_eq!(lanes[1].occupancy().extents, lane.occupancy().extents);
    });
}
