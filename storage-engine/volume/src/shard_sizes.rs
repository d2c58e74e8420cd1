//! Measures the shards on this node. There can be tens of thousands, so periodic tasks first check for changes.

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_store::ShardId;
use uuid::Uuid;

use crate::engine::Engine;
use crate::ids::LaneId;
use crate::mover::MovePolicy;
use crate::placement::PlacementMap;
use crate::platform::{CoreStopped, Platform};
use crate::space::EXTENT_BYTES;

/// The [`ashlar_store::lane::Lane::size_changes`] of all lanes.
pub(crate) type SizesVersion = Vec<(LaneId, u64)>;

/// Bytes by pool and volume.
pub(crate) type Allocated = BTreeMap<Uuid, BTreeMap<Uuid, u64>>;

/// What was last derived from the sizes. Must be reset when a lane has been reopened, which restarts its counter.
#[derive(Default)]
pub(crate) struct SizeCache {
    allocated: Option<(SizesVersion, Rc<Allocated>)>,
    /// The inputs of the quotas that are in effect.
    pub(crate) quota_inputs: Option<(SizesVersion, Rc<MovePolicy>)>,
}

impl<P: Platform> Engine<P> {
    /// Returns the lane and the number of extents of each stored shard.
    pub(crate) async fn shard_sizes(&self) -> Result<Vec<(ShardId, LaneId, u64)>, CoreStopped> {
        Ok(self.on_all_cores(|core| async move { core.shard_sizes().await }).await?.concat())
    }

    /// Returns a value that is different after any change to [`Self::shard_sizes`].
    pub(crate) async fn sizes_version(&self) -> Result<SizesVersion, CoreStopped> {
        Ok(self.on_all_cores(|core| async move { core.size_changes() }).await?.concat())
    }

    /// Returns the space of the live shards.
    pub(crate) async fn allocated_bytes(&self, map: &PlacementMap) -> Result<Rc<Allocated>, CoreStopped> {
        let version = self.sizes_version().await?;
        if let Some((_, allocated)) =
            self.size_cache.borrow().allocated.as_ref().filter(|(it, _)| *it == version)
        {
            return Ok(Rc::clone(allocated));
        }
        let mut allocated = Allocated::new();
        for (shard, lane, extents) in
            self.shard_sizes().await?.into_iter().filter(|(.., extents)| *extents > 0)
        {
            let pool = map.devices.get(&lane.0).map(|device| device.pool);
            if let Some(pool) = pool.filter(|pool| map.lane_in(shard, *pool) == Some(lane)) {
                *allocated.entry(pool).or_default().entry(shard.segment.volume).or_default() +=
                    extents * EXTENT_BYTES;
            }
        }
        let allocated = Rc::new(allocated);
        self.size_cache.borrow_mut().allocated = Some((version, Rc::clone(&allocated)));
        Ok(allocated)
    }
}
