//! Remedies and deletions that meet backups and standbys (BACKUP B4, B5, B15).

use std::time::Duration;

use ashlar_backup::BackupName;
use ashlar_control::Command;
use ashlar_control::backups::BackupCommand;
use ashlar_control::health::{Kind, Object};
use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::Access;
use ashlar_proto::reason::Reason;

use super::integrity::scrub;
use super::recovery::reinstall_and_recover;
use crate::harness::Harness;
use crate::health;
use crate::history::BLOCKS;
use crate::oracle::Oracle;

const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);

async fn ensure_ok(h: &Harness, result: Result<(), String>) {
    if let Err(problem) = result {
        h.ensure(false, &problem).await;
    }
}

/// Adds a target, and the oracle, through which the operator tells the models what it gives up.
async fn start(h: &Harness) {
    h.cluster.oracle.replace(Some(Oracle::new(BLOCKS + 2)));
    h.cluster.update_histories();
    h.start_backups().await;
}

/// Makes the final checks of a run with backups.
async fn finish(h: &Harness) {
    h.settle().await;
    ensure_ok(h, h.finish_backups(&mut h.random()).await).await;
}

async fn back_up(h: &Harness, volume: VolumeId) -> BackupName {
    h.retry("make a backup", async || h.operator.back_up(volume, BACKUP_TIMEOUT).await).await
}

/// A block is accepted that a volume and its clone have both backed up while it was intact.
pub(super) async fn backups_follow_accepted_blocks(h: &Harness) {
    start(h).await;
    let source = h.volume_id();
    let nodes: [usize; 2] = h.roles().await;
    let value = h.write_block(0).await;
    let before = h.snapshot().await;
    let clone = h.clone_snapshot(before, Access::ReadWrite).await;
    for volume in [source, clone] {
        back_up(h, volume).await;
    }
    h.settle().await;
    for drive in nodes.map(|node| h.drive(node, 0)) {
        drive.device.corrupt(drive.locate(0, value));
        h.cluster.with_oracle(|oracle, histories| oracle.corrupt(&drive, 0, value, histories));
    }
    scrub(h).await;
    h.wait("the loss", || !h.volume().integrity.lost.is_empty()).await;
    h.operator.accept_lost_blocks(source).await;
    h.wait("the acceptance", || h.volume().integrity.acceptance.is_none()).await;
    finish(h).await;
    h.list_changes(Some(before), h.snapshot().await).await;
    let first =
        h.cluster.snapshots.borrow().changes.last().and_then(|changes| changes.ranges.first().cloned());
    h.ensure(first.is_some_and(|range| range.start == 0), "a listing omits an accepted block (B15)").await;
}

/// A standby falls back to a replica that has missed a backup, and then gets another.
pub(super) async fn standby_is_rewritten_after_recovery(h: &Harness) {
    start(h).await;
    h.overwrite().await;
    let backup = back_up(h, h.volume_id()).await;
    h.select(h.retry("create a standby", async || h.operator.restore(&backup, 1).await).await);
    let is_idle = || h.volume().contents.restore().is_some_and(|standby| standby.goal.is_none());
    h.wait("the first backup", is_idle).await;
    let [last, stale] = h.roles().await.map(|node| h.cluster.machine(node));
    ensure_ok(h, h.force_recoveries(&stale, &last).await).await;
    finish(h).await;
}

/// A standby that is applying a backup is recovered from the drives, which store no target. Its promotion says so
/// instead of waiting.
pub(super) async fn standby_is_promoted_without_its_target(h: &Harness) {
    start(h).await;
    h.overwrite().await;
    let source = h.volume_id();
    let backup = back_up(h, source).await;
    h.select(h.retry("create a standby", async || h.operator.restore(&backup, 1).await).await);
    let has_goal = || h.volume().contents.restore().is_some_and(|standby| standby.goal.is_some());
    h.wait("the first backup", || !has_goal()).await;
    h.delay(|command| {
        matches!(command, Command::Backup(change)
            if matches!(&**change, BackupCommand::UpdateRestore { old, .. } if old.goal.is_some()))
    });
    back_up(h, source).await;
    h.wait("the second backup", has_goal).await;
    // Nodes store their records in the background.
    h.sleep_ms(2_000).await;
    reinstall_and_recover(h, 0).await;
    h.wait("the adoption", || h.cluster.state().volumes.contains_key(&h.volume_id())).await;
    h.primary().await;
    let refusal = h
        .retry("ask for the promotion", async || h.operator.request_promotion(h.volume_id(), false).await)
        .await;
    h.ensure(
        refusal == Some(Reason::NoSuchResource),
        &format!("the promotion has ended with {refusal:?} (B9)"),
    )
    .await;
    h.retry("force the promotion", async || h.operator.request_promotion(h.volume_id(), true).await).await;
    h.wait("the promotion", || h.volume().contents.is_complete()).await;
    finish(h).await;
}

/// A backup cannot be deleted until its restore has ended.
pub(super) async fn backup_outlasts_its_restore(h: &Harness) {
    start(h).await;
    h.overwrite().await;
    let backup = back_up(h, h.volume_id()).await;
    h.delay(|command| {
        matches!(command, Command::Backup(change) if matches!(**change, BackupCommand::UpdateRestore { .. }))
    });
    h.select(h.retry("start a restore", async || h.operator.restore(&backup, 0).await).await);
    h.operator.delete_backup(&backup).await;
    h.heal();
    h.wait("the restore", || !h.volume().contents.awaits_population()).await;
    h.retry("delete the backup", async || h.operator.delete_backup(&backup).await.then_some(())).await;
    finish(h).await;
}

/// Health names a volume whose target was lost with the control plane, even after a second recovery.
pub(super) async fn stopped_backups_are_reported(h: &Harness) {
    start(h).await;
    h.overwrite().await;
    back_up(h, h.volume_id()).await;
    let is_reported = || {
        let conditions =
            h.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
        conditions
            .iter()
            .any(|found| found.kind == Kind::BackupsStopped && found.object == Object::Volume(h.volume_id()))
    };
    for _ in 0..2 {
        // Nodes store their records in the background.
        h.sleep_ms(2_000).await;
        reinstall_and_recover(h, 0).await;
        h.wait("the report of stopped backups (B5)", is_reported).await;
    }
    finish(h).await;
}
