//! Cluster-wide summary for metrics, computed from the local copy of the cluster state.

use std::collections::BTreeMap;

use ashlar_control::command::PrimaryChangeCause;
use ashlar_control::ids::{NodeId, PoolId};
use ashlar_control::state::{EventKind, Pool, SchedulingState, State, Volume};
use uuid::Uuid;

/// Summary of the cluster as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterStatus {
    /// This node's ID.
    pub node: Uuid,
    /// This node's name.
    pub name: String,
    /// Node counts by state.
    pub nodes: NodeCount,
    /// Number of volumes with a live primary.
    pub available: u64,
    /// Number of volumes without a live primary.
    pub unavailable: u64,
    /// Number of primary changes caused by a node failure.
    pub failovers: u64,
    /// Pools of this node.
    pub pools: BTreeMap<PoolId, Pool>,
    /// Expiry of each API credential by name, as a Unix timestamp in seconds.
    pub credentials: BTreeMap<String, u64>,
}

/// Node counts by state. Each node is in exactly one state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeCount {
    /// Nodes that are up and schedulable.
    pub ready: u64,
    /// Nodes that are up but excluded from new placements.
    pub cordoned: u64,
    /// Nodes that are up and being drained.
    pub draining: u64,
    /// Nodes that are down.
    pub unreachable: u64,
}

/// Returns the cluster status and the latest event number. Counts failovers after event `after`, if given.
pub(crate) fn cluster_status(state: &State, local: NodeId, after: Option<u64>) -> (ClusterStatus, u64) {
    let last_event = state.events.get_max().map_or(0, |(number, _)| *number);
    (status(state, local, after.unwrap_or(last_event)), last_event)
}

fn status(state: &State, local: NodeId, after: u64) -> ClusterStatus {
    let unavailable = state.volumes.values().filter(|volume| !has_live_primary(state, volume)).count();
    let new = state.events.iter().rev().take_while(|(number, _)| **number > after);
    let failovers = new.filter(|(_, event)| {
        matches!(event.kind, EventKind::Primary { to: Some(_), cause: PrimaryChangeCause::NodeDown, .. })
    });
    let pools = state.nonempty_pools(local);
    let credentials =
        state.credentials.iter().map(|(name, credential)| (name.clone(), credential.expires_at_ms / 1000));
    ClusterStatus {
        node: local.0,
        name: state.node_name(local),
        nodes: nodes(state),
        available: (state.volumes.len() - unavailable) as u64,
        unavailable: unavailable as u64,
        failovers: failovers.count() as u64,
        pools: pools.map(|(id, pool)| (*id, pool.clone())).collect(),
        credentials: credentials.collect(),
    }
}

fn nodes(state: &State) -> NodeCount {
    let mut count = NodeCount::default();
    for node in state.nodes.values() {
        match node.scheduling {
            _ if node.is_down => count.unreachable += 1,
            SchedulingState::Ready => count.ready += 1,
            SchedulingState::Cordoned => count.cordoned += 1,
            SchedulingState::Draining | SchedulingState::ForceDraining => count.draining += 1,
        }
    }
    count
}

fn has_live_primary(state: &State, volume: &Volume) -> bool {
    volume.primary.is_some_and(|primary| {
        let node = state.nodes.get(&primary.node);
        node.is_some_and(|node| !node.is_down && node.instance == primary.instance)
    })
}
