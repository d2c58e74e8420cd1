//! Compares the node state that came with an image with the state of the cluster.

use std::collections::BTreeMap;

use ashlar_control::command::ITEMS_MAX;
use ashlar_control::ids::{Layer, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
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

/// Dates the image by its own records, for each segment in which its age matters.
pub(super) fn restored_segments(image: &NodeState, state: &State) -> Vec<(SegmentId, RestoredSegment)> {
    let mut found = Vec::new();
    for (&id, volume) in &state.volumes {
        // Without a record, the image is older than the volume.
        let record = image.volume_records.get(&id).map(|record| serde_json::from_str::<Volume>(&record.spec));
        let Ok(record) = record.transpose() else { continue };
        for (index, segment) in (0..).zip(&volume.segments) {
            let mut members = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
            let has_other = members.any(|member| state.node_of(member.pool) != Some(image.node));
            if (!has_other || !volume.history.snapshots.is_empty())
                && let Some(restored) = date(state, image.node, volume, record.as_ref(), index)
            {
                found.push((has_other, SegmentId { volume: id, index }, restored));
            }
        }
    }
    // If the report is full, it prefers the segments whose recovery would otherwise keep the wrong data.
    found.sort_by_key(|(has_other, _, restored)| {
        (*has_other, restored.missed.is_none() && restored.newer.is_none())
    });
    let reported = found.into_iter().take(REPORTED_MAX).map(|(_, segment, restored)| (segment, restored));
    Vec::from_iter(BTreeMap::from_iter(reported))
}

/// Compares a segment with the `record` in the image of `node`. Returns `None` if the node has no replica of it.
fn date(
    state: &State,
    node: NodeId,
    volume: &Volume,
    record: Option<&Volume>,
    index: u32,
) -> Option<RestoredSegment> {
    let segment = volume.segments.get(index as usize)?;
    let is_restored = |replica: &Replica| state.node_of(replica.pool) == Some(node);
    let own = || segment.replicas.iter().filter(|(_, replica)| is_restored(replica)).map(|(id, _)| *id);
    let open = own().map(|id| first_open_layer(record, index, segment, id)).min()?;
    let recorded = record.and_then(|record| record.segments.get(index as usize));
    let epoch = recorded.map(|recorded| recorded.membership_epoch);
    let newer = replicas::newest_stale_replica(state, volume, segment, None, |replica| {
        replica.left_at >= epoch && !is_restored(replica)
    });
    let was_in_sync =
        own().all(|id| recorded.is_some_and(|recorded| recorded.in_sync().any(|member| member == id)));
    Some(RestoredSegment {
        missed: volume.history.snapshots.range(open..).next().map(|(layer, _)| *layer),
        newer: newer.map(|(_, replica)| replica.pool),
        epoch: if was_in_sync { epoch } else { None },
    })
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
