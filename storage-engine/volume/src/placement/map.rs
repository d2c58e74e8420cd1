//! Assigns shards to lanes (PROTOCOL M2).
//!
//! Existing shards keep their lanes. Each pool places a new shard independently: first the device, then the lane.
//! Placement is computed when a volume is opened but persisted only by the shard's first write, so an unwritten shard
//! can move after a restart. A clone's shard has no choice: it is in the lane of its ancestors (SNAPSHOTS F2).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{RangeBounds, RangeInclusive};

use ashlar_io::{CoreId, DeviceId, PoolId, ReplicaId, SegmentIndex, VolumeId};
use ashlar_replication::Layout;
use ashlar_store::lane::ShardStage;
use ashlar_store::{EXTENT_BLOCKS, SegmentId, ShardId, ShardIndex};

use super::spread;
use crate::error::EngineError;
use crate::ids::{LaneAddress, LaneId, LaneIndex};
use crate::space::{self, DeviceSpace, LaneSpace};
use crate::state::{ReplicaState, UsableDevices, shard_in};

/// The properties of a device that placement uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeviceCapacity {
    pub(crate) pool: PoolId,
    /// The core that runs each lane.
    pub(crate) lane_cores: Vec<CoreId>,
    pub(crate) space: DeviceSpace,
    /// Maximum number of shards per lane.
    pub(crate) shards_max: u64,
    pub(crate) is_read_only: bool,
}

/// The clones that inherit from a replica, directly or not.
#[derive(Debug, Clone, Default)]
pub struct Clones {
    /// The volumes that have such a replica in the same pool.
    pub volumes: Vec<VolumeId>,
    /// One of them whose replica is in sync, if any is.
    pub in_sync: Option<VolumeId>,
}

/// A replica to place, and the volumes with which it must share its lanes.
#[derive(Debug, Clone)]
pub(crate) struct LinkedReplica {
    pub(crate) record: ReplicaState,
    pub(crate) ancestors: Vec<VolumeId>,
    pub(crate) clones: Clones,
}

/// Number of shards in each lane.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShardCounts(BTreeMap<LaneId, u64>);

impl ShardCounts {
    fn add(&mut self, lane: LaneId) {
        *self.0.entry(lane).or_default() += 1;
    }

    fn remove(&mut self, lane: LaneId) {
        let count = self.0.get_mut(&lane).expect("a lane with a shard has a count");
        *count -= 1;
        if *count == 0 {
            self.0.remove(&lane);
        }
    }

    fn in_lane(&self, lane: LaneId) -> u64 {
        self.0.get(&lane).copied().unwrap_or(0)
    }

    fn on_device(&self, device: DeviceId) -> u64 {
        self.0.range(LaneId::all_on(device)).map(|(_, count)| count).sum()
    }
}

fn shards_of(volume: VolumeId) -> RangeInclusive<ShardId> {
    let shard = |index| ShardId {
        segment: SegmentId { volume, index: SegmentIndex(index) },
        index: ShardIndex(index),
    };
    shard(0)..=shard(u32::MAX)
}

/// A copy of a shard that is not live (PROTOCOL V4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Remnant {
    pub(crate) shard: ShardId,
    pub(crate) pool: PoolId,
    pub(crate) lane: LaneId,
    pub(crate) stage: ShardStage,
}

/// In-memory map of the shards on this node's devices.
#[derive(Debug, Default)]
pub(crate) struct PlacementMap {
    /// The attached devices. The placements on a detached device are kept for its return.
    devices: BTreeMap<DeviceId, DeviceCapacity>,
    /// The lanes that store each shard, at most one per pool.
    lanes: BTreeMap<ShardId, BTreeSet<LaneId>>,
    counts: ShardCounts,
    /// The part of `counts` that each volume has.
    counts_by_volume: BTreeMap<VolumeId, ShardCounts>,
    /// The copies that are not live (PROTOCOL V4).
    remnants: BTreeMap<(ShardId, LaneId), ShardStage>,
    /// The lanes that may have lost whole shards of a segment (PROTOCOL S22).
    incomplete: BTreeSet<(SegmentId, LaneId)>,
    /// The segments that a device had as damaged when it was attached, although its pool had no replica of them.
    revived: BTreeSet<(SegmentId, DeviceId)>,
    /// Determines the quotas. A shard of an unknown volume has none.
    layouts: BTreeMap<VolumeId, Layout>,
    /// Overrides the quotas of shards with snapshots or ancestors.
    layered_quotas: BTreeMap<ShardId, u64>,
    /// Devices that get new shards only as a last resort.
    excluded: BTreeSet<DeviceId>,
    /// Incremented whenever lanes have been opened or closed, which restarts their counters.
    lanes_generation: u64,
}

