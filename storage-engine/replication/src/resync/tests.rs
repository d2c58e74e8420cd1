//! Tests of resync and rebuild.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{MembershipEpoch, SegmentIndex, World};
use ashlar_sim::SimWorld;
use ashlar_store::{Blocks, ExtentIndex, ShardIndex};

use crate::RemovalReason;
use crate::fake::{
    Behavior, MemoryPeer, Mirror, TestVolume, assert_holds, blocks, data, first_byte, replica, run, segment,
    shard, write,
};
use crate::member::Role;
use crate::membership::{InSyncSet, MembershipError};
use crate::resync::ResyncError;
use crate::status::ReplicaState;

const MS: Duration = Duration::from_millis(1);

/// Returns a mirror with three written extents whose second replica is out of sync.
async fn degraded(world: &SimWorld) -> (Mirror, TestVolume) {
    let mirror = Mirror::new(world, 2);
    let volume = mirror.open().await;
    let shard = shard(&volume);
    for extent in 0..3 {
        write(world, &shard, ExtentIndex(extent), blocks(0, 8), 1).await;
    }
    mirror.peers[1].set_behavior(Behavior::Stopped);
    write(world, &shard, ExtentIndex(0), blocks(0, 1), 2).await;
    assert_eq!(mirror.members(), [replica(0)]);
    shard.0.tracking.wait_for_change().await;
    (mirror, volume)
}

async fn wait_until_joining(world: &SimWorld, volume: &TestVolume) {
    while shard(volume).0.members.get(replica(1)).is_none_or(|member| member.role() != Role::Joining) {
        world.sleep(MS / 10).await;
    }
}

fn assert_replicas_equal(mirror: &Mirror) {
    for extent in 0..6 {
        for block in 0..16 {
            mirror.agreed_byte(ExtentIndex(extent), block);
        }
        let has: Vec<bool> = mirror.peers.iter().map(|peer| peer.has_extent(ExtentIndex(extent))).collect();
        assert_eq!(has[0], has[1], "extent {extent}");
    }
}

fn content(peer: &MemoryPeer) -> Vec<u8> {
    let blocks = (0..3).flat_map(|extent| (0..8).map(move |block| (extent, block)));
    blocks.map(|(extent, block)| peer.first_byte(ExtentIndex(extent), block)).collect()
}

#[test]
fn resync_applies_missed_writes_zeroes_and_frees() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(4, 2), 3).await;
        shard.clear(ExtentIndex(1), Blocks::ALL).await.expect("free extent");
        shard.clear(ExtentIndex(2), blocks(2, 3)).await.expect("zero blocks");
        write(&world, &shard, ExtentIndex(4), blocks(9, 1), 4).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.resync(&volume, 1).await;
        assert_eq!(mirror.members().len(), 2);
        assert_replicas_equal(&mirror);
        assert_eq!(mirror.peers[1].base.get(), None, "the base follows the watermark again");
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 4), 3);
        assert_eq!(mirror.agreed_byte(ExtentIndex(2), 2), 0);
        assert_eq!(mirror.agreed_byte(ExtentIndex(4), 9), 4);
        assert!(!mirror.peers[1].has_extent(ExtentIndex(1)), "extent is freed on the resynced replica");
    });
}

#[test]
fn full_replica_reports_failure_until_space_is_available() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        write(&world, &shard(&volume), ExtentIndex(3), blocks(0, 1), 3).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].is_sparse.set(true);
        mirror.peers[1].capacity.set(3);
        let watch = async {
            world.sleep(60_000 * MS).await;
            match &volume.status().segments[0].replicas[&replica(1)] {
                ReplicaState::OutOfSync(Some(failure)) => {
                    assert!(failure.reason.contains("injected fault"), "{failure:?}")
                }
                other => panic!("expected an out-of-sync replica, got {other:?}"),
            }
            mirror.peers[1].capacity.set(4);
        };
        futures_util::future::join(mirror.resync(&volume, 1), watch).await;
        assert_eq!(mirror.members().len(), 2);
        assert_replicas_equal(&mirror);
    });
}

