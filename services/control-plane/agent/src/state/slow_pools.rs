//! The pools whose replicas a primary avoids (CONTROL C19).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::gray_failure::{self, Impairment};
use ashlar_control::ids::{NodeId, PoolId, ReplicaId};
use ashlar_control::state::State;
use ashlar_control::volumes::{Segment, Volume};

/// The configured latencies from which something counts as slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LatencyLimits {
    /// The latency below which the node, its devices and its links never count as slow.
    pub slow: Duration,
    /// The mean write latency from which a slow replica is dropped even if that leaves a single good one.
    pub single_copy: Duration,
}

/// When the replicas in a pool leave the I/O path. None does unless its segment has a good replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Avoidance {
    /// If they delay writes and two good replicas remain. The pause at a dropout says nothing about later writes.
    WhenRedundant,
    /// If they delay writes.
    WhenDelaying,
    /// At once, because they are about to fail.
    Always,
}

/// The pools that are avoided, as seen from one primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SlowPools(BTreeMap<PoolId, Avoidance>);

impl SlowPools {
    pub(crate) fn new(state: &State, primary: NodeId) -> Self {
        // Dropping replicas would not make a slow primary faster, and would leave fewer nodes to switch over to.
        if gray_failure::is_slow(state, primary) {
            return Self::default();
        }
        let slow = gray_failure::measured_slow_pools(state).into_iter();
        let mut pools: BTreeMap<_, _> = slow.map(|pool| (pool, Avoidance::WhenDelaying)).collect();
        let has_slow_link = |from, to| gray_failure::impairment_of(state, from) == Some(Impairment::Link(to));
        let is_stopping = |node| state.nodes.get(&node).is_some_and(|node| node.is_stopping && !node.is_down);
        for (&id, pool) in state.pools.iter().filter(|(_, pool)| pool.node != primary) {
            if is_stopping(pool.node) {
                pools.insert(id, Avoidance::Always);
            } else if has_slow_link(pool.node, primary) || has_slow_link(primary, pool.node) {
                pools.insert(id, Avoidance::WhenDelaying);
            }
        }
        for (&id, _) in state.pools.iter().filter(|(_, pool)| gray_failure::is_flapping(state, pool.node)) {
            pools.entry(id).or_insert(Avoidance::WhenRedundant);
        }
        Self(pools)
    }

    /// Returns `None` for a pool that is not avoided.
    pub(crate) fn avoidance(&self, pool: PoolId) -> Option<Avoidance> {
        self.0.get(&pool).copied()
    }

    /// Returns the in-sync replicas that are not slow and are expected to stay.
    pub(crate) fn good(&self, state: &State, segment: &Segment) -> impl Iterator<Item = ReplicaId> {
        segment.replicas.iter().filter_map(|(id, replica)| {
            let node_id = state.node_of(replica.pool)?;
            let node = state.nodes.get(&node_id)?;
            if state.is_down(node_id) || state.is_leaving(node_id) || node.is_stopping {
                return None;
            }
            let is_in_sync = replica.in_sync == Some(node.instance);
            (is_in_sync && !self.0.contains_key(&replica.pool)).then_some(*id)
        })
    }

    /// Returns a volume's replicas in these pools.
    pub(crate) fn replicas(&self, volume: &Volume) -> BTreeSet<ReplicaId> {
        if self.0.is_empty() {
            return BTreeSet::new();
        }
        let replicas = volume.segments.iter().flat_map(|segment| &segment.replicas);
        replicas.filter(|(_, replica)| self.0.contains_key(&replica.pool)).map(|(id, _)| *id).collect()
    }
}