impl PlacementMap {
    /// Returns the devices that can take shards. One that has failed may be left out before hotplug detaches it.
    pub(crate) fn devices(&self) -> &BTreeMap<DeviceId, DeviceCapacity> {
        &self.devices
    }

    /// Returns the core that runs a lane, if its device is attached.
    fn core_of(&self, lane: LaneId) -> Option<CoreId> {
        self.devices.get(&lane.device)?.lane_cores.get(lane.index.as_usize()).copied()
    }

    /// Returns where a lane runs, if its device is attached.
    pub(crate) fn address_of(&self, lane: LaneId) -> Option<LaneAddress> {
        Some(LaneAddress { core: self.core_of(lane)?, lane })
    }

    pub(super) fn lanes_generation(&self) -> u64 {
        self.lanes_generation
    }

    /// Invalidates what was derived from the sizes of the shards. Must be called after lanes were opened or closed.
    pub(crate) fn record_lanes_changed(&mut self) {
        self.lanes_generation += 1;
    }

    /// Sets the devices that get new shards only as a last resort.
    pub(crate) fn set_excluded(&mut self, devices: BTreeSet<DeviceId>) {
        self.excluded = devices;
    }

    /// Records that a lane may have lost whole shards of a segment (PROTOCOL S22).
    pub(crate) fn record_incomplete(&mut self, segment: SegmentId, lane: LaneId) {
        self.incomplete.insert((segment, lane));
    }

    /// Records that lost metadata or a rollback may have undone the deletion of a segment from a device (PROTOCOL S25).
    pub(crate) fn record_revived(&mut self, segment: SegmentId, device: DeviceId) {
        self.revived.insert((segment, device));
    }

    /// Returns what [`Self::record_revived`] has recorded for the attached devices, with their pools.
    pub(crate) fn revived(&self) -> impl Iterator<Item = (SegmentId, DeviceId, PoolId)> {
        self.revived.iter().filter_map(|&(segment, id)| Some((segment, id, self.devices.get(&id)?.pool)))
    }

    /// Returns whether any device, attached or not, is known to have a shard of a segment.
    pub(crate) fn has_segment(&self, segment: SegmentId) -> bool {
        let shards =
            ShardId { segment, index: ShardIndex::FIRST }..=ShardId { segment, index: ShardIndex::MAX };
        self.lanes.range(shards).next().is_some()
            || self.remnants.keys().any(|(shard, _)| shard.segment == segment)
            || self.incomplete_lanes(segment).next().is_some()
    }

    fn incomplete_lanes(&self, segment: SegmentId) -> impl Iterator<Item = LaneId> {
        let lanes = (segment, LaneId::MIN)..=(segment, LaneId::MAX);
        self.incomplete.range(lanes).map(|(_, lane)| *lane)
    }

    /// Returns the segments that have a shard on a device.
    pub(crate) fn segments_on(&self, device: DeviceId) -> BTreeSet<SegmentId> {
        let stored = self.lanes.iter().filter(|(_, lanes)| lanes.iter().any(|lane| lane.device == device));
        stored.map(|(shard, _)| shard.segment).collect()
    }

    /// Returns whether another attached lane of the pool has a live copy of a shard that is live in `lane`.
    pub(crate) fn is_duplicate(&self, shard: ShardId, lane: LaneId) -> bool {
        let pool = |lane: &LaneId| self.devices.get(&lane.device).map(|device| device.pool);
        self.lanes.get(&shard).is_some_and(|lanes| {
            lanes.contains(&lane) && lanes.iter().any(|other| *other != lane && pool(other) == pool(&lane))
        })
    }

    /// Adds a device. The caller then records the shards that were found on it.
    pub(crate) fn attach(&mut self, id: DeviceId, mut device: DeviceCapacity) {
        debug_assert!(!self.is_usable(&id), "device {id} is attached twice");
        debug_assert_eq!(device.lane_cores.len(), device.space.lanes.len(), "each lane has a core");
        self.remnants.retain(|(_, lane), _| lane.device != id);
        for (shard, lanes) in &self.lanes {
            for lane in lanes.iter().filter(|lane| lane.device == id) {
                device.space.lanes[lane.index.as_usize()].quota += self.quota(*shard);
            }
        }
        self.devices.insert(id, device);
        self.debug_assert_totals();
    }

