//! The nodes and pools with a gray failure on record (CONTROL C19), or with recent faults (C54).

use std::collections::BTreeSet;

use super::{Faults, Impairment};
use crate::ids::{NodeId, PoolId};
use crate::state::State;

/// Returns a node's impairment, if it has one.
pub fn impairment_of(state: &State, node: NodeId) -> Option<Impairment> {
    state.nodes.get(&node)?.impairment
}

/// Returns a node's recent faults. An unknown node has none.
pub fn faults_of(state: &State, node: NodeId) -> Faults {
    state.nodes.get(&node).map(|node| node.stability.faults).unwrap_or_default()
}

/// Returns whether a node should be neither a primary nor the leader.
pub(crate) fn is_impaired(state: &State, node: NodeId) -> bool {
    impairment_of(state, node).is_some() || faults_of(state, node).is_unstable()
}

/// Returns whether all I/O through a node is slow, because of its CPU or of all its links.
pub fn is_slow(state: &State, node: NodeId) -> bool {
    matches!(impairment_of(state, node), Some(Impairment::CpuStarved | Impairment::Network))
}

/// Returns whether a node, one of its links or one of its devices is on record as slow.
pub(super) fn has_slow_part(state: &State, node: NodeId) -> bool {
    let mut slow_devices = state.devices.values().filter(|device| device.is_slow && !device.is_missing);
    impairment_of(state, node).is_some_and(|impairment| impairment != Impairment::StateDisk)
        || slow_devices.any(|device| state.node_of(device.pool) == Some(node))
}

/// See [`Faults::is_flapping`].
pub fn is_flapping(state: &State, node: NodeId) -> bool {
    faults_of(state, node).is_flapping()
}

/// Returns the pools that were measured to be slow for every primary. One slow device is enough, because the shards
/// of a replica are spread over the devices of its pool.
pub fn measured_slow_pools(state: &State) -> BTreeSet<PoolId> {
    let on_slow_nodes = state.pools.iter().filter(|(_, pool)| is_slow(state, pool.node)).map(|(id, _)| *id);
    let devices = state.devices.values().filter(|device| device.is_slow && !device.is_missing);
    on_slow_nodes.chain(devices.map(|device| device.pool)).collect()
}

/// Also includes the pools of flapping nodes, because each dropout pauses the writes.
pub fn slow_pools(state: &State) -> BTreeSet<PoolId> {
    let mut slow = measured_slow_pools(state);
    slow.extend(state.pools.iter().filter(|(_, pool)| is_flapping(state, pool.node)).map(|(id, _)| *id));
    slow
}

/// Explains why a primary leaves out a replica in `pool` that has not failed. The text is in the past tense,
/// because it is shown until the replica is resynced.
pub fn avoidance_reason(state: &State, pool: PoolId) -> &'static str {
    let Some(id) = state.node_of(pool) else { return "its pool was removed" };
    if state.nodes.get(&id).is_some_and(|node| node.is_stopping) {
        "its node was shutting down"
    } else if is_flapping(state, id) {
        "its node kept dropping out"
    } else if impairment_of(state, id) == Some(Impairment::CpuStarved) {
        "its node was starved of CPU time"
    } else if state.devices.values().any(|device| device.pool == pool && device.is_slow) {
        "its device was slow"
    } else {
        "its link was slow or lossy"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{FLAPPING, cluster, id};
    use crate::gray_failure::queries;
    use crate::nodes::Node;

    #[test]
    fn avoidance_reason_names_one_cause() {
        let reason = |change: fn(&mut Node)| {
            let mut state = cluster(0);
            change(state.nodes.get_mut(&NodeId(id(1))).expect("node exists"));
            queries::avoidance_reason(&state, PoolId(id(1)))
        };
        assert!(reason(|node| node.is_stopping = true).contains("shutting down"));
        assert!(reason(|node| node.stability.faults = FLAPPING).contains("dropping out"));
        assert!(reason(|node| node.impairment = Some(Impairment::CpuStarved)).contains("CPU"));
        assert!(reason(|node| node.impairment = Some(Impairment::Network)).contains("link"));
    }
}
