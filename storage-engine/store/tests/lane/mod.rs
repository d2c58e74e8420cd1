//! Lane tests on a simulated disk: normal operation, faults and crash recovery.

mod copies;
mod damage;
mod fixture;
mod flush;
mod metadata_cost;
mod recovery;
mod snapshots;
mod transfer;
mod write_log;

use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, SegmentIndex, VolumeId, World};
use ashlar_store::format::{Slab, Slot};
use ashlar_store::lane::{LaneConfig, LaneError, ReadData, TailKind, Verdict};
use ashlar_store::{Blocks, Checksum, Checksummer, SegmentId, ShardId, ShardIndex, Version};
use fixture::{Fixture, extent, filled, run, run_sparse};
use futures_util::future::{Either, join_all, select};
use uuid::Uuid;

fn blocks(first: u32, count: u32) -> Blocks {
    Blocks::new(first, count).expect("valid block range")
}

#[test]
fn reads_return_written_data_and_zeroes_elsewhere() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(3, 2), 7).await.expect("write blocks");
        let ReadData::Buffer(buffer) = lane.read(extent(0), blocks(2, 4)).await.expect("read blocks") else {
            panic!("expected data, got zeroes");
        };
        assert!(buffer[..BLOCK_BYTES].iter().all(|byte| *byte == 0));
        assert_eq!(&buffer[BLOCK_BYTES..3 * BLOCK_BYTES], &filled(2, 7)[..]);
        assert!(buffer[3 * BLOCK_BYTES..].iter().all(|byte| *byte == 0));
        assert!(matches!(lane.read(extent(1), blocks(0, 8)).await, Ok(ReadData::Zeroes)));
    });
}

#[test]
fn acknowledged_writes_survive_crash() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        for round in 0..200u32 {
            let range = blocks(round * 5 % 1000, 1 + round % 3);
            fixture.write(&lane, shard, extent(round % 3), range, round as u8).await.expect("write blocks");
        }
        fixture.kill(lane).await;
        let lane = fixture.open().await;
        for round in 190..200u32 {
            let range = blocks(round * 5 % 1000, 1 + round % 3);
            let read = lane.read(extent(round % 3), range).await.expect("read blocks");
            let ReadData::Buffer(buffer) = read else { panic!("expected data, got zeroes") };
            assert_eq!(&buffer[..], &filled(range.count(), round as u8)[..]);
        }
        let report = &lane.reports()[0];
        assert_eq!(report.committed, Version::ZERO);
        assert_eq!(report.tail.len(), 200, "nothing was committed: everything is reported");
        assert!(matches!(
            &report.tail[199].kind,
            TailKind::Write { checksums, .. } if checksums.iter().all(|(_, verdict)| *verdict == Verdict::Valid)
        ));
    });
}

#[test]
fn carried_record_survives_loss_of_last_block() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 1).await.expect("write blocks");
        fixture.kill(lane).await;
        // The checkpoint advances the tail, which carries the uncommitted record forward.
        let lane = fixture.open().await;
        fixture.checkpoint(&lane).await;
        fixture.kill(lane).await;
        fixture.lose_journal_end();
        assert_eq!(fixture.open().await.reports()[0].tail.len(), 1);
    });
}

#[test]
fn journal_full_of_uncommitted_records_survives_repeated_crashes() {
    run(async |fixture: Fixture| {
        let lane = Rc::new(fixture.open().await);
        let shard = fixture.shard(&lane).await;
        let mut written = 0;
        loop {
            // Concurrent writes fill journal blocks completely.
            let writes = (0..32).map(|index| {
                let fixture = fixture.clone();
                let lane = Rc::clone(&lane);
                async move { fixture.write(&lane, shard, extent(0), blocks(index * 32, 32), 7).await }
            });
            let world = fixture.world();
            let writes = join_all(writes);
            let full = world.sleep(Duration::from_millis(200));
            if let Either::Right(_) = select(pin!(writes), pin!(full)).await {
                break;
            }
            written += 32;
        }
        fixture.kill(lane).await;
        for _ in 0..3 {
            let lane = fixture.open().await;
            assert!(lane.reports()[0].tail.len() >= written, "nothing was committed");
            fixture.kill(lane).await;
        }
    });
}