    /// Records that a device has grown, unless it has been detached.
    pub(crate) fn set_slabs(&mut self, id: DeviceId, slabs: u64) {
        if let Some(device) = self.devices.get_mut(&id) {
            device.space.slabs = slabs;
        }
    }

    /// Checks the shard count and the quota of each lane, which are updated incrementally, against the placements.
    fn debug_assert_totals(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let mut counts = ShardCounts::default();
        let mut quotas = BTreeMap::<LaneId, u64>::new();
        for (shard, lane) in self.placements(..) {
            counts.add(lane);
            *quotas.entry(lane).or_default() += self.quota(shard);
        }
        assert_eq!(self.counts.0, counts.0, "each lane's count is the number of its shards");
        for (&id, device) in &self.devices {
            for (index, space) in LaneIndex::all().zip(&device.space.lanes) {
                let lane = LaneId { device: id, index };
                let expected = quotas.get(&lane).copied().unwrap_or(0);
                assert_eq!(space.quota, expected, "the quota of {lane:?} is the sum over its shards");
            }
        }
    }

    /// Stops using a device, but keeps its placements for its return.
    pub(crate) fn detach(&mut self, device: DeviceId) {
        self.devices.remove(&device);
    }

    pub(super) fn lane_space(&mut self, lane: LaneId) -> Option<&mut LaneSpace> {
        self.devices.get_mut(&lane.device)?.space.lanes.get_mut(lane.index.as_usize())
    }

    /// Returns the number of extents that a shard can grow to.
    pub(crate) fn quota(&self, shard: ShardId) -> u64 {
        let plain =
            || self.layouts.get(&shard.segment.volume).map_or(0, |layout| space::quota(layout, shard));
        self.layered_quotas.get(&shard).copied().unwrap_or_else(plain)
    }

    fn placements(&self, shards: impl RangeBounds<ShardId>) -> Vec<(ShardId, LaneId)> {
        self.lanes.range(shards).flat_map(|(shard, lanes)| lanes.iter().map(|lane| (*shard, *lane))).collect()
    }

    /// Updates the quotas of a volume's shards. Volumes never shrink, so a smaller layout is outdated.
    pub(crate) fn set_layout(&mut self, volume: VolumeId, layout: Layout) {
        if self.layouts.get(&volume).is_some_and(|known| known.bytes() >= layout.bytes()) {
            return;
        }
        let placements = self.placements(shards_of(volume));
        let old_quotas = Vec::from_iter(placements.iter().map(|(shard, _)| self.quota(*shard)));
        self.layouts.insert(volume, layout);
        for ((shard, lane), old_quota) in placements.into_iter().zip(old_quotas) {
            let quota = self.quota(shard);
            if let Some(space) = self.lane_space(lane) {
                space.quota = space.quota - old_quota + quota;
            }
        }
    }

    /// Replaces the quotas of all shards with snapshots or ancestors.
    pub(crate) fn set_layered_quotas(&mut self, quotas: BTreeMap<ShardId, u64>) {
        let old = &self.layered_quotas;
        let changed = old.keys().chain(quotas.keys()).filter(|shard| old.get(shard) != quotas.get(shard));
        let placements = BTreeSet::from_iter(changed.flat_map(|shard| self.placements(*shard..=*shard)));
        for &(shard, lane) in &placements {
            self.forget(shard, lane);
        }
        self.layered_quotas = quotas;
        for (shard, lane) in placements {
            self.record(shard, lane);
        }
        self.debug_assert_totals();
    }

    /// Updates the layouts of some volumes, and drops those of the others that have no shards.
    pub(crate) fn set_layouts(&mut self, layouts: &BTreeMap<VolumeId, Layout>) {
        if self.layouts != *layouts {
            for (volume, layout) in layouts {
                self.set_layout(*volume, *layout);
            }
            self.layouts.retain(|id, _| {
                layouts.contains_key(id) || self.lanes.range(shards_of(*id)).next().is_some()
            });
        }
    }

    /// Returns the remnants on attached devices.
    pub(crate) fn remnants(&self) -> Vec<Remnant> {
        self.remnants
            .iter()
            .filter_map(|(&(shard, lane), &stage)| {
                Some(Remnant { shard, pool: self.devices.get(&lane.device)?.pool, lane, stage })
            })
            .collect()
    }

