//! Estimates whether the replicas of each node could be rebuilt on the others (CONTROL C11).
//!
//! The estimate places each replica in the emptiest pool that may take it, as a rebuild would. It visits every segment,
//! so only the leader makes it, and only after the state or the space of a pool has changed. It runs on the Raft thread
//! and compares every replica with every pool, so that comparison looks nothing up.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ClusterView;
use crate::ids::{NodeId, PoolId};
use crate::nodes::Pool;
use crate::placement::{self, Eligibility, Purpose, ReplicaRequest, Requirements};
use crate::revision::StateRevision;
use crate::volumes::FailureDomain;

/// Minimum time between two estimates.
const INTERVAL: Duration = Duration::from_secs(2);

/// A pool's place in the cluster.
#[derive(Clone, Copy)]
struct Location<'a> {
    /// Its position among all pools.
    index: usize,
    node: NodeId,
    pool: &'a Pool,
    /// The number of its failure domain, or `None` if its node does not have the topology label.
    domain: Option<usize>,
}

/// The pools as volumes with one kind of failure domain see them.
#[derive(Default)]
struct Layout<'a> {
    pools: BTreeMap<PoolId, Location<'a>>,
    /// The pools that could take a replica if they had the space, and if the segment had no others.
    destinations: BTreeMap<Requirements<'a>, Vec<Location<'a>>>,
}

impl<'a> Layout<'a> {
    fn new(eligibility: &Eligibility<'a>, kind: &FailureDomain) -> Self {
        let mut layout = Self::default();
        let mut numbers = BTreeMap::new();
        for (index, location) in eligibility.locations().iter().enumerate() {
            let domain = location.domain(kind).map(|domain| *numbers.entry(domain).or_insert(index));
            let pool = location.pool;
            layout.pools.insert(location.id, Location { index, node: pool.node, pool, domain });
        }
        layout
    }
}

/// Returns an entry of [`Layout::destinations`].
fn destinations<'a>(
    eligibility: &Eligibility<'a>,
    pools: &BTreeMap<PoolId, Location<'a>>,
    requirements: Requirements<'a>,
) -> Vec<Location<'a>> {
    let request = ReplicaRequest::new(requirements, 0);
    let all = eligibility.locations().iter();
    let accepted = all.filter(|to| !eligibility.verdict(&request, to, u64::MAX, []).is_refused());
    accepted.filter_map(|to| pools.get(&to.id)).copied().collect()
}

/// The cluster after the loss of one node.
struct Aftermath {
    /// The bytes that the rebuilds so far have left of each pool, by [`Location::index`].
    spaces: Vec<u64>,
    /// The size of the replicas that have not fitted.
    shortfall_bytes: u64,
}

impl Aftermath {
    /// Places a replica in one of `destinations`. If there are none, more space would not help.
    fn rebuild(&mut self, bytes: u64, destinations: impl Iterator<Item = usize>) {
        let Some(emptiest) = destinations.max_by_key(|index| self.spaces[*index]) else { return };
        match self.spaces[emptiest].checked_sub(bytes) {
            Some(left_bytes) => self.spaces[emptiest] = left_bytes,
            None => self.shortfall_bytes = self.shortfall_bytes.saturating_add(bytes),
        }
    }
}

/// The latest estimate, and what it was made from.
#[derive(Debug, Default)]
pub(crate) struct SpareCapacity {
    due_at: Duration,
    revision: Option<StateRevision>,
    spaces: BTreeMap<PoolId, u64>,
    shortfalls: BTreeMap<NodeId, u64>,
}

impl SpareCapacity {
    /// Returns the bytes that would not fit after the loss of each node, for the nodes that have any. `elapsed` is the
    /// time as leader.
    pub(crate) fn update(&mut self, view: ClusterView<'_>, elapsed: Duration) -> &BTreeMap<NodeId, u64> {
        if elapsed >= self.due_at {
            self.due_at = elapsed + INTERVAL;
            let spaces = spaces(view);
            if self.revision != Some(view.state.revision) || self.spaces != spaces {
                self.shortfalls = shortfalls(view, &spaces);
                self.revision = Some(view.state.revision);
                self.spaces = spaces;
            }
        }
        &self.shortfalls
    }
}

/// Returns the available bytes of the pools on live nodes.
fn spaces(view: ClusterView<'_>) -> BTreeMap<PoolId, u64> {
    let live = view.state.pools.iter().filter(|(_, pool)| view.is_live(pool.node));
    live.map(|(id, _)| (*id, placement::available_bytes(view, *id))).collect()
}