#[test]
fn the_base_is_frozen_until_the_replica_is_in_sync() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].delay.set(5 * MS);
        mirror.membership.delay.set(50 * MS);
        let resync = async {
            mirror.resync(&volume, 1).await;
            true
        };
        let watch = async {
            world.sleep(12 * MS).await;
            write(&world, &shard(&volume), ExtentIndex(5), blocks(0, 1), 9).await;
            while mirror.members().len() == 1 {
                assert_eq!(mirror.peers[1].base.get().map(|base| base.sequence), Some(3));
                world.sleep(MS).await;
            }
        };
        futures_util::future::join(resync, watch).await;
        assert_eq!(mirror.agreed_byte(ExtentIndex(5), 0), 9, "resyncing replica receives new writes");
        assert_replicas_equal(&mirror);
    });
}

#[test]
fn extents_are_freed_before_copying() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        for extent in 4..6 {
            write(&world, &shard, ExtentIndex(extent), blocks(0, 8), 1).await;
        }
        mirror.peers[1].set_behavior(Behavior::Stopped);
        shard.clear(ExtentIndex(5), Blocks::ALL).await.expect("free extent");
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 7).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].capacity.set(2);
        let started = world.now();
        mirror.resync(&volume, 1).await;
        assert!(world.now().since(started) < 100 * MS, "resync succeeds on the first attempt");
        assert_replicas_equal(&mirror);
    });
}

#[test]
fn addition_survives_lost_response() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.membership.lost_replies.set(1);
        mirror.resync(&volume, 1).await;
        assert_eq!(mirror.members(), [replica(0), replica(1)]);
        assert_eq!(mirror.membership.set.borrow().epoch.0, 3, "one removal, one addition");
    });
}

#[test]
fn new_replica_is_fully_rebuilt() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        let fresh = MemoryPeer::new(&world, segment());
        let mirror = Mirror { peers: vec![Rc::clone(&mirror.peers[0]), fresh], ..mirror };
        mirror.resync(&volume, 1).await;
        assert_replicas_equal(&mirror);
        assert_eq!(mirror.agreed_byte(ExtentIndex(2), 7), 1);
    });
}

#[test]
fn detached_replica_is_released_and_can_be_replaced() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
        // With no I/O in flight, only the explicit detach can remove the replica.
        volume
            .detach(SegmentIndex::FIRST, replica(1), &[ShardIndex(0)], RemovalReason::Refused)
            .await
            .expect("another replica is in sync");
        assert_eq!(mirror.members(), [replica(0)]);
        world.sleep(5000 * MS).await;
        assert_eq!(Rc::strong_count(&mirror.peers[1]), 1, "volume no longer references the peer");
        let last =
            volume.detach(SegmentIndex::FIRST, replica(0), &[ShardIndex(0)], RemovalReason::Refused).await;
        assert_eq!(last, Err(MembershipError::LastMember(replica(0))));
        write(&world, &shard(&volume), ExtentIndex(1), blocks(0, 8), 2).await;
        let fresh = MemoryPeer::new(&world, segment());
        let mirror = Mirror { peers: vec![Rc::clone(&mirror.peers[0]), fresh], ..mirror };
        mirror.resync(&volume, 1).await;
        assert_replicas_equal(&mirror);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 7), 1);
        assert_eq!(mirror.agreed_byte(ExtentIndex(1), 0), 2);
    });
}

#[test]
fn detaching_a_replica_ends_its_resync() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].delay.set(5 * MS);
        let detach = async {
            world.sleep(12 * MS).await;
            volume
                .detach(SegmentIndex::FIRST, replica(1), &[ShardIndex(0)], RemovalReason::Refused)
                .await
                .expect("another replica is in sync");
        };
        futures_util::future::join(mirror.resync(&volume, 1), detach).await;
        assert_eq!(mirror.members(), [replica(0)]);
    });
}

