//! Snapshots, clones and reverts (SNAPSHOTS H1-H9, A1-A6, CONTROL C32–C37).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::SnapshotId;
use ashlar_control::nodes::NodeCommand;
use ashlar_control::recovery::{self, RecoveryCommand};
use ashlar_control::snapshots::{Access, SnapshotCommand};
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::task::until;
use futures_util::future::join;

use super::recovery::reinstall_and_recover;
use crate::harness::Harness;
use crate::rpc::new_id;

/// Each snapshot of a group with two primaries respects the order of dependent writes (SNAPSHOTS H1).
pub(super) async fn group_snapshot_orders_writes(h: &Harness) {
    h.overwrite().await;
    let source = h.snapshot().await;
    let [_, other] = h.roles().await;
    h.select(h.clone_snapshot(source, Access::ReadWrite).await);
    h.switch_over(other).await;
    for _ in 0..8 {
        h.snapshot_group(&[source.volume, h.volume_id()]).await;
    }
}

/// A snapshot of unflushed writes is durable as soon as it is ready (SNAPSHOTS H3).
pub(super) async fn power_loss_after_snapshot(h: &Harness) {
    // Backing up the record flushes a node's drives. The write follows that, except on a primary without a replica.
    let [.., primary] = h.roles::<3>().await;
    let value = h.value();
    h.switch_over(primary).await;
    // The first snapshot enables layers, which flushes as well.
    h.snapshot().await;
    h.settle().await;
    h.cluster.frozen_machine.set(Some(primary));
    let write = async {
        h.operator.wait_for_primaries().await;
        h.ensure(h.path(primary).write(0..1, value).await.is_ok(), "the write failed").await;
        h.cluster.frozen_machine.take();
    };
    let (snapshot, ()) = join(h.snapshot(), write).await;
    // The model does not know that the cut had to wait for the write.
    h.cluster.snapshots.borrow_mut().check_block(snapshot, 0, value).expect("the value is possible");
    for machine in &h.cluster.machines() {
        h.cluster.cut_power(machine);
    }
}

/// The primary dies between the cut and its report. The snapshot is aborted, and the next one works (CONTROL C32).
pub(super) async fn failover_aborts_snapshot(h: &Harness) {
    let primary = h.primary().await;
    h.overwrite().await;
    h.delay(|command| {
        use SnapshotCommand::{Abort, Seal};
        matches!(command, Command::Snapshot(Seal { .. } | Abort { .. }))
    });
    let crash = async {
        h.wait_for_delayed().await;
        h.burst(300).await;
        h.crash(primary);
    };
    // The API would try again.
    let snapshot = SnapshotId(new_id(&h.cluster.world));
    let volumes = [h.volume_id()].into();
    let create = SnapshotCommand::Create { snapshot, name: "aborted".to_owned(), volumes, policy: None };
    join(h.operator.change(create), crash).await;
    h.wait("the abort", || h.volume().history.cut.is_none()).await;
    h.settle().await;
    for command in h.cluster.delayed.take() {
        h.operator.propose(command).await;
    }
    let is_aborted = h.volume().history.snapshots.is_empty();
    h.ensure(is_aborted, "a snapshot survived its primary (C32)").await;
    h.read_snapshot(h.snapshot().await).await;
}

/// A replica misses the creation and the deletion of snapshots, and then serves them alone (SNAPSHOTS H7).
pub(super) async fn replica_misses_snapshots(h: &Harness) {
    let [primary, stale] = h.roles().await;
    h.overwrite().await;
    let deleted = h.snapshot().await;
    h.overwrite().await;
    h.make_stale(stale).await;
    let older = h.snapshot().await;
    h.overwrite().await;
    let newer = h.snapshot().await;
    h.delete_snapshot(deleted).await;
    h.settle().await;
    h.make_stale(primary).await;
    h.list_changes(Some(older), newer).await;
    h.read_snapshot(older).await;
}

/// The space of a deleted snapshot and of a deleted head is freed (CONTROL C35).
pub(super) async fn deletions_free_space(h: &Harness) {
    let mut snapshots = Vec::new();
    for _ in 0..3 {
        h.overwrite().await;
        snapshots.push(h.snapshot().await);
    }
    h.overwrite().await;
    h.delete_snapshot(*h.random().pick(&snapshots)).await;
    h.delete_volume().await;
}

