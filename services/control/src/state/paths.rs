//! Estimates which multipath paths hosts have established. A node exports a volume as soon as it has a replica, but
//! hosts must connect before the node can serve them as primary (NVME N13).

use std::collections::{BTreeMap, BTreeSet};

use super::{State, Volume};
use crate::ids::NodeId;

/// Time allowed for hosts to connect to a new path after the discovery change event.
const CONNECTED_AFTER_MS: u64 = 10_000;

impl State {
    /// Returns when each node received its first replica of the volume; 0 means at volume creation.
    pub(crate) fn paths_since_ms(&self, volume: &Volume) -> BTreeMap<NodeId, u64> {
        let mut paths = BTreeMap::new();
        for replica in volume.segments.iter().flat_map(|segment| segment.replicas.values()) {
            if let Some(node) = self.node_of(replica.pool) {
                let since_ms = paths.entry(node).or_insert(replica.since_ms);
                *since_ms = replica.since_ms.min(*since_ms);
            }
        }
        paths
    }

    /// Returns the replica nodes that hosts have had time to connect to. A clock that jumps backward does not block
    /// them.
    pub fn established_paths(&self, volume: &Volume, now_ms: u64) -> BTreeSet<NodeId> {
        let is_established = |since_ms: u64| since_ms == 0 || now_ms.abs_diff(since_ms) >= CONNECTED_AFTER_MS;
        let paths = self.paths_since_ms(volume).into_iter();
        paths.filter(|(_, since_ms)| is_established(*since_ms)).map(|(node, _)| node).collect()
    }
}
