//! Decides whether an operator may recover a volume, and which nodes and pools that gives up (PROTOCOL R32, R38).
//!
//! The request and the health conditions both use [`assess_recovery`], so only a permitted recovery is offered.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ashlar_io::Bug;

use super::ReplicaCommand;
use super::apply::data_loss::{Recovery, newest_stale_replica, select_recovery};
use crate::ids::{NodeId, PoolId, VolumeId};
use crate::state::State;
use crate::volumes::{Replica, Segment, Volume};
use crate::{ClusterView, Command, Rejection, integrity, nodes};

/// What a recovery could do for a volume.
pub(crate) enum Assessment {
    /// The replicas that are available have the latest data.
    Unneeded,
    /// It would give up newer replicas that may still return. The text says what to do about them first.
    Premature(String),
    /// Everything that it gives up has been declared lost.
    Permitted(Source),
}

/// Where a recovery can take the affected segments from.
pub(crate) enum Source {
    /// This node has a replica of each.
    Node(NodeId),
    /// Each has another replica, but no reachable node has all of them.
    Unreachable,
    /// Some segment has no other replica that may return.
    Lost,
}

/// Assesses a recovery from node `from`, or from any node.
pub(crate) fn assess_recovery(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
    from: Option<NodeId>,
) -> Assessment {
    let state = view.state;
    let failed = failed_pools(view, id, volume, from);
    let is_usable = |replica: &Replica| view.is_pool_live(replica.pool) && !failed.contains(&replica.pool);
    // After a rollback, both sides have writes that the other lacks, so waiting helps neither (PROTOCOL R33).
    let affected = Vec::from_iter(volume.segments.iter().filter(|segment| {
        !segment.replicas.values().any(|replica| volume.integrity.is_newer(replica))
            && select_recovery(state, volume, segment, is_usable) != Recovery::Unneeded
    }));
    if affected.is_empty() && !volume.integrity.is_stopped() {
        return Assessment::Unneeded;
    }
    let replicas = affected.iter().flat_map(|segment| segment.replicas.values());
    let given_up = replicas.filter(|replica| replica.in_sync.is_some() && !is_usable(replica));
    let mut awaited = BTreeSet::from_iter(given_up.map(|replica| replica.pool));
    awaited.extend(affected.iter().flat_map(|segment| newer_than_usable(state, volume, segment, is_usable)));
    let newer_than_images = volume.integrity.restored_segments.values().filter_map(|restored| restored.newer);
    awaited.extend(newer_than_images.filter(|pool| !view.is_pool_live(*pool) || failed.contains(pool)));
    awaited.retain(|pool| !is_declared_lost(view, *pool));
    if !awaited.is_empty() && !state.has_bug(Bug::RecoverWithoutDeclaration) {
        return Assessment::Premature(integrity::describe_wait(state, &awaited, |node| view.is_live(node)));
    }
    Assessment::Permitted(choose_source(view, volume, &affected, is_usable))
}

/// Returns the pools of the stale replicas that were in sync for longer than any replica that is usable.
fn newer_than_usable(
    state: &State,
    volume: &Volume,
    segment: &Segment,
    is_usable: impl Fn(&Replica) -> bool + Copy,
) -> Vec<PoolId> {
    let has_source = segment.replicas.values().any(|replica| is_usable(replica) && is_complete(replica));
    if !has_source || select_recovery(state, volume, segment, is_usable) != Recovery::UseStaleReplica {
        return Vec::new();
    }
    let kept =
        newest_stale_replica(state, volume, segment, None, is_usable).and_then(|(_, kept)| kept.left_at);
    let newer = segment.replicas.iter().filter(|(id, replica)| {
        replica.left_at > kept && !replica.is_blank && !volume.would_expose_partial(segment, **id)
    });
    newer.map(|(_, replica)| replica.pool).collect()
}

/// Chooses the live node that can recover all `affected` segments and has the most of the replicas that they keep.
fn choose_source(
    view: ClusterView<'_>,
    volume: &Volume,
    affected: &[&Segment],
    is_usable: impl Fn(&Replica) -> bool + Copy,
) -> Source {
    let state = view.state;
    let sources = view.live_nodes.iter().copied().filter(|node| {
        // A segment that only stops waiting keeps its usable members, wherever they are.
        affected.iter().all(|segment| {
            has_source_on(state, segment, *node, is_usable)
                || select_recovery(state, volume, segment, is_usable) == Recovery::StopWaiting
        })
    });
    let best = sources.min_by_key(|node| {
        let kept = affected.iter().filter(|segment| is_kept_on(state, volume, segment, *node, is_usable));
        Reverse(kept.count())
    });
    if let Some(node) = best {
        return Source::Node(node);
    }
    let may_return = affected.iter().all(|segment| {
        segment.replicas.values().any(|replica| {
            is_complete(replica) && (is_usable(replica) || !is_declared_lost(view, replica.pool))
        })
    });
    if may_return { Source::Unreachable } else { Source::Lost }
}

