//! Tests of shard ordering, failure handling and repair.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Instance, PrimaryEpoch, SegmentIndex, World};
use ashlar_sim::{ProcessSettings, SimWorld};
use ashlar_store::format::DeviceId;
use ashlar_store::{Blocks, ExtentIndex, ShardIndex};
use uuid::Uuid;

use crate::fake::{Behavior, Mirror, blocks, data, first_byte, replica, run, shard, write};
use crate::layout::ByteRange;
use crate::peer::{Location, PeerError};
use crate::read_balance::ReadPolicy;
use crate::shard::ShardError;

const MS: Duration = Duration::from_millis(1);

/// Spawns a write. The returned cell receives its completion time in virtual nanoseconds.
fn start(world: &SimWorld, shard: &crate::fake::TestShard, range: Blocks, fill: u8) -> Rc<Cell<Option<u64>>> {
    let done = Rc::new(Cell::new(None));
    let task_world = world.clone();
    let shard = shard.clone();
    let completed_at = Rc::clone(&done);
    world.spawn(async move {
        let data = data(&task_world, range.count(), fill).await;
        shard.write(ExtentIndex(0), range, data).await.expect("write blocks");
        completed_at.set(Some(task_world.now().as_ns()));
    });
    done
}

#[test]
fn only_the_last_response_resumes_a_write() {
    run(async |world| {
        let mirror = Mirror::new(&world, 3);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        for (peer, delay) in mirror.peers.iter().zip([MS, 2 * MS, 3 * MS]) {
            peer.delay.set(delay);
        }
        let data = data(&world, 1, 7).await;
        let mut writing = pin!(shard.write(ExtentIndex(0), blocks(0, 1), data));
        let mut polls = 0;
        let counting = poll_fn(|context| {
            polls += 1;
            writing.as_mut().poll(context)
        });
        counting.await.expect("write block");
        assert_eq!(polls, 2);
    });
}

#[test]
fn write_completes_after_all_replicas_accept() {
    run(async |world| {
        let mirror = Mirror::new(&world, 3);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.peers[2].delay.set(50 * MS);
        let start = world.now();
        write(&world, &shard, ExtentIndex(0), blocks(3, 2), 7).await;
        assert!(world.now().since(start) >= 50 * MS);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 4), 7);
        assert_eq!(shard.committed().sequence, 1);
        assert!(mirror.peers.iter().all(|peer| peer.committed.get().sequence == 1));
    });
}

#[test]
fn overlapping_writes_apply_in_order_on_all_replicas() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.peers[0].delay.set(3 * MS);
        mirror.peers[1].delay.set(MS);
        let writes: Vec<_> =
            (1..=20).map(|fill| start(&world, &shard, blocks(u32::from(fill) % 3, 2), fill)).collect();
        // The fake asserts that no overlapping updates are in flight.
        while writes.iter().any(|done| done.get().is_none()) {
            world.sleep(MS).await;
        }
        let last: Vec<u8> = (0..4).map(|block| mirror.agreed_byte(ExtentIndex(0), block)).collect();
        assert_eq!(last, [18, 19, 20, 20]);
    });
}

#[test]
fn slow_write_does_not_block_other_ranges() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.peers[1].delay.set(100 * MS);
        let slow = start(&world, &shard, blocks(0, 1), 1);
        let queued = start(&world, &shard, blocks(0, 1), 2);
        world.sleep(MS).await;
        mirror.peers[1].delay.set(Duration::ZERO);
        let adjacent = start(&world, &shard, blocks(1, 1), 3);
        world.sleep(MS).await;
        assert!(adjacent.get().is_some() && slow.get().is_none() && queued.get().is_none());
        world.sleep(200 * MS).await;
        assert!(queued.get().is_some());
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 2);
    });
}

#[test]
fn dropped_write_runs_to_completion() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.peers[0].delay.set(10 * MS);
        let bytes = data(&world, 1, 9).await;
        {
            let mut write = std::pin::pin!(shard.write(ExtentIndex(0), blocks(0, 1), bytes));
            std::future::poll_fn(|context| {
                assert!(std::future::Future::poll(write.as_mut(), context).is_pending());
                std::task::Poll::Ready(())
            })
            .await;
        }
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 10).await;
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 10);
        assert_eq!(shard.committed().sequence, 2, "dropped write was committed too");
    });
}