/// Nodes that are down are included, because their rebuilds may be yet to come.
fn shortfalls(view: ClusterView<'_>, spaces: &BTreeMap<PoolId, u64>) -> BTreeMap<NodeId, u64> {
    let eligibility = Eligibility::new(view, Purpose::FutureRebuild);
    let all = eligibility.locations().iter();
    let initial = Vec::from_iter(all.map(|location| spaces.get(&location.id).copied().unwrap_or_default()));
    let mut layouts = BTreeMap::new();
    let mut aftermaths = BTreeMap::new();
    for volume in view.state.volumes.values() {
        let layout = layouts
            .entry(&volume.spec.domain)
            .or_insert_with(|| Layout::new(&eligibility, &volume.spec.domain));
        for (index, segment) in (0..).zip(&volume.segments) {
            let bytes = volume.segment_space(index);
            let replicas = Vec::from_iter(
                segment.replicas.values().filter_map(|replica| layout.pools.get(&replica.pool)),
            );
            for lost in &replicas {
                let survivors = replicas.iter().filter(|other| other.node != lost.node);
                let taken = Vec::from_iter(survivors.map(|survivor| survivor.domain));
                if taken.is_empty() || taken.len() >= volume.spec.replica_count as usize {
                    continue;
                }
                let requirements = Requirements::for_rebuild(volume, Some(lost.pool));
                let pools = layout
                    .destinations
                    .entry(requirements)
                    .or_insert_with(|| destinations(&eligibility, &layout.pools, requirements));
                let allowed =
                    pools.iter().filter(|pool| pool.node != lost.node && !taken.contains(&pool.domain));
                let aftermath = aftermaths
                    .entry(lost.node)
                    .or_insert_with(|| Aftermath { spaces: initial.clone(), shortfall_bytes: 0 });
                aftermath.rebuild(bytes, allowed.map(|pool| pool.index));
            }
        }
    }
    let by_node = aftermaths.into_iter().map(|(node, aftermath)| (node, aftermath.shortfall_bytes));
    by_node.filter(|(_, bytes)| *bytes > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{SEGMENT_BYTES, cluster, id, nodes, view};
    use crate::ids::VolumeId;
    use crate::state::State;

    /// Returns the segments that would not fit after the loss of nodes 1 to 3.
    fn missing_segments(state: &State) -> [u64; 3] {
        let mut spare = SpareCapacity::default();
        let shortfalls = spare.update(view(state, &nodes([1, 2, 3])), Duration::ZERO);
        [1, 2, 3].map(|node| shortfalls.get(&NodeId(id(node))).map_or(0, |bytes| bytes / SEGMENT_BYTES))
    }

    #[test]
    fn only_a_lack_of_space_is_a_shortfall() {
        let mut state = cluster(5);
        assert_eq!(missing_segments(&state), [0, 0, 0]);
        let spare = PoolId(id(3));
        state.pools.get_mut(&spare).expect("pool exists").capacity_bytes = 3 * SEGMENT_BYTES;
        assert_eq!(missing_segments(&state), [2, 2, 0]);
        state.pools.get_mut(&spare).expect("pool exists").class = "hdd".to_owned();
        assert_eq!(missing_segments(&state), [0, 0, 0], "no amount of space would allow a rebuild");
    }

    #[test]
    fn shortfall_remains_when_its_node_goes_down() {
        let mut state = cluster(5);
        state.pools.get_mut(&PoolId(id(3))).expect("pool exists").capacity_bytes = 3 * SEGMENT_BYTES;
        let live_nodes = nodes([1, 3]);
        let view = view(&state, &live_nodes);
        assert_eq!(shortfalls(view, &spaces(view)).get(&NodeId(id(2))), Some(&(2 * SEGMENT_BYTES)));
    }

    #[test]
    fn space_in_the_zone_of_a_surviving_replica_is_of_no_use() {
        let mut state = cluster(5);
        for (node, zone) in [(1, "a"), (2, "b"), (3, "b")] {
            let node = state.nodes.get_mut(&NodeId(id(node))).expect("node exists");
            node.topology.insert("zone".to_owned(), zone.to_owned());
        }
        for volume in 1..=5 {
            let volume = state.volumes.get_mut(&VolumeId(id(volume))).expect("volume exists");
            volume.spec.domain = FailureDomain::Topology("zone".to_owned());
        }
        state.pools.get_mut(&PoolId(id(3))).expect("pool exists").capacity_bytes = 3 * SEGMENT_BYTES;
        assert_eq!(missing_segments(&state), [0, 2, 0]);
    }
}
