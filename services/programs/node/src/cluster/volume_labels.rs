//! The values of the `volume` label of metrics.
//!
//! A volume is labeled with its identity, so its series continue after a revert (CONTROL C36). A hidden record is still
//! scrubbed and resynced, and is labeled `IDENTITY/GENERATION`.

use std::collections::BTreeMap;

use ashlar_control::ids::VolumeId;
use ashlar_control::state::{State, Volume};
use ashlar_volume::status::VolumeStatus;

/// Returns the label of a record.
pub(super) fn label(id: VolumeId, volume: &Volume) -> String {
    if volume.is_hidden() {
        format!("{}/{}", volume.identity(id), volume.generation())
    } else {
        volume.identity(id).to_string()
    }
}

/// The label and the displayed name of each record that is not labeled with its own ID.
#[derive(Debug, Default)]
pub(crate) struct VolumeLabels(BTreeMap<String, (String, String)>);

impl VolumeLabels {
    pub(crate) fn new(state: &State) -> Self {
        let relabeled =
            state.volumes.iter().filter(|(_, volume)| volume.is_hidden() || volume.generation() > 0);
        let entries =
            relabeled.map(|(id, volume)| (id.to_string(), (label(*id, volume), volume.display_name(*id))));
        Self(entries.collect())
    }

    /// Returns the label of the record `id`.
    pub(crate) fn get(&self, id: String) -> String {
        self.0.get(&id).map_or(id, |(label, _)| label.clone())
    }

    /// Replaces record IDs with labels, which are unique even if `statuses` is from another revision of the state.
    pub(crate) fn apply(&self, statuses: Vec<VolumeStatus>) -> Vec<VolumeStatus> {
        let by_label = statuses.into_iter().map(|mut status| {
            if let Some(entry) = self.0.get(&status.id) {
                (status.id, status.name) = entry.clone();
            }
            (status.id.clone(), status)
        });
        BTreeMap::from_iter(by_label).into_values().collect()
    }
}
