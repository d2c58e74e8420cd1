//! Queries and updates on the node state. These functions do no I/O; the metadata store persists the result.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{DeviceId, PoolId, ReplicaId, SegmentIndex, VolumeId};
use ashlar_store::{SegmentId, ShardId};
use uuid::Uuid;

use super::schema::{DeferredStep, DeviceState, MoveStep, Presence, ReplicaState, State};
use crate::ids::LaneId;

/// IDs of fully usable devices, by pool.
pub(crate) type UsableDevices = BTreeMap<PoolId, BTreeSet<DeviceId>>;

/// Replicas on a missing device that the control plane has declared lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostReplicas {
    /// Identifies the outage this applies to. If the device returned in between, its replicas may be in sync again.
    pub presence: Presence,
    pub replicas: BTreeSet<ReplicaId>,
}

impl State {
    /// Returns all local replicas.
    pub fn all_replicas(&self) -> impl Iterator<Item = (SegmentId, &ReplicaState)> {
        let segments = self.replicas.iter().flat_map(|(&volume, segments)| {
            (0..)
                .map(SegmentIndex)
                .zip(segments)
                .map(move |(index, replicas)| (SegmentId { volume, index }, replicas))
        });
        segments.flat_map(|(segment, replicas)| replicas.iter().map(move |replica| (segment, replica)))
    }

    /// Returns the replicas that may have shards on a device.
    pub fn replicas_on(&self, device: DeviceId) -> Vec<(SegmentId, ReplicaId)> {
        let on_device = self.all_replicas().filter(|(_, replica)| replica.devices.contains(&device));
        on_device.map(|(segment, replica)| (segment, replica.id)).collect()
    }

    /// Returns the devices that may hold replicas or data of deleted volumes.
    pub(crate) fn devices_with_data(&self) -> BTreeSet<DeviceId> {
        let with_replicas = self.all_replicas().flat_map(|(_, replica)| &replica.devices);
        with_replicas.chain(self.deleted.values().flatten()).copied().collect()
    }

    /// Returns this node's replicas of a segment.
    pub(crate) fn segment_replicas(&self, SegmentId { volume, index }: SegmentId) -> &[ReplicaState] {
        self.replicas
            .get(&volume)
            .and_then(|segments| segments.get(index.position()))
            .map_or(&[], Vec::as_slice)
    }

    pub(crate) fn pool_name(&self, pool: PoolId) -> String {
        self.pools
            .iter()
            .find(|(_, id)| **id == pool)
            .map_or_else(|| pool.to_string(), |(name, _)| name.clone())
    }

    /// Records the attached devices and marks the others missing. Devices that were already missing keep their
    /// timestamp.
    pub(crate) fn set_attached(&mut self, attached: BTreeMap<DeviceId, DeviceState>, now_s: u64) {
        for device in self.devices.values_mut().filter(|device| device.presence == Presence::Present) {
            device.presence = Presence::Missing { since_s: now_s };
        }
        self.devices.extend(attached);
    }

    /// Records the node's current cluster. Volumes of the previous cluster become foreign and are kept in case the node
    /// rejoins it.
    pub fn set_cluster(&mut self, cluster: Uuid) {
        let Some(previous) = self.cluster.replace(cluster) else { return };
        if previous == cluster {
            return;
        }
        let mut foreign = std::mem::take(&mut self.foreign_volumes);
        for id in self.replicas.keys().chain(self.volume_records.keys()) {
            foreign.entry(*id).or_insert(previous);
        }
        self.foreign_volumes = foreign.into_iter().filter(|(_, owner)| *owner != cluster).collect();
    }

    /// Records the local replicas of a volume, given per segment, and returns those that can be opened. Obsolete
    /// replicas stay on record until they are freed.
    ///
    /// A new replica may use every usable device of its pool (PROTOCOL R4). It must start empty, so it is deferred
    /// until any obsolete replica of the same segment in that pool has been freed.
    pub(crate) fn record_replicas(
        &mut self,
        volume: VolumeId,
        assigned: &[Vec<(ReplicaId, PoolId)>],
        usable: &UsableDevices,
    ) -> Vec<Vec<ReplicaState>> {
        // A restored control plane can revive a deleted volume. Freeing its old replicas would also erase new ones.
        if assigned.iter().all(Vec::is_empty) || self.deleted.contains_key(&volume) {
            return Vec::new();
        }
        let stored = self.replicas.entry(volume).or_default();
        stored.resize(stored.len().max(assigned.len()), Vec::new());
        let mut openable = Vec::new();
        for (stored, assigned) in stored.iter_mut().zip(assigned) {
            for &(id, pool) in assigned {
                // A replica recorded while its pool had no usable device is treated as new, unless it is a clone.
                stored.retain(|replica| {
                    replica.id != id || !replica.devices.is_empty() || replica.parent.is_some()
                });
                if stored.iter().all(|replica| replica.pool != pool) {
                    stored.push(ReplicaState {
                        id,
                        pool,
                        devices: usable.get(&pool).cloned().unwrap_or_default(),
                        parent: None,
                    });
                }
            }
            let current = stored.iter().filter(|replica| assigned.contains(&(replica.id, replica.pool)));
            openable.push(Vec::from_iter(current.cloned()));
        }
        openable
    }

