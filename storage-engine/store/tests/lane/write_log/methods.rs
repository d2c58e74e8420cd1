//! The choice between fresh, record-first and logged writes, and what each costs.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use ashlar_io::{VolumeId, World};
use ashlar_store::{EXTENT_BLOCKS, ExtentId, SegmentId, ShardId, ShardIndex};
use futures_util::future::{join, join_all, poll_immediate};
use uuid::Uuid;

use super::setup::{Crcs, Drive, OLD, Part, Setup, run, run_all};
use crate::lane::blocks;
use crate::lane::fixture::extent;

/// Numbers of writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Methods {
    fresh: u64,
    record_first: u64,
    logged: u64,
}

const NONE: Methods = Methods { fresh: 0, record_first: 0, logged: 0 };
const FRESH: Methods = Methods { fresh: 1, ..NONE };
const RECORD_FIRST: Methods = Methods { record_first: 1, ..NONE };
const LOGGED: Methods = Methods { logged: 1, ..NONE };

async fn methods(setup: &Setup, work: impl Future) -> Methods {
    let before = setup.lane.counters();
    work.await;
    let after = setup.lane.counters();
    Methods {
        fresh: after.fresh_writes - before.fresh_writes,
        record_first: after.record_first_writes - before.record_first_writes,
        logged: after.logged_writes - before.logged_writes,
    }
}

#[test]
fn first_write_is_fresh_and_its_overwrite_is_logged() {
    run_all(async |setup: Setup| {
        let write = async |range| setup.write_to(extent(1), range, 2).await.expect("write blocks");
        assert_eq!(methods(&setup, write(blocks(0, 1))).await, FRESH);
        assert_eq!(methods(&setup, write(blocks(1, 4))).await, FRESH);
        assert_eq!(methods(&setup, write(blocks(0, 1))).await, LOGGED);
        assert_eq!(methods(&setup, write(blocks(4, 2))).await, LOGGED, "one of the blocks has data");
    });
}

#[test]
fn deep_queue_is_record_first_beyond_the_limit_of_the_drive() {
    for (drive, limit) in [(Drive::Protected, 2), (Drive::Consumer, 256)] {
        run(drive, Crcs::Distinct, async move |setup: Setup| {
            let shallow = methods(&setup, setup.write_concurrently(blocks(0, limit), 2)).await;
            assert_eq!(shallow, Methods { logged: limit.into(), ..NONE });
            setup.wait_until_idle().await;
            let deep = methods(&setup, setup.write_concurrently(blocks(0, limit + 100), 3)).await;
            assert_eq!(deep, Methods { fresh: 0, record_first: 100, logged: limit.into() });
        });
    }
}

#[test]
fn lone_writer_is_logged_beside_a_deep_queue_of_another_volume() {
    for drive in [Drive::Protected, Drive::Consumer] {
        run(drive, Crcs::Distinct, async move |setup: Setup| {
            let segment = SegmentId { volume: VolumeId(Uuid::from_u128(6)), ..extent(0).segment };
            let shard =
                setup.lane.shard(ShardId { segment, index: ShardIndex::FIRST }).await.expect("add shard");
            let write = async |value| {
                let id = ExtentId { segment, ..extent(0) };
                setup.fixture.write(&setup.lane, shard, id, blocks(0, 1), value).await.expect("write block");
            };
            write(1).await;
            setup.wait_until_idle().await;
            let mut burst = pin!(setup.write_concurrently(blocks(0, 600), 2));
            let before = setup.lane.counters().record_first_writes;
            while setup.lane.counters().record_first_writes < before + 300 {
                assert_eq!(poll_immediate(burst.as_mut()).await, None);
            }
            let mut lone = pin!(write(2));
            assert_eq!(methods(&setup, poll_immediate(lone.as_mut())).await, LOGGED);
            join(burst, lone).await;
        });
    }
}

/// A database page or a commit record often has several blocks.
#[test]
fn single_write_of_eight_blocks_is_logged() {
    run_all(async |setup: Setup| {
        assert_eq!(methods(&setup, setup.write(blocks(0, 8), 2)).await, LOGGED);
    });
}

#[test]
fn large_write_to_a_protected_drive_is_written_once() {
    run(Drive::Protected, Crcs::Distinct, async |setup: Setup| {
        assert_eq!(methods(&setup, setup.write(blocks(0, 32), 2)).await, RECORD_FIRST);
        assert!(setup.take_writes().iter().all(|write| write.part != Part::Copy));
    });
}

#[test]
fn drive_that_tears_logs_every_overwrite() {
    run(Drive::Tearing, Crcs::Distinct, async |setup: Setup| {
        let used = methods(&setup, setup.write_concurrently(blocks(0, 600), 2)).await;
        assert_eq!(used, Methods { logged: 600, ..NONE });
    });
}

/// Otherwise the write-back of the older version could land on top of it.
#[test]
fn write_over_a_waiting_block_is_logged_in_a_deep_queue() {
    run(Drive::Consumer, Crcs::Equal, async |setup: Setup| {
        setup.write(blocks(0, 1), 2).await;
        let burst = setup.write_concurrently(blocks(100, 300), 3);
        let used = methods(&setup, join(burst, setup.write(blocks(0, 2), 3))).await;
        assert_eq!(used, Methods { fresh: 0, record_first: 300 - 256, logged: 256 + 1 });
        setup.wait_until_idle().await;
        assert_eq!(setup.in_place(0), 3);
    });
}

