//! Plans operator requests: validates each against a view of the cluster and turns it into one atomic command.
//!
//! Applying the command checks its preconditions again. If it lost a race, the caller plans it again (CONTROL C8).

mod create;
mod error;
mod resize;
mod update;

use std::collections::BTreeSet;

pub use create::NewVolume;
pub use error::PlanError;
pub use update::VolumeUpdate;

use crate::command::{PrimaryChange, PrimaryChangeCause};
use crate::ids::{DeviceId, IdGenerator, NodeId, ReplicaId, VolumeId};
use crate::reconcile::drain::{self, DrainSet};
use crate::state::{Primary, SchedulingState, Volume};
use crate::{ClusterView, Command, Rejection};

/// An operator request that needs planning. Simpler ones map directly to a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Creates a volume.
    CreateVolume {
        /// A newly generated volume ID.
        volume: VolumeId,
        /// The volume's properties.
        spec: NewVolume,
    },
    /// Resizes or reconfigures a volume.
    UpdateVolume {
        /// The volume.
        volume: VolumeId,
        /// The fields to change.
        update: VolumeUpdate,
    },
    /// Switches a volume's primary over.
    MoveVolume {
        /// The volume.
        volume: VolumeId,
        /// A node with in-sync replicas of all segments.
        to: NodeId,
    },
    /// Recovers a volume from stale replicas, accepting the loss of newer data on unreachable nodes.
    RecoverVolume {
        /// The volume.
        volume: VolumeId,
        /// The node whose replicas become authoritative.
        from: NodeId,
    },
    /// Deletes a volume and its data. Nodes free the space asynchronously.
    DeleteVolume {
        /// The volume.
        volume: VolumeId,
    },
    /// Starts moving all replicas and primaries off a node.
    DrainNode {
        /// The node.
        node: NodeId,
    },
    /// Starts moving replicas off a device.
    DrainDevice {
        /// The device.
        device: DeviceId,
        /// The replicas that have data on it.
        replicas: BTreeSet<ReplicaId>,
    },
}

impl Request {
    /// Returns whether [`plan`] reads the view's live nodes, which only the leader knows.
    pub fn needs_liveness(&self) -> bool {
        match self {
            Self::CreateVolume { .. } | Self::MoveVolume { .. } | Self::DeleteVolume { .. } => false,
            Self::UpdateVolume { update, .. } => update.moves_replicas(),
            Self::RecoverVolume { .. } | Self::DrainNode { .. } | Self::DrainDevice { .. } => true,
        }
    }
}

/// Returns the command that carries out `request`.
///
/// # Errors
/// Fails if the request is invalid or cannot be satisfied in this view.
pub fn plan(view: ClusterView<'_>, request: &Request, ids: &mut IdGenerator) -> Result<Command, PlanError> {
    let state = view.state;
    let find = |id| state.volumes.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")));
    Ok(match *request {
        Request::CreateVolume { volume, ref spec } => create::plan(state, volume, spec, ids)?,
        Request::UpdateVolume { volume, ref update } => {
            update::plan(view, (volume, find(volume)?), update, ids)?
        }
        Request::MoveVolume { volume, to } => plan_move(view, (volume, find(volume)?), to)?,
        Request::RecoverVolume { volume, from } => Command::AcceptDataLoss {
            volume,
            epoch: find(volume)?.primary_epoch,
            from,
            lost: view.down_nodes(),
        },
        // A volume awaiting adoption has no primary to clear.
        Request::DeleteVolume { volume } if state.adoptions.contains_key(&volume) => {
            Command::DeleteVolume { volume }
        }
        Request::DeleteVolume { volume } => Command::Batch {
            commands: vec![set_primary((volume, find(volume)?), None), Command::DeleteVolume { volume }],
        },
        Request::DrainNode { node } => {
            if !state.is_draining(node) {
                drain::check_capacity(view, &DrainSet::node(node))?;
            }
            Command::SetScheduling { node, scheduling: SchedulingState::Draining }
        }
        Request::DrainDevice { device, ref replicas } => {
            drain::check_capacity(view, &DrainSet::replicas(replicas.clone()))?;
            Command::DrainDevice { device, replicas: Some(replicas.clone()) }
        }
    })
}

fn set_primary((id, volume): (VolumeId, &Volume), primary: Option<Primary>) -> Command {
    let cause = PrimaryChangeCause::Requested;
    Command::ChangePrimaries {
        moves: vec![PrimaryChange { volume: id, epoch: volume.primary_epoch, primary, cause }],
    }
}

fn plan_move(
    view: ClusterView<'_>,
    (id, volume): (VolumeId, &Volume),
    to: NodeId,
) -> Result<Command, PlanError> {
    let state = view.state;
    let node = state.nodes.get(&to).ok_or_else(|| Rejection::NotFound(format!("node {to}")))?;
    if state.is_draining(to) {
        return Err(PlanError::NodeDraining(node.name.clone()));
    }
    if !volume.segments.iter().all(|segment| state.latest_data(segment).nodes.contains(&to)) {
        return Err(PlanError::NotInSync(node.name.clone()));
    }
    let primary = Some(Primary { node: to, instance: node.instance });
    if volume.primary == primary {
        return Ok(Command::Batch { commands: Vec::new() });
    }
    if !state.established_paths(volume, view.now_ms).contains(&to) {
        return Err(PlanError::PathTooNew(node.name.clone()));
    }
    // Unlike a bare primary change, a batch is deduplicated, so a retry does not fail on the epoch that it raised.
    Ok(Command::Batch { commands: vec![set_primary((id, volume), primary)] })
}

#[cfg(test)]
mod tests;
