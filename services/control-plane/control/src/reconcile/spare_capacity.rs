//! Estimates whether the replicas of each node could be rebuilt on the others (CONTROL C11).
//!
//! The estimate places each replica in the emptiest pool that may take it, as a rebuild would. It visits every segment,
//! so only the leader makes it, and only after the state or the space of a pool has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ClusterView;
use crate::ids::{NodeId, PoolId};
use crate::revision::StateRevision;
use crate::scheduler::is_separate;
use crate::state::{SchedulingState, Segment, State, Volume};

/// Minimum time between two estimates.
const INTERVAL: Duration = Duration::from_secs(2);

/// The space of a pool on a live node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Space {
    /// Bytes that can be provisioned.
    available_bytes: u64,
    /// Bytes that can be written. Unlimited without overcommit, because provisioning then guarantees them.
    writable_bytes: u64,
    /// How much of the provisioned bytes has been written. 0 if that is unknown, or if no pool is overcommitted.
    written_percent: u64,
}

/// A replica that would have to be rebuilt.
struct Loss<'a> {
    volume: &'a Volume,
    segment: &'a Segment,
    pool: PoolId,
    bytes: u64,
}

/// The latest estimate, and what it was made from.
#[derive(Debug, Default)]
pub(crate) struct SpareCapacity {
    due_at: Duration,
    revision: Option<StateRevision>,
    spaces: BTreeMap<PoolId, Space>,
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
                self.shortfalls = shortfalls(view.state, &spaces);
                self.revision = Some(view.state.revision);
                self.spaces = spaces;
            }
        }
        &self.shortfalls
    }
}

/// Usage is rounded to whole percents, so that writes rarely cause a new estimate.
fn spaces(view: ClusterView<'_>) -> BTreeMap<PoolId, Space> {
    let has_overcommit = view.state.pools.values().any(|pool| pool.overcommit_percent.is_some());
    let mut spaces = BTreeMap::new();
    for (&id, pool) in &view.state.pools {
        if !view.is_live(pool.node) || pool.capacity_bytes == 0 {
            continue;
        }
        let mut space =
            Space { available_bytes: view.available_bytes(id), writable_bytes: u64::MAX, written_percent: 0 };
        if has_overcommit && let Some(usage) = view.pool_usage(id) {
            space.written_percent =
                (usage.used_bytes.saturating_mul(100) / pool.provisioned_bytes.max(1)).min(100);
            if pool.overcommit_percent.is_some() {
                let percent_bytes = pool.capacity_bytes.div_ceil(100);
                space.writable_bytes = usage.free_bytes / percent_bytes * percent_bytes;
            }
        }
        spaces.insert(id, space);
    }
    spaces
}

fn shortfalls(state: &State, spaces: &BTreeMap<PoolId, Space>) -> BTreeMap<NodeId, u64> {
    let mut losses = BTreeMap::<NodeId, Vec<Loss<'_>>>::new();
    for volume in state.volumes.values() {
        for (index, segment) in (0..).zip(&volume.segments) {
            let bytes = volume.segment_space(index);
            for pool in segment.replicas.values().map(|replica| replica.pool) {
                if spaces.contains_key(&pool)
                    && let Some(node) = state.node_of(pool)
                {
                    losses.entry(node).or_default().push(Loss { volume, segment, pool, bytes });
                }
            }
        }
    }
    let by_node = losses.iter().map(|(node, losses)| (*node, shortfall(state, spaces, *node, losses)));
    by_node.filter(|(_, bytes)| *bytes > 0).collect()
}

/// Returns the bytes of the `losses` of `node` that have a possible destination, but for which none has space.
fn shortfall(state: &State, spaces: &BTreeMap<PoolId, Space>, node: NodeId, losses: &[Loss<'_>]) -> u64 {
    // A maintenance ends soon, so its node counts as a destination.
    let is_destination = |pool: PoolId| {
        let owner =
            state.node_of(pool).filter(|owner| *owner != node).and_then(|owner| state.nodes.get(&owner));
        owner.is_some_and(|owner| owner.scheduling == SchedulingState::Ready)
    };
    let destinations = spaces.iter().filter(|(pool, _)| is_destination(**pool));
    let mut by_available =
        BTreeSet::from_iter(destinations.map(|(pool, space)| (space.available_bytes, *pool)));
    let mut written = BTreeMap::<PoolId, u64>::new();
    let mut missing_bytes = 0_u64;
    for loss in losses {
        let pools = || loss.segment.replicas.values().map(|replica| replica.pool);
        let survivors = || pools().filter(|pool| state.node_of(*pool) != Some(node));
        if !(1..loss.volume.replica_count as usize).contains(&survivors().count()) {
            continue;
        }
        let class_of = |pool: PoolId| state.pools.get(&pool).map(|pool| &pool.class);
        let class = loss.volume.class.as_ref().or(class_of(loss.pool));
        let is_allowed = |pool: PoolId| {
            class_of(pool) == class && is_separate(state, &loss.volume.domain, pool, survivors())
        };
        let data_bytes = loss.bytes / 100 * spaces[&loss.pool].written_percent;
        let holds_data = |pool: PoolId| {
            written.get(&pool).copied().unwrap_or(0).saturating_add(data_bytes)
                <= spaces[&pool].writable_bytes
        };
        let mut large_enough =
            by_available.iter().rev().copied().take_while(|(bytes, _)| *bytes >= loss.bytes);
        let found = large_enough.find(|(_, pool)| is_allowed(*pool) && holds_data(*pool));
        if let Some((available_bytes, pool)) = found {
            by_available.remove(&(available_bytes, pool));
            by_available.insert((available_bytes - loss.bytes, pool));
            *written.entry(pool).or_default() += data_bytes;
        } else if by_available.iter().any(|(_, pool)| is_allowed(*pool)) {
            missing_bytes = missing_bytes.saturating_add(loss.bytes);
        }
    }
    missing_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{SEGMENT_BYTES, cluster, id, nodes, view};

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
    fn written_data_must_fit_an_overcommitted_pool() {
        let state = cluster(5);
        let source = Space { available_bytes: 0, writable_bytes: u64::MAX, written_percent: 50 };
        let spare =
            Space { available_bytes: u64::MAX, writable_bytes: 2 * SEGMENT_BYTES, written_percent: 0 };
        let spaces = BTreeMap::from([(PoolId(id(1)), source), (PoolId(id(3)), spare)]);
        assert_eq!(shortfalls(&state, &spaces), BTreeMap::from([(NodeId(id(1)), SEGMENT_BYTES)]));
    }
}