/// Returns whether a recovery from `node` would keep that node's replica of a segment.
fn is_kept_on(
    state: &State,
    volume: &Volume,
    segment: &Segment,
    node: NodeId,
    is_usable: impl Fn(&Replica) -> bool + Copy,
) -> bool {
    match newest_stale_replica(state, volume, segment, Some(node), is_usable) {
        Some((_, newest))
            if select_recovery(state, volume, segment, is_usable) == Recovery::UseStaleReplica =>
        {
            state.node_of(newest.pool) == Some(node)
        }
        _ => has_source_on(state, segment, node, is_usable),
    }
}

fn has_source_on(
    state: &State,
    segment: &Segment,
    node: NodeId,
    is_usable: impl Fn(&Replica) -> bool,
) -> bool {
    let mut local = segment.replicas.values().filter(|replica| state.node_of(replica.pool) == Some(node));
    local.any(|replica| is_usable(replica) && is_complete(replica))
}

fn is_complete(replica: &Replica) -> bool {
    replica.in_sync.is_some() || !replica.is_blank
}

/// Returns whether an operator has declared what makes a pool unusable to be permanently lost.
fn is_declared_lost(view: ClusterView<'_>, pool: PoolId) -> bool {
    match view.state.node_of(pool) {
        Some(node) if !view.is_live(node) => nodes::is_marked_lost(view.state, node),
        _ => nodes::devices_in(view.state, pool).all(|(_, device)| device.is_lost || !device.is_missing),
    }
}

pub(crate) fn plan_recovery(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
    from: NodeId,
) -> Result<Command, Rejection> {
    match assess_recovery(view, id, volume, Some(from)) {
        Assessment::Unneeded => Err(Rejection::InUse(format!(
            "the latest data is still available on reachable nodes; if the volume stays unavailable, `ashlar volume \
             show {}` says why",
            volume.display_name(id)
        ))),
        Assessment::Premature(wait) => Err(Rejection::InUse(format!(
            "a replica that may still return has the latest data of volume {}; {wait}",
            volume.display_name(id)
        ))),
        Assessment::Permitted(_) => Ok(Command::Replica(ReplicaCommand::AcceptDataLoss {
            volume: id,
            epoch: volume.primary_epoch,
            from,
            lost: view.down_nodes(),
            failed_pools: failed_pools(view, id, volume, Some(from)),
        })),
    }
}

/// Returns the pools whose missing devices keep a volume from being served.
fn failed_pools(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
    from: Option<NodeId>,
) -> BTreeSet<PoolId> {
    let state = view.state;
    let report = volume.primary.and_then(|primary| view.report(primary.node)?.volumes.get(&id));
    let is_served = report.is_some_and(|report| {
        report.open_epoch == Some(volume.primary_epoch) && !report.symptoms.is_suspended
    });
    if is_served {
        return BTreeSet::new();
    }
    let mut failed = volume.pools();
    let is_chosen = |pool: &PoolId| from.is_some() && state.node_of(*pool) == from;
    // The state does not show which replicas use a missing device. The operator vouches for those on `from`, unless
    // that node has found shards to be missing and has another replica.
    let is_vouched_for = from.is_none_or(|from| !volume.blocked_nodes.contains(&from))
        || failed.iter().filter(|pool| is_chosen(pool)).all(|pool| nodes::has_missing_device(state, *pool));
    failed.retain(|pool| {
        nodes::has_missing_device(state, *pool)
            && !(is_chosen(pool) && is_vouched_for && has_present_device(state, *pool))
    });
    failed
}

fn has_present_device(state: &State, pool: PoolId) -> bool {
    nodes::devices_in(state, pool).any(|(_, device)| !device.is_missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id, nodes, start, view};
    use crate::volumes::WriteCache;

    #[test]
    fn wait_can_end_although_no_node_has_all_segments() {
        let mut state = cluster(1);
        let volume_id = VolumeId(id(1));
        for number in 1..=3 {
            state.pools.get_mut(&PoolId(id(number))).expect("find pool").is_volatile = true;
        }
        // The nodes 1 and 3 have one segment each and restart. Node 2 has both and is lost.
        start(&mut state, 1, 11);
        start(&mut state, 3, 13);
        state.nodes.get_mut(&NodeId(id(2))).expect("find node").is_lost = true;
        let mut volume = Volume::clone(&state.volumes[&volume_id]);
        volume.spec.write_cache = WriteCache::WriteBack;
        volume.grants.add("host");
        let mut second = Segment::clone(&volume.segments[0]);
        let moved = second.replicas.values_mut().find(|replica| replica.pool == PoolId(id(1)));
        moved.expect("find replica").pool = PoolId(id(3));
        volume.segments.push(second);

        let assessment = assess_recovery(view(&state, &nodes([1, 3])), volume_id, &volume, None);
        assert!(matches!(assessment, Assessment::Permitted(Source::Node(_))));
    }
}
