//! Backups of the node state that fail, do not fit or are awaited (SNAPSHOTS A1, F8). All scripts have one node.

use std::time::Duration;

use ashlar_control::ids::{DeviceId, VolumeId};
use ashlar_control::snapshots::AbortCause;
use ashlar_control::state::{EventKind, SnapshotEvent};
use ashlar_io::{SegmentIndex, World};
use ashlar_sim::disk::Faults;
use ashlar_sim::fault_matrix::{Fault, Zone};
use ashlar_store::format::Slot;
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
    let world = h.cluster.world.clone();
    let padding = (0..count).map(|_| (VolumeId(new_id(&world)), SegmentIndex::FIRST)).collect();
    on_agent(h, 0, async move |agent| {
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
