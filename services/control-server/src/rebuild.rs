//! The replica reconciler, which runs on the leader (design §7, CONTROL C2).
//!
//! It replaces replicas on nodes that stay down, in pools that have lost too much capacity, on draining nodes and
//! devices, and in pools of the wrong class. It also applies replica count changes. The volume's primary copies the
//! data.
//!
//! Each step is planned from the replicated state, so a new leader resumes the work. A lost replica is replaced in one
//! step; a draining replica is removed only after its replacement is in sync. Removed replicas stay provisioned until
//! their node frees them (PROTOCOL R10).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use ashlar_control::command::Placement;
use ashlar_control::ids::{NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use ashlar_control::scheduler::{CapacityTracker, InsufficientCapacity, ReplicaRequest, shares_domain};
use ashlar_control::state::{Replica, Segment, State, Volume};
use ashlar_control::{Command, Entry};
use tokio::time::Instant;
use uuid::Uuid;

use crate::clock::now_ms;
use crate::failover::live_nodes;
use crate::raft_driver::{RaftError, RaftHandle};

/// Interval between reconciliation passes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of replicas that a primary writes to (docs/design/replication.md).
const ACTIVE_REPLICAS_MAX: usize = 4;

/// Maximum number of concurrent rebuilds, so that the least redundant segments get enough bandwidth.
const REBUILDS_MAX: usize = 16;

/// Maximum number of removals per pass, so that other proposals are not delayed.
const REMOVALS_MAX: usize = 64;

/// Tracks how long each node or pool has been unavailable.
#[derive(Debug)]
struct OutageTimers<K>(BTreeMap<K, Instant>);

impl<K: Ord + Copy> OutageTimers<K> {
    fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records the currently unavailable set and returns the entries that have been in it for at least `after`.
    fn update(&mut self, unavailable: &BTreeSet<K>, after: Option<Duration>) -> BTreeSet<K> {
        self.0.retain(|item, _| unavailable.contains(item));
        for item in unavailable {
            self.0.entry(*item).or_insert_with(Instant::now);
        }
        let is_expired = |since: &Instant| after.is_some_and(|after| since.elapsed() >= after);
        self.0.iter().filter(|(_, since)| is_expired(since)).map(|(item, _)| *item).collect()
    }
}

/// Nodes and pools whose rebuild delay has expired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ExpiredOutages {
    nodes: BTreeSet<NodeId>,
    /// Pools that lost a device and no longer have enough capacity.
    pools: BTreeSet<PoolId>,
}

impl ExpiredOutages {
    fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.pools.is_empty()
    }
}

/// Runs the reconciler until the member stops. `after` is the rebuild delay; `None` disables rebuilds after outages.
pub(crate) async fn run(raft: Weak<RaftHandle>, after: Option<Duration>) {
    // Outage time counts only while this member is the leader.
    let (mut down, mut undersized) = (OutageTimers::new(), OutageTimers::new());
    let mut started: BTreeSet<ReplicaId> = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(raft) = raft.upgrade() else { return };
        let seen = raft.read_local(|member| {
            let (live_nodes, state) = (live_nodes(member)?, member.state());
            let down = state.nodes.keys().filter(|node| !live_nodes.contains(node)).copied().collect();
            Some((down, state.undersized_pools(), live_nodes))
        });
        let (down_now, undersized_now, live_nodes) = match seen.await {
            Ok(Some(seen)) => seen,
            Ok(None) => {
                (down, undersized) = (OutageTimers::new(), OutageTimers::new());
                continue;
            }
            Err(RaftError::Stopped) => return,
            Err(_) => continue,
        };
        let expired = ExpiredOutages {
            nodes: down.update(&down_now, after),
            pools: undersized.update(&undersized_now, after),
        };
        let tracked = started.clone();
        let planned = raft
            .read_local(move |member| ClusterView::new(member.state(), &live_nodes, &expired).plan(&tracked));
        let Ok((in_progress, steps)) = planned.await else { continue };
        started = in_progress;
        for command in steps {
            let new = match &command {
                Command::PlaceReplica { new, .. } => Some(new.replica),
                _ => None,
            };
            match raft.propose(Entry { now_ms: now_ms(), request: None, command }).await {
                Ok(Ok(_)) => {
                    started.extend(new);
                    match new {
                        Some(replica) => tracing::info!(%replica, "placed new replica"),
                        None => tracing::info!("removed surplus replica"),
                    }
                }
                // The state changed concurrently. The next pass replans.
                Ok(Err(rejection)) => tracing::debug!(%rejection, "replica change was rejected"),
                Err(error) => tracing::debug!(%error, "failed to propose replica change"),
            }
        }
    }
}