#[test]
fn replica_that_is_detached_while_its_updates_drain_stays_detached() {
    for is_reopened in [false, true] {
        run(async |world| {
            let mirror = Mirror::new(&world, 2);
            let volume = mirror.open().await;
            mirror.peers[1].set_behavior(Behavior::Hangs);
            write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
            assert_eq!(mirror.members(), [replica(0)]);
            let peer =
                if is_reopened { MemoryPeer::new(&world, segment()) } else { Rc::clone(&mirror.peers[1]) };
            let detach = async {
                world.sleep(MS).await;
                volume
                    .detach(SegmentIndex::FIRST, replica(1), &[ShardIndex(0)], RemovalReason::Refused)
                    .await
                    .expect("another replica is in sync");
                mirror.peers[1].set_behavior(Behavior::Healthy);
            };
            let resync = volume.resync(SegmentIndex::FIRST, replica(1), vec![(ShardIndex(0), peer)]);
            futures_util::future::join(resync, detach).await.0.expect("the resync ends");
            assert_eq!(mirror.membership.set.borrow().epoch.0, 2, "one removal and no addition");
            assert!(shard(&volume).0.members.get(replica(1)).is_none(), "the slot is free");
        });
    }
}

#[test]
fn failure_on_one_shard_releases_the_slots_on_the_others() {
    run(async |world| {
        let mirror = Mirror::new(&world, 1);
        let volume = mirror.open_shards(2).await;
        let peers = [Behavior::Hangs, Behavior::Stopped].map(|behavior| {
            let peer = MemoryPeer::new(&world, segment());
            peer.set_behavior(behavior);
            // An unchanged replica would join without a further request.
            peer.condition.set(crate::peer::Condition::Incomplete);
            peer
        });
        volume
            .resync(SegmentIndex::FIRST, replica(1), (0..).map(ShardIndex).zip(peers).collect())
            .await
            .expect_err("a peer has stopped");
        let member = shard(&volume).0.members.get(replica(1)).expect("the resync had started");
        assert_eq!(member.role(), Role::Out);
    });
}

#[test]
fn resync_racing_with_removal_does_not_diverge() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
        mirror.membership.delay.set(1000 * MS);
        let detach = async {
            volume
                .detach(SegmentIndex::FIRST, replica(1), &[ShardIndex(0)], RemovalReason::Refused)
                .await
                .expect("another replica is in sync");
        };
        let resync = async {
            world.sleep(MS).await;
            // Another core commits the removal first.
            let set =
                InSyncSet { epoch: MembershipEpoch(2), members: vec![replica(0)], has_out_of_sync: true };
            mirror.membership.set.replace(set.clone());
            volume.apply_set(SegmentIndex::FIRST, set);
            mirror.resync(&volume, 1).await;
        };
        futures_util::future::join(detach, resync).await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 2).await;
        shard(&volume).quiesce().await;
        if mirror.members().len() == 2 {
            assert_replicas_equal(&mirror);
        }
    });
}

#[test]
fn reverted_write_is_resynced_from_source_that_missed_it() {
    run(async |world| {
        let mirror = Mirror::new(&world, 3);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 1).await;
        mirror.peers[1].set_behavior(Behavior::Stopped);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 2).await;
        mirror.peers[2].set_behavior(Behavior::Stopped);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 1).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.resync(&volume, 1).await;
        // Replica 1 becomes the only resync source.
        mirror.peers[0].set_behavior(Behavior::Stopped);
        write(&world, &shard, ExtentIndex(3), blocks(0, 1), 3).await;
        mirror.peers[2].set_behavior(Behavior::Healthy);
        mirror.resync(&volume, 2).await;
        assert_eq!(mirror.members(), [replica(1), replica(2)]);
        assert_eq!([1, 2].map(|index| mirror.peers[index].first_byte(ExtentIndex(0), 0)), [1, 1]);
    });
}

#[test]
fn copies_never_overtake_writes() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        let shard = shard(&volume);
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].delay.set(3 * MS);
        let writes = async {
            for round in 0..60_u8 {
                let block = u32::from(round) % 8;
                write(&world, &shard, ExtentIndex(u32::from(round) % 3), blocks(block, 1), round + 50).await;
                if round % 20 == 7 {
                    shard.clear(ExtentIndex(1), Blocks::ALL).await.expect("free extent");
                }
            }
        };
        futures_util::future::join(mirror.resync(&volume, 1), writes).await;
        shard.quiesce().await;
        assert_replicas_equal(&mirror);
    });
}

