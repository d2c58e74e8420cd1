//! Reverts (SNAPSHOTS H10, CONTROL C36).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::snapshots::{SnapshotCommand, SnapshotRef};
use ashlar_control::volumes::VolumePatch;

use crate::harness::Harness;

impl Harness {
    async fn start_revert(&self, source: SnapshotRef) {
        let detach = Command::update_volume(
            source.volume,
            VolumePatch { hosts: Some([].into()), ..VolumePatch::default() },
        );
        let revert = Command::Snapshot(SnapshotCommand::RevertInPlace { source });
        let start = async || {
            self.operator.propose(detach.clone()).await && self.operator.propose(revert.clone()).await
        };
        self.retry("start a revert", async || start().await.then_some(())).await;
    }

    async fn wait_for_revert(&self) {
        self.wait("the revert", || self.volume().contents.revert().is_none()).await;
    }
}

/// A volume is reverted back and forth. All snapshots keep their contents.
pub(super) async fn reverts_add_no_ancestors(h: &Harness) {
    let mut snapshots = vec![h.snapshot().await];
    for _ in 0..2 {
        h.overwrite().await;
        snapshots.push(h.snapshot().await);
    }
    for position in [1, 2, 0] {
        h.overwrite().await;
        h.revert(snapshots[position]).await;
        h.verify().await;
    }
    h.ensure(h.cluster.state().volumes.len() == 1, "a revert has left a hidden volume").await;
    h.read_snapshot(snapshots[2]).await;
}

/// The primary loses power during the copy, and the snapshot is deleted before the next one has finished.
pub(super) async fn revert_survives_failover_and_deletion(h: &Harness) {
    h.overwrite().await;
    let source = h.snapshot().await;
    h.overwrite().await;
    let primary = h.primary().await;
    h.start_revert(source).await;
    h.sleep_ms(h.random().between(0, 40)).await;
    h.cut_power(primary);
    h.delete_snapshot(source).await;
    h.wait_for_revert().await;
    h.verify().await;
}

/// The control plane is restored to the middle of a revert after hosts have written again. The copy is not repeated.
pub(super) async fn restore_does_not_repeat_a_revert(h: &Harness) {
    h.overwrite().await;
    let source = h.snapshot().await;
    h.overwrite().await;
    h.start_revert(source).await;
    let backup = h.cluster.versioned_state();
    h.wait_for_revert().await;
    h.overwrite().await;
    h.cluster.bootstrap(&h.cluster.machine(0), Some(backup));
}

/// A volume has grown since its full backup, and has been written since its last one. A restore in place undoes those
/// writes, the next backup follows it, and its snapshot leads back (BACKUP B17).
pub(super) async fn backup_is_restored_in_place(h: &Harness) {
    let volume = h.volume_id();
    h.start_backups().await;
    h.overwrite().await;
    h.back_up(volume).await;
    h.grow().await;
    h.settle().await;
    h.write_block(1).await;
    let backup = h.back_up(volume).await;
    h.overwrite().await;
    h.overwrite().await;
    let has_started = h.operator.restore_in_place(volume, &backup, Duration::from_secs(60)).await;
    h.ensure(has_started, "the restore was refused").await;
    h.verify().await;
    let history = h.volume().history;
    let (_, previous) = history.listed().last().expect("the restore has taken a snapshot");
    h.back_up(volume).await;
    h.revert(SnapshotRef { volume, snapshot: previous.id }).await;
    h.verify().await;
}