/// No pool can take an additional replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot place another replica of volume {volume}: {source}")]
pub(crate) struct PlacementError {
    volume: String,
    source: InsufficientCapacity,
}

/// Draining nodes, and the replicas on draining devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DrainSet {
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) replicas: BTreeSet<ReplicaId>,
}

impl DrainSet {
    fn from_state(state: &State) -> Self {
        let nodes = state.nodes.keys().filter(|node| state.is_draining(**node)).copied().collect();
        Self { nodes, replicas: state.draining_replicas() }
    }

    pub(crate) fn node(node: NodeId) -> Self {
        Self { nodes: [node].into(), ..Self::default() }
    }

    /// Returns the number and total bytes of the replicas that still have to move.
    pub(crate) fn remaining(&self, state: &State) -> (u64, u64) {
        let (mut replicas, mut bytes) = (0, 0);
        for volume in state.volumes.values() {
            for (index, segment) in (0..).zip(&volume.segments) {
                let count =
                    segment.replicas.iter().filter(|(id, item)| self.contains(state, **id, item)).count()
                        as u64;
                replicas += count;
                bytes += count * volume.segment_len(index);
            }
        }
        (replicas, bytes)
    }

    fn contains(&self, state: &State, id: ReplicaId, replica: &Replica) -> bool {
        self.replicas.contains(&id)
            || state.node_of(replica.pool).is_some_and(|node| self.nodes.contains(&node))
    }
}

/// Checks that there is capacity for draining `new` in addition to the drains in progress.
///
/// # Errors
/// Names the first volume whose replica cannot be placed.
pub(crate) fn check_drain_capacity(
    state: &State,
    live_nodes: &BTreeSet<NodeId>,
    new: &DrainSet,
) -> Result<(), PlacementError> {
    let expired = ExpiredOutages::default();
    let mut view = ClusterView::new(state, live_nodes, &expired);
    view.draining.nodes.extend(&new.nodes);
    view.draining.replicas.extend(&new.replicas);
    let mut capacity = view.capacity();
    for (volume, _, segment) in view.segments() {
        // Reserve for unrelated segments too, since they compete for the same capacity.
        let placed = segment.missing(volume).map(|needed| capacity.reserve(&needed.request()));
        if let Some(Err(source)) = placed
            && segment.all.replicas.iter().any(|(id, replica)| new.contains(state, *id, replica))
        {
            return Err(PlacementError { volume: volume.name.clone(), source });
        }
    }
    Ok(())
}

/// Checks that there is capacity for a volume's desired replica count and class.
///
/// # Errors
/// Describes the missing capacity.
pub(crate) fn check_volume_capacity(
    state: &State,
    live_nodes: &BTreeSet<NodeId>,
    (volume, desired): (VolumeId, &Volume),
) -> Result<(), PlacementError> {
    let expired = ExpiredOutages::default();
    let view = ClusterView::new(state, live_nodes, &expired);
    let mut capacity = view.capacity();
    for (index, segment) in (0..).zip(&desired.segments) {
        let mut classified = view.classify(desired, SegmentId { volume, index }, segment);
        while let Some(needed) = classified.missing(desired) {
            let pool = capacity
                .reserve(&needed.request())
                .map_err(|source| PlacementError { volume: desired.name.clone(), source })?;
            let new = Replica { pool, in_sync: None, is_blank: true, since_ms: 0 };
            classified.keep.push((ReplicaId(Uuid::nil()), new));
        }
    }
    Ok(())
}

