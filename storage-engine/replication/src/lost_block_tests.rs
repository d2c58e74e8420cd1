//! Tests of blocks that no in-sync replica can verify (PROTOCOL R26-R29).

use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, World};
use ashlar_sim::SimWorld;
use ashlar_store::{ExtentIndex, Layer, Version};
use futures_util::future::{Either, select};

use crate::fake::{
    Behavior, Mirror, TestVolume, assert_holds, blocks, first_byte, replica, run, shard, write,
};
use crate::peer::Provenance;
use crate::scrub::Position;
use crate::shard::EVIDENCE_WAIT;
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
    shard(&volume).0.wait_for_tracking().await;
    mirror.peers[1].set_behavior(Behavior::Healthy);
    (mirror, volume)
}

/// Restarts both replicas after a crash, and opens the volume on the first alone.
async fn crash(mirror: &Mirror) -> TestVolume {
    for peer in &mirror.peers {
        peer.suspect.set(true);
        peer.provenance.set(Some(Provenance { committed: peer.committed.get(), update: None }));
    }
    mirror.open_with(&[0]).await.expect("open with one replica")
}

/// Returns the first byte of [`BLOCK`], or whether the error is temporary.
async fn read(volume: &TestVolume) -> Result<u8, bool> {
    shard(volume).read(ExtentIndex(0), blocks(BLOCK, 1)).await.map(first_byte).map_err(|error| match error {
        ShardError::Unrecovered { is_temporary, .. } => is_temporary,
        error => panic!("{error}"),
    })
}

async fn scrub(volume: &TestVolume) {
    volume.scrub(Position::default(), 1 << 40).await;
}

#[test]
fn rot_on_the_only_replica_after_a_crash_fails_until_the_other_returns() {
    assert_holds(async |world| {
        let (mirror, _) = written(world, 2).await;
        mirror.peers[0].write_unjournaled(ExtentIndex(0), BLOCK, 9);
        let volume = crash(&mirror).await;
        if read(&volume).await != Err(true) {
            return false;
        }
        assert_eq!(volume.lost_ranges(), [], "the other replica may still be booting");
        world.sleep(EVIDENCE_WAIT + Duration::from_secs(2)).await;
        assert_eq!(volume.lost_ranges(), [LOST]);
        assert_eq!(read(&volume).await, Err(false));
        shard(&volume).read(ExtentIndex(0), blocks(0, BLOCK)).await.expect("read the other blocks");
        mirror.resync(&volume, 1).await;
        assert_eq!(volume.lost_ranges(), []);
        assert_eq!(read(&volume).await, Ok(1));
        mirror.agreed_byte(ExtentIndex(0), BLOCK) == 1
    });
}

#[test]
fn replica_that_boots_later_confirms_an_unrecorded_write() {
    run(async |world| {
        let (mirror, _) = written(&world, 2).await;
        for peer in &mirror.peers {
            peer.write_unjournaled(ExtentIndex(0), BLOCK, 9);
        }
        let volume = crash(&mirror).await;
        assert_eq!(read(&volume).await, Err(true));
        // The equal checksums show that the second replica is current, even if the first has restarted again.
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 2).await;
        mirror.peers[0].provenance.set(None);
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Ok(9));
        assert_eq!(volume.counts().arbitrated, 1);
        assert_eq!(volume.counts().lost, 0);
    });
}

#[test]
fn outdated_replica_does_not_heal_a_block() {
    assert_holds(async |world| {
        let (mirror, _) = degraded(world, BLOCK).await;
        // The device has lost the write, so both replicas have the same bytes, and the second has their checksum.
        mirror.peers[0].write_unjournaled(ExtentIndex(0), BLOCK, 1);
        let volume = crash(&mirror).await;
        mirror.resync(&volume, 1).await;
        read(&volume).await == Err(false)
    });
}

