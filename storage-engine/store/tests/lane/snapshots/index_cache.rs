//! The memory of the index, and its loading and eviction (SNAPSHOTS L15).

use ashlar_sim::disk::{Content, DeviceSettings};
use ashlar_sim::executor::Simulation;
use ashlar_sim::random::Random;
use ashlar_store::format::pack::PACK_CELLS;
use ashlar_store::format::{PackMap, PhysicalExtent, Slot};
use ashlar_store::lane::{LaneConfig, LaneError};
use ashlar_store::{EXTENT_BLOCKS, Layer};
use futures_util::future::join_all;

use super::volume::{SimLane, Volume};
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, run, run_in};

/// The extents of a shard that [`scatter`] writes to, and the number of its writes.
const EXTENTS: u32 = 4;
const WRITES: u32 = 256;

async fn commit(fixture: &Fixture, lane: &SimLane, volume: &Volume) {
    let change = volume.change(fixture, lane, 0).await;
    lane.mark_committed(change.shard, change.version);
}

/// Returns the extent and block of a scattered write.
fn address(write: u32) -> (u32, u32) {
    (write % EXTENTS, write * 37 % EXTENT_BLOCKS)
}

/// Creates a volume with an empty snapshot, and writes its number plus one to scattered blocks.
async fn scatter(fixture: &Fixture, lane: &SimLane, number: usize) -> Volume {
    let mut volume = Volume::new(number);
    volume.snapshot();
    for (index, block) in (0..WRITES).map(address) {
        volume.write(fixture, lane, index, blocks(block, 1), number as u64 + 1).await.expect("write block");
    }
    commit(fixture, lane, &volume).await;
    volume
}

/// Restarts a lane whose maps are all on the device.
async fn reopen(fixture: &Fixture, lane: SimLane) -> SimLane {
    lane.close().await.expect("close lane");
    fixture.kill(lane).await;
    fixture.layered_lane().await
}

#[test]
fn sequential_writes_take_less_than_half_a_gib_of_memory_per_tib() {
    const FILLED: u32 = 8;
    for request in [1, 32] {
        run(async move |fixture: Fixture| {
            let lane = fixture.layered_lane().await;
            let mut volume = Volume::new(0);
            volume.snapshot();
            for index in 0..FILLED {
                for first in (0..EXTENT_BLOCKS).step_by(request as usize) {
                    volume
                        .write(&fixture, &lane, index, blocks(first, request), 1)
                        .await
                        .expect("write blocks");
                }
                commit(&fixture, &lane, &volume).await;
            }
            let per_tib = lane.index_usage().cached_bytes * (1 << 18) / u64::from(FILLED);
            println!("{} MiB per TiB for requests of {request} blocks", per_tib >> 20);
            assert!(per_tib <= 512 << 20);
        });
    }
}

#[test]
fn limit_holds_under_random_io_over_four_times_as_much() {
    run_in(&Simulation::new(1), DeviceSettings::durable(DEVICE_BLOCKS), 1, async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut volumes = Vec::new();
        for number in 0..32 {
            volumes.push(scatter(&fixture, &lane, number).await);
        }
        let usage = lane.index_usage();
        let lane = reopen(&fixture, lane).await;
        assert!(usage.full_bytes.abs_diff(usage.cached_bytes) < usage.cached_bytes / 3, "{usage:?}");
        let limit = usage.cached_bytes / 4;
        lane.set_index_bytes(limit as usize);
        let host = async |seed| {
            let mut random = Random::new(seed);
            for _ in 0..200 {
                // Each host has its own blocks.
                let number = random.below(32) as usize;
                let write = random.below(32) * 8 + seed;
                let volume = &volumes[number];
                let (index, block) = address(write as u32);
                let range = blocks(block, 1);
                let value = number as u64 + 1;
                assert_eq!(volume.read(&lane, volume.head(), index, range).await, Ok(vec![value]));
                if random.one_in(8) {
                    let range = blocks((block + 1) % EXTENT_BLOCKS, 1);
                    volume.write(&fixture, &lane, index, range, value).await.expect("write block");
                }
                assert!(lane.index_usage().cached_bytes <= limit, "{:?} of {limit}", lane.index_usage());
            }
        };
        join_all((0..8).map(host)).await;
        assert!(lane.index_usage().loads > 150, "most of the 200 writes load their shard");
    });
}

