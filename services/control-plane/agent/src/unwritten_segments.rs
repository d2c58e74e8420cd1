//! The segments of an open volume that have no shards yet, and their in-sync sets (PROTOCOL R21).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_control::command::UnwrittenSet;
use ashlar_control::ids::{self, Instance, PoolId};
use ashlar_control::state::{Replica, Segment, State, Volume};
use ashlar_control::takeover::ReachedReplicas;
use ashlar_replication::ReplicaId;
use tokio::sync::mpsc;

use crate::replicas::Locations;

/// The unwritten segments of an open volume.
pub(crate) struct UnwrittenSegments {
    /// The newest known description of each.
    pub(crate) segments: BTreeMap<u32, Segment>,
    /// Those with a proposed in-sync set that may still commit. They must not open (PROTOCOL R2).
    pub(crate) in_doubt: BTreeSet<u32>,
    /// Those that a write or a resync is waiting for.
    pub(crate) wanted: BTreeSet<u32>,
    /// The instances that have accepted this primary's epoch and have not failed to open a segment since.
    pub(crate) fenced: BTreeSet<Instance>,
    pub(crate) first_writes: (mpsc::UnboundedSender<u32>, mpsc::UnboundedReceiver<u32>),
}

pub(crate) fn has_shards(locations: &Locations, index: u32, segment: &Segment) -> bool {
    segment.replicas.keys().any(|id| locations.shard_count(index, ReplicaId(id.0)) > 0)
}

impl UnwrittenSegments {
    pub(crate) fn contains(&self, segment: u32) -> bool {
        self.segments.contains_key(&segment)
    }

    /// Returns the segments of `volume` that are not unwritten.
    pub(crate) fn others<'a>(&self, volume: &'a Volume) -> impl Iterator<Item = (u32, &'a Segment)> {
        (0..).zip(&volume.segments).filter(|(index, _)| !self.contains(*index))
    }

    /// Returns the channel on which data cores report first writes.
    pub(crate) fn sender(&self) -> mpsc::UnboundedSender<u32> {
        self.first_writes.0.clone()
    }

    /// Waits until a data core reports a first write. Cancel safe.
    pub(crate) async fn wait_for_write(&mut self) {
        self.wanted.extend(self.first_writes.1.recv().await);
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.wanted.is_empty()
    }

    pub(crate) fn ranges(&self) -> Vec<Range<u32>> {
        let indices = Vec::from_iter(self.segments.keys().copied());
        indices.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u32).collect()
    }

    pub(crate) fn refresh(&mut self, volume: &Volume) {
        for (index, known) in &mut self.segments {
            let newer = volume.segments.get(*index as usize);
            if let Some(newer) = newer.filter(|newer| newer.membership_epoch > known.membership_epoch) {
                known.clone_from(newer);
            }
        }
    }

    /// Returns whether the cluster state suggests that an in-sync set must change.
    pub(crate) fn may_be_outdated(&self, state: &State) -> bool {
        let degraded: BTreeSet<PoolId> =
            state.devices.values().filter(|device| device.is_missing).map(|device| device.pool).collect();
        let is_outdated = |replica: &Replica| {
            let node = state.node_of(replica.pool).and_then(|node| state.nodes.get(&node));
            replica.in_sync != node.filter(|node| !node.is_down).map(|node| node.instance)
                || replica.in_sync.is_some() && degraded.contains(&replica.pool)
        };
        !self.in_doubt.is_empty()
            || self.segments.values().flat_map(|segment| segment.replicas.values()).any(is_outdated)
    }

    /// Returns the replicas that are available, empty, and served by a fenced and registered instance.
    pub(crate) fn reached(&self, state: &State, volume: &Volume, locations: &Locations) -> ReachedReplicas {
        let instance = |index: u32, id: ReplicaId, replica: &Replica| {
            let node = state.node_of(replica.pool)?;
            let instance = locations.nodes.get(&node)?.0;
            // A member has shards if an earlier attempt to open the segment failed.
            let is_empty = locations.unwritten.get(&id) == Some(&node)
                || replica.in_sync.is_some() && locations.shard_count(index, id) == volume.shards;
            (is_empty && self.fenced.contains(&instance) && state.nodes.get(&node)?.instance == instance)
                .then_some(instance)
        };
        let mut reached = ReachedReplicas::new();
        for (&index, segment) in &self.segments {
            for (id, replica) in &segment.replicas {
                reached.extend(
                    instance(index, ReplicaId(id.0), replica).map(|instance| ((index, *id), instance)),
                );
            }
        }
        reached
    }

    /// Returns the sets that differ from `reached` or are in doubt. A segment without a reached replica keeps its set.
    pub(crate) fn plan_sets(&self, reached: &ReachedReplicas) -> Vec<UnwrittenSet> {
        let mut sets = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (&index, segment) in &self.segments {
            let instance = |id: &ids::ReplicaId| reached.get(&(index, *id)).copied();
            // The blank mark of a member must be removed before the segment can be written (PROTOCOL R10).
            let is_current = segment.replicas.iter().all(|(id, replica)| {
                replica.in_sync == instance(id) && !(replica.is_blank && replica.in_sync.is_some())
            });
            let members =
                segment.replicas.iter().filter_map(|(id, replica)| Some((replica.pool, instance(id)?)));
            let members: BTreeMap<_, _> = members.collect();
            if !members.is_empty() && (!is_current || self.in_doubt.contains(&index)) {
                sets.entry(members).or_default().insert(index, segment.membership_epoch);
            }
        }
        sets.into_iter().map(|(members, segments)| UnwrittenSet { members, segments }).collect()
    }
}
