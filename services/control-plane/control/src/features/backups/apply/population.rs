//! Imports, restores and standbys (BACKUP B8, B9).

use ashlar_io::{Bug, PrimaryEpoch};

use super::series;
use crate::backups::{Restore, RestoreGoal, queries};
use crate::ids::{ReplicaId, SegmentId, VolumeId};
use crate::snapshots::{self, AbortCause, SnapshotRef};
use crate::state::{Rejection, State, VolumeChange, invalid};
use crate::volumes::{self, Contents, Format, Volume};

/// Returns the goal of a restore if this cluster has deleted it.
fn deleted_goal<'a>(state: &State, restore: &'a Restore) -> Option<&'a RestoreGoal> {
    restore
        .goal
        .as_ref()
        .filter(|goal| queries::is_backup_deleted(state, &restore.target, restore.series, goal.number))
}

/// Fails unless the target of a new restore exists, and its backup as far as this cluster knows.
pub(super) fn check_source(state: &State, restore: &Restore) -> Result<(), Rejection> {
    series::find_target(state, &restore.target)?;
    match deleted_goal(state, restore) {
        Some(goal) => Err(Rejection::NotFound(format!("backup {}@{}", restore.source, goal.name))),
        None => Ok(()),
    }
}

/// Starts the import or restore of a new volume.
pub(crate) fn start_population(state: &mut State, id: VolumeId, contents: Contents) -> Result<(), Rejection> {
    if let Some(restore) = contents.restore() {
        check_source(state, restore)?;
    }
    let volume = volumes::find_mut(state, id)?;
    volume.contents = contents;
    // A volume can be created while one of its pools is offline.
    let mut absent = Vec::new();
    for (index, segment) in (0..).zip(&volume.segments) {
        let stale = segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_none());
        absent.extend(stale.map(|(replica, _)| (SegmentId { volume: id, index }, *replica)));
    }
    for (segment, replica) in absent {
        on_out_of_sync(state, segment, replica);
    }
    Ok(())
}

/// Records that a replica misses the rest of the import, restore or revert that is in progress, if there is one.
pub(crate) fn on_out_of_sync(state: &mut State, id: SegmentId, replica: ReplicaId) {
    if state.volumes.get(&id.volume).is_none_or(|volume| volume.contents.is_complete()) {
        return;
    }
    let Some(volume) = state.volumes.get_mut(&id.volume) else { return };
    let Some(segment) = volume.segments.get_mut(id.index as usize) else { return };
    let replicas = &segment.replicas;
    segment.history.partial.retain(|other| replicas.contains_key(other));
    segment.history.partial.insert(replica);
}

/// Returns a volume that is being populated in a primary epoch.
fn in_epoch(state: &mut State, id: VolumeId, epoch: PrimaryEpoch) -> Result<&mut Volume, Rejection> {
    let volume = volumes::find_mut(state, id)?;
    if volume.primary_epoch != epoch || !volume.contents.is_populating() {
        return Err(Rejection::StaleEpoch { epoch: volume.primary_epoch.0.into() });
    }
    Ok(volume)
}

pub(super) fn update(
    state: &mut State,
    id: VolumeId,
    epoch: PrimaryEpoch,
    old: &Restore,
    new: &Restore,
) -> Result<(), Rejection> {
    let is_deleted = new.goal != old.goal && deleted_goal(state, new).is_some();
    let contents = &mut in_epoch(state, id, epoch)?.contents;
    if contents.restore() != Some(old) || is_deleted {
        return Err(Rejection::StaleEpoch { epoch: epoch.0.into() });
    }
    *contents = Contents::Restoring(Box::new(new.clone()));
    if let Some((_, snapshot)) = old.reached {
        series::release_snapshot(state, SnapshotRef { volume: id, snapshot });
    }
    Ok(())
}

/// Makes a restore or standby write its whole backup again, because the volume may have changed (BACKUP B15).
pub(crate) fn restart_population(state: &mut State, id: VolumeId) {
    let is_restoring = state
        .volumes
        .get(&id)
        .is_some_and(|volume| volume.contents.restore().is_some() && volume.contents.is_populating());
    if !is_restoring || state.has_bug(Bug::KeepRestoreProgress) {
        return;
    }
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    forget_progress(volume);
    // This fences the running attempt.
    volume.primary_epoch.advance();
    snapshots::on_new_epoch(state, id);
}

/// Makes the next backup that a restore or standby applies replace all its contents. If the snapshot of a standby may
/// no longer equal its backup, that one is the next.
pub(crate) fn forget_progress(volume: &mut Volume) {
    let Some(restore) = volume.contents.restore_mut() else { return };
    restore.applied = None;
    restore.partial = None;
    restore.applied_bytes = 0;
    restore.is_blank = false;
    if let Some((backup, snapshot)) = restore.reached.clone() {
        let layer = volume.history.find(snapshot).map(|(layer, _)| layer);
        if layer.is_none_or(|layer| volume.integrity.is_altered(layer)) {
            restore.goal.get_or_insert(backup);
        }
        if layer.is_none() {
            restore.reached = None;
        }
    }
}

pub(super) fn finish(state: &mut State, id: VolumeId, epoch: PrimaryEpoch) -> Result<(), Rejection> {
    let volume = in_epoch(state, id, epoch)?;
    if volume.contents == Contents::Importing && volume.integrity.alteration.is_some() {
        return Err(Rejection::Incomplete(format!(
            "volume {} has lost data during its import; repeat the import",
            volume.name
        )));
    }
    // The takeover fences the last writes.
    volume.primary_epoch.advance();
    snapshots::abort(state, id, AbortCause::PrimaryChanged);
    admit_hosts(state, id);
    Ok(())
}

/// Makes a volume complete, once its import, restore or revert has ended.
pub(crate) fn admit_hosts(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    let Contents::Restoring(restore) = std::mem::take(&mut volume.contents) else { return };
    volume.integrity.unrestored = restore.unrestored.filter(|unrestored| !unrestored.ranges.is_empty());
    let (reached, snapshot) = restore.reached.unzip();
    let filesystem = reached.or(restore.goal).and_then(|goal| goal.filesystem);
    volume.format = filesystem.map(|filesystem| Format { filesystem, is_done: true });
    if restore.previous.is_some() {
        state.record_volume_event(id, VolumeChange::Restored);
    }
    if let Some(snapshot) = snapshot {
        series::release_snapshot(state, SnapshotRef { volume: id, snapshot });
    }
}

pub(super) fn promote(state: &mut State, id: VolumeId, must_be_idle: bool) -> Result<(), Rejection> {
    let volume = volumes::find_visible(state, id)?;
    let name = &volume.name;
    let Some(standby) = volume.contents.restore().filter(|restore| restore.poll_s.is_some()) else {
        return invalid(format!("volume {name} is not a standby"));
    };
    if volume.contents.revert().is_some() {
        return Ok(());
    }
    if must_be_idle && standby.goal.is_some() {
        return Err(Rejection::StaleEpoch { epoch: volume.primary_epoch.0.into() });
    }
    let source = standby.reached.as_ref().map(|&(_, snapshot)| SnapshotRef { volume: id, snapshot });
    match source.filter(|source| snapshots::find_ready(state, *source).is_ok()) {
        // A recovered control plane may have forgotten a goal. The end of the revert admits the hosts.
        Some(source) => snapshots::begin_revert(state, source),
        None if standby.goal.is_none() => finish(state, id, volume.primary_epoch),
        None => Err(Rejection::Incomplete(format!(
            "standby {name} is applying a backup, and has no snapshot of an earlier one; wait until it has finished"
        ))),
    }
}
