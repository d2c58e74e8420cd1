//! Tests of scrubbing.

use std::pin::pin;
use std::time::Duration;

use ashlar_io::{SegmentIndex, World};
use ashlar_sim::SimWorld;
use ashlar_store::{Blocks, ExtentIndex};
use futures_util::future::{Either, join, select};

use super::Position;
use crate::fake::{Behavior, Mirror, TestVolume, blocks, run, shard, write};

const MS: Duration = Duration::from_millis(1);
const FAST: u64 = 1 << 40;
const BEGIN: Position = Position { segment: SegmentIndex::FIRST, extent: ExtentIndex(0) };
/// Size of one extent on two replicas, in bytes.
const MIRRORED_EXTENT_BYTES: u64 = 2 * (4 << 20);

/// Returns a two-replica mirror with the first 8 blocks of `extents` extents written.
async fn filled(world: &SimWorld, extents: u32) -> (Mirror, TestVolume) {
    let mirror = Mirror::new(world, 2);
    let volume = mirror.open().await;
    for extent in 0..extents {
        write(world, &shard(&volume), ExtentIndex(extent), blocks(0, 8), 1).await;
    }
    (mirror, volume)
}

#[test]
fn scrub_verifies_and_repairs_all_replicas() {
    run(async |world| {
        let (mirror, volume) = filled(&world, 3).await;
        mirror.peers[0].corrupt(ExtentIndex(0), 3);
        mirror.peers[1].corrupt(ExtentIndex(2), 7);
        volume.scrub(BEGIN, FAST).await;
        let status = volume.status();
        assert_eq!(status.counts.corrupted, 2);
        assert_eq!(status.counts.repaired, 2);
        assert_eq!(status.counts.lost, 0);
        assert_eq!(status.scrub.bad_blocks, 2);
        assert_eq!(status.scrub.lost_blocks, 0);
        assert_eq!(status.scrub.position, None);
        assert_eq!(status.scrub.verified_bytes, 3 * MIRRORED_EXTENT_BYTES);
        volume.scrub(BEGIN, FAST).await;
        assert_eq!(volume.status().scrub.bad_blocks, 2, "second pass finds no new corruption");
    });
}

#[test]
fn unallocated_extents_are_skipped() {
    run(async |world| {
        let (mirror, volume) = filled(&world, 2).await;
        shard(&volume).clear(ExtentIndex(0), Blocks::ALL).await.expect("free extent");
        volume.scrub(BEGIN, FAST).await;
        assert_eq!(volume.status().scrub.verified_bytes, MIRRORED_EXTENT_BYTES);
        let reads: Vec<u32> = mirror.peers.iter().map(|peer| peer.reads.get()).collect();
        assert_eq!(reads, [32, 32], "only one extent is read");
    });
}

#[test]
fn lost_blocks_are_counted_and_the_rest_is_verified() {
    run(async |world| {
        let (mirror, volume) = filled(&world, 2).await;
        mirror.peers[0].corrupt(ExtentIndex(0), 3);
        mirror.peers[1].corrupt(ExtentIndex(0), 3);
        mirror.peers[1].corrupt(ExtentIndex(0), 4);
        mirror.peers[0].corrupt(ExtentIndex(1), 5);
        volume.scrub(BEGIN, FAST).await;
        let status = volume.status();
        assert_eq!(status.scrub.lost_blocks, 1);
        assert_eq!(status.counts.lost, 1);
        assert_eq!(status.counts.repaired, 2, "block 4 of extent 0 and block 5 of extent 1");
    });
}

#[test]
fn interrupted_pass_resumes() {
    run(async |world| {
        let (mirror, volume) = filled(&world, 6).await;
        // An extent takes 64 ms.
        {
            let pass = pin!(volume.scrub(BEGIN, MIRRORED_EXTENT_BYTES * 1000 / 64));
            let time = pin!(world.sleep(150 * MS));
            assert!(matches!(select(pass, time).await, Either::Right(_)), "pass is still running");
        }
        let position = volume.status().scrub.position.expect("interrupted pass has a position");
        assert_eq!(position, Position { segment: SegmentIndex::FIRST, extent: ExtentIndex(2) });
        drop(volume);
        let volume = mirror.open().await;
        mirror.peers[1].corrupt(ExtentIndex(1), 0);
        mirror.peers[1].corrupt(ExtentIndex(2), 0);
        volume.scrub(position, FAST).await;
        let status = volume.status().scrub;
        assert_eq!(status.verified_bytes, 4 * MIRRORED_EXTENT_BYTES);
        assert_eq!(status.bad_blocks, 1);
    });
}

#[test]
fn scrub_respects_rate_limit() {
    run(async |world| {
        let (_mirror, volume) = filled(&world, 4).await;
        let started = world.now();
        volume.scrub(BEGIN, MIRRORED_EXTENT_BYTES).await;
        let elapsed = world.now().since(started);
        // The first run starts at once.
        assert!(elapsed > Duration::from_millis(3900) && elapsed <= Duration::from_secs(4), "{elapsed:?}");
    });
}

#[test]
fn concurrent_writes_are_not_reported_as_corruption() {
    run(async |world| {
        let (mirror, volume) = filled(&world, 2).await;
        mirror.peers[0].delay.set(MS);
        mirror.peers[1].delay.set(2 * MS);
        let writes = async {
            for fill in 2..60 {
                write(
                    &world,
                    &shard(&volume),
                    ExtentIndex(u32::from(fill) % 2),
                    blocks(u32::from(fill) % 8, 2),
                    fill,
                )
                .await;
            }
        };
        join(volume.scrub(BEGIN, FAST), writes).await;
        let status = volume.status();
        assert_eq!(status.counts.corrupted, 0);
        assert_eq!(status.scrub.bad_blocks, 0);
        assert_eq!(mirror.agreed_byte(ExtentIndex(1), 4), 59);
    });
}

#[test]
fn scrub_continues_after_replica_failure() {
    run(async |world| {
        let (mirror, volume) = filled(&world, 2).await;
        mirror.peers[1].set_behavior(Behavior::Stopped);
        mirror.peers[0].corrupt(ExtentIndex(1), 2);
        volume.scrub(BEGIN, FAST).await;
        // Wait for the removal to commit.
        world.sleep(10 * MS).await;
        let status = volume.status();
        assert_eq!(mirror.members().len(), 1);
        assert_eq!(status.scrub.lost_blocks, 1);
        assert_eq!(status.scrub.unread_blocks, 0);
    });
}
