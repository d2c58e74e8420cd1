//! Plans the expansion of a volume.

use super::create::{place, segment_sizes};
use crate::ids::{IdGenerator, SegmentId, VolumeId};
use crate::operator::PlanError;
use crate::placement::{self, PlacementRequest, group_counts};
use crate::size::Size;
use crate::volumes::{Placement, Volume};
use crate::{ClusterView, nodes, rebalance};

/// Validates the new size and places the added segments.
pub(super) fn place_growth(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
    bytes: u64,
    ids: &mut IdGenerator,
) -> Result<Vec<Vec<Placement>>, PlanError> {
    let state = view.state;
    let mut sizes = segment_sizes(bytes, volume.segment_bytes)?;
    if bytes < volume.bytes {
        let name = &volume.name;
        let current = Size(volume.bytes);
        let desired = Size(bytes);
        return Err(PlanError::InvalidSize(format!(
            "cannot shrink volume {name} from {current} to {desired}"
        )));
    }
    // The last segment grows in place, so reserve its space before placing the new ones.
    let last = volume.segments.len().saturating_sub(1);
    let grown = volume.space_for(sizes.nth(last).unwrap_or(0), volume.segments.last());
    let growth = grown.saturating_sub(volume.segment_space(last as u64));
    let mut reserved = state.clone();
    let offline_pools = nodes::offline_pools(state, volume);
    for replica in volume.segments.last().into_iter().flat_map(|segment| segment.replicas.values()) {
        let Some(pool) = reserved.pools.get_mut(&replica.pool) else { continue };
        let free_bytes = offline_pools
            .get(&replica.pool)
            .copied()
            .unwrap_or(placement::available_bytes(view, replica.pool));
        if growth > free_bytes {
            let moves = rebalance::pending_moves(state)
                .filter(|status| status.from == replica.pool && !state.rebalance.is_paused);
            // A replica that leaves the pool does not grow in it.
            let is_last = |segment: SegmentId| segment.volume == id && segment.index as usize == last;
            let leaving: u64 =
                moves.map(|status| if is_last(status.plan.segment) { growth } else { status.bytes }).sum();
            let is_temporary = growth <= free_bytes + leaving + rebalance::unfreed_bytes(state, replica.pool);
            return Err(PlanError::PoolFull {
                pool: state.pool_name(replica.pool),
                free_bytes,
                is_temporary,
            });
        }
        pool.provisioned_bytes += growth;
    }
    let segments = sizes.map(|bytes| volume.space_for(bytes, None).max(bytes)).collect();
    let request = PlacementRequest {
        group_counts: group_counts(state, &volume.name, &volume.spec.labels, volume.spec.replica_count),
        offline_pools: nodes::offline_pools(&reserved, volume),
        ..PlacementRequest::new(&volume.spec, segments)
    };
    place(ClusterView { state: &reserved, ..view }, &request, ids)
}
