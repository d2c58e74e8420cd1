//! The quotas of the shards of volumes with snapshots or ancestors, which depend on their sizes (SNAPSHOTS F6).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::Bug;
use ashlar_store::{SegmentId, ShardIndex};

use super::policy::MovePolicy;
use crate::data_core::ShardSize;
use crate::placement::{PlacementMap, SizesVersion, shard_sizes, sizes_version};
use crate::platform::{CoreStopped, Platform};
use crate::space::HeadSpace;

/// What the quotas are computed from.
struct Inputs {
    policy: Rc<MovePolicy>,
    /// Not measured if the policy has no such volumes.
    sizes: Option<SizesVersion>,
}

/// Recomputes the quotas whenever their inputs have changed.
#[derive(Default)]
pub(super) struct LayeredQuotas {
    in_effect: RefCell<Option<Inputs>>,
}

impl LayeredQuotas {
    pub(super) async fn update(
        &self,
        platform: &impl Platform,
        map: &mut PlacementMap,
        policy: Rc<MovePolicy>,
    ) -> Result<(), CoreStopped> {
        let version =
            if policy.layered.is_empty() { None } else { Some(sizes_version(platform, map).await?) };
        let inputs = Inputs { policy: Rc::clone(&policy), sizes: version.clone() };
        if let Some(old) = self.in_effect.replace(Some(inputs))
            && old.sizes == version
            && old.policy.layered == policy.layered
            && old.policy.layouts == policy.layouts
        {
            return Ok(());
        }
        let sizes = if policy.layered.is_empty() { Vec::new() } else { shard_sizes(platform).await? };
        let mut used = BTreeMap::<SegmentId, BTreeMap<ShardIndex, u64>>::new();
        for ShardSize { shard, extents, .. } in sizes {
            if policy.layered.contains_key(&shard.segment) {
                let largest = used.entry(shard.segment).or_default().entry(shard.index).or_default();
                *largest = extents.max(*largest);
            }
        }
        let quotas = used.iter().filter_map(|(segment, used)| {
            let mut space = *policy.layered.get(segment)?;
            if platform.bug(Bug::QuotaOmitsRewrite) {
                space.head = HeadSpace::None;
            }
            Some(space.quotas(policy.layouts.get(&segment.volume)?, *segment, used))
        });
        map.set_layered_quotas(quotas.flatten().collect());
        Ok(())
    }
}
