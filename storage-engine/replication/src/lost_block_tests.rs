//! Tests of blocks that no in-sync replica can verify (PROTOCOL R27).

use std::time::Duration;

use ashlar_io::{Buffer as _, World};
use ashlar_sim::value::Value;
use ashlar_sim::{Random, SimWorld};
use ashlar_store::{EXTENT_BLOCKS, ExtentIndex, Layer, Version};
use futures_util::future::{Either, select};

use crate::fake::{
    Behavior, Mirror, TestVolume, assert_holds, blocks, first_byte, replica, run, shard, write,
};
use crate::peer::Condition;
use crate::scrub::Position;
use crate::{LostRange, ShardError};

/// The block of extent 0 that the tests damage. All of the first 8 are written.
const BLOCK: u32 = 5;
const LOST: LostRange = LostRange { layer: Layer::BASE, first_block: BLOCK as u64, blocks: 1 };

async fn written(world: &SimWorld, replicas: usize) -> (Mirror, TestVolume) {
    let mirror = Mirror::new(world, replicas);
    let volume = mirror.open().await;
    write(world, &shard(&volume), ExtentIndex(0), blocks(0, 8), 1).await;
    (mirror, volume)
}

/// Returns a mirror whose second replica has missed a write of 2 to `block`, and is ready to return.
async fn degraded(world: &SimWorld, block: u32) -> (Mirror, TestVolume) {
    let (mirror, volume) = written(world, 2).await;
    mirror.peers[1].set_behavior(Behavior::Stopped);
    write(world, &shard(&volume), ExtentIndex(0), blocks(block, 1), 2).await;
    shard(&volume).0.tracking.wait_for_change().await;
    mirror.peers[1].set_behavior(Behavior::Healthy);
    (mirror, volume)
}

/// Opens the volume on the first replica alone, as after a power cut from which the second returns later.
async fn open_alone(mirror: &Mirror) -> TestVolume {
    let volume = mirror.open_with(&[0]).await.expect("open with one replica");
    volume.set_absent_at_open([replica(1)]);
    volume
}

/// Returns the first byte of [`BLOCK`], or `None` if it is lost.
async fn read(volume: &TestVolume) -> Option<u8> {
    match shard(volume).read(ExtentIndex(0), blocks(BLOCK, 1)).await {
        Ok(data) => Some(first_byte(data)),
        Err(ShardError::Unrecovered { .. }) => None,
        Err(error) => panic!("{error}"),
    }
}

async fn scrub(volume: &TestVolume) {
    volume.scrub(Position::default(), 1 << 40).await;
}

#[test]
fn rot_on_the_only_replica_after_a_crash_fails_until_the_other_returns() {
    assert_holds(async |world| {
        let (mirror, _) = written(world, 2).await;
        mirror.peers[0].replace_bytes(ExtentIndex(0), BLOCK, 9);
        let volume = open_alone(&mirror).await;
        if read(&volume).await.is_some() {
            return false;
        }
        assert_eq!(volume.lost_ranges(), [LOST]);
        assert_eq!(read(&volume).await, None);
        shard(&volume).read(ExtentIndex(0), blocks(0, BLOCK)).await.expect("read the other blocks");
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Some(1));
        while volume.has_lost_blocks() {
            world.sleep(Duration::from_millis(100)).await;
        }
        mirror.agreed_byte(ExtentIndex(0), BLOCK) == 1
    });
}

/// Returns a mirror that has crashed during a write of 2 to [`BLOCK`]. The block is unreadable on the first replica,
/// and the second has gone on to a write of 3.
async fn crashed_with_bad_sector(world: &SimWorld) -> (Mirror, TestVolume) {
    let (mirror, volume) = written(world, 2).await;
    let committed = shard(&volume).committed();
    write(world, &shard(&volume), ExtentIndex(0), blocks(BLOCK, 1), 2).await;
    for peer in &mirror.peers {
        peer.committed.set(committed);
    }
    mirror.peers[0].bad_sectors.borrow_mut().insert((ExtentIndex(0), BLOCK));
    mirror.peers[1].roll_back(ExtentIndex(0), BLOCK, 3);
    let volume = open_alone(&mirror).await;
    (mirror, volume)
}

