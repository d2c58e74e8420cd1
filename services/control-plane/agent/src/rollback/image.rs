//! Compares the node state that came with an image with the state of the cluster.

use std::collections::BTreeMap;

use ashlar_control::command::ITEMS_MAX;
use ashlar_control::ids::{Layer, PoolId, ReplicaId, VolumeId};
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

/// Returns the first layer whose snapshot was taken after the image, for each volume of its node that has one.
pub(super) fn missed_snapshots(image: &NodeState, state: &State) -> BTreeMap<VolumeId, Layer> {
    let own = state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.pools().into_iter().any(|pool| state.node_of(pool) == Some(image.node)));
    let missed = own.filter_map(|(id, volume)| {
        let head = match image.volume_records.get(id) {
            Some(record) => serde_json::from_str::<Volume>(&record.spec).ok()?.history.head,
            None => Layer::default(),
        };
        Some((*id, *volume.history.snapshots.range(head..).next()?.0))
    });
    missed.take(REPORTED_MAX).collect()
}