/// Once uncommitted records fill half of the journal, each checkpoint carries them forward and leaves the next one due.
#[test]
fn write_gets_journal_space_between_continuous_checkpoints() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let world = fixture.world();
        let mut rounds_with_continuous_checkpoints = 0;
        while rounds_with_continuous_checkpoints < 2 {
            let writes =
                (0..32).map(|index| fixture.write(&lane, shard, extent(0), blocks(index * 32, 32), 7));
            let timeout = world.sleep(Duration::from_secs(1));
            let is_starved = matches!(select(pin!(join_all(writes)), pin!(timeout)).await, Either::Right(_));
            assert!(!is_starved, "checkpoints take all the space that they free");
            let before = lane.counters().checkpoints;
            world.sleep(Duration::from_millis(100)).await;
            rounds_with_continuous_checkpoints += u32::from(lane.counters().checkpoints > before + 5);
        }
    });
}

#[test]
fn bad_sectors_in_redundant_metadata_are_tolerated() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 4), 7).await.expect("write blocks");
        fixture.kill(lane).await;
        fixture.add_bad_metadata_sectors();
        let lane = fixture.open().await;
        let read = lane.read(extent(0), blocks(0, 4)).await.expect("read blocks");
        let ReadData::Buffer(buffer) = read else { panic!("expected data, got zeroes") };
        assert_eq!(&buffer[..], &filled(4, 7)[..]);
    });
}

/// The slab's free records are still above the landed watermark because another write is delayed.
#[test]
fn slab_release_interrupted_by_crash_is_completed() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let capacity = lane.space().free as u32;
        for index in 0..capacity {
            fixture.write(&lane, shard, extent(index), blocks(0, 1), 1).await.expect("write to new extent");
        }
        fixture.checkpoint(&lane).await;
        fixture.kill(lane).await;
        let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
        let shards = [fixture.shard(&lanes[0]).await, fixture.shard(&lanes[1]).await];
        // Wait until the lanes are idle, then delay a write by failing its first three attempts.
        fixture.world().sleep(Duration::from_millis(100)).await;
        fixture.delay_data(3);
        let writing = lanes[0].clone();
        let writer = fixture.clone();
        fixture.world().spawn(async move {
            drop(writer.write(&writing, shards[0], extent(0), blocks(0, 1), 3).await);
        });
        fixture.world().sleep(Duration::from_millis(150)).await;
        fixture.free(&lanes[0], shards[0], extent(1)).await.expect("free extent");
        let writing = lanes[1].clone();
        let writer = fixture.clone();
        fixture.world().spawn(async move {
            drop(writer.write(&writing, shards[1], extent(capacity), blocks(0, 1), 3).await);
        });
        let headers = fixture.slab_headers();
        while !fixture.has_released() {
            fixture.world().sleep(Duration::from_millis(1)).await;
        }
        fixture.kill(lanes).await;
        // Simulate a crash before the slab header was written.
        for (address, before) in headers {
            fixture.device.poke(address, before);
        }
        let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
        assert!(matches!(lanes[0].read(extent(1), blocks(0, 8)).await, Ok(ReadData::Zeroes)));
        let shard = fixture.shard(&lanes[1]).await;
        fixture.write(&lanes[1], shard, extent(capacity), blocks(0, 1), 3).await.expect("the slab is free");
    });
}

#[test]
fn extent_keeps_data_until_free_record_is_durable() {
    let config = LaneConfig { cache_pages: 1, ..LaneConfig::default() };
    run(async move |fixture: Fixture| {
        for delay in 0..300 {
            let lane = Rc::new(fixture.open_with(config).await);
            let shard = fixture.shard(&lane).await;
            for index in [0, 2, 1, 0, 2, 1] {
                let version = fixture.write(&lane, shard, extent(index), blocks(0, 4), 7).await;
                // Commit, so that the checkpoint carries nothing forward and does not wait for the journal.
                lane.mark_committed(shard, version.expect("write blocks"));
            }
            lane.request_checkpoint();
            fixture.world().sleep(Duration::from_micros(delay)).await;
            fixture.delay_journal();
            let freeing = Rc::clone(&lane);
            let change = fixture.change(shard, extent(1));
            fixture.world().spawn(async move { drop(freeing.free(change).await) });
            // The checkpoint ends before the record is written.
            fixture.world().sleep(Duration::from_micros(500)).await;
            fixture.kill(lane).await;
            let lane = fixture.open_with(config).await;
            match lane.read(extent(1), blocks(0, 4)).await {
                Ok(ReadData::Buffer(buffer)) => assert_eq!(&buffer[..], &filled(4, 7)[..]),
                // A write that fails may have landed.
                Ok(ReadData::Zeroes) => {}
                Err(error) => panic!("freed after {delay} us: {error}"),
            }
            fixture.kill(lane).await;
        }
    });
}

