//! Classifies replicas as kept, evicted or lost. Rebuild, switchover and the capacity checks share this one definition.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use uuid::Uuid;

use super::Dependents;
use super::dependents::{Dependent, Destination, Target};
use crate::failover::Links;
use crate::ids::{NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::placement::{
    CapacityTracker, Eligibility, InsufficientCapacity, Purpose, ReplicaRequest, Requirements, Role,
    is_misplaced, is_separate,
};
use crate::rebalance::{self, MoveStage};
use crate::snapshots::{self, FamilySize};
use crate::state::State;
use crate::volumes::{Replica, Segment, Volume, WriteCache};
use crate::{ClusterView, gray_failure, nodes, replicas};

/// No pool can take an additional replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot place another replica of volume {volume}: {shortage}")]
pub struct PlacementError {
    volume: String,
    shortage: Box<InsufficientCapacity>,
}

impl PlacementError {
    /// See [`InsufficientCapacity::is_withheld`].
    pub(super) fn is_withheld(&self) -> bool {
        self.shortage.is_withheld
    }
}

/// Draining nodes, and the replicas on draining devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainSet {
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) replicas: BTreeSet<ReplicaId>,
}

/// The replicas of a [`DrainSet`] that still have to move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainBacklog {
    /// Their number.
    pub replicas: u64,
    /// The total size of their segments, whether written or not.
    pub replica_bytes: u64,
}

impl DrainSet {
    /// Selects everything on a node.
    pub fn node(node: NodeId) -> Self {
        Self { nodes: [node].into(), ..Self::default() }
    }

    /// Selects the given replicas.
    pub fn replicas(replicas: BTreeSet<ReplicaId>) -> Self {
        Self { replicas, ..Self::default() }
    }

    /// Counts the replicas that still have to move.
    pub fn remaining(&self, state: &State) -> DrainBacklog {
        let mut replicas = 0;
        let mut bytes = 0;
        for volume in state.volumes.values() {
            for (index, segment) in (0..).zip(&volume.segments) {
                let count = segment
                    .replicas
                    .iter()
                    .filter(|(id, replica)| self.contains(state, **id, replica))
                    .count() as u64;
                replicas += count;
                bytes += count * volume.segment_len(index);
            }
        }
        DrainBacklog { replicas, replica_bytes: bytes }
    }

    pub(crate) fn contains(&self, state: &State, id: ReplicaId, replica: &Replica) -> bool {
        self.replicas.contains(&id)
            || self.nodes.iter().any(|node| state.node_of(replica.pool) == Some(*node))
    }
}

/// Nodes and pools whose rebuild delay has expired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ExpiredOutages {
    pub(super) nodes: BTreeSet<NodeId>,
    /// Pools that are slow, or that lost a device and no longer have enough capacity.
    pub(super) pools: BTreeSet<PoolId>,
    /// Whether a harmful replica may be replaced before that. False if automatic rebuilds are disabled.
    pub(super) allows_early: bool,
}

/// A segment's replicas, classified by what must happen to them.
pub(crate) struct ClassifiedSegment<'a> {
    pub(crate) id: SegmentId,
    pub(crate) volume: &'a Volume,
    pub(crate) all: &'a Segment,
    /// Replicas in distinct failure domains that can stay, the most valuable first.
    pub(crate) keep: Vec<(ReplicaId, Replica)>,
    /// Replicas that are being drained, rebalanced or replaced for being slow, that violate the pool class, the
    /// node or the failure domain, or whose parent is leaving their pool.
    pub(crate) evict: Vec<(ReplicaId, Replica)>,
    /// Out-of-sync replicas that are not expected to return. They stay until their replacements are in sync.
    pub(super) lost: Vec<(ReplicaId, Replica)>,
    /// Whether a replica is evicted only because its pool is slow.
    replaces_slow: bool,
    /// The targets of the parent, if the segment has one.
    pub(super) parent: Option<Vec<Target>>,
    /// The segments that have an ancestor in this one.
    pub(super) dependents: Vec<Dependent<'a>>,
}

/// Orders segments for [`ClassifiedSegment::reserve_all`], in which clones follow the choices of their parents.
pub(crate) fn parents_first<'a>(
    segments: impl Iterator<Item = ClassifiedSegment<'a>>,
) -> impl Iterator<Item = ClassifiedSegment<'a>> {
    let mut segments = Vec::from_iter(segments);
    segments.sort_by_key(|segment| segment.all.history.ancestors.len());
    segments.into_iter()
}