    /// Returns whether a pool's attached devices have a copy of a shard that is not live.
    pub(crate) fn has_remnants(&self, shard: ShardId, pool: PoolId) -> bool {
        let in_pool = |device| self.devices.get(device).is_some_and(|device| device.pool == pool);
        self.remnants.keys().any(|(id, lane)| *id == shard && in_pool(&lane.device))
    }

    pub(crate) fn forget_remnant(&mut self, shard: ShardId, lane: LaneId) {
        self.remnants.remove(&(shard, lane));
    }

    /// Records that a lane has no copy of a shard, in any stage.
    pub(crate) fn forget_copy(&mut self, shard: ShardId, lane: LaneId) {
        self.forget(shard, lane);
        self.forget_remnant(shard, lane);
    }

    /// Returns whether a device has any shard or remnant.
    pub(crate) fn has_shards_on(&self, device: DeviceId) -> bool {
        self.counts.on_device(device) > 0 || self.remnants.keys().any(|(_, lane)| lane.device == device)
    }

    /// Counts the shards of one volume.
    pub(crate) fn volume_counts(&self, volume: VolumeId) -> ShardCounts {
        self.counts_by_volume.get(&volume).cloned().unwrap_or_default()
    }

    /// Returns the lanes of a replica's `shards` shards in order, if all are on attached devices.
    pub(crate) fn complete_replica(
        &self,
        segment: SegmentId,
        pool: PoolId,
        shards: u32,
    ) -> Option<Vec<LaneId>> {
        let range =
            ShardId { segment, index: ShardIndex::FIRST }..ShardId { segment, index: ShardIndex(shards) };
        let is_in_pool =
            |lane: &&LaneId| self.devices.get(&lane.device).is_some_and(|device| device.pool == pool);
        let found = self.lanes.range(range).filter_map(|(_, lanes)| lanes.iter().find(is_in_pool));
        let lanes = Vec::from_iter(found.copied());
        (lanes.len() == shards as usize).then_some(lanes)
    }

    /// Returns the usable devices by pool.
    pub(crate) fn usable_devices(&self) -> UsableDevices {
        let mut usable = UsableDevices::new();
        for (id, device) in &self.devices {
            usable.entry(device.pool).or_default().insert(*id);
        }
        usable
    }

    /// Returns the lane of each available replica of `shard`, placing replicas that have none. `volume` must
    /// come from [`Self::volume_counts`] and is kept up to date.
    pub(crate) fn place(
        &mut self,
        shard: ShardId,
        replicas: &[LinkedReplica],
        volume: &mut ShardCounts,
    ) -> Result<Vec<(ReplicaId, LaneId)>, EngineError> {
        let mut placed = Vec::new();
        let mut new = Vec::new();
        for replica @ LinkedReplica { record, ancestors, clones } in replicas {
            match self.lane_in(shard, record.pool) {
                Some(lane) if self.has_ancestors(shard, ancestors, lane) => placed.push((record.id, lane)),
                Some(_) => {}
                None if self.has_remnants(shard, record.pool) => {}
                // The clone would inherit zeroes from an empty shard, unless that is damaged (SNAPSHOTS F3).
                None if clones.in_sync.is_some() && !self.is_created_as_damaged(shard, replica) => {}
                // A missing device might already hold the shard, so place it only if all are usable (PROTOCOL R4).
                None if record.devices.iter().all(|device| self.is_usable(device)) => new.push(replica),
                None => {}
            }
        }
        if new.is_empty() {
            return Ok(placed);
        }
        let lanes_max = self.lanes_per_device(replicas);
        for replica @ LinkedReplica { record, ancestors, .. } in new {
            let cores: Vec<_> = placed.iter().filter_map(|(_, lane)| self.core_of(*lane)).collect();
            let lane = self.required_lane(shard, replica)?;
            let quota = self.quota(shard);
            let lane = lane.or_else(|| {
                let device = self.select_device(quota, record)?;
                self.select_lane(device, quota, volume, lanes_max, &cores)
            });
            if let Some(lane) = lane
                && self.has_ancestors(shard, ancestors, lane)
            {
                self.record(shard, lane);
                volume.add(lane);
                placed.push((record.id, lane));
            }
        }
        Ok(placed)
    }