#[test]
fn journal_wraps_around() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        for round in 0..3000u32 {
            let range = blocks(round % 1024, 1);
            let version = fixture.write(&lane, shard, extent(round % 5), range, (round % 251) as u8).await;
            lane.mark_committed(shard, version.expect("write blocks"));
        }
        assert!(lane.counters().checkpoints > 5, "{:?}", lane.counters());
        fixture.kill(lane).await;
        let lane = fixture.open().await;
        for round in 2000..3000u32 {
            let read = lane.read(extent(round % 5), blocks(round % 1024, 1)).await.expect("read blocks");
            let ReadData::Buffer(buffer) = read else { panic!("expected data, got zeroes") };
            assert_eq!(buffer[8], (round % 251) as u8, "round {round}");
        }
    });
}

#[test]
fn freed_space_is_reused() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let capacity = lane.space().free;
        for round in 0..capacity as u32 * 2 {
            fixture.write(&lane, shard, extent(round), blocks(0, 1), 1).await.expect("write to new extent");
            fixture.free(&lane, shard, extent(round)).await.expect("free extent");
        }
        for index in 0..capacity as u32 {
            fixture.write(&lane, shard, extent(index), blocks(0, 1), 2).await.expect("write to new extent");
        }
        let full = fixture.write(&lane, shard, extent(capacity as u32), blocks(0, 1), 2).await;
        assert_eq!(
            full.err(),
            Some(LaneError::NoSpace { extent: extent(capacity as u32), is_temporary: false })
        );
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 3).await.expect("overwrite on a full device");
        fixture.free(&lane, shard, extent(0)).await.expect("free extent");
        fixture
            .write(&lane, shard, extent(capacity as u32), blocks(0, 1), 2)
            .await
            .expect("freed space is usable at once");
    });
}

#[test]
fn bit_rot_is_reported_with_block_number() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 8), 7).await.expect("write blocks");
        let before = fixture.find(&filled(1, 7)[..]);
        assert_eq!(before.len(), 8, "expected eight identical blocks on disk");
        fixture.device.corrupt(before[5]);
        let error = lane.read(extent(0), blocks(0, 8)).await.expect_err("block is corrupt");
        assert_eq!(error, LaneError::Mismatch { extent: extent(0), blocks: vec![5] });
    });
}

#[test]
fn extent_version_is_set_while_first_write_is_in_flight() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let writing = lane.clone();
        let writer = fixture.clone();
        fixture.world().spawn(async move {
            writer.write(&writing, shard, extent(0), blocks(0, 1), 1).await.expect("write blocks");
        });
        while lane.extents(shard).is_empty() {
            fixture.world().yield_now().await;
        }
        assert!(lane.extents(shard)[0].last > Version::ZERO);
    });
}

#[test]
fn canceled_read_does_not_leak_extent() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let free = lane.space().free;
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 1).await.expect("write blocks");
        {
            let mut reading = pin!(lane.read(extent(0), blocks(0, 1)));
            let first_poll = reading.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(first_poll.is_pending(), "the read is still in flight");
        }
        fixture.free(&lane, shard, extent(0)).await.expect("free extent");
        fixture.world().sleep(Duration::from_secs(1)).await;
        assert_eq!(lane.space().free, free);
    });
}

