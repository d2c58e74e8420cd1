//! Keeps a note of each volume's backup targets in its record (BACKUP B5).
//!
//! The note follows every command, so that none can overlook it. It stays as it is only while it names a target that a
//! recovery has lost, until that is added again or an operator dismisses it.

use std::collections::BTreeSet;

use ashlar_io::Bug;
use imbl::ordmap::DiffItem;

use super::{Rejection, records};
use crate::ids::VolumeId;
use crate::state::State;

/// Updates the notes that a command may have outdated.
pub(super) fn update(before: &State, state: &mut State) {
    // Version 0.4 cannot read notes.
    if !state.feature_level.allows_io() || state.has_bug(Bug::ForgetBackupTargets) {
        return;
    }
    let mut affected = BTreeSet::new();
    for item in before.backups.series.diff(&state.backups.series) {
        if let DiffItem::Add(key, _) | DiffItem::Remove(key, _) = item {
            affected.insert(key.volume);
        }
    }
    if before.feature_level != state.feature_level
        || before.backups.targets.len() != state.backups.targets.len()
    {
        affected.extend(state.volumes.keys().copied());
    }
    for id in affected {
        if before.lost_backup_targets(id).is_empty() || state.lost_backup_targets(id).is_empty() {
            refresh(state, id);
        }
    }
}

fn refresh(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let targets = BTreeSet::from_iter(state.backups.series_of(id).map(|(key, _)| key.target.clone()));
    if volume.history.backup_targets != targets
        && let Some(volume) = state.volumes.get_mut(&id)
    {
        volume.history.backup_targets = targets;
    }
}

/// Accepts that the backups of a volume, or of all volumes, have stopped.
pub(super) fn dismiss(state: &mut State, volume: Option<VolumeId>) -> Result<(), Rejection> {
    if let Some(id) = volume {
        records::visible(state, id)?;
    }
    let selected = state.volumes.keys().copied().filter(|id| volume.is_none_or(|only| only == *id));
    for id in Vec::from_iter(selected.filter(|id| !state.lost_backup_targets(*id).is_empty())) {
        refresh(state, id);
    }
    Ok(())
}
