//! Assigns shards to lanes.
//!
//! Existing shards keep their lanes. A new shard gets the same lane number in every pool, on the device with the most
//! capacity per shard. Placement is computed when a volume is opened but persisted only by the shard's first write, so
//! an unwritten shard can move on the next open.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_replication::ReplicaId;
use ashlar_store::{SegmentId, ShardId};
use uuid::Uuid;

use crate::data_core::{CoreId, LaneId};
use crate::state::{ReplicaState, UsableDevices};

/// The properties of a device that placement uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeviceCapacity {
    pub(crate) pool: Uuid,
    pub(crate) lanes: u32,
    /// Device size in blocks. Shards are distributed in proportion to it.
    pub(crate) blocks: u64,
    /// Number of shards placed on the device.
    pub(crate) shards: u64,
    /// False if a lane failed to open, which leaves the contents unknown.
    pub(crate) is_usable: bool,
}

/// In-memory map of the shards on this node's devices.
#[derive(Debug, Clone, Default)]
pub(crate) struct PlacementMap {
    /// Number of data cores. Lane numbers that are equal modulo this share a core.
    pub(crate) cores: u32,
    pub(crate) devices: BTreeMap<Uuid, DeviceCapacity>,
    /// The lanes that store each shard, at most one per pool.
    pub(crate) lanes: BTreeMap<ShardId, BTreeSet<LaneId>>,
}

impl PlacementMap {
    /// Returns the core that owns this lane number on every device.
    pub(crate) fn owner_core(&self, lane: u32) -> CoreId {
        (lane % self.cores.max(1)) as CoreId
    }

    /// Adds a device. A returning device keeps its earlier placements.
    pub(crate) fn add_device(&mut self, id: Uuid, device: DeviceCapacity) {
        let shards = self.lanes.values().flatten().filter(|(device, _)| *device == id).count() as u64;
        self.devices.insert(id, DeviceCapacity { shards, ..device });
    }

    /// Returns the fully usable devices by pool.
    pub(crate) fn usable_devices(&self) -> UsableDevices {
        let mut usable = UsableDevices::new();
        for (id, device) in self.devices.iter().filter(|(_, device)| device.is_usable) {
            usable.entry(device.pool).or_default().insert(*id);
        }
        usable
    }

    /// Returns the lane of each available replica of `shard`, placing replicas that have none. All returned lanes are
    /// on the same core.
    pub(crate) fn place(&mut self, shard: ShardId, replicas: &[ReplicaState]) -> Vec<(ReplicaId, LaneId)> {
        let mut placed = Vec::new();
        let mut new = Vec::new();
        for replica in replicas {
            match self.lane_in(shard, replica.pool) {
                Some(lane) => placed.push((ReplicaId(replica.id), lane)),
                // A missing device might already hold the shard, so place it only if all are usable (PROTOCOL R4).
                None if replica.devices.iter().all(|device| self.is_usable(device)) => new.push(replica),
                None => {}
            }
        }
        let recorded = self.lanes.get(&shard).and_then(BTreeSet::first).map(|(_, number)| *number);
        let number = placed.first().map(|(_, (_, number))| *number).or(recorded);
        let number = number.unwrap_or_else(|| self.lane_number(shard, replicas));
        for replica in new {
            if let Some(lane) = self.least_loaded_lane(replica.pool, number, &replica.devices) {
                self.record(shard, lane);
                placed.push((ReplicaId(replica.id), lane));
            }
        }
        let cores = self.cores.max(1);
        placed.retain(|(_, (_, lane))| lane % cores == number % cores);
        placed
    }

    /// Records that a lane stores a shard.
    pub(crate) fn record(&mut self, shard: ShardId, lane: LaneId) {
        if self.lanes.entry(shard).or_default().insert(lane)
            && let Some(device) = self.devices.get_mut(&lane.0)
        {
            device.shards += 1;
        }
    }

    /// Removes a device and all placements on it.
    pub(crate) fn remove_device(&mut self, device: Uuid) {
        self.devices.remove(&device);
        for lanes in self.lanes.values_mut() {
            lanes.retain(|(lane_device, _)| *lane_device != device);
        }
    }

    /// Removes a segment's placements on one device.
    pub(crate) fn remove_segment_from_device(&mut self, device: Uuid, segment: SegmentId) {
        let Self { devices, lanes, .. } = self;
        for lanes in lanes.iter_mut().filter(|(shard, _)| shard.segment == segment).map(|(_, lanes)| lanes) {
            let before = lanes.len();
            lanes.retain(|(lane_device, _)| *lane_device != device);
            if let Some(capacity) = devices.get_mut(&device).filter(|_| lanes.len() < before) {
                capacity.shards = capacity.shards.saturating_sub(1);
            }
        }
    }

    /// Removes a segment's placements in one pool.
    pub(crate) fn remove_replica(&mut self, segment: SegmentId, pool: Uuid) {
        let Self { devices, lanes, .. } = self;
        for lanes in lanes.iter_mut().filter(|(shard, _)| shard.segment == segment).map(|(_, lanes)| lanes) {
            lanes.retain(|(id, _)| {
                let device = devices.get_mut(id).filter(|device| device.pool == pool);
                let is_removed = device.is_some();
                if let Some(device) = device {
                    device.shards = device.shards.saturating_sub(1);
                }
                !is_removed
            });
        }
    }

