//! Checks whether nodes can be stopped, and admits them to maintenance (CONTROL C51).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::health::Observation;
use ashlar_control::ids::NodeId;
use ashlar_control::nodes::NODES_MAX;
use ashlar_proto::reason::Reason;
use futures_util::future::try_join_all;
use tonic::Status;

use super::service::resolve_node;
use crate::context::Api;
use crate::features::failover::{Refresh, refresh_host_paths};

/// Maximum length of the reason for a maintenance, which is part of the replicated state.
const REASON_BYTES_MAX: usize = 200;

/// Observes the cluster with current host paths. The failure detector lags, so a node other than `nodes` counts as
/// live only if it responds now.
async fn observe_for_stop(api: &Api, nodes: &BTreeSet<NodeId>) -> Result<Observation, Status> {
    let all = api.plane.read_local(|state| Vec::from_iter(state.nodes.keys().copied())).await?;
    let responses = try_join_all(all.iter().map(|node| refresh_host_paths(api, *node))).await?;
    let responses = BTreeMap::from_iter(all.into_iter().zip(responses));
    let observed = api.plane.observe_confirmed().await;
    let mut observation = observed.map_err(|condition| Reason::NotReady.status(condition.cause))?;
    observation
        .live_nodes
        .retain(|node| nodes.contains(node) || responses.get(node) == Some(&Refresh::Committed));
    Ok(observation)
}

/// Returns why the nodes with these resource names must not be stopped together.
pub(super) async fn stop_blockers(api: &Api, names: &[String]) -> Result<Vec<String>, Status> {
    if !(1..=usize::from(NODES_MAX)).contains(&names.len()) {
        return Err(Reason::InvalidField.status(format!("names: expected 1 to {NODES_MAX} nodes")));
    }
    let nodes = BTreeSet::from_iter(try_join_all(names.iter().map(|name| resolve_node(api, name))).await?);
    Ok(observe_for_stop(api, &nodes).await?.stop_blockers(&nodes))
}

/// Starts the maintenance of a node if that is safe, and returns why it must not be stopped yet.
pub(super) async fn enter_maintenance(
    api: &Api,
    node: NodeId,
    reason: String,
) -> Result<Vec<String>, Status> {
    if !(1..=REASON_BYTES_MAX).contains(&reason.len()) || reason.contains(char::is_control) {
        let text = format!("reason: expected 1 to {REASON_BYTES_MAX} bytes without control characters");
        return Err(Reason::InvalidField.status(text));
    }
    let command = match observe_for_stop(api, &[node].into()).await?.plan_maintenance(node, reason) {
        Ok(Some(command)) => command,
        Ok(None) => return Ok(Vec::new()),
        Err(blockers) => return Ok(blockers),
    };
    // Replicas and primaries may have been placed on the node since the check, so only the next call can succeed.
    let blocker = match api.plane.propose(command).await? {
        Ok(_) => "the node is entering maintenance".to_owned(),
        Err(rejection) => rejection.to_string(),
    };
    Ok(vec![blocker])
}
