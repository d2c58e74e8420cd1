//! Tests of what a resync reads, and of what it must still find (PROTOCOL R5, R34).

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::SimWorld;
use ashlar_store::lane::Origin;
use ashlar_store::{EXTENT_BLOCKS, ExtentIndex, Version};

use crate::fake::{Behavior, Mirror, TestVolume, blocks, data, run, run_seed, shard, write};
use crate::peer::{Peer as _, Update};

/// Returns a volume whose last replica has missed a write to block 5, which left its checksum as it was.
async fn missed_collision(world: &SimWorld, replicas: usize) -> (Mirror, TestVolume) {
    let mirror = Mirror::new(world, replicas);
    let volume = mirror.open().await;
    let absent = &mirror.peers[replicas - 1];
    write(world, &shard(&volume), ExtentIndex(0), blocks(0, 32), 1).await;
    absent.set_behavior(Behavior::Stopped);
    write(world, &shard(&volume), ExtentIndex(0), blocks(5, 1), 1).await;
    // Makes the watermark pass the write.
    shard(&volume).flush().await.expect("flush shard");
    absent.replace_bytes(ExtentIndex(0), 5, 2);
    absent.set_behavior(Behavior::Healthy);
    (mirror, volume)
}

/// Resyncs the last replica. Returns how many of its blocks were read.
async fn resync_and_check(mirror: &Mirror, volume: &TestVolume) -> u32 {
    let last = mirror.peers.len() - 1;
    mirror.resync(volume, last).await;
    assert_eq!(mirror.agreed_byte(ExtentIndex(0), 5), 1);
    mirror.peers[last].blocks_read.get()
}

#[test]
fn digest_detects_checksum_collision() {
    run(async |world| {
        let (mirror, volume) = missed_collision(&world, 2).await;
        assert_eq!(resync_and_check(&mirror, &volume).await, 1);
        world.sleep(Duration::from_millis(1)).await;
        assert!(mirror.peers.iter().all(|peer| peer.changes.borrow().is_none()), "tracking has ended");
    });
}

#[test]
fn tracking_outlasts_the_primary_and_the_restart_of_one_source() {
    run(async |world| {
        let (mirror, volume) = missed_collision(&world, 3).await;
        drop(volume);
        mirror.peers[0].changes.take();
        assert_eq!(resync_and_check(&mirror, &mirror.open().await).await, 1);
    });
}

#[test]
fn tracking_that_began_too_late_is_not_used() {
    run(async |world| {
        let (mirror, volume) = missed_collision(&world, 2).await;
        drop(volume);
        mirror.peers[0].changes.take();
        assert_eq!(resync_and_check(&mirror, &mirror.open().await).await, 32);
    });
}

#[test]
fn uncertain_extent_is_compared_in_full() {
    run(async |world| {
        let (mirror, volume) = missed_collision(&world, 2).await;
        mirror.peers[1].replace_bytes(ExtentIndex(0), 9, 2);
        mirror.peers[1].is_uncertain.set(true);
        resync_and_check(&mirror, &volume).await;
        assert_eq!(mirror.agreed_byte(ExtentIndex(0), 9), 1);
    });
}

#[test]
fn write_that_only_the_returning_replica_has_is_compared() {
    run(async |world| {
        let mirror = Mirror::new(&world, 2);
        let volume = mirror.open().await;
        write(&world, &shard(&volume), ExtentIndex(0), blocks(0, 32), 1).await;
        let data = data(&world, 1, 1).await;
        let kind = shard(&volume).0.write_update(ExtentIndex(0), blocks(5, 1), data);
        let version = Version { sequence: 2, ..shard(&volume).committed() };
        let update = Update { extent: ExtentIndex(0), delta: None, version, origin: Origin::Shard, kind };
        mirror.peers[1].apply(&update).await.expect("write to one replica");
        mirror.peers[1].replace_bytes(ExtentIndex(0), 5, 2);
        drop(volume);
        let volume = mirror.open_with(&[0]).await.expect("open volume");
        assert_eq!(resync_and_check(&mirror, &volume).await, 1);
    });
}

/// Resyncs full shards of 1 GiB that have each missed 977 random writes, which is a million per TiB. Returns the blocks
/// read on the busier side for each missed one, counting a checksum page for every extent that was written.
fn read_amplification(shards: u32) -> f64 {
    const EXTENTS: u32 = 256;
    const WRITES: u32 = 977;
    let resync = async |world: SimWorld| {
        let mirror = Mirror::new(&world, 2);
        let mut written = BTreeSet::new();
        let volume = mirror.open_shards(1).await;
        for extent in 0..EXTENTS {
            write(&world, &shard(&volume), ExtentIndex(extent), blocks(0, 1), 1).await;
            for peer in &mirror.peers {
                peer.fill(ExtentIndex(extent));
            }
        }
        mirror.peers[1].set_behavior(Behavior::Stopped);
        for _ in 0..WRITES {
            let block = world.random() as u32 % (EXTENTS * EXTENT_BLOCKS);
            written.insert(block / EXTENT_BLOCKS);
            write(
                &world,
                &shard(&volume),
                ExtentIndex(block / EXTENT_BLOCKS),
                blocks(block % EXTENT_BLOCKS, 1),
                2,
            )
            .await;
        }
        mirror.peers[1].set_behavior(Behavior::Healthy);
        mirror.resync(&volume, 1).await;
        assert!(volume.counts().copied > u64::from(WRITES) * 9 / 10);
        written.len() as u32 + mirror.peers[0].blocks_read.get().max(mirror.peers[1].blocks_read.get())
    };
    let read: u32 = (1..=shards).map(|seed| run_seed(seed.into(), resync)).sum();
    f64::from(read) / f64::from(shards * WRITES)
}

#[test]
fn resync_reads_little_more_than_what_was_missed() {
    let amplification = read_amplification(1);
    assert!(amplification < 1.5, "{amplification}");
}

#[test]
#[ignore = "make test-long: simulates all 1,024 shards of 1 TiB"]
fn resync_of_a_million_writes_reads_little_more_than_them() {
    let amplification = read_amplification(1024);
    println!(
        "| resync: bytes read ÷ missed, a million simulated writes over 1 TiB | {amplification:.2} | ≤ 32 | | |"
    );
    assert!(amplification < 1.5, "{amplification}");
}
