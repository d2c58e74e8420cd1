//! The invariants that take a scan of the whole state to check.

use std::collections::BTreeSet;

use super::violation::{Violation, ensure};
use crate::ids::VolumeId;
use crate::snapshots::{self, SnapshotState};
use crate::state::State;
use crate::volumes::Volume;

pub(super) fn check(state: &State) -> Result<(), Violation> {
    let mut replicas = BTreeSet::new();
    for (&id, volume) in &state.volumes {
        for replica in volume.segments.iter().flat_map(|segment| segment.replicas.keys()) {
            ensure!(replicas.insert(*replica), "volume {id} has duplicate replica ID {replica}");
        }
        check_deleted_snapshots(state, id, volume)?;
    }
    ensure!(state.has_accurate_index(), "the index does not match the volumes");
    Ok(())
}

/// A deleted snapshot remains only for as long as something reads it.
fn check_deleted_snapshots(state: &State, id: VolumeId, volume: &Volume) -> Result<(), Violation> {
    let history = &volume.history;
    if history.snapshots.is_empty() {
        return Ok(());
    }
    let cloned = snapshots::cloned_layers(state, id);
    for (layer, snapshot) in history.snapshots.iter() {
        let is_read = cloned.contains_key(layer) || volume.keeps_unlisted(*layer);
        ensure!(
            is_read || snapshot.state != SnapshotState::Hidden,
            "volume {id} keeps the deleted snapshot in layer {layer} without a clone (C35)"
        );
    }
    Ok(())
}
