//! Plans operator requests: validates each against a view of the cluster and turns it into one atomic command.
//!
//! Applying the command checks its preconditions again. If it lost a race, the caller plans it again (CONTROL C8).

mod error;

use std::collections::BTreeSet;

use crate::failover::{self, PathPolicy};
use crate::ids::{DeviceId, IdGenerator, NodeId, ReplicaId, VolumeId};
use crate::nodes::{self, DrainBlocker, NodeCommand, SchedulingState};
use crate::rebuild::DrainSet;
use crate::volumes::{self, Deletion, NewVolume, Volume, VolumeCommand, VolumePatch};
use crate::{ClusterView, Command, Rejection, State, replicas};

pub use error::PlanError;

/// An operator request that needs planning. Simpler ones map directly to a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    CreateVolume {
        /// A newly generated volume ID.
        volume: VolumeId,
        new: NewVolume,
    },
    /// Renames, expands or reconfigures a volume, or replaces its hosts.
    UpdateVolume { volume: VolumeId, patch: VolumePatch },
    /// Switches a volume's primary over.
    MoveVolume {
        volume: VolumeId,
        /// The new primary, which needs no replica.
        to: NodeId,
        /// Whether hosts may lose their last usable path.
        paths: PathPolicy,
    },
    /// Recovers a volume, accepting the loss of newer data on the nodes and devices that were declared lost.
    RecoverVolume {
        volume: VolumeId,
        /// The node whose replicas become authoritative.
        from: NodeId,
    },
    /// Permanently deletes a volume and its data, but not its snapshots. Nodes free the space asynchronously.
    DeleteVolume { volume: VolumeId },
    /// Starts moving all replicas and primaries off a node.
    DrainNode {
        node: NodeId,
        /// Whether hosts may lose their last usable path.
        paths: PathPolicy,
    },
    /// Starts moving replicas off a device.
    DrainDevice {
        device: DeviceId,
        /// The replicas that have data on it.
        replicas: BTreeSet<ReplicaId>,
    },
}

impl Request {
    /// Returns whether [`plan`] reads the view's live nodes, which only the leader knows.
    pub fn needs_liveness(&self) -> bool {
        match self {
            Self::CreateVolume { new, .. } => new.is_clone() && new.spec.moves_replicas(),
            Self::UpdateVolume { patch, .. } => patch.spec.moves_replicas(),
            Self::DeleteVolume { .. } => false,
            Self::MoveVolume { .. }
            | Self::RecoverVolume { .. }
            | Self::DrainNode { .. }
            | Self::DrainDevice { .. } => true,
        }
    }
}

/// Returns the command that carries out `request`.
///
/// # Errors
/// Fails if the request is invalid or cannot be satisfied in this view.
pub fn plan(view: ClusterView<'_>, request: &Request, ids: &mut IdGenerator) -> Result<Command, PlanError> {
    let state = view.state;
    Ok(match *request {
        Request::CreateVolume { volume, ref new } => volumes::plan_create(view, volume, new, ids)?,
        Request::UpdateVolume { volume, ref patch } => volumes::plan_update(view, volume, patch, ids)?,
        Request::MoveVolume { volume, to, paths } => {
            failover::plan_move(view, volume, find_volume(state, volume)?, to, paths)?
        }
        Request::RecoverVolume { volume, from } => {
            replicas::plan_recovery(view, volume, find_volume(state, volume)?, from)?
        }
        Request::DeleteVolume { volume } => {
            Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent })
        }
        Request::DrainNode { node, paths } => {
            if !state.is_draining(node) {
                nodes::check_drain(view, node).map_err(|blocker| match blocker {
                    DrainBlocker::NoPlacement(error) => PlanError::NoPlacement(error),
                    DrainBlocker::Pinned(_) | DrainBlocker::LostBlocks(_) => {
                        let name = state.node_name(node);
                        PlanError::Rejected(Rejection::InUse(format!("cannot drain node {name}: {blocker}")))
                    }
                })?;
            }
            let scheduling = match paths {
                PathPolicy::Preserve => SchedulingState::Draining,
                PathPolicy::Force => SchedulingState::ForceDraining,
            };
            Command::Node(NodeCommand::SetScheduling { node, scheduling })
        }
        Request::DrainDevice { device, ref replicas } => {
            nodes::check_drain_capacity(view, &DrainSet::replicas(replicas.clone()))?;
            Command::Node(NodeCommand::DrainDevice { device, replicas: Some(replicas.clone()) })
        }
    })
}

fn find_volume(state: &State, id: VolumeId) -> Result<&Volume, Rejection> {
    state.volumes.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))
}

#[cfg(test)]
mod tests;