impl ClassifiedSegment<'_> {
    pub(crate) fn desired(&self) -> usize {
        self.volume.spec.replica_count as usize
    }

    pub(crate) fn needs_replica(&self) -> bool {
        self.keep.len() < self.desired()
    }

    /// Returns whether the segment needs another replica only to replace a slow one, which it can keep otherwise.
    pub(super) fn only_replaces_slow(&self) -> bool {
        self.replaces_slow && self.keep.len() + self.evict.len() >= self.desired()
    }

    /// Reserves capacity for one more replica. Returns `None` if a clone has to wait for its parent.
    pub(crate) fn reserve(
        &self,
        view: ClusterView<'_>,
        capacity: &mut CapacityTracker<'_>,
    ) -> Result<Option<PoolId>, PlacementError> {
        if self.parent.is_none() {
            // Devices that are too small restore redundancy for as long as the written data fits.
            return self
                .reserve_root(view.state, capacity)
                .or_else(|_| self.reserve_among(view.state, capacity, None, FamilySize::default()))
                .map(Some);
        }
        match self.destination(view) {
            Destination::Among(pools) => {
                self.reserve_among(view.state, capacity, Some(&pools), FamilySize::default()).map(Some)
            }
            Destination::Interim(pool) => Ok(Some(pool)),
            Destination::Wait => Ok(None),
        }
    }

    /// Reserves capacity in any pool for a clone that can be flattened in order to use it (CONTROL C48).
    pub(super) fn reserve_flattened(
        &self,
        state: &State,
        capacity: &mut CapacityTracker<'_>,
    ) -> Option<PoolId> {
        snapshots::start_flatten(&mut state.clone(), self.id.volume)?;
        self.reserve_root(state, capacity).ok()
    }

    /// Reserves capacity for a segment without a parent, in a pool whose devices can hold its families (CONTROL C33).
    fn reserve_root(
        &self,
        state: &State,
        capacity: &mut CapacityTracker<'_>,
    ) -> Result<PoolId, PlacementError> {
        let family = FamilySize::of(self.followers().chain([self.volume]), self.id.index.into());
        self.reserve_among(state, capacity, None, family)
    }

    /// A slow replica is better than a single copy, but no better than a slow one that the segment can still resync.
    fn accepts_slow_pool(&self, state: &State, capacity: &CapacityTracker<'_>) -> bool {
        let is_up = |pool| state.node_of(pool).is_some_and(|node| !state.is_down(node));
        self.keep.len() + self.evict.len() < 2
            && !self
                .all
                .replicas
                .values()
                .any(|replica| capacity.is_slow(replica.pool) && is_up(replica.pool))
    }

    /// Reserves capacity in a pool whose devices can hold `family`. A clone is limited to `source_pools`.
    fn reserve_among(
        &self,
        state: &State,
        capacity: &mut CapacityTracker<'_>,
        source_pools: Option<&[PoolId]>,
        family: FamilySize,
    ) -> Result<PoolId, PlacementError> {
        let current = self.all.replicas.values().find_map(|replica| state.pools.get(&replica.pool));
        let mut requirements = Requirements::for_rebuild(self.volume, current);
        if source_pools.is_some() {
            // A clone follows its parent, whatever the class of the pool.
            requirements.class = None;
        }
        // The clones that follow will have no choice of their own.
        requirements.is_write_through |=
            self.followers().any(|clone| clone.spec.write_cache == WriteCache::WriteThrough);
        let is_replacement = !self.lost.is_empty() || self.replaces_slow;
        let role = if is_replacement && !self.accepts_slow_pool(state, capacity) {
            Role::Replacement
        } else {
            Role::Addition
        };
        let leaving = Vec::from_iter(self.evict.iter().chain(&self.lost).map(|(_, replica)| replica.pool));
        let others = Vec::from_iter(self.keep.iter().map(|(_, replica)| replica.pool));
        let bytes = self.volume.segment_space(self.id.index.into());
        let request = ReplicaRequest { requirements, role, bytes, family, source_pools, leaving: &leaving };

        // A pool with room for the clones too is better. Any other still restores this segment's redundancy.
        let followers = self.followers().map(|volume| volume.segment_space(self.id.index.into()));
        let family_bytes = followers.fold(bytes, u64::saturating_add);
        if family_bytes > bytes
            && let Some(pool) = capacity.reserve_if(&request, &others, |_, free| free >= family_bytes)
        {
            return Ok(pool);
        }
        capacity.reserve(&request, &others).map_err(|shortage| PlacementError {
            volume: self.volume.name.clone(),
            shortage: Box::new(shortage),
        })
    }

    /// Reserves capacity for all missing replicas.
    pub(crate) fn reserve_all(
        mut self,
        state: &State,
        capacity: &mut CapacityTracker<'_>,
    ) -> Result<(), PlacementError> {
        while self.needs_replica() {
            let pool = match self.all.parent() {
                Some(parent) => {
                    let kept = self.unused_targets().filter(|target| target.is_kept);
                    let mut allowed = Vec::from_iter(kept.map(|target| target.pool));
                    if let Some(planned) = capacity.planned.get(&SegmentId { volume: parent, ..self.id }) {
                        allowed.extend_from_slice(planned);
                    }
                    self.reserve_among(state, capacity, Some(&allowed), FamilySize::default())
                        .or_else(|error| self.reserve_flattened(state, capacity).ok_or(error))?
                }
                None => self.reserve_root(state, capacity)?,
            };
            if !self.dependents.is_empty() {
                capacity.planned.entry(self.id).or_default().push(pool);
            }
            self.keep.push((ReplicaId(Uuid::nil()), Replica::blank(pool)));
        }
        Ok(())
    }

    /// Returns whether `node` will lose all its replicas of the segment, which requires that it is not the primary.
    pub(crate) fn vacates(&self, state: &State, node: NodeId) -> bool {
        let is_local = |replica: &Replica| state.node_of(replica.pool) == Some(node);
        let kept = || self.keep.iter().map(|(_, replica)| replica);
        let has_enough = kept().filter(|replica| replica.in_sync.is_some()).count() >= self.desired();
        // A move can be canceled until its copy is complete. After that, its destination can become the primary.
        let is_copying = |id| {
            rebalance::move_status(state, id)
                .is_some_and(|status| matches!(status.stage, MoveStage::Copying(_)))
        };
        self.all.replicas.iter().any(|(id, replica)| is_local(replica) && !is_copying(*id))
            && !kept().any(|replica| is_local(replica) && (replica.in_sync.is_some() || !has_enough))
    }
}

