//! The conditions for moving a replica, beyond the placement rules. They are checked when a move is
//! planned, and again when it starts.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use crate::ids::{NodeId, PoolId, VolumeId};
use crate::placement::{self, Eligibility, Location, ReplicaRequest, SpreadGroups};
use crate::rebalance::queries::locality;
use crate::snapshots::{self, FamilySize};
use crate::state::State;
use crate::volumes::{Segment, Volume};
use crate::{ClusterView, replicas};

/// Returns the capacity of each pool that takes part. A pool that may not receive replicas gives up none either.
pub(super) fn eligible_pools(eligibility: &Eligibility<'_>) -> BTreeMap<PoolId, u64> {
    let open = eligibility.locations().iter().filter(|location| !location.is_closed());
    open.map(|location| (location.id, location.pool.capacity_bytes)).collect()
}

/// Returns how many bytes may move into each pool.
pub(super) fn headroom(view: ClusterView<'_>) -> BTreeMap<PoolId, u64> {
    let room = |id: PoolId| if is_filling(view, id) { 0 } else { placement::available_bytes(view, id) };
    view.state.pools.keys().map(|id| (*id, room(*id))).collect()
}

/// Returns whether thin volumes and snapshots are running out of space in a pool.
pub(super) fn is_filling(view: ClusterView<'_>, id: PoolId) -> bool {
    snapshots::shortage(view, id).is_some()
}

/// Returns whether a segment is served and has exactly the desired number of replicas, all of them in sync.
pub(super) fn is_healthy(view: ClusterView<'_>, volume: &Volume, segment: &Segment) -> bool {
    volume.primary.is_some()
        && segment.replicas.len() == volume.spec.replica_count as usize
        && segment
            .replicas
            .values()
            .all(|replica| replica.in_sync.is_some() && view.is_pool_live(replica.pool))
}

/// The replicas that rebalancing leaves on their nodes, because hosts use them there, or to keep a spread group apart
/// (CONTROL C73, C74).
pub(super) struct LocalReplicas {
    /// Includes the ancestors of clones, which would take the clones along.
    volumes: BTreeSet<(VolumeId, NodeId)>,
    /// The pools that give up local replicas too, because writes would soon fail there.
    filling: BTreeSet<PoolId>,
    /// The ancestors of strictly local clones, which stay even then (CONTROL C75).
    pinned_sources: BTreeSet<VolumeId>,
}

impl LocalReplicas {
    pub(super) fn new(view: ClusterView<'_>) -> Self {
        let state = view.state;
        let mut volumes = BTreeSet::new();
        for &id in state.paths.keys() {
            if let Some(volume) = state.volumes.get(&id)
                && let Some(node) = locality::local_node(state, id, volume)
                && !state.has_bug(Bug::RebalanceLocalReplica)
            {
                let ancestors = volume.segments.iter().flat_map(|segment| &segment.history.ancestors);
                volumes.extend(ancestors.map(|ancestor| (ancestor.volume, node)));
                volumes.insert((id, node));
            }
        }
        let groups = SpreadGroups::new(state);
        let mut pinned_sources = BTreeSet::new();
        for (&id, volume) in &state.volumes {
            if groups.has_others(id, volume) {
                let nodes = replicas::replica_nodes(state, volume).into_iter();
                volumes.extend(nodes.map(|node| (id, node)));
            }
            if volume.pinned_node().is_some() {
                pinned_sources.extend(volume.ancestors().into_iter().map(|ancestor| ancestor.volume));
            }
        }
        let filling = state.pools.keys().copied().filter(|id| is_filling(view, *id)).collect();
        Self { volumes, filling, pinned_sources }
    }

    fn contains(&self, volume: VolumeId, location: &Location<'_>) -> bool {
        self.volumes.contains(&(volume, location.pool.node)) && !self.filling.contains(&location.id)
    }
}

/// The restrictions on the destination of one replica.
#[derive(Clone, Copy)]
pub(super) struct Constraints<'a> {
    eligibility: &'a Eligibility<'a>,
    volume: &'a Volume,
    from: &'a Location<'a>,
    /// The number of preferred topology labels that the destination must match.
    affinity_min: usize,
    /// An operator has chosen the replica's node as the primary, or a host uses the replica locally.
    is_pinned: bool,
    /// Another replica of the segment stays on the node in its place.
    is_duplicate: bool,
    ignores_domain: bool,
}

impl<'a> Constraints<'a> {
    pub(super) fn new(
        state: &State,
        eligibility: &'a Eligibility<'a>,
        local: &LocalReplicas,
        id: VolumeId,
        volume: &'a Volume,
        segment: &Segment,
        from: PoolId,
    ) -> Option<Self> {
        let from = eligibility.location(from)?;
        let affinity = |location: &&Location<'_>| location.node.affinity(&volume.spec.preferred_topology);
        // Only one replica has to stay in the preferred location.
        let locations = segment.replicas.values().filter_map(|replica| eligibility.location(replica.pool));
        let closest = locations.max_by_key(affinity).filter(|closest| closest.id == from.id);
        let requested = state.paths.get(&id).and_then(|paths| paths.requested_primary);
        // Of several replicas on a node, the last one stays, as it does for the preferred location.
        let last_on_node =
            segment.replicas.values().rfind(|replica| state.node_of(replica.pool) == Some(from.pool.node));
        let is_duplicate = last_on_node.is_some_and(|last| last.pool != from.id);
        let is_used_locally = requested == Some(from.pool.node) || local.contains(id, from);
        Some(Self {
            eligibility,
            volume,
            from,
            affinity_min: closest.as_ref().map_or(0, affinity),
            is_pinned: local.pinned_sources.contains(&id) || (is_used_locally && !is_duplicate),
            is_duplicate,
            ignores_domain: state.has_bug(Bug::RebalanceIntoUsedDomain),
        })
    }

    /// Returns whether the replica would be better on another node, because this one has a second replica.
    pub(super) fn should_leave_node(&self) -> bool {
        self.is_duplicate && !self.is_pinned && self.volume.pinned_node().is_none()
    }

    /// Returns whether the replica may move to `to`, given the locations of the segment's other replicas. `bytes` and
    /// `family` include the clones that follow it.
    pub(super) fn allow(
        &self,
        bytes: u64,
        family: FamilySize,
        to: &Location<'a>,
        free_bytes: u64,
        others: impl Iterator<Item = &'a Location<'a>>,
    ) -> bool {
        let request = ReplicaRequest::moving(self.volume, self.from.pool, bytes, family);
        let others = others.filter(|other| !self.ignores_domain || other.id == to.id);
        (self.from.pool.node == to.pool.node || !self.is_pinned)
            && !self.eligibility.verdict(&request, to, free_bytes, others).is_refused()
            && to.node.affinity(&self.volume.spec.preferred_topology) >= self.affinity_min
    }
}