#[test]
fn transient_errors_do_not_remove_replica() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        mirror.peers[1].set_behavior(Behavior::TransientErrors(2));
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 5).await;
        assert_eq!(mirror.members().len(), 2);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 5);
    });
}

#[test]
fn writes_wait_for_the_removal_of_a_failed_member_and_do_not_fail() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.membership.delay.set(300 * MS);
        mirror.membership.outages.set(2);
        mirror.peers[1].set_behavior(Behavior::Stopped);
        let done = start(&world, &shard, blocks(0, 1), 5);
        world.sleep(600 * MS).await;
        assert_eq!(done.get(), None, "write must wait for the removal to commit");
        world.sleep(900 * MS).await;
        assert!(done.get().is_some());
        assert_eq!(mirror.members(), [replica(0)]);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 5);
    });
}

#[test]
fn hung_replica_is_removed_within_five_seconds() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.peers[0].set_behavior(Behavior::Hangs);
        let start = world.now();
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 5).await;
        assert!(world.now().since(start) < 5000 * MS);
        assert_eq!(mirror.members(), [replica(1)]);
        let read = shard.read(ExtentIndex(0), blocks(0, 1)).await.expect("read from the remaining replica");
        assert_eq!(first_byte(read), 5);
    });
}

#[test]
fn wait_for_a_series_of_slow_responses_is_reported() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        mirror.peers[1].delay.set(700 * MS);
        let writes = Vec::from_iter((1..=10).map(|fill| start(&world, &shard(&volume), blocks(0, 1), fill)));
        world.sleep(500 * MS).await;
        for second in 0..9 {
            let symptoms = volume.symptoms(Duration::from_secs(5));
            let is_stalled = second >= 5 && writes[9].get().is_none();
            assert_eq!(is_stalled, (5..7).contains(&second));
            assert_eq!(symptoms.delaying, is_stalled.then(|| replica(1)).into_iter().collect());
            assert!(symptoms.blocking.is_empty());
            world.sleep(1000 * MS).await;
        }
    });
}

#[test]
fn process_stall_does_not_time_out_replicas() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        for peer in &mirror.peers {
            peer.delay.set(2000 * MS);
        }
        let done = start(&world, &shard, blocks(0, 1), 5);
        world.sleep(500 * MS).await;
        world.simulation().suspend(world.process(), 60_000 * MS);
        while done.get().is_none() {
            let symptoms = volume.symptoms(Duration::from_secs(5));
            assert!(symptoms.blocking.is_empty() && symptoms.delaying.is_empty());
            world.sleep(100 * MS).await;
        }
        assert_eq!(mirror.members().len(), 2);
        // A real hang is still detected.
        mirror.peers[0].set_behavior(Behavior::Hangs);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 6).await;
        assert_eq!(mirror.members(), [replica(1)]);
    });
}

#[test]
fn read_fails_over_from_hung_replica() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 5).await;
        mirror.peers[0].set_behavior(Behavior::Hangs);
        for _ in 0..4 {
            assert_eq!(first_byte(shard.read(ExtentIndex(0), blocks(0, 1)).await.expect("read blocks")), 5);
        }
        assert_eq!(mirror.members(), [replica(1)]);
    });
}

#[test]
fn last_replica_is_never_removed() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 5).await;
        mirror.peers[0].set_behavior(Behavior::Stopped);
        mirror.peers[1].set_behavior(Behavior::Stopped);
        let bytes = data(&world, 1, 6).await;
        let rejected = shard.write(ExtentIndex(0), blocks(0, 1), bytes).await;
        assert!(matches!(rejected, Err(ShardError::Failed { .. })), "{rejected:?}");
        assert_eq!(mirror.members().len(), 1);
    });
}

