//! Tests of shard recovery after a crash.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Buffer, PrimaryEpoch, World};
use ashlar_sim::SimWorld;
use ashlar_sim::buffer::SimData;
use ashlar_store::lane::Origin;
use ashlar_store::{Blocks, Checksummer, ExtentId, ExtentIndex, Version};

use crate::fake::{Behavior, Mirror, assert_holds, blocks, first_byte, replica, run, segment, shard, write};
use crate::peer::{Condition, Peer, Update, UpdateKind};
use crate::recovery::OpenError;
use crate::shard::ShardError;

const MS: Duration = Duration::from_millis(1);

/// Simulates an update that reached only one replica before a crash.
async fn apply_to_one(mirror: &Mirror, index: usize, sequence: u64, kind: UpdateKind<SimData>) {
    let version = Version { epoch: mirror.epoch.get(), sequence };
    let update = Update { extent: ExtentIndex(0), delta: None, version, origin: Origin::Shard, kind };
    mirror.peers[index].apply(&update).await.expect("apply update");
}

async fn write_update(world: &SimWorld, range: Blocks, fill: u8) -> UpdateKind<SimData> {
    let mut buffer = world.buffer(range.count() as usize).await;
    buffer.fill(fill);
    let checksummer = Checksummer::new(ExtentId { segment: segment(), index: ExtentIndex(0) });
    let checksums = checksummer.checksums(range.first(), &buffer).collect();
    UpdateKind::Write { blocks: range, checksums, data: buffer.freeze() }
}

#[test]
fn partially_replicated_writes_are_equalized_on_open() {
    run(async |world| {
        let mirror = Mirror::new(&world, 3);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
        drop(volume);
        apply_to_one(&mirror, 1, 2, write_update(&world, blocks(2, 3), 2).await).await;
        apply_to_one(&mirror, 2, 3, UpdateKind::Zero(blocks(6, 1))).await;
        let volume = mirror.open().await;
        let found: Vec<u8> = (0..8).map(|block| mirror.agreed_byte(ExtentIndex(0), block)).collect();
        assert_eq!(found, [1, 1, 2, 2, 2, 1, 0, 1]);
        assert_eq!(shard(&volume).counters().equalized.get(), 4);
        let committed = shard(&volume).committed();
        assert!(
            committed.epoch == PrimaryEpoch(2) && committed.sequence > 3,
            "sequence continues in the new epoch"
        );
    });
}

#[test]
fn older_data_does_not_replace_that_of_a_failed_replica_that_must_stay() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        write(&world, &shard(&mirror.open().await), ExtentIndex(0), blocks(0, 1), 1).await;
        // Replica 0 has lost this write in a power failure.
        apply_to_one(&mirror, 1, 2, write_update(&world, blocks(0, 1), 2).await).await;
        mirror.peers[1].delay.set(10 * MS);
        let fail_after_report = async {
            world.sleep(15 * MS).await;
            mirror.membership.set.borrow_mut().members = vec![replica(1)];
            mirror.peers[1].set_behavior(Behavior::Stopped);
        };
        let (opened, ()) = futures_util::future::join(mirror.open_with(&[0, 1]), fail_after_report).await;
        assert!(opened.is_err());
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.membership.set.borrow_mut().members = vec![replica(0), replica(1)];
        drop(mirror.open().await);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 2);
    });
}

#[test]
fn clean_shard_opens_without_writing() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 1).await;
        shard(&volume).flush().await.expect("flush");
        drop(volume);
        let epochs = || mirror.peers.iter().map(|peer| peer.committed.get().epoch).collect::<Vec<_>>();
        drop(mirror.open().await);
        assert_eq!(epochs(), [PrimaryEpoch(1); 2]);
        apply_to_one(&mirror, 1, 2, write_update(&world, blocks(2, 1), 2).await).await;
        drop(mirror.open().await);
        assert_eq!(epochs(), [PrimaryEpoch(3); 2], "in-doubt write forces a commit in the new epoch");
    });
}

#[test]
fn watermark_does_not_advance_until_equalization_completes() {
    assert_holds(async |world| {
        let mirror = Rc::new(Mirror::new(world, 2));
        drop(mirror.open().await);
        apply_to_one(&mirror, 0, 1, write_update(world, blocks(2, 1), 2).await).await;
        apply_to_one(&mirror, 0, 2, write_update(world, blocks(8, 1), 3).await).await;
        for peer in &mirror.peers {
            peer.delay.set(MS);
        }
        let opening = Rc::clone(&mirror);
        let opened = Rc::new(Cell::new(false));
        let done = Rc::clone(&opened);
        world.spawn(async move {
            let _volume = opening.open().await;
            done.set(true);
        });
        let mut is_held_back = true;
        while !opened.get() {
            world.sleep(MS / 2).await;
            let equal = mirror.peers[1].first_byte(ExtentIndex(0), 8) == 3;
            let committed = mirror.peers.iter().any(|peer| peer.committed.get().sequence >= 2);
            if committed && !equal {
                is_held_back = false;
            }
        }
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 2), 2);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 8), 3);
        is_held_back
    });
}

#[test]
fn open_tolerates_hang_during_checksum_request() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        drop(mirror.open().await);
        apply_to_one(&mirror, 0, 1, write_update(&world, blocks(2, 1), 2).await).await;
        mirror.peers[0].delay.set(MS);
        let peer = Rc::clone(&mirror.peers[0]);
        let task = world.clone();
        world.spawn(async move {
            task.sleep(MS / 2).await;
            peer.set_behavior(Behavior::Hangs);
        });
        let _volume = mirror.open().await;
        assert_eq!(mirror.members(), [replica(1)]);
    });
}

