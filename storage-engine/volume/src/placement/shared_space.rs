//! Limits the volumes with thin snapshots to the space that no other volume is guaranteed (SNAPSHOTS F9).
//!
//! Lanes count their allocations against one counter per pool, so the limit holds between two measurements. Each
//! measurement returns what has been freed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use ashlar_io::{PoolId, VolumeId};
use ashlar_store::lane::SpaceLimit;

use super::lock::Placement;
use super::map::PlacementMap;
use super::usage::{SizesVersion, shard_sizes, sizes_version};
use crate::data_core::ShardSize;
use crate::error::EngineError;
use crate::platform::{CoreStopped, Platform};
use crate::space::EXTENT_BYTES;

/// Volumes, and the bytes that are provisioned for them in one pool.
#[derive(Debug, Clone, Default)]
pub struct VolumeSet {
    pub volumes: BTreeSet<VolumeId>,
    /// The sum over their replicas in the pool.
    pub provisioned_bytes: u64,
}

/// How the space of a pool is divided.
#[derive(Debug, Clone, Default)]
pub struct SharingPolicy {
    /// The bytes that are not guaranteed to the pool's other volumes.
    pub limit_bytes: u64,
    /// The volumes that have thin snapshots.
    pub thin: VolumeSet,
    /// The volumes that had some. They have their guarantee again, unless the others have used that space meanwhile.
    pub formerly_thin: VolumeSet,
    /// Whether writes that find no space wait for the release of snapshots or a purge of the trash, instead of failing
    /// (BACKUP B16, CONTROL C64).
    pub expects_space: bool,
}

/// The use of the space that a pool's volumes without a guarantee share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedUsage {
    /// The bytes that they may allocate in total.
    pub limit_bytes: u64,
    /// The bytes that they have allocated.
    pub used_bytes: u64,
    /// The bytes that are provisioned for them.
    pub provisioned_bytes: u64,
}

impl SharingPolicy {
    /// Returns the volumes without a guarantee and their usage, given the bytes that each volume has allocated.
    fn resolve(self, allocated: &BTreeMap<VolumeId, u64>) -> (BTreeSet<VolumeId>, SharedUsage) {
        let Self { mut limit_bytes, mut thin, formerly_thin, .. } = self;
        let used = |set: &VolumeSet| set.volumes.iter().filter_map(|id| allocated.get(id)).sum::<u64>();
        if used(&thin) + formerly_thin.provisioned_bytes <= limit_bytes {
            limit_bytes -= formerly_thin.provisioned_bytes;
        } else {
            thin.volumes.extend(formerly_thin.volumes);
            thin.provisioned_bytes += formerly_thin.provisioned_bytes;
        }
        let usage =
            SharedUsage { limit_bytes, used_bytes: used(&thin), provisioned_bytes: thin.provisioned_bytes };
        (thin.volumes, usage)
    }
}

/// Bytes by pool and volume.
type Allocated = BTreeMap<PoolId, BTreeMap<VolumeId, u64>>;

/// Enforces the limit of each pool that has volumes without a guarantee.
pub struct SharedSpace<P: Platform> {
    platform: P,
    placement: Rc<Placement>,
    /// The limits that are in effect.
    limits: RefCell<BTreeMap<PoolId, SpaceLimit>>,
    /// The last result of [`Self::allocated_bytes`].
    allocated: RefCell<Option<(SizesVersion, Rc<Allocated>)>>,
}

impl<P: Platform> SharedSpace<P> {
    pub(crate) fn new(platform: P, placement: Rc<Placement>) -> Self {
        Self { platform, placement, limits: RefCell::default(), allocated: RefCell::default() }
    }

