//! The dependencies between clones and their ancestors (CONTROL C34).

use std::collections::BTreeMap;

use crate::ids::{Layer, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::snapshots::{Ancestor, SnapshotRef};
use crate::state::{SnapshotKey, State, VolumeKey};
use crate::volumes::{Replica, Segment, Volume};

impl Segment {
    /// Returns the replica in a pool.
    pub fn replica_in(&self, pool: PoolId) -> Option<(ReplicaId, Replica)> {
        self.replicas.iter().find(|(_, replica)| replica.pool == pool).map(|(id, replica)| (*id, *replica))
    }

    /// Returns whether the segment has an in-sync replica in a pool.
    pub fn is_in_sync_in(&self, pool: PoolId) -> bool {
        self.replica_in(pool).is_some_and(|(_, replica)| replica.in_sync.is_some())
    }
}

impl Volume {
    /// Returns the ancestors that a clone of the snapshot in `layer` has in one segment. `id` is this volume.
    pub fn ancestors_for_clone(&self, id: VolumeId, layer: Layer, index: usize) -> Vec<Ancestor> {
        let Some(Segment { history, .. }) = self.segments.get(index) else { return Vec::new() };
        let has_shards = history.written_since.is_some_and(|first| first <= layer);
        let own = has_shards.then_some(Ancestor { volume: id, layer });
        own.into_iter().chain(history.ancestors.iter().copied()).collect()
    }
}

/// Returns whether a replica of a segment in `pool` may join the in-sync set. That of a clone needs its parent's to
/// be in sync (CONTROL C34), so its primary should not start a resync earlier.
pub fn may_join(state: &State, id: SegmentId, pool: PoolId) -> bool {
    state.segment(id).and_then(Segment::parent).is_none_or(|volume| {
        state.segment(SegmentId { volume, ..id }).is_some_and(|parent| parent.is_in_sync_in(pool))
    })
}

/// Returns all clones, including those awaiting adoption.
pub fn all_clones(state: &State) -> impl Iterator<Item = (VolumeId, &Volume)> {
    state.known_volumes_with([VolumeKey::Clone]).filter(|(_, volume)| volume.origin.is_some())
}

/// Returns whether a volume may be flattened without an operator: it is a writable clone without clones of its
/// own (CONTROL C48).
pub(crate) fn can_flatten(state: &State, id: VolumeId) -> bool {
    state.volumes.get(&id).is_some_and(|item| item.is_writable() && item.depth() > 0)
        && cloned_layers(state, id).is_empty()
}

/// Returns the copies of a snapshot, including those that are not ready (CONTROL C48).
pub(crate) fn copies_of(state: &State, source: SnapshotRef) -> impl Iterator<Item = (VolumeId, &Volume)> {
    let key = VolumeKey::Snapshot(SnapshotKey::Id(source.snapshot));
    state
        .volumes_with([key])
        .filter(move |(_, item)| item.is_snapshot_copy() && item.source() == Some(source))
}

/// Returns the segments that have an ancestor in the segment `id`, including those awaiting adoption.
pub(crate) fn dependents_of(state: &State, id: SegmentId) -> Vec<(VolumeId, &Volume, &Segment)> {
    if state.volumes.get(&id.volume).is_some_and(|volume| volume.history.snapshots.is_empty()) {
        return Vec::new();
    }
    let segments = state
        .known_volumes_with([VolumeKey::Ancestor(id.volume)])
        .filter(|(_, volume)| volume.origin.is_some())
        .filter_map(|(clone, volume)| Some((clone, volume, volume.segments.get(id.index as usize)?)));
    segments
        .filter(|(.., segment)| segment.history.ancestors.iter().any(|ancestor| ancestor.volume == id.volume))
        .collect()
}

/// Returns the layers of a volume's snapshots that are ancestors, each with one of its clones.
pub(crate) fn cloned_layers(state: &State, id: VolumeId) -> BTreeMap<Layer, VolumeId> {
    let links = state.known_volumes_with([VolumeKey::Ancestor(id)]).flat_map(|(clone, volume)| {
        volume.ancestors().into_iter().filter(|item| item.volume == id).map(move |item| (item.layer, clone))
    });
    links.collect()
}
