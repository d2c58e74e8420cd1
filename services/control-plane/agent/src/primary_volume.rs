//! A volume that is open on this node.

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_control::ids::{DeviceId, VolumeId};
use ashlar_control::state::{State, Volume};
use ashlar_volume::data_core::ShardRoute;

use crate::error::AgentError;
use crate::in_sync_set::ProposerHandle;
use crate::unwritten_segments::UnwrittenSegments;

/// A volume that is open on this node.
pub(crate) struct PrimaryVolume {
    pub(crate) id: VolumeId,
    pub(crate) epoch: u32,
    pub(crate) route: ShardRoute,
    /// The description that was last applied to the open volume.
    pub(crate) spec: Rc<Volume>,
    /// Missing remote devices whose effect on this volume has been handled.
    pub(crate) handled_devices: BTreeSet<DeviceId>,
    pub(crate) unwritten: UnwrittenSegments,
    pub(crate) proposer: ProposerHandle,
}

pub(crate) fn volume_at_epoch<'a>(
    state: &'a State,
    primary: &PrimaryVolume,
) -> Result<&'a Volume, AgentError> {
    let volume = state.volumes.get(&primary.id).ok_or(AgentError::VolumeNotFound)?;
    if volume.primary_epoch == primary.epoch { Ok(volume) } else { Err(AgentError::Superseded) }
}
