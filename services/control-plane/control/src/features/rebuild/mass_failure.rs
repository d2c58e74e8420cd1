//! Keeps rebuilds from filling the surviving pools while several nodes are down (CONTROL C11).
//!
//! Nodes that fail together usually share a switch or a power feed, and return together. Replacing their replicas at
//! any cost would leave the survivors without room for new volumes and snapshots, and thin volumes without room for
//! writes.

use std::collections::BTreeSet;

use ashlar_io::Bug;

use super::ClassifiedSegment;
use super::outlook::MASS_FAILURE_FILL_PERCENT_MAX;
use crate::ids::{NodeId, PoolId};
use crate::placement::{self, CapacityTracker};
use crate::{ClusterView, gray_failure, nodes};

/// The number of nodes that make a mass failure. A cluster is expected to have the space for the loss of one.
const DOWN_NODES_MIN: usize = 2;

fn has_failed(view: ClusterView<'_>, node: NodeId) -> bool {
    !view.is_live(node) || gray_failure::is_flapping(view.state, node)
}

/// Sets the limit of each pool if several nodes with replicas are down or flapping.
pub(super) fn set_limits(view: ClusterView<'_>, capacity: &mut CapacityTracker<'_>) {
    // Replaced replicas stay provisioned while their node is down, so progress does not end a mass failure.
    let used = view.state.pools.values().filter(|pool| pool.provisioned_bytes > 0);
    let failed = BTreeSet::from_iter(used.map(|pool| pool.node).filter(|node| has_failed(view, *node)));
    if failed.len() >= DOWN_NODES_MIN && !view.state.has_bug(Bug::RebuildFillsSurvivors) {
        capacity.set_limits(|pool| limit_bytes(view, pool));
    }
}

/// Returns whether a pool's node is down or flapping, and no operator has drained it or given it up.
fn is_awaited(view: ClusterView<'_>, pool: PoolId) -> bool {
    let state = view.state;
    state.node_of(pool).is_some_and(|node| {
        has_failed(view, node) && !state.is_draining(node) && !nodes::is_given_up(state, node)
    })
}

/// Returns whether the limits apply to a segment, because it would need no new replica if the awaited nodes returned.
pub(super) fn is_limited(view: ClusterView<'_>, segment: &ClassifiedSegment<'_>) -> bool {
    let leaving = segment.lost.iter().chain(&segment.evict);
    let awaited = leaving.filter(|(_, replica)| is_awaited(view, replica.pool)).count();
    segment.keep.len() + awaited >= segment.desired()
}

/// Returns how many bytes may be rebuilt in a pool.
fn limit_bytes(view: ClusterView<'_>, id: PoolId) -> u64 {
    let Some(pool) = view.state.pools.get(&id) else { return 0 };
    let taken_bytes = pool.capacity_bytes.saturating_sub(placement::available_bytes(view, id));
    (pool.capacity_bytes.div_ceil(100) * MASS_FAILURE_FILL_PERCENT_MAX).saturating_sub(taken_bytes)
}