    /// Adds the record of a replica. Its pool must have no other replica of the segment.
    pub(crate) fn insert_replica(&mut self, SegmentId { volume, index }: SegmentId, replica: ReplicaState) {
        let segments = self.replicas.entry(volume).or_default();
        segments.resize(segments.len().max(index.position() + 1), Vec::new());
        segments[index.position()].push(replica);
    }

    /// Removes the records of obsolete replicas whose space has been freed.
    pub(crate) fn remove_replicas(&mut self, volume: VolumeId, ids: &BTreeSet<ReplicaId>) {
        let Some(segments) = self.replicas.get_mut(&volume) else { return };
        for replicas in segments.iter_mut() {
            replicas.retain(|stored| !ids.contains(&stored.id));
        }
        if segments.iter().all(Vec::is_empty) {
            self.replicas.remove(&volume);
            // Keep the volume record until the volume is deleted. It may be a restored control plane's only evidence of
            // which replicas are in sync and which are stale (PROTOCOL R10).
            if self.foreign_volumes.remove(&volume).is_some() {
                self.volume_records.remove(&volume);
            }
        }
    }

    /// Removes the remaining records of a deleted volume, once no node has a replica of it (PROTOCOL R10).
    pub fn forget_volume(&mut self, id: VolumeId) {
        self.volume_records.remove(&id);
        self.takeovers.remove(&id);
        self.scrubs.remove(&id);
    }

    /// Replaces the replicas of a deleted volume with a tombstone that lists the devices to free (PROTOCOL R10).
    pub(crate) fn delete_volume(&mut self, id: VolumeId) {
        if self.foreign_volumes.remove(&id).is_some() {
            self.forget_volume(id);
        }
        let Some(segments) = self.replicas.remove(&id) else { return };
        for device in segments.into_iter().flatten().flat_map(|replica| replica.devices) {
            self.deleted.entry(id).or_default().insert(device);
        }
    }

    /// Records that a deleted volume's space has been freed on a device.
    pub(crate) fn mark_freed(&mut self, volume: VolumeId, device: DeviceId) {
        let Some(devices) = self.deleted.get_mut(&volume) else { return };
        if devices.remove(&device) && devices.is_empty() {
            self.deleted.remove(&volume);
        }
    }

    /// Removes a device from the tombstones of all deleted volumes.
    fn mark_all_freed(&mut self, device: DeviceId) {
        let deleted = self.deleted.clone();
        for volume in deleted.keys() {
            self.mark_freed(*volume, device);
        }
    }

    /// Reassigns the `lost` replicas from a missing device to the rest of its pool (PROTOCOL R4). If no replica
    /// remains, marks the device lost; otherwise marks the reassigned data for deletion when the device returns.
    ///
    /// Returns the affected segments, or `None` if `lost` refers to a different outage.
    pub(crate) fn reassign_replicas(
        &mut self,
        device: DeviceId,
        lost: &LostReplicas,
        usable: &UsableDevices,
    ) -> Option<BTreeSet<(VolumeId, SegmentIndex)>> {
        if self.devices.get(&device)?.presence != lost.presence {
            return None;
        }
        let (reassigned, kept): (Vec<_>, Vec<_>) =
            self.replicas_on(device).into_iter().partition(|(_, replica)| lost.replicas.contains(replica));
        for (segment, id) in &reassigned {
            let replicas =
                self.replicas.get_mut(&segment.volume).and_then(|all| all.get_mut(segment.index.position()));
            for replica in replicas.into_iter().flatten().filter(|replica| replica.id == *id) {
                replica.devices.remove(&device);
                replica.devices.extend(usable.get(&replica.pool).into_iter().flatten());
            }
        }
        let segments = reassigned.iter().map(|(segment, _)| (segment.volume, segment.index)).collect();
        if kept.is_empty() {
            self.mark_all_freed(device);
            self.remove_from_pool(device, Presence::Lost);
        } else {
            self.stale_segments.entry(device).or_default().extend(&segments);
        }
        Some(segments)
    }