/// Even a read of unwritten blocks needs a lease, because another primary could have written them.
#[test]
fn read_fails_if_last_replica_cannot_renew_lease() {
    run(async |world| {
        let mirror = Mirror::new(&world, 1);
        let volume = mirror.open().await;
        let peer = &mirror.peers[0];
        peer.lease_expired.set(true);
        assert_eq!(
            first_byte(
                shard(&volume).read(ExtentIndex(0), blocks(0, 1)).await.expect("read after lease renewal")
            ),
            0
        );
        peer.lease_expired.set(true);
        peer.set_behavior(Behavior::Stopped);
        let rejected = shard(&volume).read(ExtentIndex(0), blocks(0, 1)).await;
        assert!(matches!(rejected, Err(ShardError::Failed { .. })));
    });
}

#[test]
fn out_of_space_write_is_rolled_back() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 5).await;
        mirror.peers[1].capacity.set(1);
        let bytes = data(&world, 1, 6).await;
        let rejected = shard.write(ExtentIndex(1), blocks(0, 1), bytes).await;
        assert!(matches!(rejected, Err(ShardError::NoSpace { extent: ExtentIndex(1), .. })), "{rejected:?}");
        assert_eq!(first_byte(shard.read(ExtentIndex(1), blocks(0, 1)).await.expect("read blocks")), 0);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 7).await;
        shard.quiesce().await;
        assert_eq!(mirror.agreed_byte(ExtentIndex(1), 0), 0);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 7);
        assert_eq!(mirror.members().len(), 2);
        assert_eq!(
            mirror.peers[0].sequences(),
            mirror.peers[1].sequences(),
            "replicas have the same sequence numbers"
        );
    });
}

#[test]
fn rollback_completes_if_full_replica_is_removed() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.peers[0].delay.set(10 * MS);
        mirror.peers[1].capacity.set(0);
        let bytes = data(&world, 1, 6).await;
        let full = Rc::clone(&mirror.peers[1]);
        let task = world.clone();
        world.spawn(async move {
            // After 5 ms the full replica has rejected the write, and the other has not responded yet.
            task.sleep(5 * MS).await;
            full.set_behavior(Behavior::Hangs);
        });
        let rejected = shard.write(ExtentIndex(1), blocks(0, 1), bytes).await;
        assert!(matches!(rejected, Err(ShardError::NoSpace { extent: ExtentIndex(1), .. })), "{rejected:?}");
        assert_eq!(mirror.members(), [replica(0)]);
        assert_eq!(
            mirror.peers[0].first_byte(ExtentIndex(1), 0),
            0,
            "write is rolled back before the error is returned"
        );
        world.sleep(100 * MS).await;
        assert!(!mirror.peers[0].has_extent(ExtentIndex(1)), "rollback frees the extent");
    });
}

#[test]
fn full_file_system_removes_replica_or_fails_allocating_writes() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 5).await;
        for peer in &mirror.peers {
            peer.is_sparse.set(true);
        }
        mirror.peers[1].capacity.set(1);
        write(&world, &shard, ExtentIndex(1), blocks(0, 1), 6).await;
        assert_eq!(mirror.members(), [replica(0)]);
        mirror.peers[0].capacity.set(2);
        let bytes = data(&world, 1, 7).await;
        let rejected = shard.write(ExtentIndex(2), blocks(0, 1), bytes).await;
        let full = matches!(rejected, Err(ShardError::Failed { cause: PeerError::Full { .. }, .. }));
        assert!(full, "{rejected:?}");
        assert_eq!(first_byte(shard.read(ExtentIndex(2), blocks(0, 1)).await.expect("read while full")), 0);
        write(&world, &shard, ExtentIndex(1), blocks(0, 1), 8).await;
        mirror.peers[0].capacity.set(3);
        write(&world, &shard, ExtentIndex(2), blocks(0, 1), 9).await;
        assert_eq!(first_byte(shard.read(ExtentIndex(2), blocks(0, 1)).await.expect("read blocks")), 9);
    });
}

#[test]
fn a_read_waits_for_the_write_that_it_overlaps() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        mirror.peers[1].delay.set(50 * MS);
        let done = start(&world, &shard, blocks(0, 1), 5);
        world.sleep(10 * MS).await;
        // The write has reached only the first replica.
        assert_eq!(mirror.peers[0].first_byte(ExtentIndex(0), 0), 5);
        assert_eq!(first_byte(shard.read(ExtentIndex(0), blocks(0, 1)).await.expect("read blocks")), 5);
        assert!(done.get().is_some_and(|at| at <= world.now().as_ns()));
    });
}

