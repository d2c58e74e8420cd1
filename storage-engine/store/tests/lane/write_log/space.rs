//! The write log takes no capacity from a drive that can do without it.

use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::Simulation;
use ashlar_store::lane::{LOG_EXTENTS, LaneConfig, LaneError, ReadData};
use futures_util::future::join;

use super::setup::{Crcs, Drive, OLD, Setup, run};
use crate::lane::blocks;
use crate::lane::fixture::{Fixture, extent, run_in, run_sparse};

/// Long enough for a lane to empty its log, and to try again to get one.
const IDLE: Duration = Duration::from_secs(2);

#[test]
fn log_is_given_back_when_the_device_fills_and_taken_again_later() {
    for drive in [Drive::Protected, Drive::Consumer] {
        run(drive, Crcs::Equal, async |mut setup: Setup| {
            let Setup { fixture, lane, shard, .. } = setup.clone();
            let capacity = fixture.layout.extents();
            assert_eq!(lane.space().free, u64::from(capacity) - 1);
            for index in 1..capacity {
                // Each allocation finds a block that waits for write-back.
                setup.write(blocks(0, 1), index as u8).await;
                setup.write_to(extent(index), blocks(0, 1), 9).await.expect("write to new extent");
                setup.commit().await;
            }
            assert_eq!(lane.space().free, 0);
            assert_eq!(setup.read(0).await, Ok((capacity - 1) as u8));

            let before = lane.counters();
            for _ in 0..2 {
                setup.write(blocks(1, 1), 2).await;
                setup.wait_until_idle().await;
            }
            assert_eq!(lane.counters().record_first_writes, before.record_first_writes + 2);

            fixture.free(&lane, shard, extent(1)).await.expect("free extent");
            for _ in 0..2 {
                setup.wait_until_idle().await;
                setup.write(blocks(1, 1), 3).await;
            }
            assert_eq!(lane.counters().logged_writes, before.logged_writes + 1);
            setup.commit().await;
            fixture.lose_power();
            setup.reopen().await;
            assert_eq!(setup.read_from(extent(0), blocks(1, 2)).await, Ok(vec![3, OLD]));
            for index in 2..capacity {
                assert_eq!(setup.read_from(extent(index), blocks(0, 1)).await, Ok(vec![9]));
            }
        });
    }
}

#[test]
fn log_of_a_busy_lane_is_given_to_another_lane() {
    run_in(&Simulation::new(1), Drive::Consumer.settings(), 2, async |fixture: Fixture| {
        let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
        let shards = [fixture.shard(&lanes[0]).await, fixture.shard(&lanes[1]).await];
        let overwrite = async || {
            let written = fixture.write(&lanes[0], shards[0], extent(0), blocks(0, 1), 1).await;
            lanes[0].flush().await.expect("flush lane");
            lanes[0].mark_committed(shards[0], written.expect("write block"));
        };
        while lanes[0].counters().logged_writes == 0 {
            overwrite().await;
        }
        let capacity = fixture.layout.extents() - 1;
        let keep_busy = async {
            while lanes[1].extent_count(shards[1]) < capacity.into() {
                overwrite().await;
            }
        };
        let fill = async {
            for index in 0..capacity {
                let written = fixture.write(&lanes[1], shards[1], extent(index), blocks(0, 1), 2).await;
                lanes[1].mark_committed(shards[1], written.expect("write to new extent"));
            }
        };
        join(keep_busy, fill).await;
        let read = lanes[0].read(extent(0), blocks(0, 1)).await;
        assert!(matches!(read, Ok(ReadData::Buffer(data)) if data[0] == 1));
    });
}

#[test]
fn lane_that_has_stopped_waiting_for_a_slab_does_not_keep_others_from_logging() {
    run_in(&Simulation::new(1), Drive::Protected.settings(), 2, async |fixture: Fixture| {
        let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
        let shards = [fixture.shard(&lanes[0]).await, fixture.shard(&lanes[1]).await];
        for index in 0..4 {
            fixture.write(&lanes[0], shards[0], extent(index), blocks(0, 1), 1).await.expect("write block");
        }
        fixture.fill(&lanes[1], shards[1]).await;
        // The write waits for a slab, but then gets an extent of its own lane.
        let waiting = fixture.write(&lanes[1], shards[1], extent(1000), blocks(0, 1), 1);
        let (written, freed) = join(waiting, fixture.free(&lanes[1], shards[1], extent(0))).await;
        written.and(freed).expect("write and free");
        for index in 1..4 {
            fixture.free(&lanes[0], shards[0], extent(index)).await.expect("free extent");
        }
        for _ in 0..2 {
            fixture.world().sleep(IDLE).await;
            fixture.write(&lanes[0], shards[0], extent(0), blocks(0, 1), 2).await.expect("write block");
        }
        assert_eq!(lanes[0].counters().logged_writes, 1);
    });
}

#[test]
fn full_sparse_device_overwrites_without_a_log() {
    run_sparse(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let overwrite_twice = async || {
            for _ in 0..2 {
                fixture.world().sleep(IDLE).await;
                fixture.write(&lane, shard, extent(0), blocks(0, 1), 2).await.expect("overwrite block");
            }
        };
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 1).await.expect("write block");
        let free = lane.space().free;
        fixture.device.set_full(true);
        overwrite_twice().await;
        assert_eq!(lane.counters().record_first_writes, 2);
        assert_eq!(lane.space().free, free);
        fixture.device.set_full(false);
        overwrite_twice().await;
        assert_eq!(lane.counters().logged_writes, 1);
    });
}

#[test]
fn drive_that_tears_keeps_its_log_when_it_is_full() {
    run(Drive::Tearing, Crcs::Distinct, async |mut setup: Setup| {
        setup.fixture.lose_power();
        setup.lane =
            setup.fixture.open_with(LaneConfig { non_atomic_writes: true, ..LaneConfig::default() }).await;
        setup.fixture.fill(&setup.lane, setup.shard).await;
        let extents = setup.lane.extent_count(setup.shard);
        assert_eq!(extents, u64::from(setup.fixture.layout.extents()) - LOG_EXTENTS as u64);
        let refused = setup.write_to(extent(1000), blocks(0, 1), 2).await;
        assert!(matches!(refused, Err(LaneError::NoSpace { .. })), "{refused:?}");
        let logged = setup.lane.counters().logged_writes;
        setup.write(blocks(0, 1), 2).await;
        assert_eq!(setup.lane.counters().logged_writes, logged + 1);
    });
}

#[test]
fn drive_that_tears_refuses_overwrites_until_it_has_room_for_a_log() {
    crate::lane::fixture::run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.fill(&lane, shard).await;
        fixture.kill(lane).await;
        let lane = fixture.open_with(LaneConfig { non_atomic_writes: true, ..LaneConfig::default() }).await;
        let refused = fixture.write(&lane, shard, extent(0), blocks(0, 1), 2).await;
        assert!(matches!(refused, Err(LaneError::NoSpace { .. })), "{refused:?}");
        assert!(
            matches!(lane.read(extent(0), blocks(0, 1)).await, Ok(ReadData::Buffer(data)) if data[0] == 1)
        );

        // One extent is enough, even for writes that do not divide it evenly.
        fixture.free(&lane, shard, extent(1)).await.expect("free extent");
        fixture.sleep_until(|| lane.space().free > 0).await;
        for _ in 0..100 {
            let written = fixture.write(&lane, shard, extent(0), blocks(0, 31), 2).await;
            lane.mark_committed(shard, written.expect("overwrite blocks"));
        }
        assert_eq!(lane.counters().logged_writes, 100);
    });
}
