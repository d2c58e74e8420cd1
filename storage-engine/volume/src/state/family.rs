//! The links from the local replicas of clones to those of their parents (SNAPSHOTS F2).
//!
//! They are part of the node state because shard moves and their recovery cannot wait for the control plane, and also
//! apply to volumes that it does not know.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{PoolId, ReplicaId, SegmentIndex, VolumeId};
use ashlar_store::{SegmentId, ShardId};

use super::schema::{ReplicaState, State};
use super::updates::UsableDevices;

/// Returns the shard of `volume` that covers the same addresses as `shard`.
pub(crate) fn shard_in(volume: VolumeId, shard: ShardId) -> ShardId {
    ShardId { segment: SegmentId { volume, ..shard.segment }, ..shard }
}

impl State {
    /// Returns the replica of a segment in a pool.
    pub(crate) fn replica_in(&self, segment: SegmentId, pool: PoolId) -> Option<&ReplicaState> {
        self.segment_replicas(segment).iter().find(|replica| replica.pool == pool)
    }

    /// Returns the volumes from which a segment's replica in `pool` inherits, nearest first.
    pub(crate) fn ancestors(&self, segment: SegmentId, pool: PoolId) -> impl Iterator<Item = VolumeId> {
        let parent = move |&volume: &VolumeId| self.replica_in(SegmentId { volume, ..segment }, pool)?.parent;
        // The bound matters only if a corrupt state has a cycle.
        std::iter::successors(parent(&segment.volume), parent).take(self.replicas.len())
    }

    /// Returns the oldest ancestor of a segment's replica in `pool`, or the segment itself if it has none.
    pub fn family_root(&self, segment: SegmentId, pool: PoolId) -> SegmentId {
        self.ancestors(segment, pool).last().map_or(segment, |volume| SegmentId { volume, ..segment })
    }

    /// Returns `root` and the shards that inherit from it in `pool`, with and ordered by their distance from it.
    pub(crate) fn family(&self, root: ShardId, pool: PoolId) -> Vec<(usize, ShardId)> {
        let descendants = self.replicas.keys().map(|volume| shard_in(*volume, root)).filter_map(|shard| {
            let position = self.ancestors(shard.segment, pool).position(|id| id == root.segment.volume)?;
            Some((position + 1, shard))
        });
        let mut family = Vec::from_iter(descendants.chain([(0, root)]));
        family.sort_unstable();
        family
    }

    /// Records the parents of a volume's replicas. Must precede [`State::record_replicas`], whose `assigned` it takes.
    ///
    /// A clone may use the `attached` devices of its parent, even draining ones. Only a new replica gets a link, so an
    /// outdated assignment cannot restore one that a flatten has ended.
    pub(crate) fn record_links(
        &mut self,
        volume: VolumeId,
        assigned: &[Vec<(ReplicaId, PoolId)>],
        parents: &BTreeMap<SegmentIndex, VolumeId>,
        attached: &UsableDevices,
    ) {
        for (index, replicas) in (0..).map(SegmentIndex).zip(assigned) {
            let segment = SegmentId { volume, index };
            match parents.get(&index) {
                Some(parent) => {
                    for &(id, pool) in replicas {
                        self.link(segment, id, pool, *parent, attached);
                    }
                }
                None => self.unlink(segment),
            }
        }
    }

    fn link(
        &mut self,
        segment: SegmentId,
        id: ReplicaId,
        pool: PoolId,
        parent: VolumeId,
        attached: &UsableDevices,
    ) {
        let mut devices = attached.get(&pool).cloned().unwrap_or_default();
        if let Some(parent) = self.replica_in(SegmentId { volume: parent, ..segment }, pool) {
            devices.retain(|device| parent.devices.contains(device));
        }
        if self.replica_in(segment, pool).is_none() && !self.deleted.contains_key(&segment.volume) {
            self.insert_replica(
                segment,
                ReplicaState { id, pool, devices: BTreeSet::new(), parent: Some(parent) },
            );
        }
        if let Some(replica) = self.replica_mut(segment, id)
            && replica.parent.is_some()
        {
            replica.devices.extend(devices);
        }
    }

    /// Ends the links of a segment that has been flattened.
    pub(crate) fn unlink(&mut self, segment: SegmentId) {
        let linked = self.segment_replicas(segment).iter().filter(|replica| replica.parent.is_some());
        for id in Vec::from_iter(linked.map(|replica| replica.id)) {
            if let Some(replica) = self.replica_mut(segment, id) {
                replica.parent = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::DeviceId;
    use ashlar_io::NodeId;
    use ashlar_store::ShardIndex;
    use uuid::Uuid;

    use super::*;

    const POOL: PoolId = PoolId(Uuid::max());

    fn shard(volume: u128) -> ShardId {
        ShardId {
            segment: SegmentId { volume: VolumeId(Uuid::from_u128(volume)), index: SegmentIndex::FIRST },
            index: ShardIndex(0),
        }
    }

    /// Records a volume while `devices` are attached. Returns the devices of its replica.
    fn open(state: &mut State, volume: u128, parent: Option<u128>, devices: &[u128]) -> Vec<u128> {
        let volume = VolumeId(Uuid::from_u128(volume));
        let devices = devices.iter().copied().map(Uuid::from_u128).map(DeviceId);
        let assigned = [vec![(ReplicaId(volume.0), POOL)]];
        let attached = [(POOL, devices.collect())].into();
        let parents = BTreeMap::from_iter(
            parent.map(|parent| (SegmentIndex::FIRST, VolumeId(Uuid::from_u128(parent)))),
        );
        state.record_links(volume, &assigned, &parents, &attached);
        state.record_replicas(volume, &assigned, &attached)[0][0]
            .devices
            .iter()
            .map(|id| id.0.as_u128())
            .collect()
    }

    #[test]
    fn family_lists_ancestors_first_and_loses_a_flattened_clone_for_good() {
        let mut state = State::new(NodeId(Uuid::nil()));
        for (volume, parent) in [(3, None), (2, Some(3)), (1, Some(2)), (4, None)] {
            open(&mut state, volume, parent, &[10]);
        }
        assert_eq!(state.family(shard(3), POOL), [(0, shard(3)), (1, shard(2)), (2, shard(1))]);
        assert_eq!(state.family_root(shard(1).segment, POOL), shard(3).segment);
        for parent in [None, Some(2)] {
            open(&mut state, 1, parent, &[10]);
            assert_eq!(state.family(shard(3), POOL), [(0, shard(3)), (1, shard(2))]);
        }
    }

    #[test]
    fn clone_gets_the_devices_of_its_parent_as_they_are_attached() {
        let mut state = State::new(NodeId(Uuid::nil()));
        open(&mut state, 1, None, &[10, 11]);
        assert!(open(&mut state, 2, Some(1), &[12]).is_empty());
        assert_eq!(open(&mut state, 2, Some(1), &[10, 12]), [10]);
        assert_eq!(open(&mut state, 2, Some(1), &[11, 12]), [10, 11]);
    }
}
