//! Makes adopted volumes consistent with each other: their records may be of different ages (CONTROL C37).

use std::collections::BTreeMap;

use ashlar_io::Bug;

use crate::ids::{PoolId, ReplicaId, SegmentId, VolumeId};
use crate::snapshots::{self, AbortCause, CopyStage};
use crate::state::State;
use crate::volumes::{Replica, Segment, Volume};

/// Returns whether a clone inherits through a volume whose flatten has started or ended. A volume with clones cannot be
/// flattened, so the clone had been deleted, and reviving it would leave a family with two roots (C36).
fn inherits_through_flattened(state: &State, clone: &Volume) -> bool {
    clone.segments.iter().enumerate().any(|(index, segment)| {
        let intermediate = segment.history.ancestors.iter().rev().skip(1);
        intermediate.filter_map(|ancestor| state.volumes.get(&ancestor.volume)).any(|source| {
            source.is_flattening() || source.segments.get(index).and_then(Segment::parent).is_none()
        })
    })
}

/// Returns the record to adopt, or `None` unless all its ancestors exist in adopted volumes of one family.
pub(super) fn prepare(state: &State, record: &Volume) -> Option<Volume> {
    let mut volume = record.clone();
    // The ancestors may have been dropped and reclaimed since.
    if volume.flatten_stage() == Some(CopyStage::Copied) {
        snapshots::unlink_clone(&mut volume);
    }
    for ancestor in volume.ancestors() {
        let source = state.volumes.get(&ancestor.volume)?;
        source.history.snapshots.get(&ancestor.layer)?;
        // The source's settings may have changed after a deletion of the clone that the restore has undone (C34).
        volume.spec.replica_count = volume.spec.replica_count.min(source.spec.replica_count);
        volume.spec.domain = source.spec.domain.clone();
        volume.spec.class = source.spec.class.clone();
        volume.spec.node.take_if(|node| source.spec.node.as_ref() != Some(node));
    }
    (!inherits_through_flattened(state, &volume)).then_some(volume)
}

/// Adjusts the `retained` replicas of a segment to its parent and its clones.
pub(super) fn align(
    state: &State,
    id: SegmentId,
    segment: &Segment,
    retained: &mut BTreeMap<ReplicaId, Replica>,
    is_lost: impl Fn(&PoolId) -> bool,
) {
    // A clone whose only data is on a lost node needs its ancestors there, in case the node returns (PROTOCOL R15).
    let has_lost = segment.replicas.values().any(|replica| is_lost(&replica.pool));
    let dependents = if has_lost { snapshots::dependents_of(state, id) } else { Vec::new() };
    for (clone, _, dependent) in dependents {
        let stored = state.adoptions.get(&clone).map(|adoption| &adoption.stored_replicas);
        if stored.is_some_and(|stored| dependent.in_sync().all(|replica| !stored.contains_key(&replica))) {
            let needed = segment.replicas.iter().filter(|(_, Replica { pool, .. })| {
                is_lost(pool) && state.pools.contains_key(pool) && dependent.is_in_sync_in(*pool)
            });
            for (id, replica) in needed {
                retained.entry(*id).or_insert(Replica { in_sync: None, ..*replica });
            }
        }
    }
    let Some(parent) = segment.parent().and_then(|volume| state.segment(SegmentId { volume, ..id })) else {
        return;
    };
    retained.retain(|_, replica| {
        let Some((_, source)) = parent.replica_in(replica.pool) else { return false };
        if source.is_blank && source.in_sync.is_none() {
            replica.in_sync = None;
            replica.is_blank = true;
        }
        true
    });
}

/// Completes the adoption of a volume.
pub(super) fn finish(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id).filter(|volume| !volume.is_plain()) else { return };
    // The other members of the group may be older or newer, or already taking another snapshot.
    if volume.history.cut.as_ref().is_some_and(|cut| cut.is_recorded) {
        snapshots::make_ready(state, id);
    } else if !state.has_bug(Bug::AdoptPendingSnapshot) {
        snapshots::abort_member(state, id, AbortCause::Recovery);
    }
}

/// Removes the hidden snapshots and volumes whose clones were deleted or flattened in newer records.
pub(super) fn collect(state: &mut State) {
    let candidates = state.volumes.iter().filter(|(_, volume)| !volume.history.snapshots.is_empty());
    snapshots::collect_unused(state, Vec::from_iter(candidates.map(|(id, _)| *id)));
}