#[test]
fn concurrent_read_does_not_expose_incomplete_write() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        let seen = Rc::new(RefCell::new(Vec::new()));
        mirror.peers[0].delay.set(5 * MS);
        mirror.peers[1].delay.set(5 * MS);
        for _ in 0..2 {
            let task_world = world.clone();
            let shard = shard.clone();
            let seen = Rc::clone(&seen);
            world.spawn(async move {
                let byte = first_byte(shard.read(ExtentIndex(0), blocks(0, 1)).await.expect("read blocks"));
                seen.borrow_mut().push((task_world.now().as_ns(), byte));
            });
        }
        world.sleep(MS).await;
        mirror.peers[0].delay.set(Duration::ZERO);
        mirror.peers[1].delay.set(40 * MS);
        let done = start(&world, &shard, blocks(0, 1), 5);
        while done.get().is_none() || seen.borrow().len() < 2 {
            world.sleep(MS).await;
        }
        let complete = done.get().expect("write completed");
        assert!(seen.borrow().iter().any(|(_, byte)| *byte == 5), "at least one read saw the new data");
        assert!(seen.borrow().iter().all(|&(at, byte)| byte == 0 || at >= complete), "{seen:?}");
    });
}

#[test]
fn reads_are_balanced_across_replicas() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 8), 5).await;
        let before: Vec<u32> = mirror.peers.iter().map(|peer| peer.reads.get()).collect();
        for block in 0..8 {
            shard.read(ExtentIndex(0), blocks(block, 1)).await.expect("read blocks");
        }
        let after: Vec<u32> = mirror.peers.iter().map(|peer| peer.reads.get()).collect();
        assert_eq!(after[0] - before[0], 4);
        assert_eq!(after[1] - before[1], 4);
    });
}

#[test]
fn reads_use_the_nearest_replica_until_it_is_overloaded_and_another_node_only_if_that_is_faster() {
    run(async |world| {
        let mirror = Mirror::new(&world, 3);
        mirror.peers[0].location.set(Location::Remote { instance: Instance(Uuid::nil()) });
        mirror.peers[1].location.set(Location::Node { device: DeviceId(Uuid::nil()) });
        // No shard has more than one read in flight, as on a large volume.
        let volume = mirror.open_shards(96).await;
        for peer in &mirror.peers {
            peer.delay.set(MS / 2);
        }
        let reads_at_depth = async |depth, rounds| {
            let read = async |index| {
                volume
                    .shard(SegmentIndex::FIRST, ShardIndex(index))
                    .expect("shard is open")
                    .read(ExtentIndex(index), blocks(0, 1))
                    .await
            };
            for _ in 0..rounds {
                futures_util::future::try_join_all((0..depth).map(read)).await.expect("read blocks");
            }
            [0, 1, 2].map(|index| mirror.peers[index].reads.take())
        };
        assert_eq!(reads_at_depth(1, 3).await, [0, 0, 3]);
        assert_eq!(reads_at_depth(5, 3).await, [0, 6, 9]);
        assert_eq!(reads_at_depth(96, 600).await[0], 0, "the queues are long, but nothing is slow");
        for peer in &mirror.peers[1..] {
            peer.delay.set(20 * MS);
        }
        reads_at_depth(96, 50).await;
        assert_eq!(reads_at_depth(96, 3).await, [87, 99, 102]);
        volume.set_read_policy(ReadPolicy::Local);
        assert_eq!(reads_at_depth(96, 3).await[0], 0, "the host runs on this node");
        volume.set_read_policy(ReadPolicy::Balanced);
        mirror.peers[0].delay.set(20 * MS);
        reads_at_depth(96, 50).await;
        assert_eq!(reads_at_depth(96, 50).await[0], 0, "the other node is as slow");
    });
}

