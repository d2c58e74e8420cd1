//! Queries about the space that volumes with thin snapshots share (CONTROL C33).

use crate::ids::{PoolId, VolumeId};
use crate::report::SharedSpace;
use crate::snapshots::SnapshotError;
use crate::{ClusterView, placement};

/// A volume's first thin snapshot needs room for an eighth of the volume, but for no more than a twentieth of the pool.
const VOLUME_HEADROOM_DIVISOR: u64 = 8;
const POOL_HEADROOM_DIVISOR: u64 = 20;

/// Returns a pool's shared space, if its node currently reports any.
pub(crate) fn shared_space(view: ClusterView<'_>, pool: PoolId) -> Option<SharedSpace> {
    view.report(view.state.node_of(pool)?)?.summary.shared_space.get(&pool).copied()
}

/// Checks that a volume will not run out of space as soon as a snapshot ends its guarantee. Further snapshots are
/// not refused, because a policy deletes its oldest one only after it has taken the next.
///
/// # Errors
/// Fails if one of the volume's pools has too little room.
pub fn check_headroom(view: ClusterView<'_>, id: VolumeId) -> Result<(), SnapshotError> {
    let Some(volume) = view.state.volumes.get(&id) else { return Ok(()) };
    if !volume.history.snapshots.is_empty() || volume.spec.has_thick_snapshots {
        return Ok(());
    }
    for (pool, bytes) in volume.space_by_pool() {
        let capacity_bytes = view.state.pools.get(&pool).map_or(0, |pool| pool.capacity_bytes);
        // A pool without a report has its own condition, and is about to leave the in-sync set.
        let Some(usage) = view.pool_usage(pool) else { continue };
        // The volume may have allocated all that the pool has.
        let free_bytes = placement::available_bytes(view, pool) + bytes.saturating_sub(usage.used_bytes);
        let needed_bytes = (bytes / VOLUME_HEADROOM_DIVISOR).min(capacity_bytes / POOL_HEADROOM_DIVISOR);
        let free_bytes = free_bytes.min(usage.free_bytes);
        if free_bytes < needed_bytes {
            let volume = volume.name.clone();
            let pool = view.state.pool_name(pool);
            return Err(SnapshotError::NoHeadroom { volume, pool, needed_bytes, free_bytes });
        }
    }
    Ok(())
}
