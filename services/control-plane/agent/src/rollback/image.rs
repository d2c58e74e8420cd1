//! Compares the node state that came with an image with the state of the cluster.

use std::collections::BTreeMap;

use ashlar_control::command::ITEMS_MAX;
use ashlar_control::ids::{Layer, PoolId, ReplicaId, SegmentId, VolumeId};
use ashlar_control::integrity::RestoredSegment;
use ashlar_control::replicas;
use ashlar_control::state::State;
use ashlar_control::volumes::{Replica, Segment, Volume};
use ashlar_volume::state::State as NodeState;

use crate::environment::VersionedState;

/// Limits each list in a report.
const REPORTED_MAX: usize = 16 * ITEMS_MAX;

/// Returns the replicas of the volumes that were deleted after the image was taken. `local` must not be newer than the
/// cluster's state, which would lack volumes that exist.
pub(super) fn deleted_replicas(
    local: &NodeState,
    VersionedState { revision, state }: &VersionedState,
) -> Vec<(VolumeId, PoolId, ReplicaId)> {
    // A volume that has existed in this incarnation was deleted if it is absent. Its tombstones may be gone.
    let is_deleted = |volume| {
        !state.volumes.contains_key(&volume)
            && local.volume_records.get(&volume).is_some_and(|record| {
                record.as_of.0 == revision.incarnation && record.as_of.1 <= revision.revision.0
            })
    };
    let deleted = local.all_replicas().filter(|(segment, _)| is_deleted(segment.volume));
    deleted.map(|(segment, replica)| (segment.volume, replica.pool, replica.id)).take(REPORTED_MAX).collect()
}

/// Dates the image by its own records, for each segment that has a replica on its node.
pub(super) fn restored_segments(image: &NodeState, state: &State) -> Vec<(SegmentId, RestoredSegment)> {
    let is_restored = |replica: &Replica| state.node_of(replica.pool) == Some(image.node);
    let mut found = Vec::new();
    for (&id, volume) in &state.volumes {
        // Without a record, the image is older than the volume.
        let record = image.volume_records.get(&id).map(|record| serde_json::from_str::<Volume>(&record.spec));
        let Ok(record) = record.transpose() else { continue };
        for (index, segment) in (0..).zip(&volume.segments) {
            let own = segment.replicas.iter().filter(|(_, replica)| is_restored(replica));
            let own = Vec::from_iter(own.map(|(id, _)| *id));
            let open = own.iter().map(|id| first_open_layer(record.as_ref(), index, segment, *id)).min();
            let Some(open) = open else { continue };
            let missed = volume.history.snapshots.range(open..).next().map(|(layer, _)| *layer);
            let recorded = record.as_ref().and_then(|record| record.segments.get(index as usize));
            let epoch = recorded.map(|recorded| recorded.membership_epoch);
            let newer = replicas::newest_stale_replica(state, volume, segment, None, |replica| {
                replica.left_at >= epoch && !is_restored(replica)
            });
            let newer = newer.map(|(_, replica)| replica.pool);
            let was_in_sync = |id: &ReplicaId| {
                recorded
                    .and_then(|recorded| recorded.replicas.get(id))
                    .is_some_and(|old| old.in_sync.is_some())
            };
            let epoch = if own.iter().all(was_in_sync) { epoch } else { None };
            let has_other =
                segment.replicas.values().any(|other| other.in_sync.is_some() && !is_restored(other));
            if !has_other || !volume.history.snapshots.is_empty() {
                let restored = RestoredSegment { missed, newer, epoch };
                found.push((has_other, SegmentId { volume: id, index }, restored));
            }
        }
    }
    // The segments that must be recovered from the image have precedence.
    found.sort_by_key(|(has_other, ..)| *has_other);
    let reported = found.into_iter().take(REPORTED_MAX).map(|(_, segment, restored)| (segment, restored));
    Vec::from_iter(BTreeMap::from_iter(reported))
}

/// Returns the first layer that a replica of `segment` may not have had in full when `record` was stored.
fn first_open_layer(record: Option<&Volume>, index: u32, segment: &Segment, id: ReplicaId) -> Layer {
    let Some(record) = record else { return Layer::default() };
    // The head moves on when a snapshot is requested, before the last writes of that snapshot have arrived.
    let head = record.history.cut.as_ref().map_or(record.history.head, |cut| cut.layer);
    // The snapshots of a smaller volume have nothing in this segment.
    let Some(recorded) = record.segments.get(index as usize) else { return head };
    // A flatten writes to the oldest snapshot.
    let is_flattened = recorded.parent().is_some() && segment.parent().is_none();
    match recorded.replicas.get(&id) {
        Some(replica) if !is_flattened && (replica.in_sync.is_some() || !replica.is_blank) => {
            recorded.history.missed.get(&id).map_or(head, |missed| head.min(*missed))
        }
        _ => Layer::default(),
    }
}
