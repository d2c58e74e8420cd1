//! Drives with blocks that cannot be written, and drives that take no writes at all (PROTOCOL S34, S35).

use std::rc::Rc;

use ashlar_control::Command;
use ashlar_control::health::Kind;
use ashlar_control::nodes::NodeCommand;
use ashlar_control::operator::Request;
use ashlar_control::snapshots::Access;
use ashlar_control::volumes::{SpecPatch, VolumePatch};
use ashlar_sim::disk::Refusal;
use ashlar_store::EXTENT_BLOCKS;
use ashlar_store::format::Slot;
use ashlar_store::lane::ShardStage;
use ashlar_volume::data_core::IoError;

use super::moves::{add_drive, copies, fill, set_paused, start_removal, wait_for_removal};
use crate::drive::Drive;
use crate::harness::Harness;
use crate::health;

/// The first block of the second extent.
const OTHER_BLOCK: u64 = EXTENT_BLOCKS as u64;

/// Long enough for the lanes to finish their periodic work after the last write.
const IDLE_MS: u64 = 60_000;

fn is_read_only(h: &Harness, node: usize, drive: &Drive) -> bool {
    let process = h.cluster.machine(node).process();
    process.is_some_and(|process| {
        process.agent.get().is_some_and(|agent| agent.engine().devices().is_read_only(drive.id))
    })
}

/// Waits until health says that a drive is failing because of `cause`.
async fn wait_for_condition(h: &Harness, cause: &str) {
    let conditions = || h.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
    let is_reported =
        || conditions().iter().any(|found| found.kind == Kind::DeviceFailing && found.cause.contains(cause));
    h.wait("the condition", is_reported).await;
}

/// Waits until a node has a drive open read-only, and a block can be read.
async fn wait_until_readable(h: &Harness, node: usize, drive: &Drive) {
    h.wait("a read-only drive", || is_read_only(h, node, drive)).await;
    h.sleep_ms(5_000).await;
    h.read(h.primary().await, 0).await;
}

/// Writes and flushes all extents. The drive then stops taking writes, with some of them only in its log.
async fn wear_out(h: &Harness, node: usize, drive: &Drive) {
    for _ in 0..3 {
        fill(h).await;
    }
    let path = h.path(h.primary().await);
    h.ensure(path.flush().await.is_ok(), "the flush failed").await;
    drive.device.set_refusal(Some(*h.random().pick(&[
        Refusal::Writes,
        Refusal::WritesAndFlushes,
        Refusal::Flagged,
    ])));
    // Only a write reveals it. Whether that fails depends on the other replicas.
    let _ = path.write(1..2, h.value()).await;
    wait_until_readable(h, node, drive).await;
}

/// Writes block 0 for the first time, and makes its place on a drive unwritable.
async fn break_first_block(h: &Harness, drive: &Drive) {
    let value = h.value();
    let path = h.path(h.primary().await);
    h.ensure(path.write(0..1, value).await.is_ok() && path.flush().await.is_ok(), "the write failed").await;
    drive.device.set_unwritable([drive.locate(0, value)]);
}

/// The only replica's drive stays attached, and is drained as soon as its pool has another. Until then, the
/// block survives a power cut.
pub(super) async fn unwritable_block_moves_to_new_drive(h: &Harness) {
    let drive = h.drive(0, 0);
    break_first_block(h, &drive).await;
    let opens = drive.device.opens();
    for _ in 0..3 {
        fill(h).await;
    }
    wait_for_condition(h, "cannot be written").await;
    h.ensure(drive.device.opens() == opens, "the drive was reopened").await;
    h.crash(0);
    h.settle().await;
    h.read(0, 0).await;
    add_drive(h, 0).await;
    wait_for_removal(h, &drive).await;
    h.kill(0);
    h.settle().await;
    h.read(0, 0).await;
}

