//! Chooses the volumes to flatten without an operator (CONTROL C48).

use std::collections::BTreeSet;

use crate::apply::execute;
use crate::command::SnapshotChange;
use crate::ids::VolumeId;
use crate::state::{ANCESTORS_MAX, Access, History, State, Volume, VolumeKey};
use crate::{Command, FeatureLevel};

/// The number of ancestors from which a volume is flattened.
const DEPTH_MIN: usize = ANCESTORS_MAX / 2;

/// No flatten starts while this many are running in the cluster, unless its volume cannot be snapshotted until then.
const RUNNING_MAX: usize = 4;

/// Returns whether a volume's ancestors exist only for its sake, so that a flatten frees as much as it copies.
fn is_last_reader(state: &State, id: VolumeId, sources: &BTreeSet<VolumeId>) -> bool {
    let is_deleted = |source: &Volume| source.is_hidden() && source.history.listed().next().is_none();
    sources.iter().all(|source| state.volumes.get(source).is_some_and(is_deleted))
        && sources.iter().all(|source| {
            let mut dependents = state.records_with([VolumeKey::Ancestor(*source)]);
            dependents.all(|(other, _)| other == id || sources.contains(&other))
        })
}

/// Returns the commands that start the flattens that are due and for which there is space.
pub(super) fn plan(state: &State) -> Vec<Command> {
    // During a recovery, a node may have yet to report a clone.
    let is_recovering = !state.adoptions.is_empty() || !state.unreported_nodes().is_empty();
    if state.feature_level < FeatureLevel::THIN_SNAPSHOTS || is_recovering {
        return Vec::new();
    }
    let mut running = state.clones().filter(|(_, volume)| volume.history.flatten.is_some()).count();
    let (mut next, mut commands) = (state.clone(), Vec::new());
    let is_candidate = |history: &History| history.access == Access::ReadWrite && history.flatten.is_none();
    for (id, volume) in state.clones().filter(|(_, volume)| is_candidate(&volume.history)) {
        let sources = BTreeSet::from_iter(volume.ancestors().into_iter().map(|ancestor| ancestor.volume));
        let is_due = match volume.depth() {
            0 => false,
            ANCESTORS_MAX.. => true,
            depth => running < RUNNING_MAX && (depth >= DEPTH_MIN || is_last_reader(state, id, &sources)),
        };
        // A flatten cannot copy lost blocks, and would block clones until they are accepted.
        let has_lost_blocks =
            |id| state.volumes.get(&id).is_some_and(|item| item.integrity.lost_blocks() > 0);
        if !is_due || sources.into_iter().chain([id]).any(has_lost_blocks) {
            continue;
        }
        let command = Command::ChangeSnapshots { change: SnapshotChange::Flatten { volume: id } };
        if execute(&mut next, &command).is_ok() {
            commands.push(command);
            running += 1;
        }
    }
    commands
}
