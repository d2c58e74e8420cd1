//! Restores into existing volumes (BACKUP B17).

use ashlar_io::Bug;

use super::population;
use crate::backups::Restore;
use crate::ids::{SnapshotId, VolumeId};
use crate::snapshots::{self, AbortCause, SnapshotRef};
use crate::state::{Rejection, State, invalid};
use crate::volumes::{self, Contents};

/// Checks that a backup could be restored into a volume now.
///
/// # Errors
/// Fails if the volume could not be reverted, or is being reverted.
pub fn check_restore_in_place(state: &State, id: VolumeId) -> Result<(), Rejection> {
    volumes::check_not_reverting(snapshots::find_revertible(state, id)?)
}

pub(super) fn start(state: &mut State, id: VolumeId, restore: &Restore) -> Result<(), Rejection> {
    check_restore_in_place(state, id)?;
    population::check_source(state, restore)?;
    let (Some(snapshot), Some(goal), None) = (restore.previous, &restore.goal, restore.poll_s) else {
        return invalid("a restore in place needs a snapshot and one backup".to_owned());
    };
    let volume = volumes::find_visible(state, id)?;
    if goal.bytes > volume.bytes {
        return invalid(format!("backup {} is larger than volume {}", goal.name, volume.name));
    }
    match volume.contents.before_restore() {
        // A restore that replaces another keeps its snapshot, because the head is a mix by now.
        Some(kept) if kept == snapshot => {}
        Some(_) => return Err(Rejection::StaleEpoch { epoch: volume.primary_epoch.0.into() }),
        None => {
            snapshots::find_ready(state, SnapshotRef { volume: id, snapshot })?;
        }
    }
    let is_blank = state.has_bug(Bug::RestoreInPlaceKeepsNewBlocks);
    snapshots::abort(state, id, AbortCause::Deleted);
    let volume = volumes::find_mut(state, id)?;
    volume.contents = Contents::Restoring(Box::new(Restore { is_blank, ..restore.clone() }));
    volume.history.revision.advance();
    // The takeover fences the last writes of hosts and of a replaced restore. It also persists this record before any
    // block changes, so that no recovery of the control plane exposes a half-restored volume.
    volume.primary_epoch.advance();
    Ok(())
}

/// Fails if a snapshot is the way back from a restore in place.
pub(crate) fn check_deletable(state: &State, id: VolumeId, snapshot: SnapshotId) -> Result<(), Rejection> {
    let Some(volume) = state.volumes.get(&id) else { return Ok(()) };
    if volume.contents.before_restore() != Some(snapshot) {
        return Ok(());
    }
    Err(Rejection::Incomplete(format!(
        "the snapshot has the contents that volume {} had before its restore; wait until that has finished",
        volume.name
    )))
}
