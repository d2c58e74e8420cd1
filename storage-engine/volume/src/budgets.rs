//! Divides the node's checksum cache memory among its lanes (PROTOCOL S11), and measures free space for placement.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_io::BLOCK_BYTES;

use crate::engine::Engine;
use crate::ids::LaneId;
use crate::placement::PlacementMap;
use crate::platform::{CoreStopped, Platform};

/// Smallest cache of a lane, in pages, even if that exceeds the budget.
const CACHE_PAGES_MIN: u64 = 16;

/// Added to each lane's used extents (16 GiB), so that an empty lane has a cache for what it allocates before the next
/// division.
const HEADROOM_EXTENTS: u64 = 4096;

/// Divides `bytes` in proportion to the extents that each lane uses. Returns each lane's pages.
fn divide_cache(bytes: u64, used: &BTreeMap<LaneId, u64>) -> BTreeMap<LaneId, usize> {
    let spare = (bytes / BLOCK_BYTES as u64).saturating_sub(CACHE_PAGES_MIN * used.len() as u64);
    let weight = |used: &u64| u128::from(used + HEADROOM_EXTENTS);
    let total: u128 = used.values().map(weight).sum();
    let pages = |used| CACHE_PAGES_MIN as usize + (u128::from(spare) * weight(used) / total) as usize;
    used.iter().map(|(lane, used)| (*lane, pages(used))).collect()
}

impl<P: Platform> Engine<P> {
    /// Returns an equal share, for a lane whose usage is not known yet.
    pub(crate) fn initial_cache_pages(&self) -> usize {
        let lanes = self.platform.core_allocator().lane_counts().into_iter().sum::<usize>().max(1);
        (self.platform.cache_bytes() / (BLOCK_BYTES * lanes) as u64).max(CACHE_PAGES_MIN) as usize
    }

    /// Updates the usage of all lanes in `map`, and returns their allocated extents.
    pub(crate) async fn measure_space(
        &self,
        map: &mut PlacementMap,
    ) -> Result<BTreeMap<LaneId, u64>, CoreStopped> {
        let lanes = self.on_all_cores(|core| async move { core.occupancy() }).await?.concat();
        for (lane, used) in &lanes {
            if let Some(space) = map.lane_space(*lane) {
                space.used = *used;
            }
        }
        Ok(lanes.into_iter().map(|(lane, used)| (lane, used.extents)).collect())
    }

    /// Measures the usage of all lanes and resizes their caches. Runs when devices change, and periodically.
    pub(crate) async fn update_budgets(&self, map: &mut PlacementMap) -> Result<(), CoreStopped> {
        self.platform.lanes_changed();
        let used = self.measure_space(map).await?;
        let pages = Arc::new(divide_cache(self.platform.cache_bytes(), &used));
        self.on_all_cores(|core| async move { core.resize_caches(&pages) }).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn cache_follows_used_space_and_stays_within_the_budget() {
        let used = (0..32).map(|lane| ((Uuid::nil(), lane), if lane < 4 { 1 << 19 } else { 0 })).collect();
        let pages: Vec<_> = divide_cache(256 << 20, &used).into_values().collect();
        assert!((65_536 - 32..=65_536).contains(&pages.iter().sum::<usize>()), "{pages:?}");
        assert!(pages[0] > 15_000 && pages[31] > 100, "{pages:?}");
        assert!(divide_cache(0, &used).into_values().all(|pages| pages as u64 == CACHE_PAGES_MIN));
    }
}
