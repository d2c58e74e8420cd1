//! Data that has to leave a damaged drive, although nothing can repair it there (PROTOCOL S22, S35).

use std::collections::BTreeSet;

use ashlar_control::Command;
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::snapshots::Access;
use ashlar_sim::disk::Refusal;
use ashlar_store::EXTENT_BLOCKS;

use super::moves::{add_drive, start_removal, wait_for_removal};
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
    h.wait("the record of the loss", || !h.volume().integrity.lost.is_empty()).await;
    let accept =
        IntegrityCommand::AcceptLost { volume: h.volume_id(), blocks: 0..u64::MAX, sources: BTreeSet::new() };
    h.ensure(h.operator.propose(Command::Integrity(accept)).await, "failed to accept the loss").await;
}

/// The only replica is rolled back, and then its drive takes no writes. Its shard moves with the uncertain blocks, and
/// with one that was written in between.
pub(super) async fn damaged_shard_leaves_read_only_drive(h: &Harness) {
    let drive = h.drive(0, 0);
    h.overwrite().await;
    let mut family = None;
    if h.random().coin() {
        let snapshot = h.snapshot().await;
        family = Some((snapshot, h.clone_snapshot(snapshot, Access::ReadWrite).await));
        h.overwrite().await;
    }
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
    if let Some((snapshot, clone)) = family {
        h.select(clone);
        h.delete_volume().await;
        h.delete_snapshot(snapshot).await;
    }
}

/// The only replica has a bad sector on a drive that takes no writes. It moves once the operator accepts the loss.
pub(super) async fn unreadable_block_leaves_read_only_drive(h: &Harness) {
    let drive = h.drive(0, 0);
    // In the last segment, whose blocks the lane counts from another origin than the operator.
    let block = h.volume().bytes / ashlar_control::state::BLOCK_BYTES - u64::from(EXTENT_BLOCKS);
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
