//! The space and the shards that families need on the devices of a pool (CONTROL C33).

use std::collections::BTreeMap;

use super::family;
use crate::ids::{PoolId, VolumeId};
use crate::state::State;
use crate::volumes::{Segment, Volume};

/// The bytes that can be provisioned on each device, for the pools whose device sizes are all known.
pub(crate) type DeviceLimits = BTreeMap<PoolId, Vec<u64>>;

/// The largest families of a segment in one pool. Members can differ in size, and the largest families are those in
/// which all of them have data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FamilySize {
    /// The number of these families.
    pub(crate) families: u64,
    /// The bytes in each.
    pub(crate) bytes: u64,
}

impl Default for FamilySize {
    fn default() -> Self {
        Self { families: u64::MAX, bytes: 0 }
    }
}

impl FamilySize {
    /// Returns the size of segment `index` of these volumes. A plain volume forms no family.
    pub(crate) fn of<'a>(members: impl Iterator<Item = &'a Volume>, index: u64) -> Self {
        let mut size = Self::default();
        for member in members.filter(|member| !member.is_plain()) {
            size.add(member, index, member.segment_space(index));
        }
        size
    }

    /// Adds `bytes`, spread over the shards of the member's segment `index`.
    pub(crate) fn add(&mut self, member: &Volume, index: u64, bytes: u64) {
        let shards = member.used_shards(member.segment_len(index)).max(1);
        self.families = self.families.min(shards);
        self.bytes = self.bytes.saturating_add(bytes / shards);
    }

    /// Returns whether the families fit otherwise empty devices with these limits in bytes.
    pub(crate) fn fits(self, devices: &[u64]) -> bool {
        self.bytes == 0
            || devices.iter().map(|limit| limit / self.bytes).fold(0, u64::saturating_add) >= self.families
    }

    /// Like [`Self::fits`], for the devices of a pool. Devices of unknown size are assumed to be large enough.
    pub(crate) fn fits_pool(self, limits: &DeviceLimits, pool: PoolId) -> bool {
        limits.get(&pool).is_none_or(|devices| self.fits(devices))
    }
}

impl Segment {
    /// Returns the volume at the root of the families of this segment of `volume`.
    pub(crate) fn root(&self, volume: VolumeId) -> VolumeId {
        self.history.ancestors.last().map_or(volume, |ancestor| ancestor.volume)
    }
}

impl Volume {
    /// Returns the number of this volume's shards that have ancestors, in each of its pools.
    pub(crate) fn inheriting_shards(&self) -> BTreeMap<PoolId, u64> {
        self.sum_by_pool(|_, segment| if segment.parent().is_some() { u64::from(self.shards) } else { 0 })
    }
}

/// Returns the number of shards with ancestors in each pool that has clones.
pub(crate) fn clone_shards(state: &State) -> BTreeMap<PoolId, u64> {
    let mut counts = BTreeMap::<_, u64>::new();
    for (pool, count) in family::all_clones(state).flat_map(|(_, clone)| clone.inheriting_shards()) {
        let sum = counts.entry(pool).or_default();
        *sum = sum.saturating_add(count);
    }
    counts
}

/// Returns the limits of all devices.
pub(crate) fn device_limits(state: &State) -> DeviceLimits {
    let mut limits = DeviceLimits::new();
    for device in state.devices.values() {
        limits.entry(device.pool).or_default().push(device.capacity_bytes);
    }
    limits.retain(|_, devices| !devices.contains(&0));
    limits
}
