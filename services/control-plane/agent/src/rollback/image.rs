//! Compares the node state that came with an image with the state of the cluster.

use ashlar_control::command::ITEMS_MAX;
use ashlar_control::ids::{Layer, PoolId, ReplicaId, SegmentId, VolumeId};
use ashlar_control::integrity::RestoredSegment;
use ashlar_control::replicas;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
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

/// Dates the image by its own records, for each segment whose in-sync replicas are all on its node.
pub(super) fn restored_segments(image: &NodeState, state: &State) -> Vec<(SegmentId, RestoredSegment)> {
    let mut found = Vec::new();
    for (&id, volume) in &state.volumes {
        let mut segments = Vec::from_iter((0..).zip(&volume.segments));
        segments.retain(|(_, segment)| {
            let mut in_sync = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
            in_sync.all(|replica| state.node_of(replica.pool) == Some(image.node))
        });
        if segments.is_empty() {
            continue;
        }
        // Without a record, the image is older than the volume.
        let record = image.volume_records.get(&id).map(|record| serde_json::from_str::<Volume>(&record.spec));
        let Ok(record) = record.transpose() else { continue };
        let head = record.as_ref().map_or_else(Layer::default, |record| record.history.head);
        let missed = volume.history.snapshots.range(head..).next().map(|(layer, _)| *layer);
        for (index, segment) in segments {
            let recorded = record.as_ref().and_then(|record| record.segments.get(index as usize));
            let epoch = recorded.map(|recorded| recorded.membership_epoch);
            let newer = replicas::newest_stale_replica(state, volume, segment, None, |replica| {
                replica.left_at >= epoch && state.node_of(replica.pool) != Some(image.node)
            });
            let newer = newer.map(|(_, replica)| replica.pool);
            if missed.is_some() || newer.is_some() {
                found.push((SegmentId { volume: id, index }, RestoredSegment { missed, newer }));
            }
        }
    }
    found.truncate(REPORTED_MAX);
    found
}
