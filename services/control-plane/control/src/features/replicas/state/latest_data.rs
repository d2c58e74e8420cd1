//! Determines which nodes hold a segment's latest data (PROTOCOL R3).

use std::collections::BTreeSet;

use crate::FeatureLevel;
use crate::ids::{Instance, NodeId, SegmentId};
use crate::nodes::Pool;
use crate::replicas::{CacheUse, WaitStage};
use crate::state::State;
use crate::volumes::{Replica, Segment, Volume};

/// Whether an in-sync replica can be served without the other members of its set. Ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// It may have lost unflushed writes in a restart, and must wait for members that may still have them.
    Waiting,
    /// It may have lost unflushed writes, but the wait is over (PROTOCOL R31).
    Expired,
    /// It has restarted without losing a write (PROTOCOL R3).
    Intact,
    /// Its node is not known to have restarted.
    Running,
}

/// Whether an in-sync replica still has the writes that it has acknowledged. Ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Retained {
    /// It may have lost unflushed ones.
    Flushed,
    /// Its node has restarted, and has yet to report its caches.
    Unreported,
    All,
}

/// The location of a segment's latest data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatestData {
    /// The nodes that hold the data.
    pub nodes: BTreeSet<NodeId>,
    /// All of the nodes are required, because each may hold writes that the others lost in a power failure.
    pub needs_all: bool,
    /// Restarted nodes, any of which can serve the segment if `nodes` are unavailable.
    pub fallback: BTreeSet<NodeId>,
}

impl LatestData {
    /// Returns whether the live nodes can serve the segment.
    pub fn is_available(&self, is_live: impl Fn(NodeId) -> bool) -> bool {
        self.sources(is_live).is_some()
    }

    /// Returns the nodes from which the segment would be served, some of which may be down.
    pub fn sources(&self, is_live: impl Fn(NodeId) -> bool) -> Option<&BTreeSet<NodeId>> {
        let mut nodes = self.nodes.iter().copied();
        let has_nodes = if self.needs_all { nodes.all(&is_live) } else { nodes.any(&is_live) };
        if has_nodes {
            return Some(&self.nodes);
        }
        self.fallback.iter().copied().any(is_live).then_some(&self.fallback)
    }
}

/// Describes the nodes needed to serve a volume, for example `a or b, and c`.
pub(crate) fn describe_required_nodes(state: &State, volume: &Volume) -> String {
    let each: BTreeSet<String> =
        volume.segments.iter().map(|segment| describe_segment_nodes(state, volume, segment)).collect();
    Vec::from_iter(each).join(", and ")
}

fn describe_segment_nodes(state: &State, volume: &Volume, segment: &Segment) -> String {
    let LatestData { nodes, needs_all, fallback } = latest_data(state, volume, segment);
    let (nodes, separator) = if !needs_all {
        (&nodes | &fallback, " or ")
    } else if fallback.is_empty() {
        (nodes, " and ")
    } else {
        (fallback, " or ")
    };
    let names: BTreeSet<String> = nodes.iter().map(|node| state.node_name(*node)).collect();
    Vec::from_iter(names).join(separator)
}

/// Locates a segment's latest data. Any in-sync replica that has not restarted has all of it. If all have
/// restarted, each still has it unless their devices have volatile write caches.
pub fn latest_data(state: &State, volume: &Volume, segment: &Segment) -> LatestData {
    let members = segment.replicas.values().filter_map(|replica| {
        let instance = replica.in_sync?;
        let pool = state.pools.get(&replica.pool)?;
        let same_instance = state.nodes.get(&pool.node)?.instance == instance;
        Some((pool.node, same_instance))
    });
    let any_unrestarted = members.clone().any(|(_, same_instance)| same_instance);
    let nodes: BTreeSet<NodeId> = members
        .filter(|(_, same_instance)| *same_instance || !any_unrestarted)
        .map(|(node, ..)| node)
        .collect();
    let fallback = segment.replicas.values().filter(|replica| {
        matches!(standing_of(state, volume, segment, replica), Some(Standing::Expired | Standing::Intact))
    });
    LatestData {
        nodes,
        needs_all: !any_unrestarted && may_diverge_on_restart(state, volume, segment),
        fallback: fallback.filter_map(|replica| state.node_of(replica.pool)).collect(),
    }
}

/// Returns the standing of a replica under its node's registered instance, or `None` if it is out of sync.
pub(crate) fn standing_of(
    state: &State,
    volume: &Volume,
    segment: &Segment,
    replica: &Replica,
) -> Option<Standing> {
    standing_under(state, volume, segment, replica, state.nodes.get(&state.node_of(replica.pool)?)?.instance)
}

