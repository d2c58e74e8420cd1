//! Divides the node's memory for checksums and snapshot indexes among its lanes (PROTOCOL S10, SNAPSHOTS L15).

use std::collections::BTreeMap;

use ashlar_io::BLOCK_BYTES;
use ashlar_store::lane::LaneConfig;

use crate::ids::LaneId;

/// Smallest cache of a lane, in pages, even if that exceeds the budget.
const CACHE_PAGES_MIN: u64 = 16;

/// Added to the used extents of each device (64 GiB), so that an empty lane has a cache for what it allocates before
/// the next division. The lanes share it, because most of them may stay empty.
const HEADROOM_EXTENTS: u64 = 16_384;

/// Added to what each lane's index needs, so that it can grow before the next division.
const HEADROOM_INDEX_BYTES: u64 = 4 << 20;

/// The headroom of all lanes is at most this fraction of the index's memory, so that empty ones starve no other.
const HEADROOM_INDEX_DIVISOR: u64 = 4;

/// Divides `total` in proportion to each lane's `demand` plus `headroom`.
fn divide(total: u64, demand: &BTreeMap<LaneId, u64>, headroom: u64) -> BTreeMap<LaneId, usize> {
    let weight = |demand: &u64| u128::from(demand + headroom);
    let sum: u128 = demand.values().map(weight).sum();
    demand.iter().map(|(lane, demand)| (*lane, (u128::from(total) * weight(demand) / sum) as usize)).collect()
}

/// Divides `bytes` in proportion to the extents that each lane uses. Returns each lane's pages.
pub(super) fn divide_cache(bytes: u64, used: &BTreeMap<LaneId, u64>) -> BTreeMap<LaneId, usize> {
    let spare = (bytes / BLOCK_BYTES as u64).saturating_sub(CACHE_PAGES_MIN * used.len() as u64);
    let devices = used.keys().filter(|lane| lane.index.as_usize() == 0).count().max(1);
    let headroom = HEADROOM_EXTENTS * devices as u64 / used.len().max(1) as u64;
    let mut pages = divide(spare, used, headroom);
    for lane_pages in pages.values_mut() {
        *lane_pages += CACHE_PAGES_MIN as usize;
    }
    pages
}

/// Divides `bytes` in proportion to what each lane's index would take without a limit. Returns each lane's bytes.
pub(super) fn divide_index(bytes: u64, needed: &BTreeMap<LaneId, u64>) -> BTreeMap<LaneId, usize> {
    let headroom = bytes / HEADROOM_INDEX_DIVISOR / needed.len().max(1) as u64;
    divide(bytes, needed, headroom.clamp(1, HEADROOM_INDEX_BYTES))
}

/// Returns the default configuration with equal shares of memory, for a lane whose usage is not known yet.
pub(super) fn initial_config(cache_bytes: u64, index_bytes: u64, lanes: usize) -> LaneConfig {
    let lanes = lanes.max(1);
    LaneConfig {
        cache_pages: (cache_bytes / (BLOCK_BYTES * lanes) as u64).max(CACHE_PAGES_MIN) as usize,
        index_bytes: index_bytes as usize / lanes,
        ..LaneConfig::default()
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::DeviceId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn cache_follows_used_space_and_stays_within_the_budget() {
        let used = (0..32)
            .map(|lane| (LaneId::new(DeviceId(Uuid::nil()), lane), if lane < 4 { 1 << 19 } else { 0 }))
            .collect();
        let pages: Vec<_> = divide_cache(256 << 20, &used).into_values().collect();
        assert!((65_536 - 32..=65_536).contains(&pages.iter().sum::<usize>()), "{pages:?}");
        assert!(pages[0] > 16_000 && pages[31] > CACHE_PAGES_MIN as usize, "{pages:?}");
        assert!(divide_cache(0, &used).into_values().all(|pages| pages as u64 == CACHE_PAGES_MIN));
    }

    #[test]
    fn empty_lanes_leave_a_scarce_index_to_the_lane_that_needs_it() {
        let limit = 8 << 20;
        let lane = |number| LaneId::new(DeviceId(Uuid::nil()), number);
        let mut needed = BTreeMap::from_iter((1..32).map(|number| (lane(number), 0)));
        needed.insert(lane(0), 4 * limit);
        let shares = divide_index(limit, &needed);
        assert!(shares[&lane(0)] as u64 > limit * 9 / 10, "{shares:?}");
        assert!(shares.values().all(|bytes| *bytes > 0), "{shares:?}");
    }
}
