//! Refuses what a pool has capacity for, but its devices cannot store because a family stays in one lane (CONTROL C33).

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{PoolId, VolumeId};
use crate::projects;
use crate::snapshots::queries::{family, family_size};
use crate::snapshots::state::snapshot::clone_shards_max;
use crate::snapshots::{FamilySize, SnapshotError};
use crate::state::{Rejection, State, VolumeKey};
use crate::volumes::Volume;

/// Checks that the pools of a new clone can take its shards. Capacity alone does not bound the number of read-only or
/// thin clones.
pub(super) fn check_shard_count(state: &State, clone: &Volume) -> Result<(), Rejection> {
    let existing = family_size::clone_shards(state);
    for (pool, added) in clone.inheriting_shards().into_iter().filter(|(_, added)| *added > 0) {
        let shards = added.saturating_add(existing.get(&pool).copied().unwrap_or(0));
        let max = clone_shards_max(state.pools.get(&pool).map_or(0, |pool| pool.capacity_bytes));
        if shards > max {
            let volume = clone.name.clone();
            let pool = state.pool_name(pool);
            return Err(SnapshotError::TooManyClones { volume, pool, shards, max }.into());
        }
    }
    check_project_share(state, clone, &existing)
}

/// Checks that a clone's project leaves the others an eighth of the shards that they have not taken (CONTROL C67). The
/// usual half would make a cluster that only Kubernetes uses much smaller.
fn check_project_share(
    state: &State,
    clone: &Volume,
    existing: &BTreeMap<PoolId, u64>,
) -> Result<(), Rejection> {
    if projects::all_projects(state).len() == 1 {
        return Ok(());
    }
    let mut own = BTreeMap::<PoolId, u64>::new();
    for (_, other) in family::all_clones(state).filter(|(_, other)| other.project() == clone.project()) {
        for (pool, shards) in other.inheriting_shards() {
            *own.entry(pool).or_default() += shards;
        }
    }
    for (pool, added) in clone.inheriting_shards().into_iter().filter(|(_, added)| *added > 0) {
        let own_shards = own.get(&pool).copied().unwrap_or(0);
        let other_shards = existing.get(&pool).copied().unwrap_or(0).saturating_sub(own_shards);
        let pool_max = clone_shards_max(state.pools.get(&pool).map_or(0, |pool| pool.capacity_bytes));
        let max = pool_max.saturating_sub(other_shards) / 8 * 7;
        let shards = own_shards.saturating_add(added);
        if shards > max {
            let volume = clone.name.clone();
            let pool = state.pool_name(pool);
            return Err(SnapshotError::TooManyClones { volume, pool, shards, max }.into());
        }
    }
    Ok(())
}

/// Returns the other volumes that may be in a family with volume `id`.
fn relatives<'a>(state: &'a State, id: VolumeId, volume: &Volume) -> Vec<(VolumeId, &'a Volume)> {
    let roots = BTreeSet::from_iter(volume.segments.iter().map(|segment| segment.root(id)));
    let descendants = state.known_volumes_with(roots.iter().copied().map(VolumeKey::Ancestor));
    let members = BTreeMap::from_iter(
        descendants.chain(roots.iter().filter_map(|id| Some((*id, state.known_volume(*id)?)))),
    );
    let others = members.into_iter().filter(|(other, member)| *other != id && !member.is_plain());
    others
        .filter(|(other, member)| member.segments.iter().any(|segment| roots.contains(&segment.root(*other))))
        .collect()
}

/// Checks that the families that grow if `volume` is stored as `id` can still be divided among the devices of
/// their pools. A segment has one family per shard. Other segments are disregarded.
pub(crate) fn check_size(state: &State, id: VolumeId, volume: &Volume) -> Result<(), Rejection> {
    if volume.is_plain() {
        return Ok(());
    }
    let relatives = LazyCell::new(|| relatives(state, id, volume));
    let limits = LazyCell::new(|| family_size::device_limits(state));
    for (index, segment) in (0..).zip(&volume.segments).filter(|(index, _)| grows(state, id, volume, *index))
    {
        for pool in segment.replicas.values().map(|replica| replica.pool) {
            let Some(devices) = limits.get(&pool) else { continue };
            let members = relatives.iter().filter_map(|&(other, member)| {
                let theirs = member.segments.get(index as usize)?;
                (theirs.root(other) == segment.root(id) && theirs.replica_in(pool).is_some())
                    .then_some(member)
            });
            let size = FamilySize::of(members.chain([volume]), index);
            if !size.fits(devices) {
                return Err(SnapshotError::FamilyTooLarge {
                    volume: volume.name.clone(),
                    pool: state.pool_name(pool),
                    families: size.families,
                    family_bytes: size.bytes,
                    device_bytes: devices.iter().copied().max().unwrap_or(0),
                }
                .into());
            }
        }
    }
    Ok(())
}

/// Whether a segment of `volume` is new, or needs more space than in the stored record.
fn grows(state: &State, id: VolumeId, volume: &Volume, index: u64) -> bool {
    let old = state.volumes.get(&id).filter(|old| index < old.segments.len() as u64);
    old.is_none_or(|old| old.segment_space(index) < volume.segment_space(index))
}
