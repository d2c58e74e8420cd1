//! Node and device drains: admission and progress (CONTROL C11).
//!
//! A drain is a flag in the state. The `rebuild` reconciler moves the replicas, and `failover` moves the primaries.

use super::{PinnedVolumes, queries};
use crate::ids::{NodeId, SegmentId};
use crate::rebuild::{Classifier, DrainBacklog, DrainSet, PlacementError, parents_first};
use crate::state::State;
use crate::volumes::{Replica, Volume};
use crate::{ClusterView, MissingPath, failover, replicas, trash};

/// The reason that the replicas of a node cannot move.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DrainBlocker {
    /// Volumes are pinned to the node. No amount of capacity helps (CONTROL C75).
    #[error("{} cannot leave the node; {}", .0, unpin_remedy(.0))]
    Pinned(PinnedVolumes),
    #[error(transparent)]
    NoPlacement(#[from] PlacementError),
    /// The node's replica of this volume is copied, but not removed (PROTOCOL R41).
    #[error("volume {0} has lost blocks, of which the node may have the only copy")]
    LostBlocks(String),
}

/// Says how to let a drain move pinned volumes, which may belong to any project.
pub(super) fn unpin_remedy(volumes: &PinnedVolumes) -> String {
    format!("{} (an administrator who is not limited to a project can unpin any volume)", volumes.remedy())
}

/// The work that remains in a drain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainProgress {
    /// Number of primaries that still have to move.
    pub primary_volumes: u64,
    /// Number of replicas that still have to move.
    pub replicas: u64,
    /// Total size of those replicas.
    pub replica_bytes: u64,
    /// The reason that a replica cannot move, if any.
    pub blocked: Option<DrainBlocker>,
    /// The paths that hosts must connect, because they depend on the node (CONTROL C17).
    pub missing_paths: Vec<MissingPath>,
    /// Names a volume whose primary cannot move, because the nodes of its other replicas lack its master key.
    pub missing_key: Option<String>,
    /// Names a volume that has a replica on the node, and a resync limit. A tenant can slow a drain down with that.
    pub throttled_volume: Option<String>,
    /// Whether everything has moved, the space has been freed and no host depends on the node.
    pub is_done: bool,
}

/// Checks that all replicas of a node can move.
///
/// # Errors
/// Names the volumes that are pinned to the node, or else the first one for which there is no capacity.
pub(crate) fn check_drain(view: ClusterView<'_>, node: NodeId) -> Result<(), DrainBlocker> {
    let state = view.state;
    let name = state.node_name(node);
    let pinned = state.volumes.values().filter(|volume| {
        volume.pinned_node() == Some(name.as_str()) && replicas::replica_nodes(state, volume).contains(&node)
    });
    if let Some(volumes) = PinnedVolumes::new(pinned) {
        return Err(DrainBlocker::Pinned(volumes));
    }
    Ok(check_drain_capacity(view, &DrainSet::node(node))?)
}

/// Checks that there is capacity for draining `new` in addition to the drains in progress. The part of the trash
/// that may be purged counts as free, because the rebuild purges it if necessary (CONTROL C64).
///
/// # Errors
/// Names the first volume whose replica cannot be placed.
pub fn check_drain_capacity(view: ClusterView<'_>, new: &DrainSet) -> Result<(), PlacementError> {
    match check_placement(view, new) {
        Err(_) if trash::has_deleted_data(view.state) => {
            check_placement(ClusterView { state: &trash::without_purgeable(view), ..view }, new)
        }
        result => result,
    }
}

fn check_placement(view: ClusterView<'_>, new: &DrainSet) -> Result<(), PlacementError> {
    let mut classifier = Classifier::new(view);
    classifier.draining.nodes.extend(&new.nodes);
    classifier.draining.replicas.extend(&new.replicas);
    let mut capacity = classifier.capacity();
    for segment in parents_first(classifier.all_unsettled()) {
        // A clone moves with its ancestors, even if it has no data of its own on a device.
        let ancestors = segment.all.history.ancestors.iter();
        let ancestors =
            ancestors.filter_map(|item| view.state.segment(SegmentId { volume: item.volume, ..segment.id }));
        let mut replicas = ancestors.chain([segment.all]).flat_map(|segment| &segment.replicas);
        let is_affected = replicas.any(|(id, replica)| new.contains(view.state, *id, replica));
        // Reserve for unrelated segments too, since they compete for the same capacity.
        let reserved = segment.reserve_all(view.state, &mut capacity);
        if is_affected {
            reserved?;
        }
    }
    Ok(())
}