#[test]
fn replica_that_boots_later_heals_a_damaged_in_doubt_block() {
    run(async |world| {
        let (mirror, volume) = crashed_with_bad_sector(&world).await;
        assert_eq!(read(&volume).await, None);
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 4).await;
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Some(3));
    });
}

#[test]
fn replica_with_a_volatile_cache_does_not_heal_a_damaged_in_doubt_block() {
    run(async |world| {
        let (mirror, volume) = crashed_with_bad_sector(&world).await;
        // The write of 2 was acknowledged, and the second replica has lost it with its cache.
        mirror.peers[1].is_volatile.set(true);
        mirror.peers[1].roll_back(ExtentIndex(0), BLOCK, 1);
        assert_eq!(read(&volume).await, None);
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 4).await;
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, None, "the older version must not reappear");
        assert_eq!(volume.lost_ranges(), [LOST]);
    });
}

#[test]
fn replica_that_boots_later_does_not_change_a_block_that_a_host_has_read() {
    run(async |world| {
        let (mirror, volume) = crashed_with_bad_sector(&world).await;
        let bad_sectors = mirror.peers[0].bad_sectors.take();
        assert_eq!(read(&volume).await, Some(2));
        mirror.peers[0].bad_sectors.replace(bad_sectors);
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, None);
    });
}

#[test]
fn outdated_replica_does_not_heal_a_block() {
    assert_holds(async |world| {
        let (mirror, _) = degraded(world, BLOCK).await;
        // The device has lost the write, so both replicas have the same bytes, and the second has their checksum.
        mirror.peers[0].replace_bytes(ExtentIndex(0), BLOCK, 1);
        let volume = mirror.open().await;
        mirror.resync(&volume, 1).await;
        read(&volume).await.is_none()
    });
}

#[test]
fn replica_that_boots_later_does_not_undo_a_write() {
    run(async |world| {
        let (mirror, volume) = crashed_with_bad_sector(&world).await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(BLOCK, 1), 4).await;
        mirror.peers[0].corrupt(ExtentIndex(0), BLOCK);
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, None);
    });
}

#[test]
fn committed_record_without_its_data_does_not_make_the_returning_replica_current() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(BLOCK, 1), 2).await;
        mirror.peers[1].revert_writes();
        mirror.peers[1].committed.set(Version { sequence: 1, ..shard(&volume).committed() });
        mirror.peers[0].lose_checksum(ExtentIndex(0), BLOCK);
        mirror.peers[0].condition.set(Condition::Damaged);
        mirror.peers[0].is_uncertain.set(true);
        let volume = open_alone(&mirror).await;
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, None);
    });
}

#[test]
fn copies_of_corrupt_data_are_no_evidence() {
    run(async |world| {
        let (mirror, volume) = degraded(&world, 100).await;
        mirror.peers[0].replace_bytes(ExtentIndex(0), 100, 9);
        mirror.resync(&volume, 1).await;
        assert_eq!(
            mirror.agreed_byte(ExtentIndex(0), 100),
            9,
            "the block can still be accepted from either replica"
        );
        let volume = mirror.open().await;
        shard(&volume).read(ExtentIndex(0), blocks(100, 1)).await.expect_err("the block is lost");
    });
}

#[test]
fn bad_sector_is_replaced_from_the_returning_replica() {
    run(async |world| {
        let (mirror, volume) = degraded(&world, 0).await;
        mirror.peers[0].bad_sectors.borrow_mut().insert((ExtentIndex(0), BLOCK));
        assert_eq!(read(&volume).await, None);
        assert_eq!(volume.lost_ranges(), [LOST]);
        mirror.resync(&volume, 1).await;
        assert_eq!(volume.lost_ranges(), []);
        assert_eq!(read(&volume).await, Some(1));
        assert!(mirror.peers[0].bad_sectors.borrow().is_empty());
    });
}

