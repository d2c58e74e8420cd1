//! The capacity of a cluster.

use ashlar_proto::v1::{Node, Pool};
use serde::Serialize;

/// Sums over all pools, in which each replica counts.
#[derive(Debug, Default, Serialize)]
pub struct Capacity {
    pub pools: usize,
    pub total_bytes: u64,
    pub provisioned_bytes: u64,
    /// What is reserved or written, and so is not available. It may lack recent writes to the `unmeasured_pools`.
    pub committed_bytes: u64,
    /// The total size of the volumes with the default settings that still fit, if that is known. Not a sum over pools.
    pub available_bytes: Option<u64>,
    /// Without the `unmeasured_pools`.
    pub used_bytes: u64,
    pub unmeasured_pools: usize,
}

impl Capacity {
    pub fn of(nodes: &[Node]) -> Self {
        Self::of_pools(nodes.iter().flat_map(|node| &node.pools))
    }

    pub fn of_pools<'a>(pools: impl IntoIterator<Item = &'a Pool>) -> Self {
        let mut sum = Self::default();
        for pool in pools {
            // A pool's usage and its available space are reported at different times.
            let unavailable_bytes = pool.capacity_bytes.saturating_sub(pool.available_bytes);
            let committed_bytes = unavailable_bytes.max(pool.used_bytes.unwrap_or(0));
            sum.pools += 1;
            sum.committed_bytes = sum.committed_bytes.saturating_add(committed_bytes);
            sum.total_bytes = sum.total_bytes.saturating_add(pool.capacity_bytes);
            sum.provisioned_bytes = sum.provisioned_bytes.saturating_add(pool.provisioned_bytes);
            match pool.used_bytes {
                Some(bytes) => sum.used_bytes = sum.used_bytes.saturating_add(bytes),
                None => sum.unmeasured_pools += 1,
            }
        }
        sum
    }

    /// Returns the bytes allocated in all pools, unless one of them has not reported.
    pub fn total_used_bytes(&self) -> Option<u64> {
        (self.unmeasured_pools == 0).then_some(self.used_bytes)
    }
}