    /// Returns the number of lanes that a volume should use on each device of `replicas`, which is at least 1.
    fn lanes_per_device(&self, replicas: &[LinkedReplica]) -> usize {
        let devices = replicas
            .iter()
            .map(|replica| replica.record.devices.iter().filter_map(|id| self.devices.get(id)).collect());
        spread::lanes_per_device(&Vec::from_iter(devices))
    }

    /// Returns whether `lane` has the live shards of `ancestors` from which `shard` inherits.
    pub(crate) fn has_ancestors(&self, shard: ShardId, ancestors: &[VolumeId], lane: LaneId) -> bool {
        ancestors
            .iter()
            .all(|id| self.lanes.get(&shard_in(*id, shard)).is_some_and(|lanes| lanes.contains(&lane)))
    }

    /// Returns the lane in which a missing shard must be created, if there is no choice.
    fn required_lane(&self, shard: ShardId, replica: &LinkedReplica) -> Result<Option<LaneId>, EngineError> {
        // Only a lane that may have lost the shard creates it as damaged. Anywhere else it would read as zeroes. If
        // relatives have survived, the shard can only have been in their lane.
        let incomplete = || {
            self.incomplete_lanes(shard.segment).find(|lane| replica.record.devices.contains(&lane.device))
        };
        Ok(self.family_lane(shard, replica)?.or_else(incomplete))
    }

    fn is_created_as_damaged(&self, shard: ShardId, replica: &LinkedReplica) -> bool {
        let Ok(Some(lane)) = self.required_lane(shard, replica) else { return false };
        self.incomplete.contains(&(shard.segment, lane))
    }

    /// Returns the lane of a new shard's ancestors or, if the shard is being rebuilt, of its surviving clones.
    fn family_lane(
        &self,
        shard: ShardId,
        LinkedReplica { record, ancestors, clones }: &LinkedReplica,
    ) -> Result<Option<LaneId>, EngineError> {
        let relatives = ancestors.iter().chain(&clones.volumes);
        let mut lanes = relatives.filter_map(|volume| self.lane_in(shard_in(*volume, shard), record.pool));
        let Some(lane) = lanes.find(|lane| record.devices.contains(&lane.device)) else { return Ok(None) };
        let max = self.devices[&lane.device].shards_max;
        if self.counts.in_lane(lane) >= max {
            return Err(EngineError::LaneFull { shard, device: lane.device, max });
        }
        Ok(Some(lane))
    }

    /// Records that a lane stores a shard.
    fn record(&mut self, shard: ShardId, lane: LaneId) {
        debug_assert!(
            !self.remnants.contains_key(&(shard, lane)),
            "{shard} is both live and a remnant in {lane:?}"
        );
        if self.lanes.entry(shard).or_default().insert(lane) {
            self.counts.add(lane);
            self.counts_by_volume.entry(shard.segment.volume).or_default().add(lane);
            let quota = self.quota(shard);
            if let Some(space) = self.lane_space(lane) {
                space.quota += quota;
            }
        }
    }

    /// Records a lane's copy of a shard in its current stage.
    pub(crate) fn record_stage(&mut self, shard: ShardId, lane: LaneId, stage: ShardStage) {
        if stage == ShardStage::Live {
            self.forget_remnant(shard, lane);
            self.record(shard, lane);
        } else {
            self.forget(shard, lane);
            self.remnants.insert((shard, lane), stage);
        }
    }

    /// Records that the move of a shard has been committed (PROTOCOL V1).
    pub(crate) fn record_move(&mut self, shard: ShardId, from: LaneId, to: LaneId) {
        debug_assert!(
            self.lanes.get(&shard).is_some_and(|lanes| lanes.contains(&from)),
            "{shard} is live in its source {from:?} until the move commits"
        );
        self.record_stage(shard, from, ShardStage::Retired);
        self.record_stage(shard, to, ShardStage::Live);
    }

    /// Reverts [`Self::record`].
    fn forget(&mut self, shard: ShardId, lane: LaneId) {
        let Some(lanes) = self.lanes.get_mut(&shard) else { return };
        if !lanes.remove(&lane) {
            return;
        }
        if lanes.is_empty() {
            self.lanes.remove(&shard);
        }
        self.counts.remove(lane);
        let volume = shard.segment.volume;
        let counts = self.counts_by_volume.get_mut(&volume).expect("a volume with a shard has counts");
        counts.remove(lane);
        if counts.0.is_empty() {
            self.counts_by_volume.remove(&volume);
        }
        let quota = self.quota(shard);
        if let Some(space) = self.lane_space(lane) {
            debug_assert!(space.quota >= quota, "the quota of {lane:?} includes that of {shard}");
            space.quota -= quota;
        }
    }