#[test]
fn zero_and_free_survive_crash() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 8), 7).await.expect("write blocks");
        fixture.write(&lane, shard, extent(1), blocks(0, 8), 7).await.expect("write blocks");
        fixture.zero(&lane, shard, extent(0), blocks(2, 2)).await.expect("zero blocks");
        fixture.free(&lane, shard, extent(1)).await.expect("free extent");
        fixture.kill(lane).await;
        let lane = fixture.open().await;
        let checksums = lane.checksums(extent(0)).await.expect("read checksums");
        assert_eq!(checksums[2..4], [Checksum::ZERO; 2]);
        assert_eq!(checksums[1], Checksummer::new(extent(0)).checksum(1, &filled(1, 7)));
        assert!(!lane.contains(extent(1)));
        assert!(matches!(lane.read(extent(1), blocks(0, 8)).await, Ok(ReadData::Zeroes)));
    });
}

#[test]
fn corrupt_slab_header_loses_no_data() {
    run(async |fixture: Fixture| {
        let mut lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 8), 7).await.expect("write blocks");
        // In the first round only the journal references the slab; in the second the root does.
        for _ in 0..2 {
            fixture.kill(lane).await;
            fixture.corrupt_slab_header();
            lane = fixture.open().await;
            let read = lane.read(extent(0), blocks(0, 8)).await.expect("read blocks");
            let ReadData::Buffer(buffer) = read else { panic!("expected data, got zeroes") };
            assert_eq!(&buffer[..], &filled(8, 7)[..]);
            fixture.checkpoint(&lane).await;
        }
        // The header was rewritten, so the slab is not allocated again.
        fixture.kill(lane).await;
        let lane = fixture.open().await;
        for index in 1..u32::try_from(lane.space().free).expect("the device is small") {
            fixture.write(&lane, shard, extent(index), blocks(0, 1), 1).await.expect("write to new extent");
        }
        let read = lane.read(extent(0), blocks(0, 8)).await.expect("read blocks");
        let ReadData::Buffer(buffer) = read else { panic!("expected data, got zeroes") };
        assert_eq!(&buffer[..], &filled(8, 7)[..]);
    });
}

#[test]
fn a_lane_on_a_dead_device_stops_when_it_needs_a_slab() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 1).await.expect("write to new extent");
        // Wait until the journal is idle, so that the slab header write is the first I/O to fail.
        fixture.world().sleep(Duration::from_secs(2)).await;
        fixture.device.fail();
        fixture.write(&lane, shard, extent(1), blocks(0, 1), 1).await.expect_err("device is dead");
        let stopped = lane.stopped();
        assert!(stopped.is_some(), "the lane must stop instead of leaking a slab on every write");
    });
}

#[test]
fn full_backing_store_rejects_only_new_allocations() {
    run_sparse(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 1).await.expect("write to new extent");
        let free = lane.space().free;
        fixture.device.set_full(true);
        for index in 1..10 {
            let rejected = fixture.write(&lane, shard, extent(index), blocks(0, 1), 2).await;
            assert!(matches!(rejected, Err(LaneError::Full(_))), "{rejected:?}");
        }
        fixture
            .write(&lane, shard, extent(0), blocks(1, 1), 3)
            .await
            .expect("write to already reserved extent");
        assert!(matches!(lane.read(extent(1), blocks(0, 8)).await, Ok(ReadData::Zeroes)));
        fixture.device.set_full(false);
        let first = fixture.write(&lane, shard, extent(1), blocks(0, 1), 4);
        let second = fixture.write(&lane, shard, extent(1), blocks(1, 1), 4);
        let (first, second) = futures_util::future::join(first, second).await;
        assert!(first.is_ok(), "{first:?}");
        assert!(second.is_ok(), "{second:?}");
        assert_eq!(lane.space().free, free - 1, "both writes share one new extent and none is leaked");
        assert_eq!(lane.stopped(), None);
    });
}

#[test]
fn logged_writes_never_use_unreserved_space() {
    let config = LaneConfig { non_atomic_writes: true, ..LaneConfig::default() };
    run_sparse(async move |fixture: Fixture| {
        // First on a new device, then after a restart, when the write is an overwrite.
        for _ in 0..2 {
            fixture.device.set_full(true);
            let lane = fixture.open_with(config).await;
            let shard = fixture.shard(&lane).await;
            let write = |byte| fixture.write(&lane, shard, extent(0), blocks(0, 1), byte);
            let rejected = write(1).await;
            assert!(matches!(rejected, Err(LaneError::Full(_))), "{rejected:?}");
            lane.read(extent(0), blocks(0, 1)).await.expect("read blocks");
            fixture.device.set_full(false);
            write(2).await.expect("write once there is space");
            fixture.device.set_full(true);
            write(3).await.expect("overwrite using the reserved log");
            fixture.kill(lane).await;
        }
    });
}

