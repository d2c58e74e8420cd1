//! Tests for the I/O cost of metadata (PROTOCOL S10).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::{SimWorld, Simulation};
use ashlar_store::lane::{Lane, LaneConfig, ReadData};

use crate::lane::blocks;
use crate::lane::fixture::{Fixture, extent, run, run_in};

/// More extents than the smallest cache has pages for.
const EXTENTS: u32 = 64;

/// Returns a lane in which extent 0 is allocated but its checksum page is not cached.
async fn cold_lane(fixture: &Fixture) -> Lane<SimWorld> {
    let config = LaneConfig { cache_pages: 1, ..LaneConfig::default() };
    let lane = fixture.open_with(config).await;
    let shard = fixture.shard(&lane).await;
    for index in 0..EXTENTS {
        fixture.write(&lane, shard, extent(index), blocks(0, 8), 7).await.expect("write to new extent");
    }
    lane.close().await.expect("close lane");
    fixture.kill(lane).await;
    let lane = fixture.open_with(config).await;
    for index in 1..EXTENTS {
        lane.read(extent(index), blocks(0, 8)).await.expect("read blocks");
    }
    lane
}

#[test]
fn overwrite_does_not_read_checksum_page() {
    run(async |fixture: Fixture| {
        let lane = cold_lane(&fixture).await;
        let shard = fixture.shard(&lane).await;
        let before = fixture.reads();
        fixture.write(&lane, shard, extent(0), blocks(2, 1), 8).await.expect("overwrite block");
        assert_eq!(fixture.reads(), before);
    });
}

#[test]
fn cold_read_fetches_page_and_data_in_parallel() {
    run(async |fixture: Fixture| {
        let lane = cold_lane(&fixture).await;
        let done = Rc::new(Cell::new(false));
        let task = lane.clone();
        let ended = Rc::clone(&done);
        fixture.world().spawn(async move {
            task.read(extent(0), blocks(0, 8)).await.expect("read blocks");
            ended.set(true);
        });
        let mut max_in_flight = 0;
        while !done.get() {
            fixture.world().sleep(Duration::from_micros(1)).await;
            max_in_flight = max_in_flight.max(fixture.device.in_flight());
        }
        assert_eq!(max_in_flight, 2, "concurrent reads of checksum page and data");
    });
}

#[test]
fn cache_limit_changes_at_run_time_without_losing_checksums() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        for index in 0..EXTENTS {
            fixture.write(&lane, shard, extent(index), blocks(0, 1), 7).await.expect("write to new extent");
        }
        lane.set_cache_pages(8);
        fixture.world().sleep(Duration::from_secs(1)).await;
        assert_eq!(lane.counters().cached_pages, 8);
        lane.set_cache_pages(32);
        for index in 0..EXTENTS {
            let read = lane.read(extent(index), blocks(0, 2)).await;
            assert!(matches!(read, Ok(ReadData::Buffer(data)) if data[0] == 7));
        }
        assert_eq!(lane.counters().cached_pages, 32);
    });
}

#[test]
fn checkpoints_realign_checksum_pages_so_that_they_share_an_io() {
    // A 32 GiB device has 32 extents per slab.
    run_in(&Simulation::new(1), DeviceSettings::durable(1 << 23), 16, async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let checkpoint_cost = async |step| {
            let before = lane.counters().metadata_writes;
            for index in (0..32).step_by(step) {
                fixture.write(&lane, shard, extent(index), blocks(0, 1), 7).await.expect("write block");
            }
            lane.request_checkpoint();
            fixture.world().sleep(Duration::from_secs(1)).await;
            lane.counters().metadata_writes - before
        };
        // These also acquire the slabs for the data and the write log.
        for _ in 0..2 {
            checkpoint_cost(1).await;
        }
        let aligned = checkpoint_cost(1).await;
        checkpoint_cost(2).await;
        assert!(checkpoint_cost(1).await > 32);
        assert_eq!(checkpoint_cost(1).await, aligned);
    });
}