/// Classifies the segments in one view of the cluster.
pub(crate) struct Classifier<'a> {
    pub(crate) view: ClusterView<'a>,
    pub(super) expired: ExpiredOutages,
    pub(crate) draining: DrainSet,
    /// Replicas on devices that are both draining and missing.
    on_missing_devices: BTreeSet<ReplicaId>,
    slow_pools: BTreeSet<PoolId>,
    pub(crate) links: Links<'a>,
    pub(super) dependents: Dependents<'a>,
}

impl<'a> Classifier<'a> {
    pub(crate) fn new(view: ClusterView<'a>) -> Self {
        let state = view.state;
        let missing = state.devices.values().filter(|device| device.is_missing);
        let nodes = state.nodes.keys().copied().filter(|node| state.is_draining(*node)).collect();
        Self {
            view,
            expired: ExpiredOutages::default(),
            slow_pools: gray_failure::slow_pools(state),
            links: Links::new(view),
            dependents: Dependents::new(state),
            draining: DrainSet { nodes, replicas: nodes::draining_replicas(state) },
            on_missing_devices: missing
                .filter_map(|device| device.draining.as_ref())
                .flatten()
                .copied()
                .collect(),
        }
    }

    /// Returns the capacity that is available for new replicas.
    pub(crate) fn capacity(&self) -> CapacityTracker<'a> {
        CapacityTracker::new(
            self.view,
            Eligibility::with_drains(self.view, Purpose::Rebuild, &self.draining.nodes),
        )
    }

    /// Returns the segments of all volumes that need replicas added or removed.
    pub(crate) fn all_unsettled(&self) -> impl Iterator<Item = ClassifiedSegment<'a>> {
        self.view.state.volumes.iter().flat_map(|(id, volume)| self.unsettled(*id, volume))
    }

    /// Returns the segments of one volume that need replicas added or removed.
    pub(crate) fn unsettled(
        &self,
        id: VolumeId,
        volume: &'a Volume,
    ) -> impl Iterator<Item = ClassifiedSegment<'a>> {
        (0..)
            .zip(&volume.segments)
            .map(move |(index, segment)| self.classify(SegmentId { volume: id, index }, volume, segment))
            .filter(|segment| segment.needs_replica() || segment.all.replicas.len() > segment.desired())
            .map(|segment| ClassifiedSegment {
                dependents: self.dependents.of(segment.id).to_vec(),
                ..segment
            })
    }

    /// Returns whether a segment would get another replica at once if it lost `copy`, for example for a drain.
    pub(crate) fn would_replace(
        &self,
        id: SegmentId,
        volume: &Volume,
        segment: &Segment,
        copy: ReplicaId,
    ) -> bool {
        let mut rest = segment.clone();
        rest.replicas.remove(&copy);
        self.classify(id, volume, &rest).needs_replica()
    }

    /// Returns whether the replica is out of sync and its node or device is considered lost.
    pub(super) fn is_lost(&self, id: ReplicaId, replica: &Replica) -> bool {
        if replica.in_sync.is_some() {
            return false;
        }
        let node = self.view.state.node_of(replica.pool);
        self.on_missing_devices.contains(&id)
            || self.expired.pools.contains(&replica.pool)
            || node.is_some_and(|node| self.expired.nodes.contains(&node))
    }

    /// Returns whether a segment's replica in `pool` is replaced for being slow.
    ///
    /// With fewer than two replicas elsewhere, a primary can only choose between waiting for this one and keeping a
    /// single copy. The rebuild delay would prolong either.
    fn is_too_slow(&self, segment: &ClassifiedSegment<'_>, pool: PoolId) -> bool {
        if !self.slow_pools.contains(&pool) {
            return false;
        }
        let state = self.view.state;
        let others = segment.all.replicas.values().filter(|other| !self.slow_pools.contains(&other.pool));
        let is_needed = others.count() < 2;
        let is_harmful = state.node_of(pool).is_some_and(|node| gray_failure::is_flapping(state, node))
            || self.view.is_delayed_by(segment.id.volume, pool);
        self.expired.pools.contains(&pool) || (self.expired.allows_early && is_needed && is_harmful)
    }

    /// Returns whether a replica has to leave its pool, wherever the other replicas are.
    fn must_leave(&self, volume: &Volume, id: ReplicaId, replica: &Replica) -> bool {
        let state = self.view.state;
        self.draining.contains(state, id, replica)
            || is_misplaced(state, volume, replica)
            || volume.must_leave(id)
    }

    fn classify(&self, id: SegmentId, volume: &'a Volume, all: &'a Segment) -> ClassifiedSegment<'a> {
        let state = self.view.state;
        let mut replicas: Vec<_> = all.replicas.iter().map(|(id, replica)| (*id, *replica)).collect();
        let is_moving =
            |id| rebalance::move_status(state, id).is_some_and(|status| status.stage != MoveStage::Planned);
        // Of two replicas in one failure domain, the first in this order stays. A replica that is being rebalanced
        // or is slow stays only if the segment needs it after all.
        // Clones outrank the primary, which can change faster than they follow.
        let dependents =
            if replicas.len() > volume.spec.replica_count as usize { self.dependents.of(id) } else { &[] };
        let users = |pool| dependents.iter().filter(|(_, segment)| segment.is_in_sync_in(pool)).count();
        let is_slow = |replica: &Replica| self.slow_pools.contains(&replica.pool);
        replicas.sort_by_cached_key(|(id, replica)| {
            (
                is_moving(*id),
                is_slow(replica),
                replica.in_sync.is_none(),
                replica.in_sync.is_none() && replica.is_blank,
                Reverse(users(replica.pool)),
                !replicas::is_on_primary(state, volume, replica),
            )
        });
        let parent = all.parent().and_then(|volume| {
            let id = SegmentId { volume, ..id };
            Some(self.classify(id, state.volumes.get(&volume)?, state.segment(id)?).targets())
        });
        let mut segment = ClassifiedSegment {
            id,
            volume,
            all,
            keep: Vec::new(),
            evict: Vec::new(),
            lost: Vec::new(),
            replaces_slow: false,
            parent,
            dependents: Vec::new(),
        };
        // A slow pool may be the only place for a replica that has to leave. If the new replica there counted as too
        // slow, it would be removed in place of the old one, and then be placed again.
        let has_leaving = !self.slow_pools.is_empty()
            && replicas
                .iter()
                .any(|(id, replica)| !self.is_lost(*id, replica) && self.must_leave(volume, *id, replica));
        for (id, replica) in replicas {
            // The device of the last in-sync replica may return, and there is no other source.
            let is_awaited = self.on_missing_devices.contains(&id) && all.in_sync().eq([id]);
            let stays = |target: &Target| target.pool == replica.pool && target.is_kept;
            let must_move = self.must_leave(volume, id, &replica)
                || segment.parent.as_ref().is_some_and(|targets| !targets.iter().any(stays))
                || ((is_moving(id) || is_slow(&replica)) && !segment.needs_replica())
                || !is_separate(
                    state,
                    &volume.spec.domain,
                    replica.pool,
                    segment.keep.iter().map(|(_, kept)| kept.pool),
                );
            if self.is_lost(id, &replica) {
                segment.lost.push((id, replica));
            } else if must_move && !is_awaited {
                segment.evict.push((id, replica));
            } else if !is_awaited && !has_leaving && self.is_too_slow(&segment, replica.pool) {
                // It stays until its replacement is in sync (CONTROL C19).
                segment.replaces_slow = true;
                segment.evict.push((id, replica));
            } else {
                segment.keep.push((id, replica));
            }
        }
        segment
    }
}
