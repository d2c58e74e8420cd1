//! Space accounting for devices and pools (PROTOCOL V5). All sizes are in extents.
//!
//! A shard lives in one lane, and a lane allocates whole slabs. A shard's *quota* is its size once fully written. A
//! device is *oversubscribed* if its slabs cannot hold the quotas of its lanes. A pool offers slightly less than the
//! sum of its devices, so that whenever one device is oversubscribed, some lane has room for one of its shards.

use std::collections::BTreeMap;

use ashlar_replication::Layout;
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use ashlar_store::format::Superblock;
use ashlar_store::format::layout::{LANE_RESERVE_EXTENTS_MAX, writable_extents};
use ashlar_store::lane::{LOG_EXTENTS, Occupancy, PACK_OVERHEAD_DIVISOR};
use ashlar_store::{SegmentId, ShardId, ShardIndex};

pub(crate) const EXTENT_BYTES: u64 = ashlar_store::EXTENT_BLOCKS as u64 * ashlar_io::BLOCK_BYTES as u64;

/// The largest quota of a plain volume (1 GiB).
const QUOTA_MAX: u64 = SEGMENT_BYTES / EXTENT_BYTES / SHARDS_PER_SEGMENT as u64;

const _: () = assert!(LANE_RESERVE_EXTENTS_MAX == QUOTA_MAX - 1);

/// Returns the number of extents that a shard has when its volume is fully written.
pub(crate) fn quota(layout: &Layout, shard: ShardId) -> u64 {
    layout.extents(shard.segment.index).saturating_sub(shard.index.0).div_ceil(layout.shards()).into()
}

/// Where a full rewrite of a segment goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeadSpace {
    /// Nowhere, because the volume is read-only or hidden.
    None,
    /// To shared space, because the volume is thin. The quota is that of a plain volume.
    Thin,
    /// To packs.
    Packed,
    /// To packs, while a flatten also fills the homes.
    Flattening,
}

/// The space that is provisioned for a replica of a segment with snapshots or ancestors (CONTROL C33).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LayeredSpace {
    pub head: HeadSpace,
    /// The extents that are provisioned for snapshots.
    pub held_extents: u64,
}

impl LayeredSpace {
    /// Divides the space among the shards of `segment`, given the extents that each index uses (SNAPSHOTS F6).
    pub(crate) fn quotas(
        self,
        layout: &Layout,
        segment: SegmentId,
        used: &BTreeMap<ShardIndex, u64>,
    ) -> impl Iterator<Item = (ShardId, u64)> {
        let total: u64 = used.values().sum();
        used.iter().map(move |(&index, &used)| {
            let shard = ShardId { segment, index };
            // A pending snapshot is provisioned as a whole head, but cannot hold more than is stored.
            let held = self.held_extents.min(total).saturating_mul(used) / total.max(1);
            let homes = quota(layout, shard);
            let packs = homes + homes / PACK_OVERHEAD_DIVISOR + 1;
            // The share of `held` is an estimate, so a shard that has used it up may still need another pack.
            let quota = match self.head {
                HeadSpace::Thin if homes > 0 => homes.max(used + 1),
                HeadSpace::Packed if homes > 0 => (held + packs).max(used + 1),
                HeadSpace::Flattening if homes > 0 => (held + homes + packs).max(used + 1),
                _ => used,
            };
            (shard, quota)
        })
    }
}

/// The space of one lane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LaneSpace {
    /// As of the last measurement.
    pub(crate) used: Occupancy,
    /// Sum of the quotas of the lane's shards.
    pub(crate) quota: u64,
}

/// The space of one device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeviceSpace {
    pub(crate) slabs: u64,
    pub(crate) slab_extents: u64,
    /// Extents that each lane sets aside for its write log (PROTOCOL S2).
    pub(crate) log_extents: u64,
    /// Whether the lanes give up these extents if provisioned data needs them.
    pub(crate) logs_yield: bool,
    pub(crate) lanes: Vec<LaneSpace>,
}