#[test]
fn frees_never_overtake_writes() {
    assert_holds(async |world| {
        let (mirror, volume) = degraded(world).await;
        let shard = shard(&volume);
        shard.clear(ExtentIndex(0), Blocks::ALL).await.expect("free extent");
        mirror.peers[1].set_behavior(Behavior::Healthy);
        let writes = async {
            world.sleep(3 * MS).await;
            write(world, &shard, ExtentIndex(0), blocks(0, 1), 9).await;
        };
        futures_util::future::join(mirror.resync(&volume, 1), writes).await;
        shard.quiesce().await;
        content(&mirror.peers[0]) == content(&mirror.peers[1])
    });
}

#[test]
fn resync_retries_after_replica_failure() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].delay.set(2 * MS);
        let flap = async {
            for _ in 0..3 {
                world.sleep(30 * MS).await;
                mirror.peers[1].set_behavior(Behavior::TransientErrors(8));
            }
        };
        futures_util::future::join(mirror.resync(&volume, 1), flap).await;
        assert_replicas_equal(&mirror);
        assert_eq!(mirror.members().len(), 2);
    });
}

#[test]
fn hang_during_resync_delays_writes_without_failing_them() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].delay.set(MS);
        let hangs = async {
            world.sleep(5 * MS).await;
            mirror.peers[1].set_behavior(Behavior::Hangs);
            for fill in 0..4 {
                write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 32), 100 + fill).await;
            }
            assert!(world.now().as_ns() < 10_000_000_000);
            mirror.peers[1].set_behavior(Behavior::Healthy);
        };
        futures_util::future::join(mirror.resync(&volume, 1), hangs).await;
        assert_replicas_equal(&mirror);
    });
}

#[test]
fn addition_is_retried_during_membership_outage() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.membership.outages.set(3);
        mirror.resync(&volume, 1).await;
        assert_eq!(mirror.members().len(), 2);
        assert_replicas_equal(&mirror);
    });
}

#[test]
fn corrupt_source_block_is_repaired_from_returning_replica() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[0].corrupt(ExtentIndex(0), 5);
        mirror.resync(&volume, 1).await;
        shard(&volume).verify(ExtentIndex(0)).await.expect("all replicas verify");
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 5), 1);
    });
}

#[test]
fn write_rejected_by_last_replica_is_rolled_back_on_resyncing_replica() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].delay.set(5 * MS);
        mirror.peers[0].is_sparse.set(true);
        mirror.peers[0].capacity.set(3);
        let rejected_write = async {
            world.sleep(12 * MS).await;
            let bytes = data(&world, 1, 9).await;
            shard(&volume)
                .write(ExtentIndex(5), blocks(0, 1), bytes)
                .await
                .expect_err("in-sync replica is full");
            assert!(mirror.peers[1].has_extent(ExtentIndex(5)), "resyncing replica accepted the write");
        };
        futures_util::future::join(mirror.resync(&volume, 1), rejected_write).await;
        assert_eq!(mirror.members().len(), 2);
        assert_replicas_equal(&mirror);
    });
}

#[test]
fn write_that_only_a_joining_replica_accepted_is_hidden_until_the_other_is_removed() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        let shard = shard(&volume);
        mirror.peers[1].set_behavior(Behavior::Healthy);
        let read = async || shard.read(ExtentIndex(0), blocks(0, 1)).await.map(first_byte).ok();
        let host = async {
            wait_until_joining(&world, &volume).await;
            // The addition is retried only after the write has failed.
            mirror.membership.outages.set(1);
            mirror.peers[0].set_behavior(Behavior::Stopped);
            shard
                .write(ExtentIndex(0), blocks(0, 1), data(&world, 1, 9).await)
                .await
                .expect_err("last replica has stopped");
            assert_eq!(mirror.peers[1].first_byte(ExtentIndex(0), 0), 9);
            assert_eq!(mirror.members(), [replica(0)]);
            assert_eq!(read().await, None);
            mirror.peers[0].set_behavior(Behavior::Healthy);
            assert_eq!(read().await, Some(2));
        };
        futures_util::future::join(mirror.resync(&volume, 1), host).await;
        world.sleep(10 * MS).await;
        assert_eq!(mirror.members(), [replica(1)]);
        assert_eq!(read().await, Some(9));
    });
}

