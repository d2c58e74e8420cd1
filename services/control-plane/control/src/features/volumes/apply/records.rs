//! Lookups, checks and capacity accounting that all commands on volumes share.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use crate::ids::{PoolId, ReplicaId, VolumeId};
use crate::snapshots::SnapshotError;
use crate::state::{Rejection, State, invalid};
use crate::volumes::{Contents, Tombstone, Volume};

pub(crate) fn find_mut(state: &mut State, id: VolumeId) -> Result<&mut Volume, Rejection> {
    state.volumes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))
}

/// Returns a volume unless it is hidden.
pub(crate) fn find_visible(state: &State, id: VolumeId) -> Result<&Volume, Rejection> {
    let volume = state.volumes.get(&id).filter(|volume| !volume.is_hidden());
    volume.ok_or_else(|| Rejection::NotFound(format!("volume {id}")))
}

/// Returns a volume unless it is hidden or read-only.
pub(crate) fn find_writable(state: &State, id: VolumeId) -> Result<&Volume, Rejection> {
    let volume = find_visible(state, id)?;
    if volume.is_read_only() {
        return Err(SnapshotError::ReadOnly(volume.name.clone()).into());
    }
    Ok(volume)
}

/// Fails if a volume has delete protection. That of an import begins when it is complete.
pub(crate) fn check_unprotected(volume: &Volume, action: &str) -> Result<(), Rejection> {
    if !volume.spec.is_protected || volume.contents == Contents::Importing {
        return Ok(());
    }
    Err(Rejection::Protected(format!(
        "cannot {action} volume {name}: it is protected; first run `ashlar volume set {name} --unprotect`",
        name = volume.name
    )))
}

/// Fails while the volume has a mix of its previous contents and those of a snapshot.
pub(crate) fn check_not_reverting(volume: &Volume) -> Result<(), Rejection> {
    if volume.contents.revert().is_some() {
        return Err(SnapshotError::Reverting(volume.name.clone()).into());
    }
    Ok(())
}

/// Checks the name of a new volume.
pub(crate) fn check_name(state: &State, name: &str) -> Result<(), Rejection> {
    // A name that is the ID of another volume would select that one.
    if state.find_volume(name).is_some() {
        return Err(Rejection::AlreadyExists(format!("volume {name}")));
    }
    if name.is_empty() {
        return invalid("volume name must not be empty".to_owned());
    }
    Ok(())
}

/// Checks that none of the replica IDs is in use.
pub(crate) fn check_new_replicas(state: &State, ids: &BTreeSet<ReplicaId>) -> Result<(), Rejection> {
    match state.known_replica(ids) {
        Some(known) => Err(Rejection::AlreadyExists(format!("replica {known}"))),
        None => Ok(()),
    }
}

/// Capacity that a command needs.
#[derive(Debug, Default)]
pub(crate) struct CapacityDemand {
    /// Additional bytes to provision, by pool.
    pub(super) bytes: BTreeMap<PoolId, u64>,
    /// Offline pools that may be used; see [`crate::nodes::offline_pools`].
    pub(super) offline_pools: BTreeMap<PoolId, u64>,
}

impl CapacityDemand {
    pub(crate) fn add(&mut self, pool: PoolId, bytes: u64) {
        let sum = self.bytes.entry(pool).or_default();
        *sum = sum.saturating_add(bytes);
    }

    /// Provisions the bytes in all pools, or in none if any pool is too full.
    pub(crate) fn provision(&self, state: &mut State) -> Result<(), Rejection> {
        for (&id, &bytes) in &self.bytes {
            let pool = state.pools.get(&id).ok_or_else(|| Rejection::NotFound(format!("pool {id}")))?;
            let free_bytes = self.offline_pools.get(&id).copied().unwrap_or(pool.free_bytes());
            if bytes > free_bytes {
                return Err(Rejection::NoSpace { pool: id, free_bytes });
            }
        }
        for (id, bytes) in &self.bytes {
            if let Some(pool) = state.pools.get_mut(id) {
                pool.provisioned_bytes += bytes;
            }
        }
        Ok(())
    }
}

/// Removes a hidden volume that has no snapshot left.
pub(crate) fn remove_hidden(state: &mut State, id: VolumeId) {
    state.failures.retain(|key, _| key.volume != Some(id));
    state.paths.remove(&id);
    let Some(volume) = state.volumes.remove(&id) else { return };
    for (index, segment) in (0..).zip(&volume.segments) {
        for (replica, info) in &segment.replicas {
            add_tombstone(state, id, info.pool, *replica, volume.segment_space(index));
        }
    }
}

/// Marks a replica for garbage collection. Its space stays provisioned until the node frees it (PROTOCOL R10).
pub(crate) fn add_tombstone(
    state: &mut State,
    volume: VolumeId,
    pool: PoolId,
    replica: ReplicaId,
    bytes: u64,
) {
    if state.has_bug(Bug::ForgetTombstone) && state.node_of(pool).is_some_and(|node| state.is_down(node)) {
        return;
    }
    state.tombstones.get_or_default(pool).insert(replica, Tombstone { volume, bytes });
}
