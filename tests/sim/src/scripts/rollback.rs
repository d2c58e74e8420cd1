//! Drives that return with older contents while the other replica is down (PROTOCOL S25, R33).

use std::time::Duration;

use ashlar_control::health::{Kind, Object};
use ashlar_control::operator::Request;
use ashlar_control::snapshots::Access;
use ashlar_store::EXTENT_BLOCKS;

use crate::harness::Harness;
use crate::health;

/// One block in each shard.
const BLOCKS: [u64; 2] = [0, EXTENT_BLOCKS as u64];

/// What is restored together with a drive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Restored {
    DriveOnly,
    WithPositions,
}

/// Writes to the volume and to its writable clones.
async fn write_durably(h: &Harness) {
    let selected = h.volume_id();
    for (&volume, _) in h.cluster.state().volumes.iter().filter(|(_, record)| record.is_writable()) {
        h.select(volume);
        let primary = h.primary().await;
        for block in BLOCKS {
            h.write(primary, block).await;
        }
        h.ensure(h.path(primary).flush().await.is_ok(), "the flush failed").await;
    }
    h.select(selected);
    // Covers the commit watermarks and the journal positions.
    h.sleep_ms(3_000).await;
}

/// Crashes both replicas, and has the volume served from an older image of one. Returns that node and the other.
async fn roll_back(h: &Harness, restored: Restored) -> [usize; 2] {
    let [primary, secondary] = h.roles().await;
    let [older, newer] = *h.random().pick(&[[primary, secondary], [secondary, primary]]);
    h.cluster.settings.replica_wait.set(Some(Duration::from_secs(5)));
    write_durably(h).await;
    let drive = h.drive(older, 0);
    let machine = h.cluster.machine(older);
    let image = drive.device.image();
    let positions = machine.journal_positions.borrow().clone();
    write_durably(h).await;
    h.crash(newer);
    h.cut_power(older);
    drive.device.roll_back(image);
    if restored == Restored::WithPositions {
        machine.journal_positions.replace(positions);
    }
    h.start(older);
    h.wait("a takeover without the newer replica", || h.serving().is_some() && !h.is_in_sync(newer)).await;
    [older, newer]
}

/// Reads fail until the other replica returns, which needs no operator.
pub(super) async fn older_drive_heals_when_replica_returns(h: &Harness) {
    let [_, newer] = roll_back(h, Restored::DriveOnly).await;
    for block in BLOCKS {
        let result = h.path(h.primary().await).read(block..block + 1).await;
        h.ensure(result.is_err(), "a drive with older contents is served (S25)").await;
    }
    h.start(newer);
    h.wait("the resync", || h.is_in_sync(newer)).await;
    let result = h.path(h.primary().await).read_all().await;
    h.ensure(result.is_ok(), &format!("the returning replica did not heal the volume (R27): {result:?}"))
        .await;
}

/// The returning replica also heals a snapshot, and a clone that was never written.
pub(super) async fn older_drive_heals_snapshots_and_clones(h: &Harness) {
    write_durably(h).await;
    let source = h.volume_id();
    let snapshot = h.snapshot().await;
    let clone = h.clone_snapshot(snapshot, Access::ReadOnly).await;
    let [_, newer] = roll_back(h, Restored::DriveOnly).await;
    h.select(clone);
    h.wait("the clone's takeover", || h.serving().is_some() && !h.is_in_sync(newer)).await;
    h.start(newer);
    for volume in [source, clone] {
        h.select(volume);
        h.wait("the resync", || h.is_in_sync(newer)).await;
        let result = h.path(h.primary().await).read_all().await;
        h.ensure(result.is_ok(), &format!("the returning replica did not heal {volume} (R27): {result:?}"))
            .await;
    }
}

/// The only replica is rolled back, so nothing repairs it.
pub(super) async fn damaged_replica_degrades_the_volume(h: &Harness) {
    let primary = h.primary().await;
    write_durably(h).await;
    let drive = h.drive(primary, 0);
    let image = drive.device.image();
    write_durably(h).await;
    h.cut_power(primary);
    drive.device.roll_back(image);
    h.start(primary);
    h.wait("the condition", || is_damaged(h) == Some(true)).await;
    h.delete_volume().await;
}

/// A replica of an unwritten segment is rolled back, and returns before it has left the in-sync set.
pub(super) async fn damaged_replica_of_unwritten_segment_is_repaired(h: &Harness) {
    let [_, node] = h.roles().await;
    h.snapshot().await;
    let drive = h.drive(node, 0);
    let sets = h.volume().segments[1].replicas.clone();
    let image = drive.device.image();
    write_durably(h).await;
    h.cut_power(node);
    drive.device.roll_back(image);
    h.start(node);
    h.wait("the new in-sync set", || h.volume().segments[1].replicas != sets).await;
    h.settle().await;
    h.wait("the repair", || is_damaged(h) == Some(false)).await;
}

fn is_damaged(h: &Harness) -> Option<bool> {
    let mut conditions = health::conditions(&*h.cluster.leader()?)?.into_iter();
    Some(conditions.any(|found| found.kind == Kind::VolumeDegraded && found.cause.contains("lost metadata")))
}

/// Only the returning replica reveals the rollback. The operator follows the first remedy.
pub(super) async fn late_rollback_stops_the_volume(h: &Harness) {
    let [older, newer] = roll_back(h, Restored::WithPositions).await;
    h.start(newer);
    h.wait("the volume to stop", || h.assigned().is_none()).await;
    h.kill(older);
    h.start(older);
    h.ensure_unavailable("a volume is served despite a known rollback (R33)").await;
    let remedy = || {
        let mut found = health::conditions(&*h.cluster.leader()?)?.into_iter();
        let volume = Object::Volume(h.volume_id());
        Some(found.find(|found| found.kind == Kind::VolumeUnavailable && found.object == volume)?.remedy)
    };
    let source = format!("n{newer} ");
    let names_newer =
        |remedy: String| remedy.split("--from ").nth(1).is_some_and(|rest| rest.starts_with(&source));
    h.wait("the remedy", || remedy().is_some_and(names_newer)).await;
    h.execute(Request::RecoverVolume { volume: h.volume_id(), from: h.node_id(newer) }).await;
    for block in BLOCKS {
        h.read(h.primary().await, block).await;
    }
}

/// The clone's newer replica is never compared, because it waits for that of its source.
pub(super) async fn late_rollback_stops_clones(h: &Harness) {
    let source = h.volume_id();
    let snapshot = h.snapshot().await;
    let clone = h.clone_snapshot(snapshot, Access::ReadWrite).await;
    h.select(clone);
    let [_, newer] = roll_back(h, Restored::WithPositions).await;
    h.start(newer);
    h.wait("the clone to stop", || !h.volume().integrity.newer_pools.is_empty()).await;
    for volume in [clone, source] {
        h.select(volume);
        h.execute(Request::RecoverVolume { volume, from: h.node_id(newer) }).await;
        for block in BLOCKS {
            h.read(h.primary().await, block).await;
        }
    }
}