/// Returns the standing of a replica that `instance` serves, or `None` if it is out of sync.
pub(crate) fn standing_under(
    state: &State,
    volume: &Volume,
    segment: &Segment,
    replica: &Replica,
    instance: Instance,
) -> Option<Standing> {
    let member = replica.in_sync?;
    let pool = state.pools.get(&replica.pool)?;
    if member == instance {
        return Some(Standing::Running);
    }
    if !depends_on_cache(state, pool, member) || !may_diverge_on_restart(state, volume, segment) {
        return Some(Standing::Intact);
    }
    let Some(cache) = pool.cache.as_ref().filter(|cache| cache.report.instance == instance) else {
        return Some(Standing::Waiting);
    };
    Some(match cache.report.stage {
        WaitStage::Waiting | WaitStage::Expired if cache.has_writes_of(member) => Standing::Intact,
        WaitStage::Returned | WaitStage::Waiting => Standing::Waiting,
        WaitStage::Expired => Standing::Expired,
    })
}

/// Returns what a replica that `instance` serves has retained, or `None` if it is out of sync (PROTOCOL R36).
pub(crate) fn retained_under(state: &State, replica: &Replica, instance: Instance) -> Option<Retained> {
    let member = replica.in_sync?;
    let pool = state.pools.get(&replica.pool)?;
    if member == instance || !pool.can_lose_writes_of(member) {
        return Some(Retained::All);
    }
    Some(match pool.cache.as_ref().filter(|cache| cache.report.instance == instance) {
        None => Retained::Unreported,
        Some(cache) if cache.has_writes_of(member) => Retained::All,
        Some(_) => Retained::Flushed,
    })
}

/// Returns whether acknowledged writes of a segment may be only in volatile caches. A drive whose power-loss
/// protection has failed is never flushed, so it can hold those of any volume.
pub(crate) fn may_have_cached_writes(state: &State, volume: &Volume, segment: &Segment) -> bool {
    volume.may_have_unflushed_writes()
        || segment
            .replicas
            .values()
            .any(|replica| cache_use_of(state, replica) == Some(CacheUse::Unprotected))
}

/// Returns how the process with which a replica is in sync has used the caches of its pool.
fn cache_use_of(state: &State, replica: &Replica) -> Option<CacheUse> {
    state.pools.get(&replica.pool)?.cache_use_of(replica.in_sync?)
}

/// [`Pool::can_lose_writes_of`] for the state machine, whose results must equal those of members that run 0.6.
fn depends_on_cache(state: &State, pool: &Pool, instance: Instance) -> bool {
    if state.feature_level < FeatureLevel::V0_7 {
        pool.is_volatile_for(instance)
    } else {
        pool.can_lose_writes_of(instance)
    }
}

/// Returns whether the in-sync replicas of a segment may all have lost acknowledged writes (PROTOCOL R36).
pub(crate) fn may_have_lost_writes(state: &State, id: SegmentId) -> bool {
    let Some(volume) = state.volumes.get(&id.volume) else { return false };
    let Some(segment) = state.segment(id) else { return false };
    may_have_cached_writes(state, volume, segment)
        && segment.replicas.values().all(|replica| retained_now(state, replica) != Some(Retained::All))
}

/// Like [`retained_under`], for the instance that the replica's node has registered.
fn retained_now(state: &State, replica: &Replica) -> Option<Retained> {
    if !depends_on_cache(state, state.pools.get(&replica.pool)?, replica.in_sync?) {
        return Some(Retained::All);
    }
    retained_under(state, replica, state.nodes.get(&state.node_of(replica.pool)?)?.instance)
}

/// Returns whether a restarted in-sync replica may have lost writes that another one still has. Replicas on one
/// node lose power together, so none of them is known to have more than another.
pub(crate) fn may_diverge_on_restart(state: &State, volume: &Volume, segment: &Segment) -> bool {
    if !may_have_cached_writes(state, volume, segment) {
        return false;
    }
    let mut members = segment
        .replicas
        .values()
        .filter_map(|replica| Some((replica.in_sync?, state.pools.get(&replica.pool)?)));
    let first = members.clone().next().map(|(_, pool)| pool.node);
    members.clone().any(|(instance, pool)| depends_on_cache(state, pool, instance))
        && members.any(|(_, pool)| Some(pool.node) != first)
}