    /// Removes all records of a pool that now belongs to another node, and returns its devices.
    pub(crate) fn forget_pool(&mut self, pool: PoolId) -> Vec<DeviceId> {
        for (volume, mut segments) in self.replicas.clone() {
            for replicas in &mut segments {
                replicas.retain(|replica| replica.pool != pool);
            }
            if segments.iter().all(Vec::is_empty) {
                self.replicas.remove(&volume);
            } else {
                self.replicas.insert(volume, segments);
            }
        }
        let devices =
            Vec::from_iter(self.devices.extract_if(.., |_, device| device.pool == pool).map(|(id, _)| id));
        for device in &devices {
            self.stale_segments.remove(device);
            self.deferred_steps.remove(device);
            self.mark_all_freed(*device);
        }
        let name = self.pool_name(pool);
        self.pools.remove(&name);
        self.added_pools.remove(&name);
        self.added_devices.retain(|_, other| *other != name);
        devices
    }

    pub(crate) fn replica_mut(&mut self, segment: SegmentId, id: ReplicaId) -> Option<&mut ReplicaState> {
        self.replicas
            .get_mut(&segment.volume)?
            .get_mut(segment.index.position())?
            .iter_mut()
            .find(|replica| replica.id == id)
    }

    /// Replaces a device that has no shards with the `staying` devices of its pool, in all replicas.
    pub(crate) fn release_device(&mut self, device: DeviceId, staying: &BTreeSet<DeviceId>) {
        for (segment, id) in self.replicas_on(device) {
            if let Some(replica) = self.replica_mut(segment, id) {
                replica.devices.remove(&device);
                replica.devices.extend(staying);
            }
        }
    }

    /// Records a step for the copy of a shard in a read-only lane, in place of any earlier one (PROTOCOL S35).
    pub(crate) fn defer_step(&mut self, lane: LaneId, ShardId { segment, index }: ShardId, step: MoveStep) {
        let deferred =
            DeferredStep { lane: lane.index.0, shard: (segment.volume, segment.index, index), step };
        let steps = self.deferred_steps.entry(lane.device).or_default();
        steps.retain(|earlier| (earlier.lane, earlier.shard) != (deferred.lane, deferred.shard));
        steps.push(deferred);
    }

    /// Removes a read-only device from its pool, unless it may hold replicas. It counts as lost, because what has left
    /// it is still on it, and must never be used again (PROTOCOL S35).
    pub(crate) fn discard_device(&mut self, device: DeviceId) -> bool {
        let is_unused = self.replicas_on(device).is_empty();
        if is_unused {
            self.mark_all_freed(device);
            self.remove_from_pool(device, Presence::Lost);
        }
        is_unused
    }

    /// Removes an empty device from its pool. Returns false if it may still hold data.
    pub(crate) fn retire_device(&mut self, device: DeviceId) -> bool {
        let is_empty = !self.devices_with_data().contains(&device);
        if is_empty {
            self.remove_from_pool(device, Presence::Retired);
        }
        is_empty
    }

