//! Queries about the unreserved space of pools, which thin volumes and snapshots share (CONTROL C33).

use crate::ids::{PoolId, VolumeId};
use crate::nodes::{FULL_FREE_PERCENT, NEAR_FULL_FREE_PERCENT, Pool};
use crate::report::{Consumer, SharedSpace};
use crate::snapshots::SnapshotError;
use crate::state::{EXTENT_BYTES, State};
use crate::volumes::Volume;
use crate::{ClusterView, placement};

/// A volume's first thin snapshot needs room for an eighth of its data, but for no more than a twentieth of the pool.
const VOLUME_HEADROOM_DIVISOR: u64 = 8;
const POOL_HEADROOM_DIVISOR: u64 = 20;

/// A pool whose unreserved space is low, although hosts depend on it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shortage {
    /// The size of the unreserved space.
    pub(crate) limit_bytes: u64,
    pub(crate) free_bytes: u64,
    /// The bytes that would have to be freed to end the shortage.
    pub(crate) missing_bytes: u64,
    /// Whether writes fail, or are about to.
    pub(crate) is_full: bool,
    pub(crate) largest: Consumer,
}

/// Returns a pool's unreserved space, if its node currently reports that something uses it.
pub(crate) fn shared_space(view: ClusterView<'_>, pool: PoolId) -> Option<SharedSpace> {
    view.report(view.state.node_of(pool)?)?.summary.shared_space.get(&pool).copied()
}

/// Returns a pool's shortage, if it has one. The space is low below a tenth, and also if it would not last for one more
/// snapshot of the volume that has taken the most: a volume that rewrites itself can jump over any fixed margin.
pub(crate) fn shortage(view: ClusterView<'_>, pool: PoolId) -> Option<Shortage> {
    let SharedSpace { limit_bytes, used_bytes, largest, .. } = shared_space(view, pool)?;
    let largest = largest?;
    let share = |percent: u64| (limit_bytes / 100 * percent).max(EXTENT_BYTES);
    let wanted_bytes = share(NEAR_FULL_FREE_PERCENT).max(bytes_per_snapshot(view.state, largest));
    let missing_bytes = used_bytes.saturating_add(wanted_bytes).saturating_sub(limit_bytes);
    let free_bytes = limit_bytes.saturating_sub(used_bytes);
    let is_full = free_bytes < share(FULL_FREE_PERCENT);
    (missing_bytes > 0).then_some(Shortage { limit_bytes, free_bytes, missing_bytes, is_full, largest })
}

/// Returns what a volume has taken between two snapshots on average, or 0 if its policies take none. The usage of a
/// thin volume includes its first writes, which do not recur.
fn bytes_per_snapshot(state: &State, consumer: Consumer) -> u64 {
    let Some(volume) = state.volumes.get(&consumer.volume) else { return 0 };
    let is_scheduled = volume.policies.iter().any(|assignment| assignment.policy.target.is_none());
    if volume.spec.is_thin || !is_scheduled {
        return 0;
    }
    let intervals = volume.history.snapshots.len().saturating_sub(1) as u64;
    consumer.bytes.checked_div(intervals).unwrap_or(0)
}

/// Returns the pools of a volume that have a [`shortage`].
pub(crate) fn short_pools(view: ClusterView<'_>, volume: &Volume) -> Vec<PoolId> {
    volume.pools().into_iter().filter(|pool| shortage(view, *pool).is_some()).collect()
}

/// Checks that the pools have what volume `id` is charged in `after` beyond its present charge. The state machine
/// checks that too, but does not know what thin volumes and snapshots have taken since their last usage reports.
///
/// # Errors
/// Fails if a pool has too little free space.
pub fn check_growth(view: ClusterView<'_>, after: &State, id: VolumeId) -> Result<(), SnapshotError> {
    let Some(volume) = after.volumes.get(&id) else { return Ok(()) };
    let before = view.state.volumes.get(&id).map(Volume::space_by_pool).unwrap_or_default();
    for (pool, bytes) in volume.space_by_pool() {
        check_available(view, volume, pool, bytes.saturating_sub(before.get(&pool).copied().unwrap_or(0)))?;
    }
    Ok(())
}

/// Returns whether a pool reports no free space only because it takes no writes at present.
fn is_offline(view: ClusterView<'_>, pool: PoolId) -> bool {
    view.state.pools.get(&pool).is_some_and(Pool::is_offline)
}

/// A pool in which nothing uses unreserved space is left to the state machine, which knows all that it holds. So is an
/// offline pool.
fn check_available(
    view: ClusterView<'_>,
    volume: &Volume,
    pool: PoolId,
    needed_bytes: u64,
) -> Result<(), SnapshotError> {
    let free_bytes = placement::available_bytes(view, pool);
    if needed_bytes <= free_bytes || shared_space(view, pool).is_none() || is_offline(view, pool) {
        return Ok(());
    }
    let volume = volume.name.clone();
    let pool = view.state.pool_name(pool);
    Err(SnapshotError::NoSpace { volume, pool, needed_bytes, free_bytes })
}

/// The snapshot may hold a whole head, and the new head is written in packs.
fn check_thick_snapshot(view: ClusterView<'_>, volume: &Volume) -> Result<(), SnapshotError> {
    let packed = volume.sum_by_pool(|index, _| volume.packed_space(volume.segment_len(index)));
    for ((pool, reserved_bytes), packed_bytes) in
        volume.reservation_by_pool().into_iter().zip(packed.into_values())
    {
        check_available(view, volume, pool, packed_bytes + packed_bytes.saturating_sub(reserved_bytes))?;
    }
    Ok(())
}

/// Checks that the overwrites of a reserved volume will not run out of space as soon as a snapshot ends their
/// guarantee. With thick snapshots, checks that the guarantee can be kept instead.
///
/// # Errors
/// Fails if one of the volume's pools has too little room.
pub fn check_headroom(view: ClusterView<'_>, id: VolumeId) -> Result<(), SnapshotError> {
    let Some(volume) = view.state.volumes.get(&id) else { return Ok(()) };
    if volume.spec.has_thick_snapshots {
        return check_thick_snapshot(view, volume);
    }
    if !volume.history.snapshots.is_empty() || volume.spec.is_thin {
        return Ok(());
    }
    let packed = volume.sum_by_pool(|index, _| volume.packed_space(volume.segment_len(index)));
    for ((pool, bytes), packed_bytes) in volume.space_by_pool().into_iter().zip(packed.into_values()) {
        if is_offline(view, pool) {
            continue;
        }
        let capacity_bytes = view.state.pools.get(&pool).map_or(0, |pool| pool.capacity_bytes);
        // A pool without a report has its own condition, and is about to leave the in-sync set.
        let Some(usage) = view.pool_usage(pool) else { continue };
        // The volume may have allocated all that the pool has.
        let data_bytes = bytes.min(usage.used_bytes);
        let headroom_bytes =
            (data_bytes / VOLUME_HEADROOM_DIVISOR).min(capacity_bytes / POOL_HEADROOM_DIVISOR);
        let needed_bytes = packed_bytes.saturating_sub(bytes) + headroom_bytes;
        let free_bytes = placement::available_bytes(view, pool);
        if free_bytes < needed_bytes {
            let volume = volume.name.clone();
            let pool = view.state.pool_name(pool);
            return Err(SnapshotError::NoHeadroom { volume, pool, needed_bytes, free_bytes });
        }
    }
    Ok(())
}
