//! The replicas that a primary depends on.

use std::collections::{BTreeMap, BTreeSet};

use crate::State;
use crate::ids::{NodeId, PoolId, ReplicaId};
use crate::volumes::{Replica, Segment, Volume};

/// Returns the nodes that have a replica of any segment of a volume, whether or not it is in sync.
pub fn replica_nodes(state: &State, volume: &Volume) -> BTreeSet<NodeId> {
    volume.pools().into_iter().filter_map(|pool| state.node_of(pool)).collect()
}

/// Returns the number of primaries on each node that has any.
pub(crate) fn primary_counts(state: &State) -> BTreeMap<NodeId, u32> {
    let mut counts = BTreeMap::new();
    for primary in state.volumes.values().filter_map(|volume| volume.primary) {
        *counts.entry(primary.node).or_default() += 1;
    }
    counts
}

/// Returns whether a replica is on the volume's primary node.
pub(crate) fn is_on_primary(state: &State, volume: &Volume, replica: &Replica) -> bool {
    volume.primary.is_some_and(|primary| state.node_of(replica.pool) == Some(primary.node))
}

/// Returns whether a replica is on the primary's node, which has no other in-sync replica of the segment.
pub(crate) fn is_needed_by_primary(state: &State, volume: &Volume, segment: &Segment, id: ReplicaId) -> bool {
    let local = || segment.replicas.iter().filter(|(_, replica)| is_on_primary(state, volume, replica));
    local().any(|(other, _)| *other == id)
        && local().all(|(other, replica)| *other == id || replica.in_sync.is_none())
}

/// Returns whether a device is missing and some segment has in-sync replicas only in pools with missing devices or
/// on down nodes.
pub fn is_blocked_by_missing_device(state: &State, volume: &Volume) -> bool {
    let degraded: BTreeSet<PoolId> =
        state.devices.values().filter(|device| device.is_missing).map(|device| device.pool).collect();
    !degraded.is_empty()
        && volume
            .segments
            .iter()
            .any(|segment| segment.replicas.values().all(|replica| is_unusable(state, replica, &degraded)))
}

fn is_unusable(state: &State, replica: &Replica, degraded: &BTreeSet<PoolId>) -> bool {
    replica.in_sync.is_none()
        || degraded.contains(&replica.pool)
        || state.node_of(replica.pool).is_none_or(|node| state.is_down(node))
}

/// Allows new takeover attempts for volumes with replicas on `node`, after the node or one of its devices has
/// recovered.
pub(crate) fn unblock_volumes(state: &mut State, node: NodeId) {
    let is_on_node = |pool: &PoolId| state.node_of(*pool) == Some(node);
    let waiting = state.volumes.iter().filter(|(_, volume)| !volume.blocked_nodes.is_empty());
    let waiting = waiting.filter(|(_, volume)| volume.pools().iter().any(is_on_node)).map(|(id, _)| *id);
    for id in waiting.collect::<Vec<_>>() {
        if let Some(volume) = state.volumes.get_mut(&id) {
            volume.blocked_nodes.clear();
        }
    }
}
