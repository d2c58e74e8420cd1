//! Deletes volumes, and frees their replicas.

use std::collections::BTreeSet;

use ashlar_io::Bug;

use super::records::{check_unprotected, find_visible};
use crate::ids::{PoolId, ReplicaId, VolumeId};
use crate::snapshots::{self, SnapshotRef};
use crate::state::{Rejection, State, VolumeChange};
use crate::volumes::Deletion;
use crate::{backups, recovery, trash};

pub(super) fn delete(state: &mut State, id: VolumeId, deletion: Deletion) -> Result<(), Rejection> {
    if state.adoptions.contains_key(&id) {
        return recovery::delete_pending(state, id);
    }
    let volume = find_visible(state, id)?;
    if deletion == Deletion::ToTrash || !state.has_bug(Bug::PurgeProtectedVolume) {
        check_unprotected(volume, "delete")?;
    }
    // An import, a restore or a standby has nothing that its source lacks, and its deletion cancels it.
    if deletion == Deletion::Permanent || volume.contents.awaits_population() || state.trash.retention_s == 0
    {
        destroy(state, id);
        return Ok(());
    }
    trash::add(state, id)
}

/// Deletes a visible volume permanently.
fn destroy(state: &mut State, id: VolumeId) {
    let standby = state.volumes.get(&id).and_then(|volume| volume.contents.restore()?.reached.clone());
    state.record_volume_event(id, VolumeChange::Deleted);
    snapshots::drop_head(state, id);
    if let Some((_, snapshot)) = standby {
        backups::release_snapshot(state, SnapshotRef { volume: id, snapshot });
    }
    backups::on_volume_deleted(state, id);
}

pub(super) fn clear_tombstones(
    state: &mut State,
    id: PoolId,
    replicas: &BTreeSet<ReplicaId>,
) -> Result<(), Rejection> {
    let pool = state.pools.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("pool {id}")))?;
    if let Some(tombstones) = state.tombstones.get_mut(&id) {
        // Replicas without a tombstone were already reported as freed.
        for tombstone in replicas.iter().filter_map(|replica| tombstones.remove(replica)) {
            pool.provisioned_bytes = pool.provisioned_bytes.saturating_sub(tombstone.bytes);
        }
        if tombstones.is_empty() {
            state.tombstones.remove(&id);
        }
    }
    Ok(())
}
