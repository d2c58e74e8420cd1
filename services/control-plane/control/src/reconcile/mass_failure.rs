//! Keeps rebuilds from filling the surviving pools while several nodes are down (CONTROL C55).
//!
//! Nodes that fail together usually share a switch or a power feed, and return together. Replacing their replicas at
//! any cost would leave the survivors without room for new volumes and snapshots, and an overcommitted pool without
//! room for writes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use super::classifier::{ClassifiedSegment, Classifier, PlacementError};
use crate::ClusterView;
use crate::ids::{NodeId, PoolId};
use crate::rebuild_outlook::MASS_FAILURE_FILL_PERCENT_MAX;
use crate::scheduler::CapacityTracker;

/// The number of nodes that make a mass failure. A cluster is expected to have the space for the loss of one.
const DOWN_NODES_MIN: usize = 2;

/// The result of asking for space within the limit.
pub(super) enum Reservation {
    /// The limit makes no difference. The result is that of [`ClassifiedSegment::reserve`].
    Decided(Result<Option<PoolId>, PlacementError>),
    /// The replica would fit only beyond the limit.
    Withheld,
}

/// The capacity for one pass of rebuilds during a mass failure.
pub(super) struct MassFailure<'a> {
    view: ClusterView<'a>,
    /// The nodes that are down or flapping, except those that an operator has given up.
    awaited: BTreeSet<NodeId>,
    limited: CapacityTracker<'a>,
    /// Only tells withheld rebuilds from impossible ones.
    unlimited: CapacityTracker<'a>,
}

impl<'a> MassFailure<'a> {
    /// Returns `None` unless several nodes with replicas are down or flapping.
    pub(super) fn detect(classifier: &Classifier<'a>) -> Option<Self> {
        let view = classifier.view;
        let state = view.state;
        // Replaced replicas stay provisioned while their node is down, so progress does not end a mass failure.
        let used = state.pools.values().filter(|pool| pool.provisioned_bytes > 0);
        let mut awaited = BTreeSet::from_iter(used.map(|pool| pool.node));
        awaited.retain(|node| !view.is_live(*node) || state.is_flapping(*node));
        if awaited.len() < DOWN_NODES_MIN || state.has_bug(Bug::RebuildFillsSurvivors) {
            return None;
        }
        awaited.retain(|node| !state.is_draining(*node) && !state.is_given_up(*node));
        let incoming = incoming_bytes(view);
        let mut limited = classifier.capacity();
        limited.restrict(|pool| room(view, pool, incoming.get(&pool).copied().unwrap_or(0)));
        Some(Self { view, awaited, limited, unlimited: classifier.capacity() })
    }

    /// Returns whether the limit applies to the next replica of a segment.
    pub(super) fn limits(&self, segment: &ClassifiedSegment<'_>) -> bool {
        let is_awaited =
            |pool| self.view.state.node_of(pool).is_some_and(|node| self.awaited.contains(&node));
        let leaving = segment.lost.iter().chain(&segment.evict);
        let awaited = leaving.filter(|(_, replica)| is_awaited(replica.pool)).count();
        segment.keep.len() + awaited >= segment.desired()
    }

    pub(super) fn reserve(&mut self, segment: &ClassifiedSegment<'_>) -> Reservation {
        let limited = segment.reserve(self.view, &mut self.limited);
        let unlimited = segment.reserve(self.view, &mut self.unlimited);
        match (limited, unlimited) {
            (Ok(pool), _) => Reservation::Decided(Ok(pool)),
            (Err(_), Ok(_)) => Reservation::Withheld,
            (Err(_), Err(error)) => Reservation::Decided(Err(error)),
        }
    }

    /// Returns the capacity within the limit.
    pub(super) fn capacity(&mut self) -> &mut CapacityTracker<'a> {
        &mut self.limited
    }
}

/// Returns the size of the unfinished rebuilds in each pool.
fn incoming_bytes(view: ClusterView<'_>) -> BTreeMap<PoolId, u64> {
    let mut incoming = BTreeMap::<PoolId, u64>::new();
    for volume in view.state.volumes.values() {
        for (index, segment) in (0..).zip(&volume.segments) {
            for replica in
                segment.replicas.values().filter(|replica| replica.is_blank && replica.in_sync.is_none())
            {
                *incoming.entry(replica.pool).or_default() += volume.segment_space(index);
            }
        }
    }
    incoming
}

/// Returns how many bytes may be rebuilt in a pool. Beyond its share of the physical capacity, new replicas are assumed
/// to be fully written.
fn room(view: ClusterView<'_>, id: PoolId, incoming_bytes: u64) -> u64 {
    let Some(pool) = view.state.pools.get(&id) else { return 0 };
    let room_in = |bytes: u64| {
        (bytes.div_ceil(100) * MASS_FAILURE_FILL_PERCENT_MAX).saturating_sub(pool.provisioned_bytes)
    };
    let writable_bytes = view.usage_headroom(id).saturating_sub(incoming_bytes);
    room_in(pool.capacity_bytes).max(room_in(pool.limit_bytes()).min(writable_bytes))
}