    /// Removes the placements of `shards` whose segment and device match.
    fn remove(&mut self, shards: impl RangeBounds<ShardId>, matches: impl Fn(SegmentId, DeviceId) -> bool) {
        self.remnants
            .retain(|(shard, lane), _| !(shards.contains(shard) && matches(shard.segment, lane.device)));
        let is_removed = |segment, device| {
            shards.contains(&ShardId { segment, index: ShardIndex::FIRST }) && matches(segment, device)
        };
        self.incomplete.retain(|&(segment, lane)| !is_removed(segment, lane.device));
        self.revived.retain(|&(segment, device)| !is_removed(segment, device));
        for (shard, lane) in self.placements(shards) {
            if matches(shard.segment, lane.device) {
                self.forget(shard, lane);
            }
        }
    }

    /// Removes a device and all placements on it.
    pub(crate) fn remove_device(&mut self, device: DeviceId) {
        self.devices.remove(&device);
        self.remove(.., |_, id| id == device);
        self.debug_assert_totals();
    }

    /// Removes a segment's placements on one device.
    pub(crate) fn remove_segment_from_device(&mut self, device: DeviceId, segment: SegmentId) {
        self.remove(shards_of(segment.volume), |stored, id| stored == segment && id == device);
    }

    /// Removes a segment's placements in one pool.
    pub(crate) fn remove_replica(&mut self, segment: SegmentId, pool: PoolId) {
        let devices: Vec<_> =
            self.devices.iter().filter(|(_, device)| device.pool == pool).map(|(id, _)| *id).collect();
        self.remove(shards_of(segment.volume), |stored, id| stored == segment && devices.contains(&id));
    }

    /// Removes all placements of a volume.
    pub(crate) fn remove_volume(&mut self, volume: VolumeId) {
        self.remove(shards_of(volume), |_, _| true);
    }

    pub(crate) fn is_usable(&self, device: &DeviceId) -> bool {
        self.devices.contains_key(device)
    }

    /// Returns whether a device is attached with lanes that forget all changes when they close (PROTOCOL S35).
    pub(crate) fn is_read_only(&self, device: DeviceId) -> bool {
        self.devices.get(&device).is_some_and(|device| device.is_read_only)
    }

    pub(crate) fn lane_in(&self, shard: ShardId, pool: PoolId) -> Option<LaneId> {
        let in_pool =
            |lane: &&LaneId| self.devices.get(&lane.device).is_some_and(|device| device.pool == pool);
        self.lanes.get(&shard)?.iter().find(in_pool).copied()
    }

    /// Selects the replica's device with the most free space per shard. Those with room for `quota` come first. If
    /// there is none, a shard move makes room later (PROTOCOL V5).
    fn select_device(&self, quota: u64, replica: &ReplicaState) -> Option<DeviceId> {
        let devices = self
            .devices
            .iter()
            .filter(|(id, device)| device.pool == replica.pool && replica.devices.contains(id));
        // In blocks, so that the quotient keeps its precision. Full devices are ranked by shard count alone.
        let (id, _) = devices.max_by_key(|(id, device)| {
            let free_extents = device.space.extents().saturating_sub(device.space.used());
            let share = (free_extents + 1) * u64::from(EXTENT_BLOCKS) / (self.counts.on_device(**id) + 1);
            let has_room = device.space.headroom().any(|room| room >= quota);
            (!self.excluded.contains(id), !device.is_read_only, has_room, share)
        })?;
        Some(*id)
    }

    /// Selects the lane of a device with the fewest shards of the volume, then of all volumes. One beyond the first
    /// `lanes_max` is selected only for lack of room. Ties go to the `cores` of the shard's other replicas, which saves
    /// a crossing.
    fn select_lane(
        &self,
        id: DeviceId,
        quota: u64,
        volume: &ShardCounts,
        lanes_max: usize,
        cores: &[CoreId],
    ) -> Option<LaneId> {
        let device = &self.devices[&id];
        let lanes = LaneIndex::all().map(|index| LaneId { device: id, index }).zip(&device.lane_cores);
        let best = lanes.zip(device.space.headroom()).min_by_key(|&((lane, core), room)| {
            let own = volume.in_lane(lane);
            let all = self.counts.in_lane(lane);
            let is_excess = lane.index.as_usize() >= lanes_max;
            (all >= device.shards_max, room < quota, is_excess, own, all, !cores.contains(core))
        });
        best.map(|((lane, _), _)| lane)
    }
}