    /// Marks a device as removed and drops its added path, unless another device now uses that path.
    fn remove_from_pool(&mut self, device: DeviceId, presence: Presence) {
        self.stale_segments.remove(&device);
        self.deferred_steps.remove(&device);
        let Some(device) = self.devices.get_mut(&device) else { return };
        device.presence = presence;
        let path = device.path.clone();
        if self.devices.values().all(|other| other.path != path || other.presence.is_removed()) {
            self.added_devices.remove(&path);
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::NodeId;

    use super::*;

    const POOL: PoolId = PoolId(id(1));
    const VOLUME: VolumeId = VolumeId(id(2));
    const DEVICE: DeviceId = DeviceId(id(11));
    const SPARE: DeviceId = DeviceId(id(12));

    const fn id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    fn replica(number: u128) -> ReplicaId {
        ReplicaId(id(number))
    }

    fn only(device: DeviceId) -> UsableDevices {
        [(POOL, [device].into())].into()
    }

    /// Replicas 21 and 22 of two segments, on a device that has been missing since time 100.
    fn degraded() -> State {
        let mut state = State::new(NodeId(Uuid::nil()));
        let device =
            DeviceState { pool: POOL, path: "/a".into(), is_volatile: false, presence: Presence::Present };
        state.set_attached([(DEVICE, device)].into(), 0);
        state.record_replicas(VOLUME, &[vec![(replica(21), POOL)], vec![(replica(22), POOL)]], &only(DEVICE));
        state.set_attached(BTreeMap::new(), 100);
        state
    }

    fn lost(since_s: u64, replicas: &[u128]) -> LostReplicas {
        LostReplicas {
            presence: Presence::Missing { since_s },
            replicas: replicas.iter().copied().map(replica).collect(),
        }
    }

    #[test]
    fn missing_since_keeps_first_timestamp() {
        let mut state = degraded();
        state.set_attached(BTreeMap::new(), 200);
        assert_eq!(state.devices[&DEVICE].presence, Presence::Missing { since_s: 100 });
    }

    #[test]
    fn device_is_lost_only_when_all_its_replicas_are() {
        let mut state = degraded();
        assert_eq!(
            state.reassign_replicas(DEVICE, &lost(90, &[21, 22]), &only(SPARE)),
            None,
            "earlier outage"
        );
        assert_eq!(state, degraded());
        state.reassign_replicas(DEVICE, &lost(100, &[21]), &only(SPARE));
        assert_eq!(state.stale_segments[&DEVICE], [(VOLUME, SegmentIndex::FIRST)].into());
        assert!(!state.devices[&DEVICE].presence.is_removed());
        state.reassign_replicas(DEVICE, &lost(100, &[22]), &only(SPARE));
        assert_eq!(state.devices[&DEVICE].presence, Presence::Lost);
        assert_eq!(state.devices_with_data(), BTreeSet::from([SPARE]));
        assert!(state.stale_segments.is_empty());
    }

    #[test]
    fn replica_without_devices_gets_next_attached_device() {
        let mut state = degraded();
        let assigned = [21, 22, 23].map(|number| vec![(replica(number), POOL)]);
        assert!(state.record_replicas(VOLUME, &assigned, &UsableDevices::new())[2][0].devices.is_empty());
        let opened = state.record_replicas(VOLUME, &assigned, &only(SPARE));
        assert_eq!(opened[2][0].devices, [SPARE].into());
        assert_eq!(opened[0][0].devices, [DEVICE].into(), "the missing device may hold data");
    }

    #[test]
    fn new_replica_waits_until_its_predecessor_in_the_pool_is_freed() {
        let mut state = degraded();
        let assigned = [vec![(replica(31), POOL)]];
        assert!(state.record_replicas(VOLUME, &assigned, &only(DEVICE))[0].is_empty());
        state.remove_replicas(VOLUME, &[replica(21)].into());
        assert_eq!(state.record_replicas(VOLUME, &assigned, &only(DEVICE))[0].len(), 1);
        assert_eq!(state.all_replicas().count(), 2, "a shorter assignment must not drop later segments");
    }

    #[test]
    fn volume_without_local_replicas_leaves_no_record() {
        let mut state = State::new(NodeId(Uuid::nil()));
        state.record_replicas(VOLUME, &[Vec::new()], &only(DEVICE));
        assert!(state.replicas.is_empty());
    }

    #[test]
    fn tombstone_remains_until_every_device_is_freed_or_lost() {
        let mut state = degraded();
        state.reassign_replicas(DEVICE, &lost(100, &[21]), &only(SPARE));
        state.delete_volume(VOLUME);
        assert!(!state.retire_device(SPARE));
        state.mark_freed(VOLUME, SPARE);
        assert_eq!(state.deleted[&VOLUME], [DEVICE].into());
        state.reassign_replicas(DEVICE, &lost(100, &[]), &UsableDevices::new());
        assert!(state.deleted.is_empty());
    }

    #[test]
    fn revived_volume_gets_no_replica_until_its_old_data_is_freed() {
        let old = replica(12);
        let new = replica(13);
        let mut state = State::new(NodeId(Uuid::nil()));
        let usable = [(POOL, [DEVICE].into())].into();
        state.record_replicas(VOLUME, &[vec![(old, POOL)]], &usable);
        state.delete_volume(VOLUME);
        assert!(state.record_replicas(VOLUME, &[vec![(new, POOL)]], &usable).is_empty());
        state.mark_freed(VOLUME, DEVICE);
        assert_eq!(state.record_replicas(VOLUME, &[vec![(new, POOL)]], &usable)[0][0].id, new);
    }
}