/// The inputs of one reconciliation pass.
struct ClusterView<'a> {
    state: &'a State,
    live_nodes: &'a BTreeSet<NodeId>,
    expired: &'a ExpiredOutages,
    draining: DrainSet,
    /// Replicas on devices that are both draining and missing.
    on_missing_devices: BTreeSet<ReplicaId>,
}

/// A segment's replicas, classified by what must happen to them.
struct ClassifiedSegment<'a> {
    all: &'a Segment,
    bytes: u64,
    class: &'a str,
    keep: Vec<(ReplicaId, Replica)>,
    /// Replicas on draining nodes or devices, or in pools of the wrong class.
    evict: Vec<(ReplicaId, Replica)>,
    /// Out-of-sync replicas that are not expected to return.
    lost: Vec<(ReplicaId, Replica)>,
    /// The primary node's pools, if a sole replica must move from there. The old replica cannot be removed before a
    /// switchover, which needs a replica on another node.
    excluded_pools: Vec<PoolId>,
}

/// A replica that must be added to a segment.
struct MissingReplica<'a> {
    bytes: u64,
    class: &'a str,
    volume: &'a Volume,
    others: Vec<PoolId>,
    excluded: Vec<PoolId>,
}

impl MissingReplica<'_> {
    fn request(&self) -> ReplicaRequest<'_> {
        let Self { bytes, class, volume, others, excluded } = self;
        ReplicaRequest { bytes: *bytes, class, domain: &volume.domain, others, excluded }
    }
}

impl<'a> ClassifiedSegment<'a> {
    fn missing(&self, volume: &'a Volume) -> Option<MissingReplica<'a>> {
        let pools = |all: &[(ReplicaId, Replica)]| all.iter().map(|(_, replica)| replica.pool).collect();
        let (others, mut excluded): (Vec<PoolId>, Vec<PoolId>) = (pools(&self.keep), pools(&self.evict));
        excluded.extend(&self.excluded_pools);
        let is_missing = others.len() < volume.replica_count as usize;
        is_missing.then_some(MissingReplica {
            bytes: self.bytes,
            class: self.class,
            volume,
            others,
            excluded,
        })
    }
}

impl<'a> ClusterView<'a> {
    fn new(state: &'a State, live_nodes: &'a BTreeSet<NodeId>, expired: &'a ExpiredOutages) -> Self {
        let missing = state.devices.values().filter(|device| device.is_missing);
        let on_missing_devices =
            missing.filter_map(|device| device.draining.as_ref()).flatten().copied().collect();
        Self { state, live_nodes, expired, draining: DrainSet::from_state(state), on_missing_devices }
    }

    /// Returns whether the replica is out of sync and its node or device is considered lost.
    fn is_lost(&self, id: ReplicaId, replica: &Replica) -> bool {
        let is_expired = |node| self.expired.nodes.contains(&node);
        replica.in_sync.is_none()
            && (self.on_missing_devices.contains(&id)
                || self.expired.pools.contains(&replica.pool)
                || self.state.node_of(replica.pool).is_some_and(is_expired))
    }

    /// Returns whether a live node has an in-sync replica to rebuild from.
    fn has_source(&self, segment: &Segment) -> bool {
        let mut pools = segment.replicas.values().filter(|item| item.in_sync.is_some()).map(|item| item.pool);
        pools.any(|pool| self.state.node_of(pool).is_some_and(|node| self.live_nodes.contains(&node)))
    }

    fn capacity(&self) -> CapacityTracker<'a> {
        CapacityTracker::new(self.state, |node| {
            self.live_nodes.contains(&node) && !self.draining.nodes.contains(&node)
        })
    }

