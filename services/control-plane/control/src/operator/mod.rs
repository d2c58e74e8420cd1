//! Plans operator requests: validates each against a view of the cluster and turns it into one atomic command.
//!
//! Applying the command checks its preconditions again. If it lost a race, the caller plans it again (CONTROL C8).

mod error;

use std::collections::BTreeSet;

use crate::failover::{Connectivity, FailoverCommand, PathPolicy};
use crate::ids::{DeviceId, IdGenerator, NodeId, ReplicaId, VolumeId};
use crate::nodes::{self, DrainBlocker, NodeCommand, SchedulingState};
use crate::rebuild::DrainSet;
use crate::replicas::{self, PrimaryChange, ReplicaCommand};
use crate::state::PrimaryChangeCause;
use crate::volumes::{self, Deletion, NewVolume, Primary, Volume, VolumeCommand, VolumePatch};
use crate::{ClusterView, Command, Rejection, State};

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
            plan_move(view, volume, find_volume(state, volume)?, to, paths)?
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
                    DrainBlocker::Pinned(_) => {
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

fn set_primary(id: VolumeId, volume: &Volume, primary: Option<Primary>) -> Command {
    let cause = PrimaryChangeCause::Requested;
    Command::Replica(ReplicaCommand::ChangePrimaries {
        moves: vec![PrimaryChange { volume: id, epoch: volume.primary_epoch, primary, cause }],
    })
}

fn plan_move(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
    to: NodeId,
    paths: PathPolicy,
) -> Result<Command, PlanError> {
    let state = view.state;
    let node = state.nodes.get(&to).ok_or_else(|| Rejection::NotFound(format!("node {to}")))?;
    if state.is_leaving(to) {
        return Err(PlanError::NodeDraining(node.name.clone()));
    }
    if !view.is_live(to) {
        return Err(PlanError::NodeDown(node.name.clone()));
    }
    if view.can_unlock(to, volume) == Some(false) {
        return Err(PlanError::KeyMissing(node.name.clone()));
    }
    if !volume
        .segments
        .iter()
        .all(|segment| replicas::latest_data(state, volume, segment).is_available(|node| view.is_live(node)))
    {
        return Err(PlanError::NotInSync(replicas::describe_required_nodes(state, volume)));
    }
    let request = Command::Failover(FailoverCommand::RequestPrimary { volume: id, node: to, paths });
    let primary = Some(Primary { node: to, instance: node.instance });
    if volume.primary == primary {
        return Ok(request);
    }
    if paths == PathPolicy::Preserve
        && let Some(from) = volume.primary
        && let Some(path) = Connectivity::new(view, id, volume).missing_path(from.node, to)
    {
        return Err(PlanError::MissingPath(Box::new(path)));
    }
    // Unlike a bare primary change, a batch is deduplicated, so a retry does not fail on the epoch that it raised.
    Ok(Command::Batch { commands: vec![request, set_primary(id, volume, primary)] })
}

#[cfg(test)]
mod tests;
