//! Keeps a note of each volume's backup targets in its record (BACKUP B5).
//!
//! The note follows every command, so that none can overlook it. It stays as it is only while it names a target that a
//! recovery has lost, until that is added again or an operator dismisses it.

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_io::Bug;
use imbl::ordmap::DiffItem;

use crate::backups::queries;
use crate::ids::VolumeId;
use crate::policies::{self, Policy, PolicyScope};
use crate::state::{Rejection, State};
use crate::volumes::{self, Volume};

/// Updates the notes that a command may have outdated.
pub(crate) fn update_notes(before: &State, state: &mut State) {
    if state.has_bug(Bug::ForgetBackupTargets) {
        return;
    }
    let mut affected = BTreeSet::new();
    for item in before.backups.series.diff(&state.backups.series) {
        if let DiffItem::Add(key, _) | DiffItem::Remove(key, _) = item {
            affected.insert(key.volume);
        }
    }
    if before.backups.targets.len() != state.backups.targets.len() {
        affected.extend(state.volumes.keys().copied());
    }
    for id in affected {
        if queries::lost_backup_targets(before, id).is_empty()
            || queries::lost_backup_targets(state, id).is_empty()
        {
            refresh(state, id);
        }
    }
}

fn refresh(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let targets = BTreeSet::from_iter(state.backups.series_of(id).map(|(key, _)| key.target.clone()));
    if volume.backup_targets != targets
        && let Some(volume) = state.volumes.get_mut(&id)
    {
        volume.backup_targets = targets;
    }
}

/// Accepts that the backups of a volume, or of all volumes, have stopped, and deletes their own policies for lost
/// targets. Fails while a shared policy for such a target covers one, because its backups would still be failing.
pub(super) fn dismiss(state: &mut State, volume: Option<VolumeId>) -> Result<(), Rejection> {
    let selected = match volume {
        Some(id) => vec![id],
        None => {
            Vec::from_iter(state.volumes.iter().filter(|(_, volume)| !volume.is_hidden()).map(|(id, _)| *id))
        }
    };
    for id in selected {
        // The deletion of its own policy can hand the volume over to a shared policy.
        while let Some(policy) = stopped_policy(state, volumes::find_visible(state, id)?) {
            if policy.scope != PolicyScope::Own {
                return Err(Rejection::InUse(format!(
                    "policy {0} for a lost target covers volume {1}; first run `ashlar policy delete {0}`, or change \
                     its target or the volumes that it selects",
                    policy.key(),
                    state.volume_name(id)
                )));
            }
            policies::delete_own(state, id, &policy.name, policy.target.as_deref())?;
        }
        if !queries::lost_backup_targets(state, id).is_empty() {
            refresh(state, id);
        }
    }
    Ok(())
}

/// Returns a policy of a volume whose target does not exist.
fn stopped_policy(state: &State, volume: &Volume) -> Option<Arc<Policy>> {
    let targets = &state.backups.targets;
    let mut all = volume.policies.iter().map(|assignment| &assignment.policy);
    all.find(|policy| policy.target.as_ref().is_some_and(|target| !targets.contains_key(target))).cloned()
}
