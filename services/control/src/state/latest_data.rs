//! Determines which nodes hold a segment's latest data (PROTOCOL R3).

use std::collections::BTreeSet;

use super::{Segment, State, Volume};
use crate::ids::NodeId;

/// The location of a segment's latest data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatestData {
    /// The nodes that hold the data.
    pub nodes: BTreeSet<NodeId>,
    /// All of the nodes are required, because each may hold writes that the others lost in a power failure.
    pub needs_all: bool,
}

impl LatestData {
    /// Returns whether the live nodes have all of the latest data.
    pub fn is_available(&self, is_live: impl Fn(NodeId) -> bool) -> bool {
        let mut nodes = self.nodes.iter().copied();
        if self.needs_all { nodes.all(is_live) } else { nodes.any(is_live) }
    }
}

impl State {
    /// Describes the nodes needed to serve a volume, for example `a or b, and c`.
    pub fn describe_required_nodes(&self, volume: &Volume) -> String {
        let describe = |segment: &Segment| {
            let latest = self.latest_data(segment);
            let nodes: BTreeSet<String> = latest.nodes.iter().map(|node| self.node_name(*node)).collect();
            Vec::from_iter(nodes).join(if latest.needs_all { " and " } else { " or " })
        };
        let each: BTreeSet<String> = volume.segments.iter().map(describe).collect();
        Vec::from_iter(each).join(", and ")
    }

    /// Locates a segment's latest data. Any in-sync replica that has not restarted has all of it. If all have
    /// restarted, each still has it unless their devices have volatile write caches.
    pub fn latest_data(&self, segment: &Segment) -> LatestData {
        let members = segment.replicas.values().filter_map(|replica| {
            let (instance, pool) = (replica.in_sync?, self.pools.get(&replica.pool)?);
            let same_instance = self.nodes.get(&pool.node)?.instance == instance;
            Some((pool.node, same_instance))
        });
        let any_unrestarted = members.clone().any(|(_, same_instance)| same_instance);
        let nodes: BTreeSet<NodeId> = members
            .filter(|(_, same_instance)| *same_instance || !any_unrestarted)
            .map(|(node, ..)| node)
            .collect();
        LatestData { nodes, needs_all: !any_unrestarted && self.may_diverge_on_restart(segment) }
    }

    /// Returns whether a restarted in-sync replica may have lost writes that another one still has. Replicas on one
    /// node lose power together, so none of them is known to have more than another (PROTOCOL R19).
    pub(crate) fn may_diverge_on_restart(&self, segment: &Segment) -> bool {
        let in_sync = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
        let mut pools = in_sync.filter_map(|replica| self.pools.get(&replica.pool));
        let first = pools.clone().next().map(|pool| pool.node);
        pools.clone().any(|pool| pool.is_volatile) && pools.any(|pool| Some(pool.node) != first)
    }
}