#[test]
fn write_that_only_a_joining_replica_accepted_is_undone_if_the_other_recovers() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        let host = async {
            wait_until_joining(&world, &volume).await;
            // The addition fails until the write has used up its retries.
            mirror.membership.outages.set(3);
            mirror.peers[0].set_behavior(Behavior::TransientErrors(3));
            let bytes = data(&world, 1, 9).await;
            shard(&volume)
                .write(ExtentIndex(0), blocks(0, 1), bytes)
                .await
                .expect_err("last replica has failed");
        };
        futures_util::future::join(mirror.resync(&volume, 1), host).await;
        world.sleep(100 * MS).await;
        assert_eq!(mirror.members().len(), 2);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 2);
    });
}

#[test]
fn lost_block_does_not_revert_to_stale_data() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        // This block was written while replica 1 was offline, so replica 1 has an older version.
        mirror.peers[0].corrupt(ExtentIndex(0), 0);
        mirror.resync(&volume, 1).await;
        for _ in 0..4 {
            shard(&volume)
                .read(ExtentIndex(0), blocks(0, 1))
                .await
                .expect_err("block is lost on both replicas");
        }
        assert_eq!(mirror.members().len(), 2);
    });
}

#[test]
fn uncertain_extent_is_compared_although_it_has_not_changed() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 7).await;
        drop(volume);
        mirror.peers[1].replace_bytes(ExtentIndex(0), 0, 5);
        mirror.peers[1].is_uncertain.set(true);
        let volume = mirror.open_with(&[0]).await.expect("open with one replica");
        mirror.resync(&volume, 1).await;
        assert_eq!(mirror.members().len(), 2);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 7);
    });
}

#[test]
fn rolled_back_source_does_not_overwrite_newer_replica() {
    run(async |world| {
        let mut mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        for fill in 1..4 {
            write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), fill).await;
        }
        drop(volume);
        // Roll the first device back to its initial state while the second is offline.
        mirror.peers[0] = MemoryPeer::new(&world, segment());
        let volume = mirror.open_with(&[0]).await.expect("open with one replica");
        write(&world, &shard(&volume), ExtentIndex(1), blocks(0, 1), 9).await;
        let peers = vec![(ShardIndex(0), Rc::clone(&mirror.peers[1]))];
        let rejected = volume.resync(SegmentIndex::FIRST, replica(1), peers).await;
        assert!(matches!(rejected, Err(ResyncError::SourceRolledBack { .. })), "{rejected:?}");
        assert_eq!(mirror.members(), [replica(0)]);
        assert_eq!(mirror.peers[1].first_byte(ExtentIndex(0), 0), 3);
    });
}

#[test]
fn status_reports_out_of_sync_and_resyncing_replicas() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        let state = |volume: &TestVolume| volume.status().segments[0].replicas[&replica(1)].clone();
        assert!(matches!(
            state(&volume),
            ReplicaState::OutOfSync(Some(failure)) if failure.reason.contains("injected fault")
        ));
        write(&world, &shard(&volume), ExtentIndex(1), blocks(0, 1), 2).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.peers[1].delay.set(2 * MS);
        let watch = async {
            let (progress, failure) = loop {
                world.sleep(MS).await;
                match state(&volume) {
                    ReplicaState::Resyncing { progress, failure } if progress.percent() > 0.0 => {
                        break (progress, failure);
                    }
                    state => assert_ne!(state, ReplicaState::InSync),
                }
            };
            assert!(progress.percent() < 100.0 && progress.eta.is_some());
            assert!(
                failure.is_some_and(|failure| failure.reason.contains("injected fault")),
                "failure is reported until the replica is in sync"
            );
        };
        futures_util::future::join(mirror.resync(&volume, 1), watch).await;
        assert_eq!(state(&volume), ReplicaState::InSync);
    });
}