#[test]
fn a_free_that_reached_one_replica_frees_all() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
        drop(volume);
        apply_to_one(&mirror, 1, 2, UpdateKind::Free).await;
        let _volume = mirror.open().await;
        assert!(mirror.peers.iter().all(|peer| !peer.has_extent(ExtentIndex(0))));
    });
}

#[test]
fn zeroing_that_reached_one_replica_reaches_all() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 1).await;
        drop(volume);
        apply_to_one(&mirror, 1, 2, UpdateKind::Zero(blocks(0, 1))).await;
        let _volume = mirror.open().await;
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 0);
    });
}

#[test]
fn corrupt_newest_version_falls_back_to_older_one() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 2), 1).await;
        drop(volume);
        apply_to_one(&mirror, 1, 2, write_update(&world, blocks(0, 2), 2).await).await;
        mirror.peers[1].corrupt(ExtentIndex(0), 0);
        let volume = mirror.open().await;
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 1);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 1), 2);
        shard(&volume).verify(ExtentIndex(0)).await.expect("all replicas verify");
    });
}

#[test]
fn corrupt_block_does_not_fall_back_below_a_commit_watermark() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        write(&world, &shard(&mirror.open().await), ExtentIndex(0), blocks(0, 2), 1).await;
        mirror.peers[0].revert_writes();
        mirror.peers[1].corrupt(ExtentIndex(0), 0);
        for _takeover in 0..2 {
            let volume = mirror.open().await;
            let read = shard(&volume).read(ExtentIndex(0), blocks(0, 1)).await;
            assert!(matches!(read, Err(ShardError::Unrecovered { .. })));
            assert_eq!(mirror.agreed_byte(ExtentIndex(0), 1), 1);
            assert_eq!(mirror.members().len(), 2);
        }
    });
}

#[test]
fn replica_with_truncated_journal_is_removed() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 2), 1).await;
        drop(volume);
        let lost = crate::fake::MemoryPeer::new(&world, segment());
        let mirror = Mirror { peers: vec![Rc::clone(&mirror.peers[0]), lost], ..mirror };
        let volume = mirror.open().await;
        assert_eq!(mirror.members(), [replica(0)]);
        assert_eq!(
            first_byte(shard(&volume).read(ExtentIndex(0), blocks(0, 2)).await.expect("read blocks")),
            1
        );
    });
}

#[test]
fn incomplete_replica_is_removed_unless_last() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        mirror.peers[0].condition.set(Condition::Incomplete);
        let _volume = mirror.open().await;
        assert_eq!(mirror.members(), [replica(1)]);
        mirror.peers[1].condition.set(Condition::Incomplete);
        let error = mirror.open_with(&[0, 1]).await.err();
        assert!(matches!(error, Some(OpenError::NoCompleteReplica { .. })), "{error:?}");
        assert_eq!(mirror.members(), [replica(1)]);
    });
}

#[test]
fn missing_replica_is_removed_unless_last() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let _volume = mirror.open_with(&[1]).await.expect("open with one replica");
        assert_eq!(mirror.members(), [replica(1)]);
        let error = mirror.open_with(&[0]).await.err();
        assert!(matches!(error, Some(OpenError::NoCompleteReplica { .. })), "{error:?}");
        assert_eq!(mirror.members(), [replica(1)]);
    });
}

#[test]
fn no_replica_is_removed_when_all_are_unusable() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        write(&world, &shard(&mirror.open().await), ExtentIndex(0), blocks(0, 2), 1).await;
        for available in [&[][..], &[0, 1]] {
            for peer in &mirror.peers {
                peer.condition.set(Condition::Incomplete);
            }
            let error = mirror.open_with(available).await.err();
            assert!(matches!(error, Some(OpenError::NoCompleteReplica { .. })), "{error:?}");
            assert_eq!(mirror.members().len(), 2);
        }
        // Both replicas are still in sync, so either one is enough.
        mirror.peers[1].condition.set(Condition::Intact);
        let volume = mirror.open_with(&[1]).await.expect("open with the recovered replica");
        assert_eq!(
            first_byte(shard(&volume).read(ExtentIndex(0), blocks(0, 1)).await.expect("read blocks")),
            1
        );
    });
}

#[test]
fn epoch_cannot_be_reused() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 2), 1).await;
        drop(volume);
        mirror.epoch.set(PrimaryEpoch::ZERO);
        let rejected = mirror.open_with(&[0, 1]).await.err();
        assert!(
            matches!(
                rejected,
                Some(OpenError::StaleEpoch { epoch: PrimaryEpoch(1), seen: PrimaryEpoch(1), .. })
            ),
            "{rejected:?}"
        );
    });
}

#[test]
fn replica_failing_during_open_is_removed() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 2), 1).await;
        drop(volume);
        apply_to_one(&mirror, 0, 2, write_update(&world, blocks(0, 1), 2).await).await;
        mirror.peers[1].delay.set(Duration::from_millis(1));
        mirror.peers[1].set_behavior(Behavior::Hangs);
        let volume = mirror.open().await;
        assert_eq!(mirror.members(), [replica(0)]);
        assert_eq!(
            first_byte(shard(&volume).read(ExtentIndex(0), blocks(0, 1)).await.expect("read blocks")),
            2
        );
    });
}

#[test]
fn abandoned_sequence_numbers_are_not_gaps() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
        drop(volume);
        let before = mirror.peers[1].committed.get();
        apply_to_one(&mirror, 0, before.sequence + 1, write_update(&world, blocks(2, 1), 2).await).await;
        drop(mirror.open().await);
        assert!(mirror.peers[0].committed.get() > before);
        // Replica 1 crashed before persisting its watermark, and never received the abandoned sequence number.
        mirror.peers[1].committed.set(before);
        let _volume = mirror.open().await;
        assert_eq!(mirror.members().len(), 2);
    });
}
