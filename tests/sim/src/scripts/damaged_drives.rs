//! Damaged drives that are full, take no writes, or have brought deleted replicas back (PROTOCOL S22, S25, S35).

use std::collections::BTreeSet;

use ashlar_agent::ImportOptions;
use ashlar_control::Command;
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::operator::Request;
use ashlar_control::snapshots::Access;
use ashlar_control::state::BLOCK_BYTES;
use ashlar_control::volumes::{SpecPatch, VolumePatch};
use ashlar_sim::disk::Refusal;
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::data_core::IoError;

use super::import::{import, move_drives};
use super::integrity::scrub;
use super::moves::{add_drive, copies, start_removal, wait_for_removal};
use crate::drive::Drive;
use crate::harness::Harness;

/// Longer than a node takes to save its journal positions.
const POSITIONS_MS: u64 = 3_000;

async fn flush(h: &Harness) {
    h.ensure(h.path(0).flush().await.is_ok(), "the flush failed").await;
}

async fn is_readable(h: &Harness, block: u64) -> bool {
    h.path(h.primary().await).read(block..block + 1).await.is_ok()
}

/// Restarts the node with a drive that takes no writes, and starts replacing that.
async fn replace_read_only(h: &Harness, drive: &Drive) {
    flush(h).await;
    h.crash(0);
    drive.device.set_refusal(Some(Refusal::Flagged));
    h.start(0);
    h.wait("the takeover", || h.serving().is_some()).await;
    add_drive(h, 0).await;
    start_removal(h, 0, drive).await;
}

async fn accept_lost_blocks(h: &Harness) {
    let accept =
        IntegrityCommand::AcceptLost { volume: h.volume_id(), blocks: 0..u64::MAX, sources: BTreeSet::new() };
    h.ensure(h.operator.propose(Command::Integrity(accept)).await, "failed to accept the loss").await;
}

/// The only replica is rolled back, and then its drive takes no writes. Its shard moves with its clone, with the
/// uncertain blocks of all layers, and with one that was written in between.
pub(super) async fn damaged_shard_leaves_read_only_drive(h: &Harness) {
    let drive = h.drive(0, 0);
    h.overwrite().await;
    let snapshot = h.snapshot().await;
    let clone = h.clone_snapshot(snapshot, Access::ReadWrite).await;
    h.overwrite().await;
    flush(h).await;
    h.sleep_ms(POSITIONS_MS).await;
    let image = drive.device.image();
    h.overwrite().await;
    flush(h).await;
    h.sleep_ms(POSITIONS_MS).await;
    h.cut_power(0);
    drive.device.roll_back(image);
    h.start(0);
    h.write_block(1).await;
    replace_read_only(h, &drive).await;
    wait_for_removal(h, &drive).await;
    h.crash(0);
    h.start(0);
    h.wait("the takeover", || h.serving().is_some()).await;
    h.read(0, 1).await;
    h.ensure(!is_readable(h, 0).await, "an uncertain block is served after its move (S22)").await;
    h.write(0, 0).await;
    h.read(0, 0).await;
    // The model does not expect lost blocks.
    h.delete_volume().await;
    h.select(clone);
    h.wait("the clone's takeover", || h.serving().is_some()).await;
    h.ensure(!is_readable(h, 0).await, "a clone serves an uncertain block after its move (S22)").await;
    h.delete_volume().await;
    h.delete_snapshot(snapshot).await;
}

/// The only replica has a bad sector on a drive that takes no writes. It moves once the operator accepts the loss.
pub(super) async fn unreadable_block_leaves_read_only_drive(h: &Harness) {
    let drive = h.drive(0, 0);
    // In the last segment, whose blocks the lane counts from another origin than the operator.
    let block = h.volume().bytes / BLOCK_BYTES - u64::from(EXTENT_BLOCKS);
    h.write_block(block + 1).await;
    let value = h.write_block(block).await;
    flush(h).await;
    h.settle().await;
    drive.device.make_unreadable(drive.locate(block, value));
    replace_read_only(h, &drive).await;
    h.wait("the record of the loss", || !h.volume().integrity.lost.is_empty()).await;
    h.sleep_ms(10_000).await;
    let is_kept = h.cluster.state().devices.contains_key(&drive.id);
    h.ensure(is_kept, "the only copy of a block was given up without consent (V1)").await;
    accept_lost_blocks(h).await;
    wait_for_removal(h, &drive).await;
    h.wait("the acceptance", || h.volume().integrity.lost.is_empty()).await;
    h.read(0, block + 1).await;
    // The model does not know the accepted contents.
    h.write(0, block).await;
}

/// A mirrored replica leaves a drive that takes no writes with a corrupt block. No update follows, which would show the
/// primary that the replica is writable again.
pub(super) async fn first_scrub_repairs_what_left_read_only_drive(h: &Harness) {
    let drive = h.drive(0, 0);
    let value = h.write_block(0).await;
    flush(h).await;
    h.settle().await;
    h.sleep_ms(POSITIONS_MS).await;
    drive.device.corrupt(drive.locate(0, value));
    replace_read_only(h, &drive).await;
    wait_for_removal(h, &drive).await;
    scrub(h).await;
    let counts = scrub(h).await;
    h.ensure(counts.bad_blocks == 0, &format!("a scrub has left damage behind: {counts:?}")).await;
}