/// The block stays readable across restarts while its drive cannot be drained.
pub(super) async fn unwritable_block_is_read_from_mirror(h: &Harness) {
    let drive = h.drive(0, 0);
    break_first_block(h, &drive).await;
    for _ in 0..3 {
        fill(h).await;
        h.kill(0);
        h.settle().await;
        h.read(0, 0).await;
    }
    drive.device.set_unwritable([]);
    h.kill(0);
    h.settle().await;
    fill(h).await;
}

/// The only replica's journal goes around its ring, in which every seventh block is unwritable, as is a copy of the
/// superblock.
pub(super) async fn unwritable_metadata_costs_nothing(h: &Harness) {
    let drive = h.drive(0, 0);
    let journal = drive.layout.journal(0).range();
    let superblock = *h.random().pick(&drive.layout.superblocks());
    drive.device.corrupt(superblock);
    drive.device.set_unwritable(journal.skip(h.random().index(7)).step_by(7).chain([superblock]));
    for _ in 0..4 {
        for _ in 0..10 {
            fill(h).await;
        }
        h.burst(100).await;
        h.crash(0);
        h.settle().await;
        h.verify().await;
    }
    drive.device.set_unwritable([]);
    h.kill(0);
}

/// No lane writes the superblock or the catalog, but dead copies of either mark the drive as failing too.
pub(super) async fn unwritable_superblock_or_catalog_is_reported(h: &Harness) {
    let drive = h.drive(0, 0);
    let slots = Slot::BOTH.map(|slot| drive.layout.catalog(slot).first);
    let blocks = match h.random().index(3) {
        0 => vec![*h.random().pick(&drive.layout.superblocks())],
        1 => slots.to_vec(),
        _ => slots.map(|first| drive.layout.copies(first)).concat(),
    };
    let block = blocks[0];
    drive.device.make_unreadable(block);
    drive.device.set_unwritable(blocks);
    h.crash(0);
    h.start(0);
    wait_for_condition(h, "cannot be written").await;
    drive.device.set_unwritable([]);
    drive.device.make_readable(block);
    h.kill(0);
}

/// The only replica is read across restarts, and then moves to a new drive with its snapshot and clone.
pub(super) async fn read_only_drive_is_replaced(h: &Harness) {
    let parent = h.volume_id();
    h.overwrite().await;
    h.select(h.clone_snapshot(h.snapshot().await, Access::ReadWrite).await);
    let drive = h.drive(0, 0);
    wear_out(h, 0, &drive).await;
    h.crash(0);
    h.start(0);
    wait_until_readable(h, 0, &drive).await;
    wait_for_condition(h, "takes no writes").await;
    add_drive(h, 0).await;
    start_removal(h, 0, &drive).await;
    wait_for_removal(h, &drive).await;
    h.settle().await;
    for volume in [h.volume_id(), parent] {
        h.select(volume);
        h.verify().await;
    }
}

/// The only replica's drive stops flushing with a write in its cache. A snapshot of that would not survive a power cut.
pub(super) async fn unflushable_write_gets_no_snapshot(h: &Harness) {
    let drive = h.drive(0, 0);
    let volume = h.volume_id();
    h.overwrite().await;
    h.snapshot().await;
    h.settle().await;
    let path = h.path(0);
    h.ensure(path.write(0..1, h.value()).await.is_ok(), "the write failed").await;
    drive.device.set_refusal(Some(Refusal::WritesAndFlushes));
    h.ensure(path.flush().await.is_err(), "the flush has succeeded").await;
    h.wait("a read-only drive", || is_read_only(h, 0, &drive)).await;
    h.sleep_ms(5_000).await;
    let snapshot = h.operator.snapshot(&[volume], 0).await;
    h.ensure(snapshot.is_none(), "a snapshot of an unflushable write is ready (S35)").await;
    drive.device.set_refusal(None);
    h.settle().await;
    h.snapshot().await;
}

