//! Assigns the shards of a volume to the cores of its primary (PROTOCOL M3).

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_control::ids::{ReplicaId, VolumeId};
use ashlar_control::volumes::Segment;
use ashlar_io::{CoreId, SegmentIndex};
use ashlar_replication::Layout;
use ashlar_store::ShardIndex;
use ashlar_volume::data_core::{ReplicaLocation, ShardPlan, ShardRoute};

use crate::replicas::locator::Locations;

/// Returns each owner core's shards of `segments` (PROTOCOL M3).
///
/// Of the cores that run a shard's local replicas, or of all cores if it has none, the one that owns the fewest shards
/// so far is chosen. Ties start at a core that depends on the volume, so that small volumes use different cores.
pub(crate) fn assign_shards<'a>(
    id: VolumeId,
    layout: Layout,
    segments: impl Iterator<Item = (SegmentIndex, &'a Segment)>,
    locations: &Locations,
    cores: u16,
) -> BTreeMap<CoreId, Vec<ShardPlan>> {
    let mut plans = BTreeMap::<_, Vec<_>>::new();
    let first = CoreId((id.0.as_u128() % u128::from(cores)) as u16);
    for (index, segment) in segments {
        for shard in ShardIndex::all(layout.shards()) {
            let locate = |id: ReplicaId| Some((id, locations.shard(index, id, shard)?));
            let local = segment.replicas.keys().filter_map(|id| match locate(*id)? {
                (_, ReplicaLocation::Local(core)) => Some(core),
                (_, ReplicaLocation::Remote(_)) => None,
            });
            let rank = |core: &CoreId| (plans.get(core).map_or(0, Vec::len), core.0.wrapping_sub(first.0));
            let core =
                local.min_by_key(rank).or_else(|| CoreId::all(cores).min_by_key(rank)).unwrap_or(first);
            let replicas = segment.in_sync().filter_map(locate).collect();
            plans.entry(core).or_default().push(ShardPlan { segment: index, shard, replicas });
        }
    }
    plans
}

/// Routes the shards in `plans` to their owners.
pub(crate) fn set_owners(route: &mut ShardRoute, plans: &BTreeMap<CoreId, Vec<ShardPlan>>) {
    let owners = Arc::make_mut(&mut route.cores);
    for (core, plans) in plans {
        for plan in plans {
            owners[route.layout.shard_position(plan.segment, plan.shard)] = *core;
        }
    }
}

/// Routes the shards in `plans` to their owners, and those of unwritten segments like the shards of segment 0.
pub(crate) fn initial_route(layout: Layout, plans: &BTreeMap<CoreId, Vec<ShardPlan>>) -> ShardRoute {
    let mut first = vec![CoreId::FIRST; layout.shards() as usize];
    for (core, plans) in plans {
        for plan in plans.iter().filter(|plan| plan.segment == SegmentIndex::FIRST) {
            first[plan.shard.position()] = *core;
        }
    }
    let mut route = ShardRoute::new(layout, first.clone());
    route.cores = first.repeat(layout.segments() as usize).into();
    set_owners(&mut route, plans);
    route
}
