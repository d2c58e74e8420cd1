//! In-sync sets of segments that have never been written (PROTOCOL R21).

use std::collections::BTreeMap;

use ashlar_io::PrimaryEpoch;

use super::membership::check_instance;
use crate::ids::{SegmentId, VolumeId};
use crate::replicas::UnwrittenSet;
use crate::snapshots;
use crate::state::{EventKind, Rejection, ReplicaChange, State};
use crate::volumes::{self, Primary, Volume};

fn check_set(state: &State, id: VolumeId, volume: &Volume, set: &UnwrittenSet) -> Result<(), Rejection> {
    if set.members.is_empty() {
        return Err(Rejection::LastInSyncReplica);
    }
    for (pool, instance) in &set.members {
        let node = state.node_of(*pool).ok_or_else(|| Rejection::NotFound(format!("pool {pool}")))?;
        check_instance(state, node, *instance)?;
    }
    for (&index, &epoch) in &set.segments {
        let segment = volume.segments.get(index as usize);
        let segment = segment.ok_or_else(|| Rejection::NotFound(format!("segment {index}")))?;
        if segment.membership_epoch != epoch {
            return Err(Rejection::StaleEpoch { epoch: segment.membership_epoch.0 });
        }
        if let Some(pool) =
            set.members.keys().find(|pool| segment.replicas.values().all(|replica| replica.pool != **pool))
        {
            return Err(Rejection::NotFound(format!("replica of segment {index} in pool {pool}")));
        }
        for pool in set.members.keys().filter(|pool| !segment.is_in_sync_in(**pool)) {
            snapshots::check_join(state, SegmentId { volume: id, index }, *pool)?;
        }
    }
    Ok(())
}

/// Raises the membership epoch of every listed segment even if its set is unchanged, which cancels an earlier command
/// whose outcome is unknown (PROTOCOL R2).
pub(super) fn replace_sets(
    state: &mut State,
    id: VolumeId,
    primary: Primary,
    epoch: PrimaryEpoch,
    sets: &[UnwrittenSet],
) -> Result<(), Rejection> {
    let volume = state.volumes.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))?;
    if volume.primary != Some(primary) || volume.primary_epoch != epoch {
        return Err(Rejection::NotPrimary(id));
    }
    for set in sets {
        check_set(state, id, volume, set)?;
    }
    let volume = volumes::find_mut(state, id)?;
    let mut counts = BTreeMap::new();
    for set in sets {
        for index in set.segments.keys() {
            let Some(segment) = volume.segments.get_mut(*index as usize) else { continue };
            segment.membership_epoch.advance();
            for replica in segment.replicas.values_mut() {
                let in_sync = set.members.get(&replica.pool).copied();
                if in_sync.is_some() != replica.in_sync.is_some() {
                    *counts.entry((replica.pool, in_sync.is_some())).or_insert(0) += 1;
                }
                if in_sync.is_some() || replica.in_sync.is_some() {
                    replica.is_blank = false;
                    // A replica that leaves an unwritten segment has nothing, so it is older than any other.
                    replica.left_at = None;
                }
                replica.in_sync = in_sync;
            }
        }
    }
    for ((pool, has_joined), segments) in counts {
        let node = state.node_of(pool).map(|node| state.node_name(node)).unwrap_or_default();
        let change = if has_joined { ReplicaChange::InSync } else { ReplicaChange::OutOfSync };
        if let Some(volume) = state.volume_ref(id) {
            state.record_event(EventKind::Replica { volume, node, change, segments });
        }
    }
    Ok(())
}