#[test]
fn uncommitted_update_that_the_returning_replica_missed_makes_it_outdated() {
    run(async |world| {
        let (mirror, _) = written(&world, 2).await;
        mirror.peers[0].lose_record(ExtentIndex(0), BLOCK);
        let volume = crash(&mirror).await;
        let committed = mirror.peers[1].committed.get();
        let update = Some(Version { sequence: committed.sequence + 1, ..committed });
        mirror.peers[0].provenance.set(Some(Provenance { committed, update }));
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 1), 2).await;
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Err(false));
    });
}

#[test]
fn record_without_its_data_does_not_make_the_returning_replica_current() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        let committed = mirror.peers[1].committed.get();
        write(&world, &shard(&volume), ExtentIndex(0), blocks(BLOCK, 1), 2).await;
        // The second replica loses the data of the write and the watermark, and the data rots on the first.
        mirror.peers[1].roll_back(ExtentIndex(0), BLOCK, 1);
        mirror.peers[1].committed.set(committed);
        mirror.peers[0].write_unjournaled(ExtentIndex(0), BLOCK, 9);
        let volume = crash(&mirror).await;
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Err(false));
    });
}

#[test]
fn copies_of_corrupt_data_are_no_evidence() {
    run(async |world| {
        let (mirror, volume) = degraded(&world, 100).await;
        mirror.peers[0].write_unjournaled(ExtentIndex(0), 100, 9);
        mirror.resync(&volume, 1).await;
        assert_eq!(
            mirror.agreed_byte(ExtentIndex(0), 100),
            9,
            "the block can still be accepted from either replica"
        );
        for peer in &mirror.peers {
            peer.suspect.set(true);
        }
        let volume = mirror.open().await;
        shard(&volume).read(ExtentIndex(0), blocks(100, 1)).await.expect_err("the block is lost");
    });
}

#[test]
fn bad_sector_is_replaced_from_the_returning_replica() {
    run(async |world| {
        let (mirror, volume) = degraded(&world, 0).await;
        mirror.peers[0].bad_sectors.borrow_mut().insert((ExtentIndex(0), BLOCK));
        assert_eq!(read(&volume).await, Err(false));
        assert_eq!(volume.lost_ranges(), [LOST]);
        mirror.resync(&volume, 1).await;
        assert_eq!(volume.lost_ranges(), []);
        assert_eq!(read(&volume).await, Ok(1));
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
        assert_eq!(read(&volume).await, Err(false));
        assert_eq!(volume.lost_ranges(), [LOST]);
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), BLOCK + 1), 3);
        assert_eq!(volume.accept(LostRange { first_block: 0, blocks: 5000, ..LOST }, None).await, Ok(1));
        assert_eq!(read(&volume).await, Ok(1));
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
        mirror.peers[1].suspect.set(true);
        for extent in 0..2 {
            mirror.peers[0].lose_checksum(ExtentIndex(extent), BLOCK);
        }
        mirror.resync(&volume, 1).await;
        assert_eq!(read(&volume).await, Ok(1));
        shard(&volume)
            .read(ExtentIndex(1), blocks(BLOCK, 1))
            .await
            .expect_err("discarded data must not reappear");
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
        assert_eq!(read(&volume).await, Ok(4));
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
        assert_eq!(read(&volume).await, Err(false));
        assert_eq!(volume.accept(LOST, Some(replica(1))).await, Ok(1));
        assert_eq!(read(&volume).await, Ok(1));
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), BLOCK), 1);
    });
}

#[test]
fn zeroes_within_a_write_need_no_record_first_order() {
    run(async |world| {
        let (mirror, volume) = written(&world, 2).await;
        let mut buffer = world.buffer(4).await;
        let before = mirror.peers[0].record_first_writes.get();
        for (block, fill) in buffer.chunks_exact_mut(BLOCK_BYTES).zip([0, 7, 0, 8]) {
            block.fill(fill);
        }
        shard(&volume).write(ExtentIndex(0), blocks(1, 4), buffer.freeze()).await.expect("write blocks");
        assert_eq!(
            [0, 1, 2, 3, 4, 5].map(|block| mirror.agreed_byte(ExtentIndex(0), block)),
            [1, 0, 7, 0, 8, 1]
        );
        assert_eq!(mirror.peers[0].record_first_writes.get(), before);
    });
}
