//! Measures the lanes and their shards. There can be tens of thousands, so periodic tasks first check for changes.

use std::collections::BTreeMap;

use super::map::PlacementMap;
use crate::data_core::ShardSize;
use crate::ids::LaneId;
use crate::platform::{CoreStopped, Platform};

/// Differs after any change to [`shard_sizes`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SizesVersion {
    lanes_generation: u64,
    /// The [`ashlar_store::lane::Lane::size_changes`] of all lanes.
    changes: Vec<(LaneId, u64)>,
}

pub(crate) async fn sizes_version(
    platform: &impl Platform,
    map: &PlacementMap,
) -> Result<SizesVersion, CoreStopped> {
    let changes = platform.on_all_cores(|core| async move { core.size_changes() }).await?.concat();
    Ok(SizesVersion { lanes_generation: map.lanes_generation(), changes })
}

/// Returns the size of every stored copy of a shard, live or not.
pub(crate) async fn shard_sizes(platform: &impl Platform) -> Result<Vec<ShardSize>, CoreStopped> {
    Ok(platform.on_all_cores(|core| async move { core.shard_sizes().await }).await?.concat())
}

/// Updates the usage of all lanes in `map`, and returns their allocated extents.
pub(crate) async fn measure_space(
    platform: &impl Platform,
    map: &mut PlacementMap,
) -> Result<BTreeMap<LaneId, u64>, CoreStopped> {
    let lanes = platform.on_all_cores(|core| async move { core.occupancy() }).await?.concat();
    for (lane, used) in &lanes {
        if let Some(space) = map.lane_space(*lane) {
            space.used = *used;
        }
    }
    Ok(lanes.into_iter().map(|(lane, used)| (lane, used.extents)).collect())
}
