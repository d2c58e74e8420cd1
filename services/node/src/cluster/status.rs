//! Cluster-wide summary for metrics, computed from the local copy of the cluster state.

use std::collections::BTreeMap;

use ashlar_control::command::PrimaryChangeCause;
use ashlar_control::health::{Observation, VolumeHealth};
use ashlar_control::ids::{NodeId, PoolId};
use ashlar_control::state::{EventKind, Pool, SchedulingState};
use ashlar_proto::volume_claim;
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
    /// The health of every volume, by ID.
    pub volumes: BTreeMap<String, VolumeHealth>,
    /// The namespace and name of the Kubernetes claim of each volume whose primary is this node, by volume ID.
    pub claims: BTreeMap<String, (String, String)>,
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
pub(crate) fn cluster_status(
    observation: &Observation,
    local: NodeId,
    after: Option<u64>,
) -> (ClusterStatus, u64) {
    let last_event = observation.state.events.get_max().map_or(0, |(number, _)| *number);
    (status(observation, local, after.unwrap_or(last_event)), last_event)
}

fn status(observation: &Observation, local: NodeId, after: u64) -> ClusterStatus {
    let state = &observation.state;
    let volumes = state.volumes.keys().chain(state.adoptions.keys());
    let conditions = observation.volume_checker();
    let volumes = volumes.map(|id| (id.to_string(), VolumeHealth::from_conditions(&conditions(*id))));
    let claims = state.volumes.iter().filter_map(|(id, volume)| {
        volume.primary.filter(|primary| primary.node == local)?;
        let claim = volume_claim(|key| volume.labels.get(key).cloned())?;
        Some((id.to_string(), claim))
    });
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
        nodes: nodes(observation),
        volumes: volumes.collect(),
        claims: claims.collect(),
        failovers: failovers.count() as u64,
        pools: pools.map(|(id, pool)| (*id, pool.clone())).collect(),
        credentials: credentials.collect(),
    }
}

fn nodes(observation: &Observation) -> NodeCount {
    let mut count = NodeCount::default();
    for (id, node) in &observation.state.nodes {
        match node.scheduling {
            _ if !observation.live_nodes.contains(id) => count.unreachable += 1,
            SchedulingState::Ready => count.ready += 1,
            SchedulingState::Cordoned => count.cordoned += 1,
            SchedulingState::Draining | SchedulingState::ForceDraining => count.draining += 1,
        }
    }
    count
}