#[test]
fn zeroed_block_is_fresh_only_after_a_flush() {
    run(Drive::Consumer, Crcs::Distinct, async |setup: Setup| {
        setup.fixture.zero(&setup.lane, setup.shard, extent(0), blocks(0, 2)).await.expect("zero blocks");
        assert_eq!(methods(&setup, setup.write(blocks(0, 1), 2)).await, LOGGED);
        setup.lane.flush().await.expect("flush lane");
        assert_eq!(methods(&setup, setup.write(blocks(1, 1), 2)).await, FRESH);
    });
}

#[test]
fn logged_write_needs_no_flush_and_is_not_written_back_before_one() {
    run(Drive::Consumer, Crcs::Distinct, async |setup: Setup| {
        let flushes = setup.fixture.device.flushes();
        setup.write(blocks(0, 1), 2).await;
        setup.fixture.world().sleep(Duration::from_millis(10)).await;
        assert_eq!(setup.fixture.device.flushes(), flushes);
        assert_eq!(setup.in_place(0), OLD);
        setup.lane.flush().await.expect("flush lane");
        setup.fixture.world().sleep(Duration::from_millis(10)).await;
        assert_eq!(setup.in_place(0), 2);
        assert_eq!(setup.fixture.device.flushes(), flushes + 1, "write-back has no flush of its own");
    });
}

#[test]
fn hot_block_is_written_back_about_once_per_flush() {
    run(Drive::Consumer, Crcs::Equal, async |setup: Setup| {
        let before = setup.fixture.device.flushes();
        for round in 0..2000 {
            let version = setup.write(blocks(0, 1), 2 + (round % 200) as u8).await;
            setup.lane.mark_committed(setup.shard, version);
        }
        let flushes = setup.fixture.device.flushes() - before;
        let in_place = setup.take_writes().iter().filter(|write| write.part == Part::InPlace).count() as u64;
        // Most are those of checkpoints, because the journal is small.
        assert!(flushes <= 2000 / 20, "{flushes} flushes");
        assert!((1..=flushes).contains(&in_place), "{in_place} writes in place for {flushes} flushes");
        setup.wait_until_idle().await;
        assert_eq!(setup.in_place(0), 201);
    });
}

#[test]
fn slow_device_neither_exceeds_the_memory_bound_nor_stalls() {
    const WRITERS: u32 = 16;
    const WRITE_TIME: Duration = Duration::from_millis(2);
    for drive in Drive::ALL {
        run(drive, Crcs::Distinct, async move |setup: Setup| {
            let simulation = &setup.fixture.simulation;
            let most_blocks = Cell::new(0);
            let longest = Cell::new(Duration::ZERO);
            setup.fixture.device.set_slowdown(Duration::ZERO, WRITE_TIME);
            // Together, the writers fill the log several times.
            let writer = async |number: u32| {
                for value in 2..40 {
                    let start_ns = simulation.now_ns();
                    let first = number * (EXTENT_BLOCKS / WRITERS) + u32::from(value % 4) * 16;
                    let version = setup.write(blocks(first, 16), value).await;
                    setup.lane.mark_committed(setup.shard, version);
                    longest.update(|time| time.max(Duration::from_nanos(simulation.now_ns() - start_ns)));
                    most_blocks.update(|count| count.max(setup.lane.counters().log_blocks));
                }
            };
            join_all((0..WRITERS).map(writer)).await;
            assert!(most_blocks.get() <= 1024, "{drive:?}: {} blocks waited", most_blocks.get());
            // A write that depended on the periodic task would take up to 500 ms.
            assert!(longest.get() < 50 * WRITE_TIME, "{drive:?}: a write took {:?}", longest.get());
        });
    }
}

/// Returns the blocks in the log after any write-back that has started, but long before the lane's next tick.
async fn waiting_blocks(setup: &Setup) -> u64 {
    setup.fixture.world().sleep(Duration::from_millis(20)).await;
    setup.lane.counters().log_blocks
}

#[test]
fn protected_drive_writes_back_eight_blocks_together() {
    run(Drive::Protected, Crcs::Distinct, async |setup| {
        for block in 0..7 {
            setup.write(blocks(block, 1), 2).await;
        }
        assert_eq!(waiting_blocks(&setup).await, 7);
        setup.write(blocks(7, 1), 2).await;
        assert_eq!(waiting_blocks(&setup).await, 0);
        setup.write(blocks(8, 1), 2).await;
        setup.fixture.world().sleep(Duration::from_millis(600)).await;
        assert_eq!(setup.in_place(8), 2, "the tick writes back a single block");
    });
}

/// Otherwise one waiting block would keep all the writes of a following burst in doubt.
#[test]
fn write_that_bypasses_the_log_starts_write_back() {
    run(Drive::Protected, Crcs::Distinct, async |setup| {
        setup.write(blocks(0, 1), 2).await;
        assert_eq!(waiting_blocks(&setup).await, 1);
        setup.write(blocks(32, 32), 2).await;
        assert_eq!(waiting_blocks(&setup).await, 0);
    });
}
