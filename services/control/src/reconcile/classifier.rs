//! Classifies replicas as kept, evicted or lost. Rebuild, switchover and the capacity checks share this one definition.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::ClusterView;
use crate::ids::{NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::scheduler::{CapacityTracker, InsufficientCapacity, ReplicaRequest, is_separate};
use crate::state::{MoveStage, Replica, Segment, State, Volume};

/// No pool can take an additional replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot place another replica of volume {volume}: {shortage}")]
pub struct PlacementError {
    volume: String,
    shortage: Box<InsufficientCapacity>,
}

/// Draining nodes, and the replicas on draining devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainSet {
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) replicas: BTreeSet<ReplicaId>,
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

    /// Returns the number and total bytes of the replicas that still have to move.
    pub fn remaining(&self, state: &State) -> (u64, u64) {
        let (mut replicas, mut bytes) = (0, 0);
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
        (replicas, bytes)
    }

    pub(super) fn contains(&self, state: &State, id: ReplicaId, replica: &Replica) -> bool {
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
}

/// A segment's replicas, classified by what must happen to them.
pub(crate) struct ClassifiedSegment<'a> {
    pub(super) id: SegmentId,
    pub(super) volume: &'a Volume,
    pub(super) all: &'a Segment,
    /// Replicas in distinct failure domains that can stay, the most valuable first.
    pub(super) keep: Vec<(ReplicaId, Replica)>,
    /// Replicas that are being drained or rebalanced, or that violate the pool class or the failure domain.
    pub(super) evict: Vec<(ReplicaId, Replica)>,
    /// Out-of-sync replicas that are not expected to return.
    pub(super) lost: Vec<(ReplicaId, Replica)>,
}

impl ClassifiedSegment<'_> {
    pub(super) fn desired(&self) -> usize {
        self.volume.replica_count as usize
    }

    pub(super) fn needs_replica(&self) -> bool {
        self.keep.len() < self.desired()
    }

    /// Reserves capacity for one more replica.
    pub(super) fn reserve(
        &self,
        state: &State,
        capacity: &mut CapacityTracker<'_>,
    ) -> Result<PoolId, PlacementError> {
        let pools = |replicas: &[(ReplicaId, Replica)]| {
            Vec::from_iter(replicas.iter().map(|(_, replica)| replica.pool))
        };
        let current = self.all.replicas.values().find_map(|replica| state.pools.get(&replica.pool));
        let mut excluded = pools(&self.evict);
        if !self.lost.is_empty() {
            // A replacement in a slow pool would not be resynced, and would be replaced in turn.
            excluded.extend(state.slow_pools());
        }
        let request = ReplicaRequest {
            bytes: self.volume.segment_space(self.id.index.into()),
            class: self.volume.class.as_ref().or(current.map(|pool| &pool.class)).map_or("", String::as_str),
            domain: &self.volume.domain,
            others: &pools(&self.keep),
            excluded: &excluded,
        };
        capacity.reserve(&request).map_err(|shortage| PlacementError {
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
            let pool = self.reserve(state, capacity)?;
            self.keep.push((ReplicaId(Uuid::nil()), Replica { pool, in_sync: None, is_blank: true }));
        }
        Ok(())
    }

    /// Returns whether `node` will lose all its replicas of the segment, which requires that it is not the primary.
    pub(super) fn vacates(&self, state: &State, node: NodeId) -> bool {
        let is_local = |replica: &Replica| state.node_of(replica.pool) == Some(node);
        let kept = || self.keep.iter().map(|(_, replica)| replica);
        let has_enough = kept().filter(|replica| replica.in_sync.is_some()).count() >= self.desired();
        // A move can be canceled until its copy is complete. After that, its destination can become the primary.
        let is_copying =
            |id| state.move_status(id).is_some_and(|status| matches!(status.stage, MoveStage::Copying(_)));
        self.all.replicas.iter().any(|(id, replica)| is_local(replica) && !is_copying(*id))
            && !kept().any(|replica| is_local(replica) && (replica.in_sync.is_some() || !has_enough))
    }
}

/// Classifies the segments in one view of the cluster.
pub(crate) struct Classifier<'a> {
    pub(super) view: ClusterView<'a>,
    pub(super) expired: ExpiredOutages,
    pub(super) draining: DrainSet,
    /// Replicas on devices that are both draining and missing.
    on_missing_devices: BTreeSet<ReplicaId>,
}

impl<'a> Classifier<'a> {
    pub(crate) fn new(view: ClusterView<'a>) -> Self {
        let state = view.state;
        let missing = state.devices.values().filter(|device| device.is_missing);
        let nodes = state.nodes.keys().copied().filter(|node| state.is_draining(*node)).collect();
        Self {
            view,
            expired: ExpiredOutages::default(),
            draining: DrainSet { nodes, replicas: state.draining_replicas() },
            on_missing_devices: missing
                .filter_map(|device| device.draining.as_ref())
                .flatten()
                .copied()
                .collect(),
        }
    }

    /// Returns the capacity that is available for new replicas.
    pub(crate) fn capacity(&self) -> CapacityTracker<'a> {
        CapacityTracker::new(self.view, |node| {
            self.view.is_live(node) && !self.draining.nodes.contains(&node)
        })
    }

    /// Returns the segments of all volumes that need replicas added or removed.
    pub(super) fn all_unsettled(&self) -> impl Iterator<Item = ClassifiedSegment<'a>> {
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
    }

    /// Returns whether the replica is out of sync and its node or device is considered lost.
    pub(super) fn is_lost(&self, id: ReplicaId, replica: &Replica) -> bool {
        replica.in_sync.is_none()
            && (self.on_missing_devices.contains(&id)
                || self.expired.pools.contains(&replica.pool)
                || self
                    .view
                    .state
                    .node_of(replica.pool)
                    .is_some_and(|node| self.expired.nodes.contains(&node)))
    }

    fn classify(&self, id: SegmentId, volume: &'a Volume, all: &'a Segment) -> ClassifiedSegment<'a> {
        let state = self.view.state;
        let mut replicas: Vec<_> = all.replicas.iter().map(|(id, replica)| (*id, *replica)).collect();
        let is_moving = |id| state.move_status(id).is_some_and(|status| status.stage != MoveStage::Planned);
        // Of two replicas in one failure domain, the first in this order stays. A replica that is being rebalanced
        // stays only if the segment needs it after all.
        replicas.sort_by_key(|(id, replica)| {
            (is_moving(*id), replica.in_sync.is_none(), !state.is_on_primary(volume, replica))
        });
        let (keep, evict, lost) = Default::default();
        let mut segment = ClassifiedSegment { id, volume, all, keep, evict, lost };
        for (id, replica) in replicas {
            // The device of the last in-sync replica may return, and there is no other source.
            let is_awaited = self.on_missing_devices.contains(&id) && all.in_sync().eq([id]);
            let must_move = self.draining.contains(state, id, &replica)
                || (is_moving(id) && !segment.needs_replica())
                || state.is_misplaced(volume, &replica)
                || !is_separate(
                    state,
                    &volume.domain,
                    replica.pool,
                    segment.keep.iter().map(|(_, kept)| kept.pool),
                );
            if self.is_lost(id, &replica) {
                segment.lost.push((id, replica));
            } else if must_move && !is_awaited {
                segment.evict.push((id, replica));
            } else {
                segment.keep.push((id, replica));
            }
        }
        segment
    }
}
