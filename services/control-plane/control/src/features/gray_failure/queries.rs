//! The nodes and pools with a gray failure on record (CONTROL C19), or that are flapping (C54).

use std::collections::BTreeSet;

use super::Impairment;
use crate::ids::{NodeId, PoolId};
use crate::state::State;

impl State {
    /// Returns a node's impairment, if it has one.
    pub fn impairment(&self, node: NodeId) -> Option<Impairment> {
        self.nodes.get(&node)?.impairment
    }

    /// Returns whether a node should be neither a primary nor the leader.
    pub fn is_impaired(&self, node: NodeId) -> bool {
        self.impairment(node).is_some() || self.is_flapping(node)
    }

    /// Returns whether all I/O through a node is slow, because of its CPU or of all its links.
    pub fn is_slow(&self, node: NodeId) -> bool {
        matches!(self.impairment(node), Some(Impairment::CpuStarved | Impairment::Network))
    }

    /// Returns whether a node is held out because it keeps dropping out.
    pub fn is_flapping(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.dropouts.is_held)
    }

    /// Returns the pools that were measured to be slow for every primary. One slow device is enough, because the shards
    /// of a replica are spread over the devices of its pool.
    pub fn measured_slow_pools(&self) -> BTreeSet<PoolId> {
        let on_slow_nodes = self.pools.iter().filter(|(_, pool)| self.is_slow(pool.node)).map(|(id, _)| *id);
        let devices = self.devices.values().filter(|device| device.is_slow && !device.is_missing);
        on_slow_nodes.chain(devices.map(|device| device.pool)).collect()
    }

    /// Also includes the pools of flapping nodes, because each dropout pauses the writes.
    pub fn slow_pools(&self) -> BTreeSet<PoolId> {
        let mut slow = self.measured_slow_pools();
        slow.extend(self.pools.iter().filter(|(_, pool)| self.is_flapping(pool.node)).map(|(id, _)| *id));
        slow
    }

    /// Explains why a primary leaves out a replica in `pool` that has not failed. The text is in the past tense,
    /// because it is shown until the replica is resynced.
    pub fn avoidance_reason(&self, pool: PoolId) -> &'static str {
        let Some(id) = self.node_of(pool) else { return "its pool was removed" };
        if self.nodes.get(&id).is_some_and(|node| node.is_stopping) {
            "its node was shutting down"
        } else if self.is_flapping(id) {
            "its node was held out for flapping"
        } else if self.impairment(id) == Some(Impairment::CpuStarved) {
            "its node was starved of CPU time"
        } else if self.devices.values().any(|device| device.pool == pool && device.is_slow) {
            "its device was slow"
        } else {
            "its link was slow or lossy"
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::fixture::{cluster, id};
    use crate::nodes::Node;

    #[test]
    fn avoidance_reason_names_one_cause() {
        let reason = |change: fn(&mut Node)| {
            let mut state = cluster(0);
            change(state.nodes.get_mut(&NodeId(id(1))).expect("node exists"));
            state.avoidance_reason(PoolId(id(1)))
        };
        assert!(reason(|node| node.is_stopping = true).contains("shutting down"));
        assert!(reason(|node| node.dropouts.is_held = true).contains("flapping"));
        assert!(reason(|node| node.impairment = Some(Impairment::CpuStarved)).contains("CPU"));
        assert!(reason(|node| node.impairment = Some(Impairment::Network)).contains("link"));
    }
}