#[test]
fn flush_visits_only_dirty_shards_with_volatile_caches() {
    for (is_volatile, expected) in [(true, 1), (false, 0)] {
        run(async |world| {
            let mirror = Mirror::new(&world, 2);
            mirror.peers[0].is_volatile.set(is_volatile);
            let volume = mirror.open_shards(96).await;
            let flag = crate::DirtyFlag::default();
            volume.publish_dirty(flag.clone());
            write(
                &world,
                volume.shard(SegmentIndex::FIRST, ShardIndex(7)).expect("shard is open"),
                ExtentIndex(7),
                blocks(0, 1),
                1,
            )
            .await;
            assert_eq!(flag.is_set(), is_volatile);
            for _ in 0..2 {
                volume.flush().await.expect("flush volume");
                assert_eq!(mirror.peers[0].flushes.get(), expected);
                assert!(!flag.is_set());
            }
        });
    }
}

#[test]
fn shard_stays_dirty_after_a_concurrent_write_or_a_failed_flush() {
    run(async |world| {
        let mirror = Mirror::new(&world, 1);
        let peer = &mirror.peers[0];
        peer.is_volatile.set(true);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 1).await;
        peer.delay.set(10 * MS);
        let overtake = async {
            peer.delay.set(MS);
            write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 2).await;
        };
        futures_util::future::join(volume.flush(), overtake).await.0.expect("flush volume");
        peer.set_behavior(Behavior::Stopped);
        volume.flush().await.expect_err("the second write is not flushed yet");
        peer.set_behavior(Behavior::Healthy);
        volume.flush().await.expect_err("the write may have been lost");
    });
}

#[test]
fn read_repairs_corrupt_blocks() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 8), 5).await;
        mirror.peers[0].corrupt(ExtentIndex(0), 2);
        mirror.peers[1].corrupt(ExtentIndex(0), 5);
        let read =
            shard.read(ExtentIndex(0), blocks(0, 8)).await.expect("each block is valid on some replica");
        assert_eq!(first_byte(read), 5);
        assert_eq!(shard.counters().corrupted.get(), 2);
        assert_eq!(shard.counters().repaired.get(), 2);
        assert_eq!(shard.committed().sequence, 1, "repairs consume no sequence numbers");
        shard.verify(ExtentIndex(0)).await.expect("all replicas verify");
        assert_eq!(shard.counters().corrupted.get(), 2);
    });
}

#[test]
fn read_error_lists_exactly_the_lost_blocks() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 8), 5).await;
        for peer in &mirror.peers {
            peer.corrupt(ExtentIndex(0), 2);
        }
        mirror.peers[0].corrupt(ExtentIndex(0), 3);
        let lost = shard.read(ExtentIndex(0), blocks(0, 8)).await;
        let Err(ShardError::Unrecovered { extent: ExtentIndex(0), blocks: lost, .. }) = lost else {
            panic!("{lost:?}")
        };
        assert_eq!(lost, [2]);
        assert_eq!(
            first_byte(shard.read(ExtentIndex(0), blocks(3, 5)).await.expect("read recoverable blocks")),
            5
        );
        write(&world, &shard, ExtentIndex(0), blocks(2, 1), 6).await;
        assert_eq!(
            first_byte(shard.read(ExtentIndex(0), blocks(2, 1)).await.expect("read overwritten block")),
            6
        );
    });
}

#[test]
fn sub_block_writes_are_atomic() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 2), 1).await;
        let writes = (0..16).map(|sector: usize| {
            let shard = shard.clone();
            async move {
                let first = u32::try_from(sector / 8).expect("value is in range");
                let range = ByteRange { blocks: blocks(first, 1), skip: sector % 8 * 512, len: 512 };
                let fill = u8::try_from(sector + 10).expect("value is in range");
                shard.write_unaligned(ExtentIndex(0), range, &[fill; 512]).await.expect("write blocks");
            }
        });
        futures_util::future::join_all(writes).await;
        let read = shard.read(ExtentIndex(0), blocks(0, 2)).await.expect("read blocks");
        let ashlar_store::lane::ReadData::Buffer(read) = read else { panic!("expected data, got zeroes") };
        let found: Vec<u8> = read.chunks(512).map(|sector| sector[511]).collect();
        assert_eq!(found, (10..26).collect::<Vec<u8>>());
    });
}