#[test]
fn limit_holds_under_a_deep_write_queue() {
    const SHARDS: u64 = 16;
    run_in(&Simulation::new(1), DeviceSettings::durable(DEVICE_BLOCKS), 1, async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut volumes = Vec::new();
        for number in 0..SHARDS as usize {
            volumes.push(scatter(&fixture, &lane, number).await);
        }
        let shard_bytes = lane.index_usage().cached_bytes / SHARDS;
        let lane = reopen(&fixture, lane).await;
        let limit = shard_bytes * SHARDS / 4;
        lane.set_index_bytes(limit as usize);
        let host = async |write: u32| {
            let mut random = Random::new(write.into());
            let (index, block) = address(write);
            for _ in 0..8 {
                let volume = random.pick(&volumes);
                volume.write(&fixture, &lane, index, blocks(block, 1), 9).await.expect("write block");
                let usage = lane.index_usage();
                assert!(usage.cached_bytes <= limit, "{usage:?} of {limit}");
            }
        };
        join_all((0..128).map(host)).await;
    });
}

#[test]
fn open_listings_and_repeated_reclamation_load_nothing() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let volume = scatter(&fixture, &lane, 0).await;
        let full_bytes = lane.index_usage().full_bytes;
        let lane = reopen(&fixture, lane).await;
        let listed = |last| lane.view_extents(volume.shard, Layer(last)).expect("list extents").len();
        assert_eq!([listed(0), listed(1)], [0, EXTENTS as usize]);
        let footprint = || {
            let found = lane.footprint(volume.shard, Some(volume.delta(volume.head())));
            found.map(|found| (found.cells as u32, found.held_blocks as u32))
        };
        assert_eq!(footprint(), Ok((PACK_CELLS, EXTENT_BLOCKS)), "an unread pack counts as full");
        assert_eq!(lane.index_usage().full_bytes, full_bytes);
        assert_eq!(lane.index_usage().cached_bytes, 0);
        assert_eq!(lane.index_usage().loads, 0);
        lane.set_index_bytes(0);
        for _ in 0..2 {
            volume.reclaim(&lane).await.expect("reclaim space");
            fixture.sleep_until(|| lane.index_usage().cached_bytes == 0).await;
            assert_eq!(lane.index_usage().loads, 1);
            assert_eq!(footprint(), Ok((WRITES, EXTENT_BLOCKS - WRITES)));
        }
    });
}

#[test]
fn lane_opens_without_reading_maps_and_lists_all_extents() {
    run(async |fixture: Fixture| {
        let mut lane = fixture.layered_lane().await;
        let volume = scatter(&fixture, &lane, 0).await;
        fixture.checkpoint(&lane).await;
        volume.write(&fixture, &lane, 9, blocks(0, 1), 1).await.expect("write block");
        commit(&fixture, &lane, &volume).await;
        // Recovery would read the map if the last journal block had the write.
        lane.settle().await.expect("settle changes");
        lane = reopen(&fixture, lane).await;
        for address in Slot::BOTH
            .into_iter()
            .flat_map(|slot| PackMap::addresses(&fixture.layout, PhysicalExtent(0), slot))
        {
            fixture.device.overwrite(address, Content::ZERO);
        }
        lane = reopen(&fixture, lane).await;
        assert!(lane.damage().shards.is_empty(), "no map was read");
        let listed = lane.view_extents(volume.shard, volume.head()).expect("list extents");
        assert_eq!(Vec::from_iter(listed.iter().map(|extent| extent.index.0)), [0, 1, 2, 3, 9]);
        let read = volume.read(&lane, volume.head(), 9, blocks(0, 1)).await;
        assert!(matches!(read, Err(LaneError::Mismatch { .. })), "{read:?}");
    });
}

#[test]
fn map_that_is_lost_while_evicted_never_exposes_older_versions() {
    run(async |fixture: Fixture| {
        let config = LaneConfig { index_bytes: 0, ..LaneConfig::default() };
        let lane = fixture.open_layered(config).await.expect("open lanes").remove(0);
        let mut volume = Volume::new(0);
        for index in [0, 1] {
            volume.write(&fixture, &lane, index, blocks(0, 1), 1).await.expect("write block");
        }
        volume.snapshot();
        volume.write(&fixture, &lane, 0, blocks(0, 1), 2).await.expect("write block");
        commit(&fixture, &lane, &volume).await;
        fixture.sleep_until(|| lane.index_usage().cached_bytes == 0).await;
        for address in PackMap::addresses(&fixture.layout, PhysicalExtent(2), Slot::Even) {
            fixture.device.overwrite(address, Content::ZERO);
        }
        let read = async |lane: &SimLane, index| volume.read(lane, volume.head(), index, blocks(0, 1)).await;
        assert!(matches!(read(&lane, 0).await, Err(LaneError::Mismatch { .. })));
        assert_eq!(read(&lane, 1).await, Ok(vec![1]), "this extent had no cells");
        assert_eq!(volume.read(&lane, Layer::BASE, 0, blocks(0, 1)).await, Ok(vec![1]), "nor had this layer");
        assert_eq!(volume.reclaim(&lane).await.expect("reclaim space").corrupt_blocks, 1, "a scrub is due");
        let lane = reopen(&fixture, lane).await;
        assert!(matches!(read(&lane, 0).await, Err(LaneError::Mismatch { .. })));
    });
}