impl DeviceSpace {
    /// Returns the space of an empty device.
    pub(crate) fn new(Superblock { layout, non_atomic_writes, .. }: &Superblock, tears_blocks: bool) -> Self {
        Self {
            slabs: layout.slabs().into(),
            slab_extents: layout.extents_per_slab().into(),
            log_extents: if tears_blocks { LOG_EXTENTS as u64 } else { 0 },
            logs_yield: !non_atomic_writes,
            lanes: vec![LaneSpace::default(); layout.lanes() as usize],
        }
    }

    pub(crate) fn extents(&self) -> u64 {
        self.slabs * self.slab_extents
    }

    pub(crate) fn used(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.used.extents).sum()
    }

    /// Returns the number of lanes up to the last one that has data or a quota.
    pub(crate) fn lanes_in_use(&self) -> usize {
        self.lanes.iter().rposition(|lane| lane.quota > 0 || lane.used.extents > 0).map_or(0, |last| last + 1)
    }

    /// Returns the capacity that remains if all lanes but one have free extents that no shard fits into.
    pub(crate) fn writable(&self) -> u64 {
        writable_extents(self.slabs, self.slab_extents, self.lanes.len() as u64, self.log_extents)
    }

    /// Returns whether at most `percent` of the slabs are empty.
    pub(crate) fn is_nearly_full(&self, percent: u64) -> bool {
        let slabs = |lane: &LaneSpace| {
            lane.used.slabs.max((lane.used.extents + self.log_extents).div_ceil(self.slab_extents))
        };
        let empty_slabs = self.slabs.saturating_sub(self.lanes.iter().map(slabs).sum());
        empty_slabs * 100 <= self.slabs * percent
    }

    fn demand(&self, lane: &LaneSpace) -> u64 {
        lane.quota.max(lane.used.extents) + self.log_extents
    }

    /// Returns the number of slabs that a lane has once its shards are fully written.
    pub(crate) fn slabs_needed(&self, lane: &LaneSpace) -> u64 {
        // An unused lane gives up such a log for the others, and no move could free its slab.
        if self.logs_yield && *lane == LaneSpace::default() {
            return 0;
        }
        self.demand(lane).div_ceil(self.slab_extents).max(lane.used.slabs)
    }

    fn spare_slabs(&self) -> Option<u64> {
        self.slabs.checked_sub(self.lanes.iter().map(|lane| self.slabs_needed(lane)).sum())
    }

    pub(crate) fn is_oversubscribed(&self) -> bool {
        self.spare_slabs().is_none()
    }

    /// Returns the largest additional quota that each lane can take.
    pub(crate) fn headroom(&self) -> impl Iterator<Item = u64> {
        let spare = self.spare_slabs();
        self.lanes.iter().map(move |lane| {
            let slabs = spare.map_or(lane.used.slabs, |spare| self.slabs_needed(lane) + spare);
            (slabs * self.slab_extents).saturating_sub(self.demand(lane))
        })
    }
}

/// Returns how many extents can be provisioned on devices with the given [`DeviceSpace::writable`] capacities.
///
/// If no quota exceeds `q`, all devices but one can be left with `q - 1` unusable extents. A small pool cannot hold a
/// whole segment, so its `q` is smaller. Adding a device never reduces the result.
pub(crate) fn pool_capacity(devices: &[u64]) -> u64 {
    let largest = devices.iter().copied().max().unwrap_or(0);
    let capacity = |quota: u64| {
        let usable = devices.iter().map(|device| device.saturating_sub(quota - 1)).sum::<u64>()
            + largest.min(quota - 1);
        if quota < QUOTA_MAX { usable.min(quota * u64::from(SHARDS_PER_SEGMENT)) } else { usable }
    };
    (1..=QUOTA_MAX).map(capacity).max().expect("the range is not empty")
}

#[cfg(test)]
mod tests {
    use ashlar_io::{DiskGeometry, SegmentIndex, Tearing, VolumeId};
    use ashlar_store::format::Layout as DeviceLayout;

    use super::*;

