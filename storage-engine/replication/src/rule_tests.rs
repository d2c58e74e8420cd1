//! Targeted tests for rules of docs/design/protocol.md that the randomized simulator scenarios rarely exercise.

use ashlar_store::{ExtentIndex, Version};

use crate::fake::{Behavior, Mirror, assert_holds, blocks, data, first_byte, run, shard, write};
use crate::peer::{Condition, Peer};

#[test]
fn resync_writes_carry_shard_version() {
    assert_holds(async |world| {
        let mirror = Mirror::new(world, 2);
        let volume = mirror.open().await;
        mirror.peers[1].set_behavior(Behavior::Stopped);
        write(world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.resync(&volume, 1).await;
        // Without a version, the next resync would skip the extent.
        let report = mirror.peers[1].report().await.expect("get replica report");
        report.extents.iter().all(|extent| extent.last > Version::ZERO)
    });
}

#[test]
fn unused_sequence_numbers_are_filled() {
    assert_holds(async |world| {
        let mirror = Mirror::new(world, 2);
        let volume = mirror.open().await;
        mirror.peers[1].capacity.set(0);
        let rejected = shard(&volume).write(ExtentIndex(0), blocks(0, 1), data(world, 1, 6).await).await;
        rejected.expect_err("one replica is full");
        shard(&volume).quiesce().await;
        mirror.peers[0].sequences() == mirror.peers[1].sequences()
    });
}

#[test]
fn commit_watermark_stays_below_a_write_that_the_last_replica_missed() {
    assert_holds(async |world| {
        let mirror = Mirror::new(world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(world, &shard, ExtentIndex(0), blocks(0, 1), 5).await;
        let committed = shard.committed();
        for peer in &mirror.peers {
            peer.set_behavior(Behavior::Stopped);
        }
        shard
            .write(ExtentIndex(0), blocks(0, 1), data(world, 1, 6).await)
            .await
            .expect_err("all replicas have stopped");
        shard.quiesce().await;
        assert!(shard.0.versions.complete() > committed, "the failed write is complete");
        // The failed write does not try to commit itself, but a flush commits all that is complete.
        shard.0.flush().await.expect("durable replicas need no request");
        shard.committed() == committed
    });
}

#[test]
fn incomplete_replica_is_removed_on_open() {
    assert_holds(async |world| {
        let mirror = Mirror::new(world, 2);
        mirror.peers[0].condition.set(Condition::Incomplete);
        let _volume = mirror.open().await;
        mirror.members().len() == 1
    });
}

#[test]
fn transient_mismatch_is_not_repaired() {
    assert_holds(async |world| {
        let mirror = Mirror::new(world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(world, &shard, ExtentIndex(0), blocks(0, 1), 5).await;
        // Fail the initial read and the first read under the exclusive lock.
        for peer in &mirror.peers {
            peer.misreads.set(2);
        }
        shard.read(ExtentIndex(0), blocks(0, 1)).await.expect("both replicas are intact");
        shard.counters().repaired.get() == 0
    });
}

#[test]
fn block_is_reconstructed_from_the_data_of_one_replica_and_the_checksum_of_another() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let shard = shard(&volume);
        write(&world, &shard, ExtentIndex(0), blocks(0, 1), 7).await;
        mirror.peers[0].replace_bytes(ExtentIndex(0), 0, 5);
        mirror.peers[1].corrupt_checksum(ExtentIndex(0), 0);
        assert_eq!(first_byte(shard.read(ExtentIndex(0), blocks(0, 1)).await.expect("read block")), 7);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 0), 7);
        assert_eq!(shard.counters().repaired.get(), 2);
    });
}

#[test]
fn uncertain_extents_are_repaired_and_compared_after_a_takeover() {
    run(async |world| {
        let mirror = Mirror::new(&world, 3);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 2), 7).await;
        drop(volume);
        mirror.peers[1].replace_bytes(ExtentIndex(0), 0, 5);
        mirror.peers[2].roll_back(ExtentIndex(0), 1, 5);
        mirror.peers[1].is_uncertain.set(true);
        let volume = mirror.open().await;
        volume.repair_damage().await.expect("repair damage");
        assert_eq!([0, 1].map(|block| mirror.agreed_byte(ExtentIndex(0), block)), [7, 7]);
        assert_eq!(volume.counts().corrupted, 1);
    });
}

#[test]
fn second_flush_does_not_overtake_the_first() {
    assert_holds(async |world| {
        let mirror = Mirror::new(world, 2);
        let peer = &mirror.peers[1];
        peer.is_volatile.set(true);
        let volume = mirror.open().await;
        write(world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 7).await;
        peer.delay.set(std::time::Duration::from_millis(1));
        let flush = async || volume.flush().await.is_ok() && peer.flushes.get() > 0;
        futures_util::future::join(flush(), flush()).await == (true, true)
    });
}

#[test]
fn clean_flush_needs_a_lease_but_no_request() {
    assert_holds(async |world| {
        let mirror = Mirror::new(world, 1);
        let volume = mirror.open().await;
        mirror.peers[0].set_behavior(Behavior::Stopped);
        volume.confirm_primary().await.expect("the lease is valid");
        mirror.peers[0].lease_expired.set(true);
        volume.confirm_primary().await.is_err()
    });
}
