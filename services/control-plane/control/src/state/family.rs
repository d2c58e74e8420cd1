//! The dependencies between clones and their ancestors (CONTROL C34), and the invariants of snapshots.

use std::collections::BTreeMap;

use super::{
    Access, Ancestor, Replica, Segment, SnapshotKey, SnapshotRef, SnapshotState, State, Volume, VolumeKey,
};
use crate::ids::{Layer, PoolId, ReplicaId, SegmentId, VolumeId};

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

impl State {
    /// Looks up a segment.
    pub fn segment(&self, id: SegmentId) -> Option<&Segment> {
        self.volumes.get(&id.volume)?.segments.get(id.index as usize)
    }

    /// Returns whether a replica of a segment in `pool` may join the in-sync set. That of a clone needs its parent's to
    /// be in sync (CONTROL C34), so its primary should not start a resync earlier.
    pub fn may_join(&self, id: SegmentId, pool: PoolId) -> bool {
        self.segment(id).and_then(Segment::parent).is_none_or(|volume| {
            self.segment(SegmentId { volume, ..id }).is_some_and(|parent| parent.is_in_sync_in(pool))
        })
    }

    /// Returns all clones, including those awaiting adoption.
    pub fn clones(&self) -> impl Iterator<Item = (VolumeId, &Volume)> {
        self.known_volumes_with([VolumeKey::Clone]).filter(|(_, volume)| volume.history.origin.is_some())
    }

    /// Returns whether a volume may be flattened without an operator: it is a writable clone without clones of its
    /// own (CONTROL C48).
    pub(crate) fn can_flatten(&self, id: VolumeId) -> bool {
        self.volumes.get(&id).is_some_and(|item| item.history.access == Access::ReadWrite && item.depth() > 0)
            && self.cloned_layers(id).is_empty()
    }

    /// Returns the copies of a snapshot, including those that are not ready (CONTROL C50).
    pub(crate) fn copies_of(&self, source: SnapshotRef) -> impl Iterator<Item = (VolumeId, &Volume)> {
        let key = VolumeKey::Snapshot(SnapshotKey::Id(source.snapshot));
        self.volumes_with([key]).filter(move |(_, item)| {
            item.history.snapshot_copy.is_some() && item.history.origin == Some(source)
        })
    }

    /// Returns the segments that have an ancestor in the segment `id`, including those awaiting adoption.
    pub(crate) fn dependents(&self, id: SegmentId) -> Vec<(VolumeId, &Volume, &Segment)> {
        if self.volumes.get(&id.volume).is_some_and(|volume| volume.history.snapshots.is_empty()) {
            return Vec::new();
        }
        let segments = self
            .known_volumes_with([VolumeKey::Ancestor(id.volume)])
            .filter(|(_, volume)| volume.history.origin.is_some())
            .filter_map(|(clone, volume)| Some((clone, volume, volume.segments.get(id.index as usize)?)));
        let is_ancestor = |ancestor: &Ancestor| ancestor.volume == id.volume;
        segments.filter(|(.., segment)| segment.history.ancestors.iter().any(is_ancestor)).collect()
    }

    /// Returns the layers of a volume's snapshots that are ancestors, each with one of its clones.
    pub(crate) fn cloned_layers(&self, id: VolumeId) -> BTreeMap<Layer, VolumeId> {
        let links = self.known_volumes_with([VolumeKey::Ancestor(id)]).flat_map(|(clone, volume)| {
            volume
                .ancestors()
                .into_iter()
                .filter(|item| item.volume == id)
                .map(move |item| (item.layer, clone))
        });
        links.collect()
    }

    /// The part of [`Self::check_invariants`] that concerns snapshots and clones.
    pub(super) fn check_histories(&self) -> Result<(), String> {
        for (id, volume) in &self.volumes {
            if !volume.history.is_plain() {
                let checked = self.check_snapshots(*id, volume).and_then(|()| self.check_ancestors(volume));
                checked.map_err(|problem| format!("volume {id} {problem}"))?;
            }
        }
        Ok(())
    }

    fn check_snapshots(&self, id: VolumeId, volume: &Volume) -> Result<(), String> {
        let history = &volume.history;
        let cloned = self.cloned_layers(id);
        if volume.is_hidden() && (history.snapshots.is_empty() || !volume.hosts.is_empty()) {
            return Err("is hidden, but has hosts or no snapshot (C35)".to_owned());
        }
        for (layer, snapshot) in history.snapshots.iter() {
            if *layer >= history.head {
                return Err(format!("has a snapshot in layer {layer}, which is not below the head (C31)"));
            }
            let is_cut = history.cut.as_ref().is_some_and(|cut| cut.layer == *layer);
            if is_cut != (snapshot.state == SnapshotState::Pending) {
                return Err(format!("has a cut that does not match the snapshot in layer {layer} (C32)"));
            }
            let is_read = cloned.contains_key(layer) || history.keeps_unlisted(*layer);
            if snapshot.state == SnapshotState::Hidden && !is_read {
                return Err(format!("keeps the deleted snapshot in layer {layer} without a clone (C35)"));
            }
        }
        if history.next_placement.is_some() && history.flatten.is_none() {
            return Err("has settings that wait for a flatten, but is not being flattened (C34)".to_owned());
        }
        let group = |member| Some(&self.volumes.get(member)?.history.cut.as_ref()?.group);
        match &history.cut {
            Some(cut) if cut.group.iter().any(|member| group(member) != Some(&cut.group)) => {
                Err("has a pending snapshot that is not pending in its whole group (C32)".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn check_ancestors(&self, volume: &Volume) -> Result<(), String> {
        for (index, segment) in volume.segments.iter().enumerate() {
            for Ancestor { volume: id, layer } in &segment.history.ancestors {
                let source =
                    self.volumes.get(id).filter(|source| source.history.snapshots.contains_key(layer));
                let Some(source) = source.and_then(|source| source.segments.get(index)) else {
                    return Err(format!("has lost its ancestor in layer {layer} of volume {id} (C35)"));
                };
                for Replica { pool, in_sync, .. } in segment.replicas.values() {
                    let is_usable = |source: Replica| source.in_sync.is_some() || !source.is_blank;
                    if !source.replica_in(*pool).is_some_and(|(_, item)| in_sync.is_none() || is_usable(item))
                    {
                        return Err(format!("has segment {index} in pool {pool} without volume {id} (C34)"));
                    }
                }
            }
        }
        Ok(())
    }
}