#[test]
fn bad_sector_costs_one_block_and_keeps_its_older_version() {
    assert_holds(async |world| {
        let (mirror, volume) = degraded(world, BLOCK).await;
        write(world, &shard(&volume), ExtentIndex(0), blocks(BLOCK + 1, 1), 3).await;
        mirror.peers[0].bad_sectors.borrow_mut().insert((ExtentIndex(0), BLOCK));
        let resync = std::pin::pin!(mirror.resync(&volume, 1));
        let timeout = world.sleep(Duration::from_secs(60));
        if let Either::Right(_) = select(resync, std::pin::pin!(timeout)).await {
            return false;
        }
        assert_eq!(read(&volume).await, None);
        assert_eq!(volume.lost_ranges(), [LOST]);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), BLOCK + 1), 3);
        assert_eq!(
            volume.accept(LostRange { first_block: 0, blocks: 5000, ..LOST }, &mirror.members(), None).await,
            Ok(1)
        );
        assert_eq!(read(&volume).await, Some(1));
        assert_eq!(volume.lost_ranges(), []);
        mirror.agreed_byte(ExtentIndex(0), BLOCK + 1) == 3
    });
}

#[test]
fn lost_checksum_is_restored_only_if_the_extent_has_not_changed() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        write(&world, &shard(&volume), ExtentIndex(1), blocks(0, 8), 1).await;
        mirror.peers[1].set_behavior(Behavior::Stopped);
        // The bytes stay on the device, and equal those of the other replica.
        shard(&volume).clear(ExtentIndex(1), blocks(BLOCK, 1)).await.expect("discard");
        mirror.peers[1].set_behavior(Behavior::Healthy);
        for extent in 0..2 {
            mirror.peers[0].lose_checksum(ExtentIndex(extent), BLOCK);
        }
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Some(1));
        shard(&volume)
            .read(ExtentIndex(1), blocks(BLOCK, 1))
            .await
            .expect_err("discarded data must not reappear");
    });
}

#[test]
fn lost_checksum_is_restored_if_tracking_shows_that_the_block_has_not_changed() {
    run(async |world| {
        let (mirror, _) = degraded(&world, 0).await;
        mirror.peers[0].lose_checksum(ExtentIndex(0), 0);
        mirror.peers[0].lose_checksum(ExtentIndex(0), BLOCK);
        let volume = mirror.open().await;
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Some(1));
        assert_eq!(volume.lost_ranges(), [LostRange { first_block: 0, ..LOST }]);
    });
}

#[test]
fn lost_checksum_is_restored_if_the_returning_replica_has_only_missed_the_watermark() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        let committed = shard(&volume).committed();
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 2).await;
        mirror.peers[1].committed.set(committed);
        mirror.peers[0].lose_checksum(ExtentIndex(0), BLOCK);
        let volume = mirror.open_with(&[0]).await.expect("open with one replica");
        shard(&volume).0.tracking.wait_for_change().await;
        mirror.peers[0].changes.take();
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Some(1));
    });
}

#[test]
fn older_version_with_the_same_crc_does_not_heal_a_block() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        for (value, behavior) in [(2, Behavior::Healthy), (3, Behavior::Stopped)] {
            mirror.peers[1].set_behavior(behavior);
            let mut buffer = world.buffer(1).await;
            Value::self_checksummed(&mut Random::new(value)).fill(0, &mut buffer);
            shard(&volume)
                .write(ExtentIndex(0), blocks(BLOCK, 1), buffer.freeze())
                .await
                .expect("write block");
        }
        mirror.peers[1].set_behavior(Behavior::Healthy);
        shard(&volume).flush().await.expect("flush shard");
        // The source restarts, and so forgets which blocks it has changed.
        drop(volume);
        mirror.peers[0].changes.take();
        mirror.peers[0].corrupt(ExtentIndex(0), BLOCK);
        let volume = mirror.open().await;
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, None);
    });
}

#[test]
fn read_that_finds_lost_checksums_has_the_rest_of_the_extent_repaired() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        for block in 0..8 {
            mirror.peers[0].lose_checksum(ExtentIndex(0), block);
        }
        // One read for each replica.
        for _ in 0..2 {
            assert_eq!(read(&volume).await, Some(1));
        }
        volume.repair_damage().await.expect("repair damage");
        assert_eq!(volume.counts().repaired, 8);
    });
}