#[test]
fn concurrent_allocations_use_all_free_space() {
    run_sparse(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let capacity = lane.space().free as u32;
        let writes = (0..capacity).map(|index| fixture.write(&lane, shard, extent(index), blocks(0, 1), 1));
        let rejected = futures_util::future::join_all(writes).await.into_iter().find_map(Result::err);
        assert_eq!(rejected, None, "there was space for all {capacity}");
        assert_eq!(lane.space().free, 0);
    });
}

#[test]
fn empty_slabs_move_to_lane_that_needs_them() {
    run(async |fixture: Fixture| {
        let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
        let shards = [fixture.shard(&lanes[0]).await, fixture.shard(&lanes[1]).await];
        let capacity = lanes[0].space().free as u32;
        for index in 0..capacity {
            fixture
                .write(&lanes[0], shards[0], extent(index), blocks(0, 1), 1)
                .await
                .expect("write to new extent");
        }
        for index in 0..capacity {
            fixture.free(&lanes[0], shards[0], extent(index)).await.expect("free extent");
        }
        let written = fixture.write(&lanes[1], shards[1], extent(capacity), blocks(0, 1), 2).await;
        assert!(written.is_ok(), "{written:?}");
    });
}

#[test]
fn reacquired_slab_stays_owned_after_the_loss_of_both_headers() {
    run(async |fixture: Fixture| {
        let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
        let shards = [fixture.shard(&lanes[0]).await, fixture.shard(&lanes[1]).await];
        for index in 0..lanes[0].space().free as u32 {
            fixture.write(&lanes[0], shards[0], extent(index), blocks(0, 1), 1).await.expect("fill device");
        }
        fixture.checkpoint(&lanes[0]).await;
        // The first slab moves to the other lane and back.
        for (from, to) in [(0, 1), (1, 0)] {
            fixture.free(&lanes[from], shards[from], extent(0)).await.expect("free extent");
            fixture.write(&lanes[to], shards[to], extent(0), blocks(0, 1), 2).await.expect("acquire slab");
        }
        lanes[0].flush().await.expect("flush lane");
        fixture.kill(lanes).await;
        for slot in Slot::BOTH {
            fixture.lose(fixture.layout.slab(Slab(0)).header(slot));
        }

        let lane = fixture.open().await;
        assert!(lane.contains(extent(0)));
        assert_eq!(lane.space().free, 0, "a slab that holds data is available for allocation");
    });
}

/// A lane whose shards do not fit in its root could never be opened again.
#[test]
fn shards_beyond_root_capacity_are_rejected() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let mut added = 0;
        let rejected = loop {
            let segment = SegmentId {
                volume: VolumeId(Uuid::from_u128(1000 + u128::from(added))),
                index: SegmentIndex::FIRST,
            };
            match lane.shard(ShardId { segment, index: ShardIndex(0) }).await {
                Ok(_) => added += 1,
                Err(rejected) => break rejected,
            }
        };
        assert!(
            matches!(rejected, LaneError::TooManyShards { max: most } if most == added),
            "{rejected} after {added}"
        );
        lane.close().await.expect("close lane");
        fixture.kill(lane).await;
        fixture.open().await;
    });
}

#[test]
fn checksums_become_visible_at_write_completion() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 1).await.expect("write to new extent");
        let before = lane.checksums(extent(0)).await.expect("read checksums")[0];
        let mut writing = pin!(fixture.write(&lane, shard, extent(0), blocks(0, 1), 2));
        let mut visible_early = false;
        while futures_util::future::poll_immediate(writing.as_mut()).await.is_none() {
            visible_early |= lane.checksums(extent(0)).await.expect("read checksums")[0] != before;
            fixture.world().sleep(Duration::from_micros(1)).await;
        }
        assert!(!visible_early);
        assert_ne!(lane.checksums(extent(0)).await.expect("read checksums")[0], before);
    });
}