    /// Applies the policy of each pool, and lifts the limits of all others. Returns the usage of the pools that have
    /// volumes without a guarantee. Must be called every few seconds, and not concurrently.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn limit_shared_space(
        &self,
        policies: BTreeMap<PoolId, SharingPolicy>,
    ) -> Result<BTreeMap<PoolId, SharedUsage>, EngineError> {
        let mut previous = self.limits.borrow().clone();
        if policies.is_empty() && previous.is_empty() {
            return Ok(BTreeMap::new());
        }
        let map = self.placement.lock().await;
        // An allocation during the measurement counts twice until the next one, but is never missed.
        let before = BTreeMap::from_iter(
            previous.iter().map(|(pool, limit)| (*pool, limit.remaining_extents.load(Relaxed))),
        );
        let allocated = self.allocated_bytes(&map).await?;
        let mut limits = BTreeMap::new();
        let mut usages = BTreeMap::new();
        for (pool, policy) in policies {
            let expects_space = policy.expects_space;
            let (volumes, usage) = policy.resolve(allocated.get(&pool).unwrap_or(&BTreeMap::new()));
            if !volumes.is_empty() {
                usages.insert(pool, usage);
            } else if !expects_space {
                continue;
            }
            let remaining_extents = previous.remove(&pool).unwrap_or_default().remaining_extents;
            let measured =
                (usage.limit_bytes / EXTENT_BYTES) as i64 - (usage.used_bytes / EXTENT_BYTES) as i64;
            remaining_extents.fetch_add(measured - before.get(&pool).unwrap_or(&0), Relaxed);
            limits.insert(pool, SpaceLimit { volumes: Arc::new(volumes), remaining_extents, expects_space });
        }
        let by_device =
            map.devices().iter().filter_map(|(id, device)| Some((*id, limits.get(&device.pool)?.clone())));
        let by_device = Arc::new(BTreeMap::from_iter(by_device));
        self.limits.replace(limits);
        self.platform.on_all_cores(|core| async move { core.set_space_limits(&by_device) }).await?;
        Ok(usages)
    }

    /// Returns the bytes that each volume has allocated in each pool. May wait for a change of the placement.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn allocated_by_pool(&self) -> Result<Rc<Allocated>, EngineError> {
        let map = self.placement.lock().await;
        Ok(self.allocated_bytes(&map).await?)
    }

    /// Returns the space of the live shards.
    async fn allocated_bytes(&self, map: &PlacementMap) -> Result<Rc<Allocated>, CoreStopped> {
        let version = sizes_version(&self.platform, map).await?;
        if let Some((measured, allocated)) = &*self.allocated.borrow()
            && *measured == version
        {
            return Ok(Rc::clone(allocated));
        }
        let mut allocated = Allocated::new();
        for ShardSize { shard, lane, extents } in shard_sizes(&self.platform).await? {
            if extents > 0
                && let Some(device) = map.devices().get(&lane.device)
                && map.lane_in(shard, device.pool) == Some(lane)
            {
                let volumes = allocated.entry(device.pool).or_default();
                *volumes.entry(shard.segment.volume).or_default() += extents * EXTENT_BYTES;
            }
        }
        let allocated = Rc::new(allocated);
        self.allocated.replace(Some((version, Rc::clone(&allocated))));
        Ok(allocated)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn volume_regains_its_guarantee_only_if_the_space_is_still_there() {
        let thin = VolumeId(Uuid::from_u128(1));
        let former = VolumeId(Uuid::from_u128(2));
        let set = |volume| VolumeSet { volumes: [volume].into(), provisioned_bytes: 40 };
        let policy = SharingPolicy {
            limit_bytes: 100,
            thin: set(thin),
            formerly_thin: set(former),
            expects_space: false,
        };
        let resolve = |bytes| {
            let (volumes, usage) = policy.clone().resolve(&[(thin, bytes), (former, 5)].into());
            (volumes.len(), usage.used_bytes, usage.limit_bytes)
        };
        assert_eq!(resolve(60), (1, 60, 60));
        assert_eq!(resolve(61), (2, 66, 100));
    }
}