/// Rolls the drive of a node back to before `change` has freed its replica. Returns once the replica is back.
async fn revive_replica(h: &Harness, node: usize, change: impl AsyncFnOnce()) {
    let drive = h.drive(node, 0);
    let has_shard = || !copies(h, node, h.volume_id()).is_empty();
    let image = drive.device.image();
    change().await;
    h.wait("the replica to be freed", || !has_shard() && h.cluster.state().tombstones.is_empty()).await;
    h.sleep_ms(POSITIONS_MS).await;
    h.cut_power(node);
    drive.device.roll_back(image);
    h.start(node);
    while !has_shard() {
        h.cluster.simulation.after_steps(1).await;
    }
}

async fn write_durably(h: &Harness) {
    h.overwrite().await;
    h.ensure(h.path(h.primary().await).flush().await.is_ok(), "the flush failed").await;
    h.sleep_ms(POSITIONS_MS).await;
}

/// A rollback brings back the replica of a deleted volume.
pub(super) async fn revived_volume_is_freed(h: &Harness) {
    let [_, node] = h.roles().await;
    write_durably(h).await;
    revive_replica(h, node, async || h.delete_volume().await).await;
    h.wait("the revived replica to be freed", || copies(h, node, h.volume_id()).is_empty()).await;
}

/// A rollback brings back a replica that its volume has given up.
pub(super) async fn revived_replica_is_freed(h: &Harness) {
    let [_, node] = h.roles().await;
    write_durably(h).await;
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(1), ..SpecPatch::default() });
    revive_replica(h, node, async || h.execute(Request::UpdateVolume { volume: h.volume_id(), patch }).await)
        .await;
    h.wait("the revived replica to be freed", || copies(h, node, h.volume_id()).is_empty()).await;
}

/// A drive that takes no writes cannot be imported. A copy of it can, which differs only in that it takes them.
pub(super) async fn copy_of_read_only_drive_is_imported(h: &Harness) {
    let [from, to] = h.roles().await;
    let drive = h.drive(from, 0);
    write_durably(h).await;
    drive.device.set_refusal(Some(Refusal::Writes));
    h.crash(from);
    let drives = move_drives(h, from, to).await;
    let is_imported = h.operator.import(&h.cluster.machine(to), &drives, ImportOptions::default()).await;
    h.ensure(!is_imported, "a drive was imported although it names its old owner (R22)").await;
    drive.device.set_refusal(None);
    import(h, to, &drives).await;
    h.read(h.primary().await, 0).await;
}

/// The only replica is damaged and full. A write gets the error for which that of a reserved volume waits (SNAPSHOTS
/// F10), changes nothing however often it is repeated, and succeeds once there is space.
pub(super) async fn damaged_replica_runs_out_of_space(h: &Harness) {
    let drive = h.drive(0, 0);
    let volume = h.volume_id();
    let capacity_bytes = h.cluster.state().pools.values().map(|pool| pool.capacity_bytes).sum::<u64>();
    let spec = SpecPatch { is_thin: Some(true), has_thick_snapshots: Some(false), ..SpecPatch::default() };
    h.execute(Request::UpdateVolume { volume, patch: spec.into() }).await;
    let patch = VolumePatch { bytes: Some(capacity_bytes * 2), ..VolumePatch::default() };
    h.execute(Request::UpdateVolume { volume, patch }).await;
    h.settle().await;
    let write = async |block| h.path(0).write(block..block + 1, h.value()).await;
    let mut block = 0;
    while write(block).await.is_ok() {
        block += u64::from(EXTENT_BLOCKS);
    }
    flush(h).await;
    h.sleep_ms(POSITIONS_MS).await;
    let image = drive.device.image();
    h.write(0, 0).await;
    flush(h).await;
    h.sleep_ms(POSITIONS_MS).await;
    h.cut_power(0);
    drive.device.roll_back(image);
    h.start(0);
    h.write_block(0).await;
    h.sleep_ms(POSITIONS_MS).await;
    let epoch = h.volume().primary_epoch;
    for _ in 0..20 {
        let result = write(block).await;
        h.ensure(matches!(result, Err(IoError::NoSpace)), &format!("the write returned {result:?}")).await;
        h.sleep_ms(500).await;
    }
    h.ensure(!is_readable(h, block).await, "a refused write has made an uncertain block readable").await;
    h.ensure(h.volume().primary_epoch == epoch, "a lack of space has caused a takeover").await;
    h.ensure(h.path(0).write(0..EXTENT_BLOCKS.into(), Value::Zero).await.is_ok(), "the discard failed").await;
    h.write_block(block).await;
    h.read(0, block).await;
    // The model does not expect lost blocks.
    h.delete_volume().await;
}
