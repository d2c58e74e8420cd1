//! Reverts that copy the changed blocks back into a volume's head (CONTROL C36).

use ashlar_io::Bug;

use super::lifecycle;
use crate::backups;
use crate::ids::{Layer, VolumeId};
use crate::snapshots::{AbortCause, CopyStage, Proposer, SnapshotError, SnapshotRef};
use crate::state::{Rejection, State, VolumeChange};
use crate::volumes::{self, Contents, Revert, Volume};

/// Fails if a host has access to the volume, or may still have I/O in flight.
fn check_detached(state: &State, volume: &Volume) -> Result<(), Rejection> {
    match volume.grants.all_hosts().next() {
        Some(host) if !state.has_bug(Bug::RevertAttachedVolume) => {
            Err(SnapshotError::Attached { volume: volume.name.clone(), host: host.clone() }.into())
        }
        _ => Ok(()),
    }
}

/// Returns a volume whose contents may be replaced.
pub(crate) fn find_revertible(state: &State, id: VolumeId) -> Result<&Volume, Rejection> {
    let volume = volumes::find_writable(state, id)?;
    if volume.contents.before_restore().is_none() {
        volume.check_complete()?;
        volumes::check_unprotected(volume, "replace the contents of")?;
    }
    check_detached(state, volume)?;
    Ok(volume)
}

pub(super) fn start(state: &mut State, source: SnapshotRef) -> Result<(), Rejection> {
    find_revertible(state, source.volume)?;
    // A revert cancels a restore in place (BACKUP B17).
    volumes::find_mut(state, source.volume)?.contents = Contents::Complete;
    begin_revert(state, source)
}

/// Starts to revert a volume to which no host can connect.
pub(crate) fn begin_revert(state: &mut State, source: SnapshotRef) -> Result<(), Rejection> {
    let id = source.volume;
    let (_, layer, snapshot) = lifecycle::find_ready(state, source)?;
    let format = snapshot.format.clone();
    lifecycle::abort(state, id, AbortCause::Deleted);
    let volume = volumes::find_mut(state, id)?;
    volume.format = format;
    volume.contents.set_revert(Revert { layer, stage: CopyStage::Copying });
    volume.history.revision.advance();
    // The takeover fences the last writes of hosts, and the copy of a revert that this one replaces.
    volume.primary_epoch.advance();
    lifecycle::collect_unused(state, [id]);
    Ok(())
}

/// Repeats a revert that a newly authoritative replica may have missed, or ends it if that lacks its snapshot.
pub(crate) fn on_recovery(state: &mut State, id: VolumeId, first_missed: Option<Layer>) {
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    let Some(Revert { layer, .. }) = volume.contents.revert() else { return };
    volume.contents.clear_revert();
    if first_missed.is_none_or(|first| layer < first) {
        volume.contents.set_revert(Revert { layer, stage: CopyStage::Copying });
    }
    volume.history.revision.advance();
    lifecycle::collect_unused(state, [id]);
}

pub(super) fn advance(state: &mut State, proposer: Proposer, completed: CopyStage) -> Result<(), Rejection> {
    let id = proposer.volume;
    let revert = lifecycle::served_by(state, proposer)?.contents.revert();
    // Otherwise this is a retry after a lost response.
    let Some(revert) = revert.filter(|revert| revert.stage == completed) else { return Ok(()) };
    let volume = volumes::find_mut(state, id)?;
    volume.history.revision.advance();
    match completed {
        CopyStage::Copying => volume.contents.set_revert(Revert { stage: CopyStage::Copied, ..revert }),
        CopyStage::Copied => {
            volume.contents.clear_revert();
            state.record_volume_event(id, VolumeChange::Reverted);
            backups::admit_hosts(state, id);
            lifecycle::collect_unused(state, [id]);
        }
    }
    Ok(())
}