    /// Removes all placements of a volume.
    pub(crate) fn remove_volume(&mut self, volume: Uuid) {
        let removed = self.lanes.extract_if(.., |shard, _| shard.segment.volume == volume);
        for device in removed.flat_map(|(_, lanes)| lanes).map(|(device, _)| device).collect::<Vec<_>>() {
            if let Some(device) = self.devices.get_mut(&device) {
                device.shards = device.shards.saturating_sub(1);
            }
        }
    }

    pub(crate) fn is_usable(&self, device: &Uuid) -> bool {
        self.devices.get(device).is_some_and(|device| device.is_usable)
    }

    pub(crate) fn lane_in(&self, shard: ShardId, pool: Uuid) -> Option<LaneId> {
        let in_pool = |lane: &&LaneId| self.devices.get(&lane.0).is_some_and(|device| device.pool == pool);
        self.lanes.get(&shard)?.iter().find(in_pool).copied()
    }

    /// Picks, round-robin by shard index, a lane number that exists on every device in the segment's pools.
    fn lane_number(&self, shard: ShardId, replicas: &[ReplicaState]) -> u32 {
        let pools: BTreeSet<Uuid> = replicas.iter().map(|replica| replica.pool).collect();
        let lanes =
            self.devices.values().filter(|device| pools.contains(&device.pool)).map(|device| device.lanes);
        shard.index % lanes.min().unwrap_or(1).max(1)
    }

    /// Selects lane `number`, or another lane of the same core, on the allowed device with the most capacity per shard.
    fn least_loaded_lane(&self, pool: Uuid, number: u32, allowed: &BTreeSet<Uuid>) -> Option<LaneId> {
        // On a device with fewer lanes, fall back to a lane on the same core.
        let lane = |device: &DeviceCapacity| match number {
            number if number < device.lanes => Some(number),
            number => Some(number % self.cores.max(1)).filter(|number| *number < device.lanes),
        };
        let fits = |(id, device): &(&Uuid, &DeviceCapacity)| {
            device.pool == pool && device.is_usable && allowed.contains(id) && lane(device).is_some()
        };
        // Blocks per shard, including the new shard.
        let capacity = |(_, device): &(&Uuid, &DeviceCapacity)| device.blocks / (device.shards + 1);
        let (id, device) = self.devices.iter().filter(fits).max_by_key(capacity)?;
        Some((*id, lane(device)?))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_store::SegmentId;

    use super::*;

    fn id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    fn shard(index: u32) -> ShardId {
        ShardId { segment: SegmentId { volume: id(9), index: 0 }, index }
    }

    /// Pool 1 has devices 11 and 12, the second three times as large; pool 2 has device 21.
    fn map() -> PlacementMap {
        let device = |pool, lanes, blocks| DeviceCapacity {
            pool: id(pool),
            lanes,
            blocks,
            shards: 0,
            is_usable: true,
        };
        let devices =
            [(id(11), device(1, 4, 1000)), (id(12), device(1, 4, 3000)), (id(21), device(2, 2, 4000))];
        PlacementMap { cores: 2, devices: devices.into(), lanes: BTreeMap::new() }
    }

    fn segment() -> Vec<ReplicaState> {
        let replica = |number, pool, devices: &[u128]| ReplicaState {
            id: id(number),
            pool: id(pool),
            devices: devices.iter().map(|device| id(*device)).collect(),
        };
        vec![replica(101, 1, &[11, 12]), replica(102, 2, &[21])]
    }

    #[test]
    fn replicas_share_lane_number_and_spread_by_capacity() {
        let mut map = map();
        let mut numbers = BTreeSet::new();
        for index in 0..32 {
            let placed = map.place(shard(index), &segment());
            assert_eq!(placed.len(), 2);
            assert_eq!(placed[0].1.1, placed[1].1.1);
            numbers.insert(placed[0].1.1);
        }
        assert_eq!(numbers, BTreeSet::from([0, 1]), "limited by the device with the fewest lanes");
        assert_eq!((map.devices[&id(11)].shards, map.devices[&id(12)].shards), (8, 24));
    }

    #[test]
    fn existing_placement_is_kept() {
        let mut map = map();
        map.record(shard(0), (id(11), 3));
        let placed = map.place(shard(0), &segment());
        assert_eq!(placed[0], (ReplicaId(id(101)), (id(11), 3)));
        assert_eq!(
            placed[1],
            (ReplicaId(id(102)), (id(21), 1)),
            "device 21 has no lane 3, so another lane of the same core is used"
        );
        assert_eq!(map.place(shard(1), &segment()), map.place(shard(1), &segment()));
    }

    #[test]
    fn replica_with_missing_device_gets_no_new_shards() {
        let mut map = map();
        map.record(shard(0), (id(12), 0));
        map.devices.remove(&id(11));
        let replicas =
            |placed: Vec<(ReplicaId, LaneId)>| placed.into_iter().map(|(id, _)| id).collect::<Vec<_>>();
        assert_eq!(replicas(map.place(shard(0), &segment())), [ReplicaId(id(101)), ReplicaId(id(102))]);
        assert_eq!(replicas(map.place(shard(1), &segment())), [ReplicaId(id(102))]);
    }
}
