//! Plans the switchover that an operator requests (CONTROL C18).

use super::{Connectivity, FailoverCommand, PathPolicy};
use crate::ids::{NodeId, VolumeId};
use crate::operator::PlanError;
use crate::replicas::{self, PrimaryChange, ReplicaCommand};
use crate::state::PrimaryChangeCause;
use crate::volumes::{Primary, Volume};
use crate::{ClusterView, Command, Rejection};

pub(crate) fn plan_move(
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

fn set_primary(id: VolumeId, volume: &Volume, primary: Option<Primary>) -> Command {
    let cause = PrimaryChangeCause::Requested;
    Command::Replica(ReplicaCommand::ChangePrimaries {
        moves: vec![PrimaryChange { volume: id, epoch: volume.primary_epoch, primary, cause }],
    })
}
