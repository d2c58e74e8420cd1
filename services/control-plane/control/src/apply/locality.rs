//! The commands that set whether a volume follows its host, or stays on one node (CONTROL C72, C75).

use super::{Rejection, family, paths, records};
use crate::ids::VolumeId;
use crate::state::{Locality, State, VolumeChange};

/// Also ends the effect of `ashlar volume move`, which would otherwise outrank the setting.
pub(super) fn set(state: &mut State, id: VolumeId, locality: Locality) -> Result<(), Rejection> {
    records::find(state, id)?.locality = locality;
    paths::clear_request(state, id);
    Ok(())
}

/// Sets the node that must have all replicas. The leader migrates those that are elsewhere.
pub(super) fn pin(state: &mut State, id: VolumeId, node: Option<&String>) -> Result<(), Rejection> {
    family::set_placement(state, id, VolumeChange::NodeChanged, |new| new.node = node.cloned())
}