#[test]
fn compare_and_write_has_no_effect_on_miscompare() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 2), 1).await;
        let new = data(&world, 2, 2).await;
        let miscompare = shard.compare_and_write(ExtentIndex(0), blocks(0, 2), &[3; 8192], new.clone()).await;
        assert_eq!(miscompare, Err(ShardError::Miscompare { extent: ExtentIndex(0), block: 0 }));
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 1);
        shard
            .compare_and_write(ExtentIndex(0), blocks(0, 2), &[1; 8192], new)
            .await
            .expect("comparison succeeds");
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 1), 2);
    });
}

#[test]
fn clearing_a_whole_extent_frees_it_everywhere() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(1), blocks(0, 8), 1).await;
        let allocation = crate::AllocationCounter::default();
        volume.publish_allocation(allocation.clone());
        write(&world, &shard, ExtentIndex(1), blocks(8, 1), 1).await;
        shard.clear(ExtentIndex(1), blocks(2, 2)).await.expect("clear blocks");
        assert_eq!(allocation.bytes(), crate::layout::EXTENT_BYTES);
        assert_eq!(mirror.agreed_byte(ExtentIndex(1), 1), 1);
        assert_eq!(mirror.agreed_byte(ExtentIndex(1), 2), 0);
        assert_eq!(mirror.agreed_byte(ExtentIndex(1), 4), 1);
        shard.clear(ExtentIndex(1), Blocks::ALL).await.expect("clear blocks");
        assert!(mirror.peers.iter().all(|peer| !peer.has_extent(ExtentIndex(1))));
        let used = shard.committed().sequence;
        shard.clear(ExtentIndex(1), Blocks::ALL).await.expect("clear unallocated extent");
        assert_eq!(shard.committed().sequence, used, "clearing an unallocated extent is a no-op");
        assert_eq!(allocation.bytes(), 0);
    });
}

#[test]
fn demoted_primary_fails_no_op_requests() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        mirror.peers[1].is_volatile.set(true);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        shard.clear(ExtentIndex(1), Blocks::ALL).await.expect("clear unallocated extent");
        shard.flush().await.expect("flush clean shard");
        shard.0.demote(PrimaryEpoch(2));
        let demoted = Err(ShardError::Demoted { shard: shard.id(), epoch: PrimaryEpoch(2) });
        assert_eq!(shard.clear(ExtentIndex(1), Blocks::ALL).await, demoted);
        assert_eq!(shard.flush().await, demoted);
    });
}

#[test]
fn volatile_replicas_commit_on_flush() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        mirror.peers[1].is_volatile.set(true);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 1).await;
        assert_eq!(shard.committed().sequence, 0);
        mirror.peers[1].flushes.set(0);
        volume.flush().await.expect("flush volume");
        assert_eq!(shard.committed().sequence, 1);
        assert_eq!(mirror.peers[1].flushes.get(), 1);
        volume.flush().await.expect("flush clean volume");
        assert_eq!(mirror.peers[1].flushes.get(), 1);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 2).await;
        world.sleep(1100 * MS).await;
        assert_eq!(shard.committed().sequence, 2, "background flush runs within a second");
    });
}

#[test]
fn buffer_wait_does_not_count_toward_replica_timeout() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(8, 1), 1).await;
        mirror.peers[1].set_behavior(Behavior::Hangs);
        let bytes = data(&world, 1, 2).await;
        // Simulate all buffers being held by requests that wait for the hung replica.
        let held =
            Vec::from_iter((0..ProcessSettings::named("").buffer_blocks).map(|_| world.spare_buffer(1)));
        let writing = async {
            shard.write(ExtentIndex(0), blocks(0, 1), bytes).await.expect("one replica is left");
            drop(held);
        };
        let reads = (0..4).map(|_| async {
            assert_eq!(
                first_byte(shard.read(ExtentIndex(0), blocks(8, 1)).await.expect("one replica is left")),
                1
            );
        });
        futures_util::future::join(writing, futures_util::future::join_all(reads)).await;
        assert_eq!(mirror.members(), [replica(0)]);
    });
}