    fn disk(gib: u64, volatile_cache: bool) -> DiskGeometry {
        DiskGeometry {
            blocks: gib << 18,
            volatile_cache,
            fua: false,
            tearing: Tearing::Torn,
            discard: false,
            sparse: false,
        }
    }

    fn writable_bytes(disk: DiskGeometry, lanes: u32) -> u64 {
        let layout = DeviceLayout::plan_for(disk, lanes).expect("plan layout");
        let space = DeviceSpace {
            slabs: layout.slabs().into(),
            slab_extents: layout.extents_per_slab().into(),
            log_extents: LOG_EXTENTS as u64,
            logs_yield: false,
            lanes: vec![LaneSpace::default(); lanes as usize],
        };
        space.writable() * EXTENT_BYTES
    }

    #[test]
    fn layered_quota_is_a_packed_rewrite_plus_a_share_of_what_snapshots_hold() {
        let layout = Layout::new(512 * EXTENT_BYTES, SEGMENT_BYTES, 2).expect("valid layout");
        let quotas = |head, held_extents, used: [u64; 2]| {
            let segment = SegmentId { volume: VolumeId(uuid::Uuid::nil()), index: SegmentIndex::FIRST };
            let used = (0..).map(ShardIndex).zip(used).collect();
            Vec::from_iter(
                LayeredSpace { head, held_extents }.quotas(&layout, segment, &used).map(|(_, quota)| quota),
            )
        };
        assert_eq!(quotas(HeadSpace::Packed, 400, [300, 100]), [300 + 261, 100 + 261]);
        assert_eq!(quotas(HeadSpace::Packed, 522, [3, 0]), [3 + 261, 261], "a pending snapshot");
        assert_eq!(quotas(HeadSpace::Packed, 0, [300, 0]), [301, 261], "an outdated report");
        assert_eq!(quotas(HeadSpace::Flattening, 0, [0, 0]), [256 + 261; 2]);
        assert_eq!(quotas(HeadSpace::Thin, 0, [300, 100]), [301, 256]);
        assert_eq!(quotas(HeadSpace::None, 400, [300, 100]), [300, 100]);
    }

    #[test]
    fn default_lanes_beyond_four_cost_at_most_2_percent_of_a_device() {
        for gib in (1..=2048).chain([3577, 7153, 65_536]) {
            for volatile_cache in [false, true] {
                let disk = disk(gib, volatile_cache);
                let lanes = DeviceLayout::default_lanes(disk);
                let cost = writable_bytes(disk, 4) - writable_bytes(disk, lanes);
                assert!(cost * 50 <= gib << 30, "{lanes} lanes cost {cost} bytes of {gib} GiB");
            }
        }
    }

    #[test]
    fn default_lanes_grow_with_the_device() {
        let lanes = [0, 1, 128, 256, 447, 512, 800, 894, 65_536]
            .map(|gib| DeviceLayout::default_lanes(disk(gib, false)));
        assert_eq!(lanes, [4, 4, 4, 8, 8, 12, 16, 16, 16]);
    }

    #[test]
    fn provisioned_space_fits_although_a_write_log_has_displaced_data() {
        // The first slab also has the log.
        let displaced = LaneSpace { used: Occupancy { extents: 3, slabs: 2 }, quota: 3 };
        let lanes = vec![displaced, LaneSpace::default()];
        let mut device = DeviceSpace { slabs: 12, slab_extents: 4, log_extents: 0, logs_yield: true, lanes };
        device.lanes[1].quota = device.writable() - displaced.quota;
        assert!(!device.is_oversubscribed());
        device.lanes[1].quota += 1;
        assert!(device.is_oversubscribed(), "no more is held back than necessary");
    }

    #[test]
    fn pool_reserves_less_than_one_shard_per_additional_device() {
        assert_eq!(pool_capacity(&[]), 0);
        assert_eq!(pool_capacity(&[251]), 251);
        assert_eq!(pool_capacity(&[251, 251]), 487);
        assert_eq!(pool_capacity(&[1 << 20; 8]), (8 << 20) - 7 * 255);
        assert_eq!(pool_capacity(&[1 << 20, 251]), 1 << 20, "a full shard does not fit the small device");
    }
}