/// The only replica's drive stops flushing with a write in its cache. The host is told so before any Flush succeeds,
/// and a power cut then costs no more than that write.
pub(super) async fn unflushable_write_is_reported(h: &Harness) {
    let drive = h.drive(0, 0);
    h.write(0, 0).await;
    h.ensure(h.path(0).flush().await.is_ok(), "the flush failed").await;
    h.ensure(h.path(0).write(0..1, h.value()).await.is_ok(), "the write failed").await;
    drive.device.set_refusal(Some(Refusal::WritesAndFlushes));
    let first = h.path(0).flush_once().await;
    h.ensure(matches!(first, Err(IoError::WritesLost)), &format!("the Flush returned {first:?} (R37)")).await;
    wait_until_readable(h, 0, &drive).await;
    h.ensure(h.path(0).flush_once().await.is_ok(), "the loss was reported twice").await;
    h.cut_power(0);
    drive.device.set_refusal(None);
    h.start(0);
    h.settle().await;
    h.read(0, 0).await;
}

/// A drive that takes no writes but can flush is still good for a snapshot, and so for a backup. Its pool has no
/// capacity meanwhile, although the snapshot adds to the reservation of the volume.
pub(super) async fn read_only_drive_gets_snapshot(h: &Harness) {
    let drive = h.drive(0, 0);
    h.overwrite().await;
    if h.random().coin() {
        h.snapshot().await;
    }
    // The primary reports what the snapshot really holds.
    h.settle().await;
    h.write(0, 0).await;
    drive.device.set_refusal(Some(Refusal::Flagged));
    wait_until_readable(h, 0, &drive).await;
    h.snapshot().await;
    drive.device.set_refusal(None);
}

/// The drive of the last replica stops taking writes while its lanes have nothing to write. Only the catalog is written
/// by the takeover, which a volume with snapshots waits for.
pub(super) async fn takeover_reveals_read_only_drive(h: &Harness) {
    let [primary, secondary] = h.roles().await;
    let drive = h.drive(secondary, 0);
    h.overwrite().await;
    h.snapshot().await;
    h.settle().await;
    h.sleep_ms(IDLE_MS).await;
    drive.device.set_refusal(Some(*h.random().pick(&[Refusal::Writes, Refusal::WritesAndFlushes])));
    h.kill(primary);
    wait_for_condition(h, "takes no writes").await;
    wait_until_readable(h, secondary, &drive).await;
    drive.device.set_refusal(None);
    h.start(primary);
    h.settle().await;
    fill(h).await;
}

/// A second replica is built from the read-only one, and lets writes resume.
pub(super) async fn read_only_drive_gets_second_replica(h: &Harness) {
    let [node] = h.roles().await;
    let drive = h.drive(node, 0);
    wear_out(h, node, &drive).await;
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(2), ..SpecPatch::default() });
    h.execute(Request::UpdateVolume { volume: h.volume_id(), patch }).await;
    h.wait("the new replica", || (0..3).any(|other| other != node && h.is_in_sync(other))).await;
    h.read(h.primary().await, OTHER_BLOCK).await;
    fill(h).await;
    h.wait("the old replica to leave", || !h.is_in_sync(node)).await;
    drive.device.set_refusal(None);
}

/// The other replica carries on, and the missing one is rebuilt after the delay.
pub(super) async fn read_only_replica_is_rebuilt(h: &Harness) {
    let node = h.roles::<2>().await[h.random().index(2)];
    let drive = h.drive(node, 0);
    wear_out(h, node, &drive).await;
    fill(h).await;
    wait_for_removal(h, &drive).await;
}

/// The resyncs onto a read-only drive keep failing, which is no problem of its own.
pub(super) async fn read_only_replica_is_reported_once(h: &Harness) {
    let node = h.roles::<2>().await[h.random().index(2)];
    let drive = h.drive(node, 0);
    wear_out(h, node, &drive).await;
    fill(h).await;
    wait_for_condition(h, "takes no writes").await;
    h.sleep_ms(20_000).await;
    let state = h.cluster.state();
    h.ensure(state.failures.is_empty(), &format!("tasks are reported as failing: {:?}", state.failures))
        .await;
    let has_event = state.events.values().any(|event| event.kind.to_string().contains("reopened read-only"));
    h.ensure(has_event, "no event says that the drive is read-only").await;
    drive.device.set_refusal(None);
}