#[test]
fn extent_with_a_lost_block_is_verified_again_only_after_new_damage() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        for peer in &mirror.peers {
            peer.corrupt(ExtentIndex(0), BLOCK);
        }
        let damaged = &mirror.peers[0];
        damaged.condition.set(Condition::Damaged);
        let find_and_repair = async || {
            damaged.is_uncertain.set(true);
            volume.find_damage().await;
            volume.repair_damage().await.expect("repair damage");
            volume.counts()
        };
        let first = find_and_repair().await;
        assert_eq!(first.lost, 1);
        assert_eq!(find_and_repair().await, first);
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 2).await;
        damaged.lose_checksum(ExtentIndex(0), 0);
        assert_eq!(find_and_repair().await.repaired, 1);
    });
}

#[test]
fn holes_that_have_lost_their_checksums_are_repaired_with_one_update() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        let damaged = &mirror.peers[0];
        for block in 8..EXTENT_BLOCKS {
            damaged.lose_checksum(ExtentIndex(0), block);
        }
        damaged.updates.set(0);
        shard(&volume).verify(ExtentIndex(0)).await.expect("verify extent");
        assert_eq!(damaged.updates.get(), 1);
        assert_eq!(volume.counts().corrupted, 0);
    });
}

#[test]
fn lost_block_is_listed_again_after_a_takeover_and_healed_by_a_write() {
    run(async |world| {
        let (mirror, _) = written(&world, 2).await;
        for peer in &mirror.peers {
            peer.corrupt(ExtentIndex(0), BLOCK);
        }
        let volume = mirror.open().await;
        volume.recheck(LostRange { first_block: 0, blocks: 8, ..LOST }).await.expect("recheck");
        assert_eq!(volume.lost_ranges(), [LOST]);
        write(&world, &shard(&volume), ExtentIndex(0), blocks(BLOCK, 1), 4).await;
        assert_eq!(volume.lost_ranges(), []);
        assert_eq!(read(&volume).await, Some(4));
    });
}

/// Makes the last replica miss a write of 2 to [`BLOCK`] without any trace.
async fn diverged(world: &SimWorld, replicas: usize) -> (Mirror, TestVolume) {
    let (mirror, volume) = written(world, replicas).await;
    write(world, &shard(&volume), ExtentIndex(0), blocks(BLOCK, 1), 2).await;
    mirror.peers[replicas - 1].roll_back(ExtentIndex(0), BLOCK, 1);
    (mirror, volume)
}

#[test]
fn scrub_repairs_a_divergent_block_from_the_majority() {
    assert_holds(async |world| {
        let (mirror, volume) = diverged(world, 3).await;
        scrub(&volume).await;
        let status = volume.status().scrub;
        let is_repaired = mirror.peers[2].first_byte(ExtentIndex(0), BLOCK) == 2;
        is_repaired && status.divergent_blocks == 1 && status.lost_blocks == 0
    });
}

#[test]
fn divergent_block_without_a_majority_is_lost_until_one_version_is_accepted() {
    run(async |world| {
        let (mirror, volume) = diverged(&world, 2).await;
        scrub(&volume).await;
        assert_eq!(volume.lost_ranges(), [LOST]);
        assert_eq!(read(&volume).await, None);
        assert_eq!(volume.accept(LOST, &mirror.members(), Some(replica(1))).await, Ok(1));
        assert_eq!(read(&volume).await, Some(1));
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), BLOCK), 1);
    });
}

#[test]
fn block_is_not_accepted_while_its_good_replica_fails() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        let in_sync = mirror.members();
        write(&world, &shard(&volume), ExtentIndex(0), blocks(BLOCK, 1), 1).await;
        mirror.peers[0].bad_sectors.borrow_mut().insert((ExtentIndex(0), BLOCK));
        mirror.peers[1].set_behavior(Behavior::Stopped);
        volume.accept(LOST, &in_sync, None).await.expect_err("the replica may have the block");
        world.sleep(Duration::from_secs(1)).await;
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Some(1));
    });
}