/// A crash interrupts overwrites of blocks that reclamation is about to fold. The versions that they hide are still
/// freed, at the first attempt (SNAPSHOTS A4).
pub(super) async fn reclamation_follows_crash(h: &Harness) {
    h.overwrite().await;
    let snapshot = h.snapshot().await;
    h.settle().await;
    h.cluster.frozen_machine.set(Some(0));
    h.delete_snapshot(snapshot).await;
    h.overwrite().await;
    h.burst(200).await;
    h.crash(0);
    h.cluster.frozen_machine.take();
    h.start(0);
    h.wait("reclamation", || h.volume().history.reported_revision == h.volume().history.revision).await;
    h.ensure(h.volume().segments[0].history.usage.cells == 0, "reclamation leaked a cell (A4)").await;
}

/// A clone reads corrupt blocks in a home and in a pack of its source, whose primary is another node. That primary
/// repairs them without a scrub (SNAPSHOTS H9).
pub(super) async fn clone_read_repairs_ancestor(h: &Harness) {
    let mut written = Vec::new();
    for block in [0, u64::from(EXTENT_BLOCKS)] {
        written.push((block, h.write_block(block).await, h.snapshot().await));
    }
    let (_, _, newest) = written[1];
    let clone = h.clone_snapshot(newest, Access::ReadWrite).await;
    if h.random().coin() {
        h.delete_volume().await
    } else {
        h.overwrite().await
    }
    h.settle().await;
    let [_, reader] = h.roles().await;
    h.select(clone);
    h.switch_over(reader).await;
    let drive = h.drive(reader, 0);
    for (block, value, _) in written {
        let address = drive.locate(block, value);
        drive.device.corrupt(address);
        h.read(reader, block).await;
        h.wait("the ancestor's repair", || drive.holds(block, value)(address)).await;
    }
}

/// The last clone of a deleted source is deleted. Its primary lags and keeps reading, from a node that is slow to
/// release the clone. A read may fail, but must not return zeroes (SNAPSHOTS F7).
pub(super) async fn deleted_clone_is_still_read(h: &Harness) {
    let [storage, primary] = h.roles().await;
    h.overwrite().await;
    let source = h.snapshot().await;
    let clone = h.clone_snapshot(source, Access::ReadOnly).await;
    h.delete_snapshot(source).await;
    h.delete_volume().await;
    h.select(clone);
    h.switch_over(primary).await;
    h.settle().await;
    let path = h.path(primary);
    let drive = h.drive(storage, 0);
    // Freeing a shard then takes longer than the pause between reads.
    drive.device.set_slowdown(Duration::ZERO, Duration::from_millis(50));
    h.cluster.frozen_machine.set(Some(primary));
    h.cluster.is_unexport_delayed.set(true);
    h.delete_volume().await;
    let reads = async {
        while path.read_all().await.is_ok() {
            h.sleep_ms(20).await;
        }
    };
    // Long enough for a round of garbage collection.
    until(h.sleep_ms(3_000), reads).await;
    drive.device.set_slowdown(Duration::ZERO, Duration::ZERO);
    h.cluster.frozen_machine.take();
    h.cluster.is_unexport_delayed.take();
}

/// The last clone of a deleted snapshot is deleted, and the source reuses the snapshot's blocks. The clone's primary
/// lags. Its read may fail, but must not return the source's newer data (SNAPSHOTS L13).
pub(super) async fn source_overwrites_deleted_clone(h: &Harness) {
    let [_, lagging] = h.roles().await;
    h.write_block(0).await;
    let source = h.snapshot().await;
    let is_folded = h.random().coin();
    if is_folded {
        h.write_block(0).await;
    }
    h.select(h.clone_snapshot(source, Access::ReadOnly).await);
    h.delete_snapshot(source).await;
    h.switch_over(lagging).await;
    h.settle().await;
    let path = h.path(lagging);
    h.cluster.frozen_machine.set(Some(lagging));
    // Keeps the replica's node from freeing the clone.
    h.cluster.is_unexport_delayed.set(true);
    h.delete_volume().await;
    h.select(source.volume);
    h.wait("reclamation", || h.volume().history.reported_revision == h.volume().history.revision).await;
    if !is_folded {
        h.write_block(0).await;
    }
    until(h.sleep_ms(500), path.read(0..1)).await;
    h.cluster.frozen_machine.take();
    h.cluster.is_unexport_delayed.take();
}

