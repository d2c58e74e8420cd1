//! Frees the deleted replicas that a rollback of a device has brought back (PROTOCOL S25).
//!
//! Their tombstones are gone, and the node state proves nothing: it also lacks the replicas that it has missed, if it
//! was restored from the devices or its pool was imported. The proof therefore comes from the control plane.

use ashlar_control::ids::PoolId;
use ashlar_control::recovery;
use ashlar_control::state::State;
use ashlar_store::SegmentId;
use ashlar_volume::state::State as NodeState;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::check_incarnation;

/// Returns whether `state` proves that a replica of `segment` which `pool` had earlier has been deleted.
fn is_deleted(state: &State, local: &NodeState, segment: SegmentId, pool: PoolId) -> bool {
    if local.cluster != Some(state.cluster)
        || state.node_of(pool) != Some(local.node)
        || recovery::may_be_stale(state, segment.volume, local.node)
    {
        return false;
    }
    if let Some(volume) = state.volumes.get(&segment.volume) {
        let assigned = volume.segments.get(segment.index.position());
        return assigned.is_some_and(|assigned| assigned.replica_in(pool).is_none());
    }
    // The absence of a volume proves its deletion only if this control plane has known it (PROTOCOL R10).
    let was_restored = state.node_reports.is_some();
    let has_other_cluster =
        !local.foreign_volumes.is_empty() || local.rosters.keys().any(|cluster| *cluster != state.cluster);
    !was_restored && !has_other_cluster
}

/// `known` may be outdated. It only saves the linearizable read while there is nothing to free.
pub(super) async fn free_revived_replicas<E: Environment>(
    node: &LocalNode<E>,
    known: &State,
) -> Result<(), AgentError> {
    let mut revived = node.engine().replicas().revived_segments().await?;
    let local = node.engine().state()?;
    revived.retain(|&(segment, pool)| is_deleted(known, &local, segment, pool));
    if revived.is_empty() {
        return Ok(());
    }
    let current = node.env().read().await?;
    check_incarnation(node, current.revision.incarnation)?;
    for (segment, pool) in revived {
        if is_deleted(&current.state, &local, segment, pool) {
            node.engine().replicas().free_revived(segment, pool).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use ashlar_control::ids::{NodeId, VolumeId};
    use ashlar_control::nodes::Pool;
    use ashlar_control::recovery::ReportStatus;
    use ashlar_io::SegmentIndex;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn unknown_volume_counts_as_deleted_only_if_this_control_plane_must_have_known_it() {
        let [cluster, other_cluster, node, pool, volume] = [1, 2, 3, 4, 5].map(Uuid::from_u128);
        let node = NodeId(node);
        let pool = PoolId(pool);
        let segment = SegmentId { volume: VolumeId(volume), index: SegmentIndex::FIRST };
        let mut state = State::new(cluster);
        let mut local = NodeState::new(node);
        local.set_cluster(cluster);
        assert!(!is_deleted(&state, &local, segment, pool), "the pool is not registered");
        let record = Pool {
            node,
            name: "a".to_owned(),
            class: "nvme".to_owned(),
            capacity_bytes: 0,
            is_volatile: false,
            cache: None,
            provisioned_bytes: 0,
        };
        state.pools.insert(pool, record);
        assert!(is_deleted(&state, &local, segment, pool));

        let mut restored = state.clone();
        restored.node_reports = Some(BTreeMap::from([(node, ReportStatus::Reported)]));
        assert!(!is_deleted(&restored, &local, segment, pool));
        local.rosters.insert(other_cluster, "".into());
        assert!(!is_deleted(&state, &local, segment, pool));
    }
}
