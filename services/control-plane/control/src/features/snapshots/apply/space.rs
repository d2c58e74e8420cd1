//! Space accounting for snapshots and clones (CONTROL C33).

use std::collections::BTreeMap;

use ashlar_io::Bug;

use super::family_limits;
use crate::ids::VolumeId;
use crate::nodes;
use crate::snapshots::{SNAPSHOTS_MAX, SnapshotError, SnapshotUsage};
use crate::state::{Rejection, State};
use crate::volumes::Volume;

/// Changes a volume, but not its replicas, and provisions or releases the difference even if a pool is too full.
pub(crate) fn update_space(state: &mut State, id: VolumeId, change: impl FnOnce(&mut Volume)) {
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    let before = volume.space_by_pool();
    change(volume);
    for ((pool, before), after) in before.into_iter().zip(volume.space_by_pool().into_values()) {
        if before != after
            && let Some(pool) = state.pools.get_mut(&pool)
        {
            pool.provisioned_bytes = pool.provisioned_bytes.saturating_sub(before).saturating_add(after);
        }
    }
}

/// Like [`update_space`], but changes nothing if a pool is too full or its devices are too small.
pub(crate) fn try_update(
    state: &mut State,
    id: VolumeId,
    change: impl FnOnce(&mut Volume),
) -> Result<(), Rejection> {
    let Some(mut volume) = state.volumes.get(&id).cloned() else { return Ok(()) };
    let before = volume.space_by_pool();
    let offline = nodes::offline_pools(state, &volume);
    change(&mut volume);
    for ((pool, before), after) in before.into_iter().zip(volume.space_by_pool().into_values()) {
        let free_bytes = offline.get(&pool).copied().or(state.pools.get(&pool).map(|pool| pool.free_bytes()));
        let needed_bytes = after.saturating_sub(before);
        let free_bytes = free_bytes.unwrap_or(0);
        if needed_bytes > free_bytes && !state.has_bug(Bug::SnapshotWithoutSpace) {
            let volume = volume.name;
            let pool = state.pool_name(pool);
            return Err(SnapshotError::NoSpace { volume, pool, needed_bytes, free_bytes }.into());
        }
    }
    family_limits::check_size(state, id, &volume)?;
    update_space(state, id, |stored| *stored = volume);
    Ok(())
}

/// Adds to what each segment holds, until the primary reports the actual figure.
pub(super) fn hold(volume: &mut Volume, bytes: impl Fn(&Volume, u64) -> u64) {
    for index in 0..volume.segments.len() {
        let bytes = bytes(volume, index as u64);
        if bytes > 0
            && let Some(segment) = volume.segments.get_mut(index)
        {
            let held = &mut segment.history.usage.held_bytes;
            *held = held.saturating_add(bytes);
        }
    }
    volume.history.revision.advance();
}

/// Makes a `change` after which a volume is charged in another way. If its reservation ends, the charge stays the same
/// until the primary has reported what the volume holds.
pub(crate) fn change_charge(volume: &mut Volume, change: impl FnOnce(&mut Volume)) {
    let before = volume.clone();
    change(volume);
    if before.is_reserved() && !volume.is_reserved() {
        for index in 0..volume.segments.len() {
            if let Some(segment) = volume.segments.get_mut(index) {
                segment.history.usage.allocated_bytes = before.segment_space(index as u64);
            }
        }
    }
    volume.history.revision.advance();
    if !volume.is_measured() {
        clear_usage(volume);
        volume.history.reported_revision = volume.history.revision;
    }
}

/// Rejects a report that no replica could have produced, so that sums cannot overflow.
pub(super) fn check_usage(volume: &Volume, segments: &BTreeMap<u32, SnapshotUsage>) -> Result<(), Rejection> {
    // Deleted snapshots hold space until they are reclaimed.
    let max = volume.packed_space(volume.segment_bytes).saturating_mul(4 * SNAPSHOTS_MAX as u64);
    for (&index, usage) in segments {
        if index as usize >= volume.segments.len()
            || usage.held_bytes.max(usage.allocated_bytes).max(usage.excess_bytes) > max
        {
            return Err(Rejection::Invalid(format!(
                "invalid usage of segment {index} of volume {}",
                volume.name
            )));
        }
    }
    Ok(())
}

pub(crate) fn clear_usage(volume: &mut Volume) {
    set_usage(volume, &BTreeMap::new());
}

pub(super) fn set_usage(volume: &mut Volume, segments: &BTreeMap<u32, SnapshotUsage>) {
    for index in 0..volume.segments.len() {
        let reported = u32::try_from(index).ok().and_then(|index| segments.get(&index));
        let usage = reported.copied().unwrap_or_default();
        // Only modified segments are written to storage, and `get_mut` counts as a modification.
        let has_changed = volume.segments.get(index).is_some_and(|segment| segment.history.usage != usage);
        if has_changed && let Some(segment) = volume.segments.get_mut(index) {
            segment.history.usage = usage;
        }
    }
}