/// A flattened clone and its snapshot keep their data when the source is deleted (CONTROL C36).
pub(super) async fn flattened_clone_outlives_source(h: &Harness) {
    h.overwrite().await;
    let source = h.snapshot().await;
    let clone = h.clone_snapshot(source, Access::ReadWrite).await;
    h.delete_snapshot(source).await;
    h.delete_volume().await;
    h.select(clone);
    if h.random().coin() {
        h.snapshot().await;
    }
    h.write(h.primary().await, 1).await;
    h.flatten().await;
    h.ensure(h.cluster.state().volumes.len() == 1, "the source outlives its last clone (C35)").await;
    h.verify().await;
}

/// A block fails to read only while reclamation first tries to fold it. Its space is still freed soon (SNAPSHOTS A4).
pub(super) async fn reclamation_retries_after_bad_read(h: &Harness) {
    h.write_block(0).await;
    let snapshot = h.snapshot().await;
    let value = h.write_block(0).await;
    let drive = h.drive(0, 0);
    h.settle().await;
    let address = drive.locate(0, value);
    let intact = drive.device.peek(address);
    drive.device.corrupt(address);
    h.delete_snapshot(snapshot).await;
    h.wait("reclamation", || h.volume().history.reported_revision == h.volume().history.revision).await;
    h.ensure(!drive.holds(0, value)(address), "the block was repaired before the first attempt").await;
    drive.device.overwrite(address, intact);
}

/// A volume is reverted back and forth, and the control plane is restored to before its first snapshot (CONTROL C37).
pub(super) async fn restore_after_reverts(h: &Harness) {
    let backup = h.cluster.versioned_state();
    h.overwrite().await;
    let older = h.snapshot().await;
    h.overwrite().await;
    for source in [older, h.snapshot().await] {
        h.revert(source).await;
        h.verify().await;
        h.overwrite().await;
    }
    h.cluster.bootstrap(&h.cluster.machine(0), Some(backup));
}

/// The control plane and all state directories are lost at the moment when a snapshot becomes ready (CONTROL C37).
pub(super) async fn restore_keeps_ready_snapshot(h: &Harness) {
    let backup = h.cluster.versioned_state();
    h.overwrite().await;
    let snapshot = h.snapshot().await;
    if h.random().coin() {
        reinstall_and_recover(h, 0).await;
    } else {
        for node in 0..3 {
            h.cut_power(node);
        }
        h.cluster.bootstrap(&h.cluster.machine(0), Some(backup));
        h.heal();
    }
    h.wait("the adoption", || !h.cluster.state().volumes.is_empty()).await;
    h.ensure(h.volume().history.find(snapshot.snapshot).is_some(), "a ready snapshot was aborted (C37)")
        .await;
    h.settle().await;
    h.read_snapshot(snapshot).await;
}

/// The primary is destroyed along with the control plane after a snapshot was deleted, and the other node lags. The
/// snapshot may return only if it has not been reclaimed (CONTROL C37).
pub(super) async fn restore_after_snapshot_deletion(h: &Harness) {
    let [primary, lagging, spare] = h.roles().await;
    h.overwrite().await;
    let snapshot = h.snapshot().await;
    h.overwrite().await;
    h.settle().await;
    let backup = h.cluster.versioned_state();
    let node = h.node_id(primary);
    h.cluster.frozen_machine.set(Some(lagging));
    h.delete_snapshot(snapshot).await;
    // Long enough to reclaim, which a correct primary need not do while the node lags.
    h.sleep_ms(500).await;
    h.kill(lagging);
    h.cut_power(primary);
    h.cluster.machine(primary).is_retired.set(true);
    h.cluster.frozen_machine.take();
    h.cluster.bootstrap(&h.cluster.machine(spare), Some(backup));
    h.start(lagging);
    h.wait("the other reports", || recovery::unreported_nodes(&h.cluster.state()).len() == 1).await;
    for command in [
        Command::Recovery(RecoveryCommand::MarkNodeLost { node }),
        Command::Node(NodeCommand::Remove { node }),
    ] {
        h.ensure(h.operator.propose(command).await, "failed to give up the node").await;
    }
}
