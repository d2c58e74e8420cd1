//! The pools whose replicas a primary avoids (CONTROL C19).

use std::collections::BTreeSet;

use ashlar_control::ids::{NodeId, PoolId, ReplicaId};
use ashlar_control::state::{Impairment, Segment, State, Volume};

/// The pools that are slow as seen from one primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SlowPools(BTreeSet<PoolId>);

impl SlowPools {
    pub(crate) fn new(state: &State, primary: NodeId) -> Self {
        // Dropping replicas would not make a slow primary faster, and would leave fewer nodes to switch over to.
        if matches!(state.impairment(primary), Some(Impairment::CpuStarved | Impairment::Network)) {
            return Self::default();
        }
        let mut pools = state.slow_pools();
        let has_slow_link = |from, to| state.impairment(from) == Some(Impairment::Link(to));
        let is_stopping = |node| state.nodes.get(&node).is_some_and(|node| node.is_stopping && !node.is_down);
        let is_avoided =
            |node| has_slow_link(node, primary) || has_slow_link(primary, node) || is_stopping(node);
        let remote = state.pools.iter().filter(|(_, pool)| pool.node != primary && is_avoided(pool.node));
        pools.extend(remote.map(|(id, _)| *id));
        Self(pools)
    }

    pub(crate) fn contains(&self, pool: PoolId) -> bool {
        self.0.contains(&pool)
    }

    /// Returns the in-sync replicas that are not slow and are expected to stay.
    pub(crate) fn good(&self, state: &State, segment: &Segment) -> impl Iterator<Item = ReplicaId> {
        segment.replicas.iter().filter_map(|(id, replica)| {
            let node_id = state.node_of(replica.pool)?;
            let node = state.nodes.get(&node_id)?;
            if state.is_down(node_id) || state.is_draining(node_id) || node.is_stopping {
                return None;
            }
            let is_in_sync = replica.in_sync == Some(node.instance);
            (is_in_sync && !self.0.contains(&replica.pool)).then_some(*id)
        })
    }

    /// Returns the replicas that must be neither written nor resynced.
    pub(crate) fn avoided(&self, state: &State, volume: &Volume) -> BTreeSet<ReplicaId> {
        if self.0.is_empty() {
            return BTreeSet::new();
        }
        let segments = volume.segments.iter().filter(|segment| self.good(state, segment).next().is_some());
        let replicas = segments.flat_map(|segment| &segment.replicas);
        replicas.filter(|(_, replica)| self.0.contains(&replica.pool)).map(|(id, _)| *id).collect()
    }
}
