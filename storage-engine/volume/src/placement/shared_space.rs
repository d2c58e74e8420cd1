//! Limits thin volumes and snapshots to the unreserved space of their pool, which they share (SNAPSHOTS F9).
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

/// How the space of a pool is divided.
#[derive(Debug, Clone, Default)]
pub struct SharingPolicy {
    /// The pool's unreserved bytes.
    pub limit_bytes: u64,
    /// The volumes without a reservation.
    pub thin: BTreeSet<VolumeId>,
    /// The volumes whose reservation does not cover their snapshots.
    pub reserved: BTreeSet<VolumeId>,
    /// Whether writes that find no space wait for the release of snapshots or a purge of the trash, instead of failing
    /// (BACKUP B16, CONTROL C64).
    pub expects_space: bool,
}

/// The unreserved bytes that each volume of a [`SharingPolicy`] has taken.
pub type SharedUsage = BTreeMap<VolumeId, u64>;

/// The space of a volume in one pool.
#[derive(Debug, Clone, Copy, Default)]
struct Allocation {
    extents: u64,
    excess_extents: u64,
}

impl SharingPolicy {
    fn usage(&self, allocated: &Allocated, pool: PoolId) -> SharedUsage {
        let volumes = allocated.get(&pool);
        let of = |id: &VolumeId| volumes.and_then(|volumes| volumes.get(id)).copied().unwrap_or_default();
        let thin = self.thin.iter().map(|id| (*id, of(id).extents * EXTENT_BYTES));
        let reserved = self.reserved.iter().map(|id| (*id, of(id).excess_extents * EXTENT_BYTES));
        thin.chain(reserved).collect()
    }
}

type Allocated = BTreeMap<PoolId, BTreeMap<VolumeId, Allocation>>;

/// Enforces the limit of each pool whose unreserved space is in use.
pub struct SharedSpace<P: Platform> {
    platform: P,
    placement: Rc<Placement>,
    /// The limits that are in effect.
    limits: RefCell<BTreeMap<PoolId, SpaceLimit>>,
    /// The last result of [`Self::allocations`].
    allocated: RefCell<Option<(SizesVersion, Rc<Allocated>)>>,
}

impl<P: Platform> SharedSpace<P> {
    pub(crate) fn new(platform: P, placement: Rc<Placement>) -> Self {
        Self { platform, placement, limits: RefCell::default(), allocated: RefCell::default() }
    }

    /// Applies the policy of each pool, and lifts the limits of all others. Returns the usage of the former. Must
    /// be called every few seconds, and not concurrently.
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
        let allocated = self.allocations(&map).await?;
        let mut limits = BTreeMap::new();
        let mut usages = BTreeMap::new();
        for (pool, policy) in policies {
            let usage = policy.usage(&allocated, pool);
            let used_bytes: u64 = usage.values().sum();
            usages.insert(pool, usage);
            let remaining_extents = previous.remove(&pool).unwrap_or_default().remaining_extents;
            let measured = (policy.limit_bytes / EXTENT_BYTES) as i64 - (used_bytes / EXTENT_BYTES) as i64;
            remaining_extents.fetch_add(measured - before.get(&pool).unwrap_or(&0), Relaxed);
            let limit = SpaceLimit {
                thin: Arc::new(policy.thin),
                reserved: Arc::new(policy.reserved),
                remaining_extents,
                expects_space: policy.expects_space,
            };
            limits.insert(pool, limit);
        }
        let by_device =
            map.devices().iter().filter_map(|(id, device)| Some((*id, limits.get(&device.pool)?.clone())));
        let by_device = Arc::new(BTreeMap::from_iter(by_device));
        self.limits.replace(limits);
        self.platform.on_all_cores(|core| async move { core.set_space_limits(&by_device) }).await?;
        Ok(usages)
    }

    /// Measures what the volumes of `policy` have taken in a pool, without changing its limit.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn measure(&self, pool: PoolId, policy: &SharingPolicy) -> Result<SharedUsage, EngineError> {
        let map = self.placement.lock().await;
        let allocated = self.allocations(&map).await?;
        Ok(policy.usage(&allocated, pool))
    }

    /// Returns the space of the live shards.
    async fn allocations(&self, map: &PlacementMap) -> Result<Rc<Allocated>, CoreStopped> {
        let version = sizes_version(&self.platform, map).await?;
        if let Some((measured, allocated)) = &*self.allocated.borrow()
            && *measured == version
        {
            return Ok(Rc::clone(allocated));
        }
        let mut allocated = Allocated::new();
        for ShardSize { shard, lane, extents, excess_extents } in shard_sizes(&self.platform).await? {
            if extents > 0
                && let Some(device) = map.devices().get(&lane.device)
                && map.lane_in(shard, device.pool) == Some(lane)
            {
                let volumes = allocated.entry(device.pool).or_default();
                let allocation = volumes.entry(shard.segment.volume).or_default();
                allocation.extents += extents;
                allocation.excess_extents += excess_extents;
            }
        }
        let allocated = Rc::new(allocated);
        self.allocated.replace(Some((version, Rc::clone(&allocated))));
        Ok(allocated)
    }
}
