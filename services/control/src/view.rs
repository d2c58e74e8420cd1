//! The input to all planning: the replicated state, node liveness and the time.

use std::collections::BTreeSet;

use crate::ids::{NodeId, PoolId};
use crate::state::State;

/// The cluster as observed at one moment.
#[derive(Debug, Clone, Copy)]
pub struct ClusterView<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The nodes that the leader can reach.
    pub live_nodes: &'a BTreeSet<NodeId>,
    /// Cluster time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl ClusterView<'_> {
    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.live_nodes.contains(&node)
    }

    pub(crate) fn is_pool_live(&self, pool: PoolId) -> bool {
        self.state.node_of(pool).is_some_and(|node| self.is_live(node))
    }

    pub(crate) fn down_nodes(&self) -> BTreeSet<NodeId> {
        self.state.nodes.keys().copied().filter(|node| !self.is_live(*node)).collect()
    }
}
