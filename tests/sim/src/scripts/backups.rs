//! Backups of the node state that fail, do not fit or are awaited (SNAPSHOTS A1, F8, F11).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{DeviceId, VolumeId};
use ashlar_control::snapshots::AbortCause;
use ashlar_control::state::{EventKind, SnapshotEvent};
use ashlar_control::volumes::VolumePatch;
use ashlar_io::{SegmentIndex, World};
use ashlar_sim::disk::{Content, Faults, Refusal};
use ashlar_sim::fault_matrix::{Fault, Zone};
use ashlar_store::format::Slot;
use ashlar_store::format::layout::SLOT_AREAS;
use uuid::Uuid;

use super::moves::on_agent;
use super::recovery::reinstall_and_recover;
use crate::harness::Harness;
use crate::rpc::new_id;

/// More write errors than a script can use up.
const WRITE_ERRORS: usize = 4_000;

/// Number of random IDs that exceed a drive's catalog even when compressed.
const OVERSIZED_IDS: usize = 3_600;

pub(super) fn fail_backups(h: &Harness, drive: usize) {
    let mut faults = Faults::default();
    for _ in 0..WRITE_ERRORS {
        faults = faults.then(Zone::Catalog, Fault::WriteErrorOnce);
    }
    h.drive(0, drive).device.set_faults(faults);
}

/// Pads the node state with `count` random IDs, and returns how long it took to back that up.
async fn pad_state(h: &Harness, count: usize) -> Duration {
    pad_state_with(h, 0, random_ids(h, count)).await
}

fn random_ids(h: &Harness, count: usize) -> Vec<Uuid> {
    (0..count).map(|_| new_id(&h.cluster.world)).collect()
}

async fn pad_state_with(h: &Harness, node: usize, ids: Vec<Uuid>) -> Duration {
    let world = h.cluster.world.clone();
    let padding = ids.into_iter().map(|id| (VolumeId(id), SegmentIndex::FIRST)).collect();
    on_agent(h, node, async move |agent| {
        // No drive has this ID, so the entry has no effect.
        let update = agent
            .engine()
            .metadata()
            .update(|state| state.stale_segments.insert(DeviceId(Uuid::nil()), padding));
        update.await.expect("update node state");
        let start = world.now();
        agent.engine().backups().wait_for_backup().await;
        world.now().since(start)
    })
    .await
}

async fn verify_recovery(h: &Harness) {
    reinstall_and_recover(h, 0).await;
    h.wait("the recovery", || h.cluster.state().node_reports.is_some()).await;
    h.primary().await;
    h.verify().await;
}

/// One drive's backup suffices for a snapshot. Without any, writes stay in a layer that a recovery finds.
pub(super) async fn backup_writes_fail(h: &Harness) {
    h.overwrite().await;
    fail_backups(h, 0);
    h.snapshot().await;
    h.overwrite().await;
    fail_backups(h, 1);
    h.operator.snapshot(&[h.volume_id()], 0).await;
    // Long enough to retry applying the head that the abort has left.
    h.sleep_ms(9_000).await;
    h.overwrite().await;
    h.cut_power(0);
    for drive in 0..2 {
        h.drive(0, drive).device.set_faults(Faults::default());
    }
    verify_recovery(h).await;
}

/// A catalog of which neither slot can be read is rewritten.
pub(super) async fn unreadable_catalog_is_rewritten(h: &Harness) {
    h.overwrite().await;
    h.kill(0);
    for drive in (0..2).map(|index| h.drive(0, index)) {
        for slot in Slot::BOTH {
            for address in drive.layout.copies(drive.layout.catalog(slot).first) {
                drive.device.make_unreadable(address);
            }
        }
    }
    h.start(0);
    h.primary().await;
    h.snapshot().await;
    h.overwrite().await;
    verify_recovery(h).await;
}

/// While the state does not fit, new snapshots and restores are refused, but takeovers and deletions work.
pub(super) async fn state_outgrows_backup(h: &Harness) {
    h.overwrite().await;
    let older = h.snapshot().await;
    pad_state(h, OVERSIZED_IDS).await;
    let aborted = SnapshotEvent::Aborted(AbortCause::BackupTooLarge);
    let is_abort =
        |kind: &EventKind| matches!(kind, EventKind::Snapshot { change, .. } if *change == aborted);
    while !h.cluster.state().events.values().any(|event| is_abort(&event.kind)) {
        let snapshot = h.operator.snapshot(&[h.volume_id()], 0).await;
        h.ensure(snapshot.is_none(), "a snapshot was taken without a backup (F8)").await;
    }
    h.overwrite().await;

    h.kill(0);
    let machine = h.cluster.machine(0);
    let metadata = machine.metadata.take();
    h.start(0);
    h.wait("the refusal of an outdated backup (F8)", || machine.has_refused_restore.get()).await;
    h.kill(0);
    machine.metadata.replace(metadata);
    h.start(0);

    h.primary().await;
    h.delete_snapshot(older).await;
    h.wait("the reclamation", || {
        let history = h.volume().history;
        history.snapshots.is_empty() && history.reported_revision == history.revision
    })
    .await;
    h.overwrite().await;
    pad_state(h, 0).await;
    verify_recovery(h).await;
}