/// Returns the progress of a node drain.
pub fn drain_progress(view: ClusterView<'_>, node: NodeId) -> DrainProgress {
    let state = view.state;
    let draining = DrainSet::node(node);
    let primaries = state.volumes.values().filter_map(|volume| volume.primary);
    let primary_volumes = primaries.filter(|primary| primary.node == node).count() as u64;
    let DrainBacklog { replicas, replica_bytes } = draining.remaining(state);
    // A down node or a missing device never reports its space as freed.
    let mut pools = state.pools.iter().filter(|(_, pool)| pool.node == node);
    let is_free = !view.is_live(node)
        || pools.all(|(id, pool)| pool.provisioned_bytes == 0 || queries::has_missing_device(state, *id));
    let mut served = state.volumes.values().filter(|volume| volume.has_primary_on(node));
    let missing_key = served
        .find(|volume| others_lack_key(view, volume, node))
        .map(|volume| format!("the other nodes of volume {} lack its master key", volume.name));
    let missing_paths = failover::replacement_paths(view, node);
    let mut throttled = state.volumes.values().filter(|volume| volume.spec.resync_limit.is_some());
    let throttled_volume = throttled
        .find(|volume| replicas::replica_nodes(state, volume).contains(&node))
        .map(|volume| volume.name.clone());
    DrainProgress {
        primary_volumes,
        replicas,
        replica_bytes,
        blocked: check_drain(view, node).and_then(|()| check_lost_blocks(state, node)).err(),
        missing_key,
        throttled_volume,
        is_done: primary_volumes + replicas == 0 && is_free && missing_paths.is_empty(),
        missing_paths,
    }
}

fn check_lost_blocks(state: &State, node: NodeId) -> Result<(), DrainBlocker> {
    let is_kept =
        |replica: &Replica| state.node_of(replica.pool) == Some(node) && !replicas::is_gone(state, replica);
    for (&id, volume) in &state.volumes {
        let mut segments = volume.integrity.lost.iter().flat_map(|range| volume.segments_in(*range));
        if segments.any(|segment| segment.replicas.values().any(is_kept)) {
            return Err(DrainBlocker::LostBlocks(volume.display_name(id)));
        }
    }
    Ok(())
}

/// Whether the volume has replicas on other nodes, all of which are known to lack its master key.
fn others_lack_key(view: ClusterView<'_>, volume: &Volume, node: NodeId) -> bool {
    let nodes = replicas::replica_nodes(view.state, volume).into_iter();
    let mut others = nodes.filter(|other| *other != node).peekable();
    others.peek().is_some() && others.all(|other| view.can_unlock(other, volume) == Some(false))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;
    use crate::fixture::{cluster, id, nodes, set_scheduling, view};
    use crate::health::Diagnosis;
    use crate::ids::ReplicaId;
    use crate::nodes::{SchedulingState, describe_cordon};
    use crate::state::State;

    #[test]
    fn progress_reports_remaining_bytes_and_obstacle() {
        let mut state = cluster(1);
        let live_nodes = nodes([1, 2, 3]);
        set_scheduling(&mut state, 1, SchedulingState::Draining);
        set_scheduling(&mut state, 3, SchedulingState::Draining);
        let first = drain_progress(view(&state, &live_nodes), NodeId(id(1)));
        assert!(!first.is_done);
        assert_eq!(first.replica_bytes, 64 << 20);
        assert!(first.blocked.is_some());
        let third = drain_progress(view(&state, &live_nodes), NodeId(id(3)));
        assert!(third.is_done, "node 3 is empty");
        assert_eq!(third.blocked, None);
        let device = DrainSet::replicas([ReplicaId(id(12))].into());
        assert_eq!(device.remaining(&state), DrainBacklog { replicas: 1, replica_bytes: 64 << 20 });
        let error = check_drain_capacity(view(&state, &live_nodes), &device).expect_err("no node is left");
        assert!(error.to_string().contains("volume v1"), "{error}");
    }

    #[test]
    fn drain_names_the_volume_whose_resync_limit_slows_it() {
        let mut state = cluster(1);
        let live_nodes = nodes([1, 2, 3]);
        set_scheduling(&mut state, 1, SchedulingState::Draining);
        let progress = |state: &State, node| drain_progress(view(state, &live_nodes), NodeId(id(node)));
        assert_eq!(progress(&state, 1).throttled_volume, None);
        let volume = state.find_volume("v1").expect("find volume");
        state.volumes.get_mut(&volume).expect("find volume").spec.resync_limit = NonZeroU64::new(1);
        assert_eq!(progress(&state, 3).throttled_volume, None);
        let Diagnosis { cause, remedy } = describe_cordon("n1", Some(progress(&state, 1)));
        assert_eq!(cause, "draining, at the resync limit of volume v1");
        assert!(remedy.contains("`ashlar volume set v1 --resync-limit 0`"), "{remedy}");
    }
}
