//! The snapshots and backups that jobs still need.

use ashlar_io::Bug;

use super::{PendingBackup, Restore};
use crate::ids::{SeriesId, VolumeId};
use crate::snapshots::{self, SnapshotRef, SnapshotState};
use crate::state::{Rejection, SnapshotKey, State, VolumeKey};
use crate::volumes::Volume;

/// The number of backups at which a project cannot add any by itself. They take about 50 MB of cluster state.
const PROJECT_BACKUPS_MAX: usize = 100_000;

/// Checks that a project may add backups by itself. They outlive their volumes, so no other limit bounds them. This
/// counts them all, and is therefore left to proposers (BACKUP B21).
///
/// # Errors
/// Fails if the project has too many.
pub fn check_backup_count(state: &State, project: &str) -> Result<(), Rejection> {
    let own = state.backups.series.values().filter(|series| series.project() == project);
    // A series without backups remains for a failed one, or until it has been collected.
    let count: usize = own.map(|series| state.backups.all_of(series).count().max(1)).sum();
    if count < PROJECT_BACKUPS_MAX {
        return Ok(());
    }
    Err(Rejection::QuotaExceeded(format!(
        "project {project} has reached its limit of {PROJECT_BACKUPS_MAX} backups; delete some"
    )))
}

/// Returns a volume that is being restored from a backup, or a standby that is applying it. Nothing may delete
/// that backup meanwhile (BACKUP B4).
pub(crate) fn user_of_backup(state: &State, series: SeriesId, number: u64) -> Option<&Volume> {
    if state.has_bug(Bug::DeleteBackupInUse) {
        return None;
    }
    let mut volumes = state.known_volumes_with([VolumeKey::Restore(series)]).map(|(_, volume)| volume);
    volumes
        .find(|volume| volume.contents.restore().is_some_and(|restore| needs_backup(restore, series, number)))
}

fn needs_backup(restore: &Restore, series: SeriesId, number: u64) -> bool {
    restore.series == series && restore.goal.as_ref().is_some_and(|goal| goal.number == number)
}

/// Returns whether this cluster has deleted a backup, whose manifest stays until a collection succeeds. Numbers
/// that the series has not reached are those of a cluster that has adopted it (BACKUP B5).
pub fn is_backup_deleted(state: &State, target: &str, id: SeriesId, number: u64) -> bool {
    state.backups.find_in(target, id).is_some_and(|(_, series)| {
        number < series.next_number && state.backups.all_of(series).all(|(other, _)| other != number)
    })
}

/// Returns the targets of a volume that a recovery of the control plane has lost, unless others have replaced them.
pub(crate) fn lost_backup_targets(state: &State, id: VolumeId) -> Vec<&str> {
    let Some(volume) = state.visible_volume(id) else { return Vec::new() };
    let noted = &volume.backup_targets;
    if noted.is_empty() || state.backups.series_of(id).count() >= noted.len() {
        return Vec::new();
    }
    noted.iter().filter(|name| !state.backups.targets.contains_key(*name)).map(String::as_str).collect()
}

/// Returns whether a remedy may have changed a snapshot since it was taken (BACKUP B15).
pub fn is_snapshot_altered(state: &State, snapshot: SnapshotRef) -> bool {
    state.known_volume(snapshot.volume).is_some_and(|volume| {
        volume.history.find(snapshot.snapshot).is_some_and(|(layer, _)| volume.integrity.is_altered(layer))
    })
}

/// Returns the ready snapshots that backups have taken, which give way to host writes. Those of standbys are their
/// only consistent contents, and are left out (BACKUP B16).
pub fn releasable_snapshots(state: &State) -> impl Iterator<Item = SnapshotRef> {
    let all = snapshots::find_snapshots(state, SnapshotKey::Backup);
    all.filter(|(id, _, snapshot)| snapshot.state == SnapshotState::Ready && !is_standby_volume(state, *id))
        .map(|(volume, _, snapshot)| SnapshotRef { volume, snapshot: snapshot.id })
}

pub(super) fn is_standby_volume(state: &State, id: VolumeId) -> bool {
    let restore = state.volumes.get(&id).and_then(|volume| volume.contents.restore());
    restore.is_some_and(|restore| restore.poll_s.is_some())
}

/// Returns whether a pending backup or a standby needs a snapshot.
pub(crate) fn is_snapshot_in_use(state: &State, snapshot: SnapshotRef) -> bool {
    let standby =
        state.volumes.get(&snapshot.volume).and_then(|volume| volume.contents.restore()?.reached.as_ref());
    standby.is_some_and(|(_, kept)| *kept == snapshot.snapshot)
        || state.backups.series_of(snapshot.volume).any(|(_, series)| {
            series.pending.iter().any(|PendingBackup { backup, .. }| backup.reads(snapshot))
        })
}

/// Returns whether the next backup of a volume would be relative to a snapshot.
pub(crate) fn is_backup_base(state: &State, snapshot: SnapshotRef) -> bool {
    let mut series = state.backups.series_of(snapshot.volume);
    series.any(|(_, series)| series.parent.as_ref().is_some_and(|parent| parent.snapshot == snapshot))
        && state.visible_volume(snapshot.volume).is_some()
}
