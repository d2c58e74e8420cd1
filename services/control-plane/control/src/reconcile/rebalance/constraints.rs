//! The conditions for moving a replica. They are checked when a move is planned, and again when it starts.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use crate::ClusterView;
use crate::ids::{NodeId, PoolId, VolumeId};
use crate::scheduler::SpreadGroups;
use crate::state::{FailureDomain, MoveStage, Node, Pool, Replica, Segment, State, Volume};

/// A pool and its node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Location<'a> {
    pub(super) id: PoolId,
    pub(super) pool: &'a Pool,
    node: &'a Node,
}

impl<'a> Location<'a> {
    pub(super) fn new(state: &'a State, id: PoolId) -> Option<Self> {
        let pool = state.pools.get(&id)?;
        Some(Self { id, pool, node: state.nodes.get(&pool.node)? })
    }
}

/// Returns the capacity of each pool that takes part: healthy pools on live nodes that are not cordoned.
pub(in crate::reconcile) fn eligible_pools(view: ClusterView<'_>) -> BTreeMap<PoolId, u64> {
    let state = view.state;
    let is_ready = |Location { pool, node, .. }: &Location<'_>| {
        pool.capacity_bytes > 0
            && node.is_schedulable()
            && view.is_live(pool.node)
            && !state.is_impaired(pool.node)
    };
    let ready = state.pools.keys().filter_map(|id| Location::new(state, *id)).filter(is_ready);
    let mut pools: BTreeMap<_, _> =
        ready.map(|location| (location.id, location.pool.capacity_bytes)).collect();
    let unusable = state.devices.values().filter(|device| device.is_missing || device.draining.is_some());
    for pool in unusable.map(|device| device.pool).chain(state.slow_pools()) {
        pools.remove(&pool);
    }
    pools
}

/// Returns how many bytes may move into each pool. Beyond its capacity, replicas are assumed to be fully written, so
/// that rebalancing never fills an overcommitted pool.
pub(super) fn headroom(view: ClusterView<'_>) -> BTreeMap<PoolId, u64> {
    let mut incoming = BTreeMap::<PoolId, u64>::new();
    for status in view.state.pending_moves().filter(|status| status.stage != MoveStage::Planned) {
        *incoming.entry(status.plan.to).or_default() += status.bytes;
    }
    let mut headroom = BTreeMap::new();
    for (&id, pool) in &view.state.pools {
        let within_capacity = pool.capacity_bytes.saturating_sub(pool.provisioned_bytes);
        let physical = view.usage_headroom(id).saturating_sub(incoming.get(&id).copied().unwrap_or(0));
        let with_overcommit = pool.free_bytes().min(physical);
        headroom.insert(id, with_overcommit.max(within_capacity));
    }
    headroom
}

/// Returns whether a pool is overcommitted and close to full.
pub(super) fn is_filling(view: ClusterView<'_>, id: PoolId) -> bool {
    view.state.pools.get(&id).is_some_and(|pool| pool.provisioned_bytes > pool.capacity_bytes)
        && view.pool_usage(id).is_some()
        && view.usage_headroom(id) == 0
}

/// Returns whether a segment is served and has exactly the desired number of replicas, all of them in sync.
pub(super) fn is_healthy(view: ClusterView<'_>, volume: &Volume, segment: &Segment) -> bool {
    let is_in_sync = |replica: &Replica| replica.in_sync.is_some() && view.is_pool_live(replica.pool);
    volume.primary.is_some()
        && segment.replicas.len() == volume.replica_count as usize
        && segment.replicas.values().all(is_in_sync)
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
                && let Some(node) = state.local_node(id, volume)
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
                let nodes = state.replica_nodes(volume).into_iter();
                volumes.extend(nodes.map(|node| (id, node)));
            }
            if volume.pinned_node().is_some() {
                pinned_sources.extend(volume.ancestors().into_iter().map(|ancestor| ancestor.volume));
            }
        }
        let filling = state.pools.keys().copied().filter(|id| is_filling(view, *id)).collect();
        Self { volumes, filling, pinned_sources }
    }

    fn contains(&self, volume: VolumeId, location: Location<'_>) -> bool {
        self.pinned_sources.contains(&volume)
            || (self.volumes.contains(&(volume, location.pool.node)) && !self.filling.contains(&location.id))
    }
}

/// The restrictions on the destination of one replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct Constraints<'a> {
    volume: &'a Volume,
    from: Location<'a>,
    /// The number of preferred topology labels that the destination must match.
    affinity_min: usize,
    /// An operator has chosen the replica's node as the primary, or a host uses the replica locally.
    is_pinned: bool,
    ignores_domain: bool,
}

impl<'a> Constraints<'a> {
    pub(super) fn new(
        state: &'a State,
        local: &LocalReplicas,
        id: VolumeId,
        volume: &'a Volume,
        segment: &Segment,
        from: PoolId,
    ) -> Option<Self> {
        let from = Location::new(state, from)?;
        let affinity = |location: &Location<'_>| location.node.affinity(&volume.preferred_topology);
        // Only one replica has to stay in the preferred location.
        let locations = segment.replicas.values().filter_map(|replica| Location::new(state, replica.pool));
        let closest = locations.max_by_key(affinity).filter(|closest| closest.id == from.id);
        let requested = state.paths.get(&id).and_then(|paths| paths.requested_primary);
        Some(Self {
            volume,
            from,
            affinity_min: closest.as_ref().map_or(0, affinity),
            is_pinned: requested == Some(from.pool.node) || local.contains(id, from),
            ignores_domain: state.has_bug(Bug::RebalanceIntoUsedDomain),
        })
    }

    /// Returns the restrictions on a move to the host's node, which outranks the preferred topology.
    pub(super) fn for_locality(volume: &'a Volume, from: Location<'a>) -> Self {
        Self { volume, from, affinity_min: 0, is_pinned: false, ignores_domain: false }
    }

    /// Returns whether the replica may move to `to`, given the locations of the segment's other replicas.
    pub(super) fn allow(&self, to: Location<'a>, mut others: impl Iterator<Item = Location<'a>>) -> bool {
        let from = self.from.pool;
        let stays_on_node = self.from.pool.node == to.pool.node;
        let label = |location: Location<'a>| match &self.volume.domain {
            FailureDomain::Topology(key) => Some(location.node.topology.get(key)),
            FailureDomain::Device | FailureDomain::Node => None,
        };
        // Replicas on different nodes are not brought together, even if the failure domain allows it.
        let is_separate = |other: Location<'a>| {
            (other.pool.node != to.pool.node || stays_on_node)
                && (label(to).is_none() || label(to) != label(other))
        };
        let lacks_label = label(to) == Some(None);
        to.pool.class == from.class
            && self.volume.may_use(to.node)
            && (from.is_volatile || !to.pool.is_volatile)
            && (stays_on_node || !self.is_pinned)
            && to.node.affinity(&self.volume.preferred_topology) >= self.affinity_min
            && !lacks_label
            && others.all(|other| other.id != to.id && (is_separate(other) || self.ignores_domain))
    }
}