    /// Returns the segments that need replicas added or removed.
    fn segments(&self) -> impl Iterator<Item = (&'a Volume, SegmentId, ClassifiedSegment<'a>)> {
        let all = self.state.volumes.iter().flat_map(|(&volume_id, volume)| {
            (0..)
                .zip(&volume.segments)
                .map(move |(index, segment)| (volume, SegmentId { volume: volume_id, index }, segment))
        });
        // Skip classification in the usual case of a healthy cluster.
        let is_steady = self.expired.is_empty() && self.draining == DrainSet::default();
        let all = all.filter(move |(volume, _, segment)| {
            !is_steady || volume.class.is_some() || segment.replicas.len() != volume.replica_count as usize
        });
        all.filter_map(|(volume, id, segment)| {
            let classified = self.classify(volume, id, segment);
            (classified.keep.len() != volume.replica_count as usize
                || segment.replicas.len() > classified.keep.len())
            .then_some((volume, id, classified))
        })
    }

    fn classify(&self, volume: &'a Volume, id: SegmentId, segment: &'a Segment) -> ClassifiedSegment<'a> {
        let pool = segment.replicas.values().next().and_then(|item| self.state.pools.get(&item.pool));
        let class = volume.class.as_ref().or(pool.map(|pool| &pool.class)).map_or("", String::as_str);
        let bytes = volume.segment_space(id.index.into());
        let (keep, evict, lost, excluded_pools) = Default::default();
        let mut classified =
            ClassifiedSegment { all: segment, bytes, class, keep, evict, lost, excluded_pools };
        for (&id, &replica) in &segment.replicas {
            let kind = match () {
                () if self.is_lost(id, &replica) => &mut classified.lost,
                // Keep the last in-sync replica: its device may return, and there is no other source.
                () if self.on_missing_devices.contains(&id) && segment.in_sync().eq([id]) => {
                    &mut classified.keep
                }
                () if self.draining.contains(self.state, id, &replica)
                    || self.state.is_misplaced(volume, &replica) =>
                {
                    &mut classified.evict
                }
                () => &mut classified.keep,
            };
            kind.push((id, replica));
        }
        if volume.replica_count == 1
            && classified.evict.iter().any(|(_, replica)| self.is_on_primary(volume, replica.pool))
        {
            classified.excluded_pools =
                self.state.pools.keys().copied().filter(|pool| self.is_on_primary(volume, *pool)).collect();
        }
        classified
    }

    /// Returns the replicas in `started` that are still rebuilding, and the next commands. Plans at most one command
    /// per segment, because each changes the membership epoch.
    fn plan(&self, started: &BTreeSet<ReplicaId>) -> (BTreeSet<ReplicaId>, Vec<Command>) {
        let (mut in_progress, mut active) = (BTreeSet::new(), 0);
        if !started.is_empty() {
            for segment in self.state.volumes.values().flat_map(|volume| &volume.segments) {
                let rebuilding = segment.replicas.iter().filter(|(id, replica)| {
                    replica.in_sync.is_none() && started.contains(id) && !self.is_lost(**id, replica)
                });
                let before = in_progress.len();
                in_progress.extend(rebuilding.map(|(id, _)| *id));
                // Rebuilds without a live source do not count toward the limit.
                if in_progress.len() > before && self.has_source(segment) {
                    active += in_progress.len() - before;
                }
            }
        }
        let (mut missing, mut removed) = (Vec::new(), Vec::new());
        let (mut paths, now_ms) = (BTreeMap::new(), now_ms());
        for (volume, id, segment) in self.segments() {
            let needed = segment.missing(volume);
            if needed.is_some() && !self.has_source(segment.all) {
                continue;
            }
            // At the replica limit, one replica must be removed before the next is added.
            let is_at_limit = segment.all.replicas.len() - segment.lost.len() >= ACTIVE_REPLICAS_MAX;
            let needed = match needed {
                Some(needed) if !is_at_limit => {
                    missing.push((segment.all.in_sync().count(), id, segment, needed));
                    continue;
                }
                needed => needed,
            };
            let established =
                paths.entry(id.volume).or_insert_with(|| self.state.established_paths(volume, now_ms));
            let replica = match needed {
                Some(_) => self.first_to_evict(volume, &segment, established),
                None => self.surplus_replica(volume, &segment, established),
            };
            let epoch = segment.all.membership_epoch;
            removed.extend(replica.map(|replica| Command::RemoveReplica { segment: id, epoch, replica }));
        }
        missing.sort_by_key(|(in_sync, id, ..)| (*in_sync, *id));
        let mut capacity = self.capacity();
        let placed = missing.iter().filter_map(|(_, id, segment, needed)| {
            let pool = capacity.reserve(&needed.request()).ok()?;
            Some(Command::PlaceReplica {
                segment: *id,
                epoch: segment.all.membership_epoch,
                new: Placement { replica: ReplicaId(Uuid::new_v4()), pool },
                old: segment.lost.first().map(|(replica, _)| *replica),
            })
        });
        let placed = placed.take(REBUILDS_MAX.saturating_sub(active));
        let steps = placed.chain(removed.into_iter().take(REMOVALS_MAX)).collect();
        (in_progress, steps)
    }

    /// Picks a draining replica to remove so that another can be added. Enough in-sync replicas must remain on nodes
    /// with established host paths.
    fn first_to_evict(
        &self,
        volume: &Volume,
        segment: &ClassifiedSegment<'_>,
        established: &BTreeSet<NodeId>,
    ) -> Option<ReplicaId> {
        let in_sync = self.count_in_sync(segment.all.replicas.values(), established);
        let is_removable = |replica: &Replica| {
            !self.is_on_primary(volume, replica.pool)
                && (replica.in_sync.is_none() || in_sync > volume.replica_count as usize)
        };
        segment.evict.iter().find(|(_, replica)| is_removable(replica)).map(|(id, _)| *id)
    }

    /// Picks a surplus replica. Enough in-sync replicas must remain on nodes with established host paths, so that hosts
    /// do not lose a path before they have its replacement.
    fn surplus_replica(
        &self,
        volume: &Volume,
        segment: &ClassifiedSegment<'_>,
        established: &BTreeSet<NodeId>,
    ) -> Option<ReplicaId> {
        let desired = volume.replica_count as usize;
        let in_sync = self.count_in_sync(segment.keep.iter().map(|(_, replica)| replica), established);
        if let Some((lost, _)) = segment.lost.first() {
            return Some(*lost);
        }
        if let Some((evicted, _)) =
            segment.evict.iter().find(|(_, replica)| !self.is_on_primary(volume, replica.pool))
        {
            return (in_sync >= desired).then_some(*evicted);
        }
        if segment.keep.len() <= desired {
            return None;
        }
        // Too many replicas, for example after a canceled drain. Those that remain must be in distinct failure domains.
        let is_colocated = |(id, replica): &&(ReplicaId, Replica)| {
            let others = segment.keep.iter().filter(|(other, _)| other != id).map(|(_, other)| other.pool);
            shares_domain(self.state, &volume.domain, replica.pool, others)
        };
        let any_colocated = segment.keep.iter().any(|item| is_colocated(&item));
        let is_removable = |item: &&(ReplicaId, Replica)| {
            let is_spare = item.1.in_sync.is_none() || in_sync > desired;
            is_spare && !self.is_on_primary(volume, item.1.pool) && (!any_colocated || is_colocated(item))
        };
        let all = segment.keep.iter().filter(is_removable);
        all.max_by_key(|(id, replica)| (replica.in_sync.is_none(), *id)).map(|(id, _)| *id)
    }

    /// Returns whether `pool` is on the volume's primary node.
    fn is_on_primary(&self, volume: &Volume, pool: PoolId) -> bool {
        volume.primary.is_some_and(|primary| self.state.node_of(pool) == Some(primary.node))
    }

    /// Counts the in-sync replicas on nodes with established host paths.
    fn count_in_sync<'r>(
        &self,
        replicas: impl Iterator<Item = &'r Replica>,
        established: &BTreeSet<NodeId>,
    ) -> usize {
        let has_path = |replica: &Replica| {
            self.state.node_of(replica.pool).is_some_and(|node| established.contains(&node))
        };
        replicas.filter(|replica| replica.in_sync.is_some() && has_path(replica)).count()
    }
}

#[cfg(test)]
mod tests;