#[cfg(test)]
mod tests {

    use uuid::Uuid;

    use super::*;

    const VOLUME: VolumeId = VolumeId(Uuid::from_u128(9));
    const SHARDS_MAX: u64 = 32;

    fn id(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    fn volume_id(number: u128) -> VolumeId {
        VolumeId(id(number))
    }

    fn device_id(number: u128) -> DeviceId {
        DeviceId(id(number))
    }

    fn shard(index: u32) -> ShardId {
        ShardId {
            segment: SegmentId { volume: VOLUME, index: SegmentIndex::FIRST },
            index: ShardIndex(index),
        }
    }

    /// Takes the pool, lane cores and free extents of devices 0, 1 and so on. Returns one replica per pool.
    fn node(devices: &[(u128, &[u16], u64)]) -> (PlacementMap, Vec<LinkedReplica>) {
        let mut map = PlacementMap::default();
        for (number, &(pool, cores, free_extents)) in (0..).zip(devices) {
            let lanes = vec![LaneSpace::default(); cores.len()];
            let space =
                DeviceSpace { slabs: free_extents, slab_extents: 1, log_extents: 0, logs_yield: true, lanes };
            map.attach(
                device_id(number),
                DeviceCapacity {
                    pool: PoolId(id(pool)),
                    lane_cores: cores.iter().copied().map(CoreId).collect(),
                    space,
                    shards_max: SHARDS_MAX,
                    is_read_only: false,
                },
            );
        }
        let pools = map.usable_devices().into_iter();
        let records =
            pools.map(|(pool, devices)| ReplicaState { id: ReplicaId(pool.0), pool, devices, parent: None });
        let unrelated = |record| LinkedReplica { record, ancestors: Vec::new(), clones: Clones::default() };
        (map, records.map(unrelated).collect())
    }

    fn place(map: &mut PlacementMap, replicas: &[LinkedReplica], shards: u32) -> Vec<Vec<LaneId>> {
        let mut counts = map.volume_counts(VOLUME);
        let lanes = |index| {
            let placed = map.place(shard(index), replicas, &mut counts).expect("place shard");
            placed.into_iter().map(|(_, lane)| lane).collect()
        };
        (0..shards).map(lanes).collect()
    }

    #[test]
    fn further_lanes_are_used_only_when_the_first_are_full() {
        let (mut map, replicas) = node(&[(1, &[0, 1, 0, 1], 1000)]);
        let counts =
            |map: &PlacementMap| [0, 1, 2, 3].map(|lane| map.counts.in_lane(LaneId::new(device_id(0), lane)));
        place(&mut map, &replicas, 64);
        assert_eq!(counts(&map), [SHARDS_MAX, SHARDS_MAX, 0, 0]);
        place(&mut map, &replicas, 66);
        assert_eq!(counts(&map), [SHARDS_MAX, SHARDS_MAX, 1, 1]);
        map.remove_volume(VOLUME);
        assert!(map.counts.0.is_empty() && map.lanes.is_empty());
    }

    #[test]
    fn small_device_with_few_lanes_does_not_limit_those_of_a_large_one() {
        let (mut map, replicas) = node(&[(1, &[0], 100), (1, &[1, 2, 3, 4], 1500)]);
        place(&mut map, &replicas, 32);
        assert_eq!(map.counts.0.len(), 5);
    }

    #[test]
    fn shards_spread_by_free_space() {
        let (mut map, replicas) = node(&[(1, &[0, 1], 1000), (1, &[2, 3], 3000)]);
        place(&mut map, &replicas, 32);
        assert_eq!([0, 1].map(|device| map.counts.on_device(device_id(device))), [8, 24]);
    }

    #[test]
    fn replicas_share_a_core_if_the_lanes_stay_balanced() {
        let (mut map, replicas) = node(&[(1, &[0, 1, 2, 3], 1000), (2, &[2, 3, 1, 0], 1000)]);
        for lanes in place(&mut map, &replicas, 32) {
            assert_eq!(map.core_of(lanes[0]), map.core_of(lanes[1]));
        }
    }

    #[test]
    fn existing_shard_keeps_its_lane_and_gets_a_replica_on_any_core() {
        let (mut map, replicas) = node(&[(1, &[0, 1, 2, 3], 1000), (2, &[4], 1000)]);
        map.record(shard(0), LaneId::new(device_id(0), 3));
        let placed = place(&mut map, &replicas, 8);
        assert_eq!(placed[0], [LaneId::new(device_id(0), 3), LaneId::new(device_id(1), 0)]);
        assert_eq!(place(&mut map, &replicas, 8), placed);
    }

    #[test]
    fn replica_with_missing_device_gets_no_new_shards() {
        let (mut map, replicas) = node(&[(1, &[0], 1000), (1, &[0], 1000), (2, &[0], 1000)]);
        map.record(shard(0), LaneId::new(device_id(1), 0));
        map.detach(device_id(0));
        assert_eq!(
            place(&mut map, &replicas, 2),
            [
                vec![LaneId::new(device_id(1), 0), LaneId::new(device_id(2), 0)],
                vec![LaneId::new(device_id(2), 0)]
            ]
        );
    }

    #[test]
    fn clone_is_available_only_in_the_lane_of_all_its_ancestors() {
        let (mut map, mut replicas) = node(&[(1, &[0, 1], 10), (1, &[2], 1000)]);
        let lane = LaneId::new(device_id(0), 1);
        replicas[0].ancestors = vec![volume_id(7), volume_id(8)];
        for (volume, index) in [(7, 0), (8, 0), (7, 1)] {
            map.record(shard_in(volume_id(volume), shard(index)), lane);
        }
        assert_eq!(place(&mut map, &replicas, 3), [vec![lane], vec![], vec![]]);
        map.record_stage(shard_in(volume_id(8), shard(0)), lane, ShardStage::Retired);
        assert_eq!(place(&mut map, &replicas, 1), [vec![]]);
    }

    #[test]
    fn lost_ancestor_is_recreated_beside_its_clones_once_none_is_in_sync() {
        let (mut map, mut replicas) = node(&[(1, &[0, 1], 10), (1, &[2], 1000)]);
        let lane = LaneId::new(device_id(0), 1);
        map.record(shard_in(volume_id(7), shard(0)), lane);
        for (in_sync, expected) in [(Some(volume_id(7)), vec![]), (None, vec![lane])] {
            replicas[0].clones = Clones { volumes: vec![volume_id(7)], in_sync };
            assert_eq!(place(&mut map, &replicas, 1), [expected]);
        }
    }

    #[test]
    fn lost_clone_is_recreated_beside_its_ancestor_if_several_lanes_are_damaged() {
        let (mut map, mut replicas) = node(&[(1, &[0, 1], 1000)]);
        let lane = LaneId::new(device_id(0), 1);
        map.record(shard_in(volume_id(7), shard(0)), lane);
        map.incomplete.extend([LaneId::new(device_id(0), 0), lane].map(|lane| (shard(0).segment, lane)));
        replicas[0].ancestors = vec![volume_id(7)];
        assert_eq!(place(&mut map, &replicas, 1), [[lane]]);
    }

    #[test]
    fn ancestor_of_an_in_sync_clone_is_recreated_only_as_damaged() {
        let (mut map, mut replicas) = node(&[(1, &[0, 1], 1000)]);
        let lane = LaneId::new(device_id(0), 1);
        map.record(shard_in(volume_id(7), shard(0)), lane);
        replicas[0].clones = Clones { volumes: vec![volume_id(7)], in_sync: Some(volume_id(7)) };
        for (incomplete, expected) in [(LaneId::new(device_id(0), 0), vec![]), (lane, vec![lane])] {
            map.incomplete.insert((shard(0).segment, incomplete));
            assert_eq!(place(&mut map, &replicas, 1), [expected]);
        }
    }

    #[test]
    fn clone_is_refused_if_the_lane_of_its_family_is_full() {
        let (mut map, mut replicas) = node(&[(1, &[0, 1], 1000)]);
        for index in 0..SHARDS_MAX as u32 {
            map.record(shard_in(volume_id(7), shard(index)), LaneId::new(device_id(0), 0));
        }
        replicas[0].ancestors = vec![volume_id(7)];
        let placed = map.place(shard(0), &replicas, &mut ShardCounts::default());
        assert!(matches!(placed, Err(EngineError::LaneFull { max: SHARDS_MAX, .. })), "{placed:?}");
        assert!(!map.has_segment(shard(0).segment));
    }
}