#[test]
fn resync_respects_rate_limit() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[0].changes.take();
        mirror.peers[1].set_behavior(Behavior::Healthy);
        volume.set_resync_limit(Some((1 << 20).into()));
        let before = world.now().as_ns();
        mirror.resync(&volume, 1).await;
        assert!(world.now().as_ns() - before > 3_000_000_000, "4 MiB at 1 MiB/s");
    });
}

#[test]
fn removing_the_rate_limit_ends_a_wait_for_it() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[0].changes.take();
        mirror.peers[1].set_behavior(Behavior::Healthy);
        volume.set_resync_limit(Some(4096.into()));
        let before = world.now();
        let operator = async {
            world.sleep(100 * MS).await;
            volume.set_resync_limit(None);
        };
        futures_util::future::join(mirror.resync(&volume, 1), operator).await;
        assert!((100 * MS..1000 * MS).contains(&world.now().since(before)));
    });
}

#[test]
fn missed_discards_are_resynced_despite_a_later_update() {
    assert_holds(async |world| {
        let (mirror, volume) = degraded(world).await;
        let shard = shard(&volume);
        shard.clear(ExtentIndex(1), Blocks::ALL).await.expect("free extent");
        shard.clear(ExtentIndex(2), blocks(2, 3)).await.expect("zero blocks");
        mirror.peers[1].set_behavior(Behavior::Healthy);
        // Apply a later sequence number without the earlier ones.
        let version = shard.committed();
        let update = crate::peer::Update {
            delta: None,
            extent: ExtentIndex(5),
            version,
            origin: ashlar_store::lane::Origin::Shard,
            kind: crate::peer::UpdateKind::Empty,
        };
        crate::peer::Peer::apply(&*mirror.peers[1], &update).await.expect("apply update");
        mirror.resync(&volume, 1).await;
        content(&mirror.peers[0]) == content(&mirror.peers[1])
    });
}

#[test]
fn losing_the_race_to_join_does_not_repeat_the_resync() {
    let reads_and_epoch = |is_concurrent: bool| {
        run(async |world| {
            let mirror = Mirror::new(&world, 3);
            let volume = mirror.open_with(&[0]).await.expect("open with one replica");
            write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
            mirror.membership.delay.set(1000 * MS);
            let first = mirror.resync(&volume, 1);
            let second = mirror.resync(&volume, 2);
            if is_concurrent {
                futures_util::future::join(first, second).await;
            } else {
                first.await;
                second.await;
            }
            assert_eq!(mirror.members().len(), 3);
            assert_eq!(mirror.agreed_byte(ExtentIndex(0), 7), 1);
            let reads: u32 = mirror.peers.iter().map(|peer| peer.reads.get()).sum();
            (reads, mirror.membership.set.borrow().epoch)
        })
    };
    assert_eq!(reads_and_epoch(true), reads_and_epoch(false));
}

#[test]
fn replica_that_misses_a_write_after_the_comparison_is_compared_again() {
    run(async |world| {
        let (mirror, volume) = degraded(&world).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.membership.delay.set(1000 * MS);
        let miss_write = async {
            world.sleep(500 * MS).await;
            mirror.membership.set.borrow_mut().epoch.advance();
            volume.apply_set(SegmentIndex::FIRST, mirror.membership.set.borrow().clone());
            mirror.peers[1].set_behavior(Behavior::Stopped);
            write(&world, &shard(&volume), ExtentIndex(2), blocks(0, 1), 9).await;
            mirror.peers[1].set_behavior(Behavior::Healthy);
        };
        futures_util::future::join(mirror.resync(&volume, 1), miss_write).await;
        assert_eq!(mirror.members().len(), 2);
        assert_eq!(mirror.agreed_byte(ExtentIndex(2), 0), 9);
    });
}