/// A resync onto a read-only drive attaches an idle shard, whose handle is useless once the drive has been reopened.
/// Only the verification for a removal uses that shard.
pub(super) async fn removal_reveals_reopened_drive(h: &Harness) {
    let [primary, secondary, leaving] = h.roles().await;
    let drive = h.drive(secondary, 0);
    h.write(primary, 0).await;
    drive.device.set_refusal(Some(Refusal::Writes));
    h.write(primary, 0).await;
    wait_until_readable(h, secondary, &drive).await;
    drive.device.set_refusal(None);
    h.wait("the resync", || h.is_in_sync(secondary)).await;
    h.ensure(h.operator.drain(&h.cluster.machine(leaving)).await, "the drain is blocked").await;
}

/// The storage behind the only replica's drive fills up, and gets space again.
pub(super) async fn thin_drive_resumes(h: &Harness) {
    let drive = h.drive(0, 0);
    h.write(0, 0).await;
    h.ensure(h.path(0).flush().await.is_ok(), "the flush failed").await;
    drive.device.set_refusal(Some(Refusal::Holes));
    let result = h.path(0).write(OTHER_BLOCK..OTHER_BLOCK + 1, h.value()).await;
    h.ensure(result.is_err(), "a write to a full drive has succeeded").await;
    wait_until_readable(h, 0, &drive).await;
    let opens = drive.device.opens();
    h.sleep_ms(25_000).await;
    h.ensure(drive.device.opens() == opens, "the drive was reopened").await;
    drive.device.set_refusal(None);
    h.settle().await;
    fill(h).await;
}

/// Starts replacing a read-only drive, and returns shortly after a copy of the first shard has entered a stage.
async fn move_until(h: &Harness, source: &Drive, stage: ShardStage) -> Rc<Drive> {
    set_paused(h, true).await;
    wear_out(h, 0, source).await;
    let [_, destination] = add_drive(h, 0).await;
    start_removal(h, 0, source).await;
    let drive = if stage == ShardStage::Retired { source } else { &destination };
    while !copies(h, 0, h.volume_id()).contains(&(drive.id, stage)) {
        h.cluster.simulation.after_steps(1).await;
    }
    h.cluster.simulation.after_steps(h.random().below(60)).await;
    destination
}

/// The node crashes at each step of a move off a read-only drive, which may then take writes again.
pub(super) async fn move_off_read_only_drive_crashes(h: &Harness) {
    let mut source = h.drive(0, 0);
    for stage in [ShardStage::Incoming, ShardStage::Retired, ShardStage::Live] {
        let destination = move_until(h, &source, stage).await;
        h.crash(0);
        if h.random().coin() {
            source.device.set_refusal(None);
        }
        h.start(0);
        wait_for_removal(h, &source).await;
        h.settle().await;
        h.verify().await;
        source = destination;
    }
}

/// A drive takes writes again after its shard has moved and changed, and returns without the new drive.
pub(super) async fn moved_shard_does_not_return(h: &Harness) {
    let source = h.drive(0, 0);
    let destination = move_until(h, &source, ShardStage::Live).await;
    let cancel = Command::Node(NodeCommand::DrainDevice { device: source.id, replicas: None });
    h.ensure(h.operator.propose(cancel).await, "failed to cancel the removal").await;
    h.sleep_ms(2_000).await;
    while h.path(h.primary().await).write(0..1, h.value()).await.is_err() {
        h.sleep_ms(100).await;
    }
    h.ensure(h.path(0).flush().await.is_ok(), "the flush failed").await;
    h.kill(0);
    source.device.set_refusal(None);
    destination.device.fail();
    h.start(0);
    let has_started = || h.cluster.machine(0).process().is_some_and(|process| process.agent.get().is_some());
    h.wait("the recovery of the drives", has_started).await;
    h.sleep_ms(5_000).await;
    let is_live = copies(h, 0, h.volume_id()).contains(&(source.id, ShardStage::Live));
    h.ensure(!is_live, "the old copy is live again (S35)").await;
    h.settle().await;
    h.read(0, 0).await;
}