/// A snapshot is deleted, and later ones are aborted, while the backup is outdated. A recovery from that backup returns
/// no snapshot, and all later writes.
pub(super) async fn outdated_backup_returns_no_snapshot(h: &Harness) {
    h.overwrite().await;
    let deleted = h.snapshot().await;
    h.overwrite().await;
    h.settle().await;
    pad_state(h, OVERSIZED_IDS).await;
    h.operator.snapshot(&[h.volume_id()], 0).await;
    h.delete_snapshot(deleted).await;
    h.settle().await;
    h.overwrite().await;
    h.ensure(h.path(0).flush().await.is_ok(), "the flush failed").await;

    h.cluster.machine(0).accepts_outdated_backup.set(true);
    reinstall_and_recover(h, 0).await;
    h.wait("the adoption", || h.cluster.state().volumes.contains_key(&h.volume_id())).await;
    h.ensure(h.volume().history.snapshots.is_empty(), "a deleted snapshot has returned (F8)").await;
    h.primary().await;
    h.verify().await;
}

/// A volume is granted to hosts with incompressible names until that is refused. The backup still fits
/// (CONTROL C90).
pub(super) async fn grants_cannot_overflow_the_backup(h: &Harness) {
    let grant = async |count: usize| {
        let random_text =
            || (0..5).map(|_| new_id(&h.cluster.world).simple().to_string()).collect::<String>();
        let hosts = (0..count).map(|_| format!("nqn.2026-01.test:{}", random_text())).collect();
        let patch = VolumePatch { hosts: Some(hosts), ..VolumePatch::default() };
        h.operator.propose(Command::update_volume(h.volume_id(), patch)).await
    };
    h.overwrite().await;
    let snapshot = h.snapshot().await;
    h.ensure(!grant(1000).await, "grants have outgrown the catalog (C90)").await;
    let mut count = 300;
    while !grant(count).await {
        count -= 10;
    }
    h.ensure(count >= 50, &format!("only {count} hosts fit")).await;
    h.overwrite().await;
    let fits = on_agent(h, 0, async |agent| {
        agent.engine().backups().wait_for_backup().await;
        agent.engine().backups().check_backup_size().is_ok()
    });
    h.ensure(fits.await, "the admitted grants do not fit (C90)").await;
    verify_recovery(h).await;
    h.delete_snapshot(snapshot).await;
    h.delete_volume().await;
}

/// Takes a snapshot, and restarts the secondary, which then does not know that its backup has it. Returns that node.
async fn restart_secondary_after_snapshot(h: &Harness) -> usize {
    let [_, secondary] = h.roles().await;
    h.overwrite().await;
    h.snapshot().await;
    h.kill(secondary);
    h.settle().await;
    secondary
}

/// Fills the storage behind the secondary's drive, grows its state by `padding`, and fails over to it.
async fn fail_over_while_full(h: &Harness, secondary: usize, padding: Vec<Uuid>) {
    let primary = h.primary().await;
    let drive = h.drive(secondary, 0);
    drive.device.set_refusal(Some(Refusal::Holes));
    pad_state_with(h, secondary, padding).await;
    h.sleep_ms(2000).await;
    let is_stored = on_agent(h, secondary, async |agent| {
        let revision = agent.engine().state().expect("read node state").revision;
        agent.engine().backups().require_backup(revision).await.is_ok()
    });
    h.ensure(is_stored.await, "the backup needed a new block (F11)").await;
    h.kill(primary);
    let successor = h.wait_for_failover(primary).await;
    h.read(successor, 0).await;
    drive.device.set_refusal(None);
    h.settle().await;
}

/// The backup of a full thin drive can grow to any size that the catalog allows (SNAPSHOTS F11).
pub(super) async fn failover_to_full_thin_drive(h: &Harness) {
    let secondary = restart_secondary_after_snapshot(h).await;
    fail_over_while_full(h, secondary, random_ids(h, OVERSIZED_IDS / 2)).await;
}

/// The catalog has only the blocks that earlier backups have written, as 0.6 leaves it (SNAPSHOTS F11).
pub(super) async fn failover_to_full_drive_with_unallocated_catalog(h: &Harness) {
    let secondary = restart_secondary_after_snapshot(h).await;
    let drive = h.drive(secondary, 0);
    let even = drive.layout.catalog(Slot::Even);
    let filler = drive.device.peek(even.end() - 2);
    for block in even.first..even.first + SLOT_AREAS * even.blocks {
        if drive.device.peek(block) == filler {
            drive.device.poke(block, Content::ZERO);
        }
    }
    fail_over_while_full(h, secondary, (0..600).map(Uuid::from_u128).collect()).await;
}

/// A task that waits for a backup ends both the batching delay and the long pause after a slow backup.
pub(super) async fn awaited_backup_starts_early(h: &Harness) {
    h.cluster.simulation.disable_latency_spikes();
    let device = &h.drive(0, 0).device;
    for (write_ms, limit_ms) in [(0, 150), (100, 1_200)] {
        device.set_slowdown(Duration::ZERO, Duration::from_millis(write_ms));
        pad_state(h, 1).await;
        let waited = pad_state(h, 0).await;
        h.ensure(waited < Duration::from_millis(limit_ms), &format!("waited {waited:?} for a backup")).await;
    }
    device.set_slowdown(Duration::ZERO, Duration::ZERO);
}
