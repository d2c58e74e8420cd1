//! Determines the nodes and pools that an operator's recovery of a volume gives up (PROTOCOL R32).

use std::collections::BTreeSet;

use crate::ids::{NodeId, PoolId, VolumeId};
use crate::state::Volume;
use crate::{ClusterView, Command};

pub(super) fn plan(view: ClusterView<'_>, id: VolumeId, volume: &Volume, from: NodeId) -> Command {
    let report = volume.primary.and_then(|primary| view.report(primary.node)?.volumes.get(&id));
    let is_served = report.is_some_and(|report| {
        report.open_epoch == Some(volume.primary_epoch) && !report.symptoms.is_suspended
    });
    let failed_pools = if is_served { BTreeSet::new() } else { failed_pools(view, id, volume, from) };
    Command::AcceptDataLoss {
        volume: id,
        epoch: volume.primary_epoch,
        from,
        lost: view.down_nodes(),
        failed_pools,
    }
}

/// Returns the pools on running nodes that keep a volume from being served.
fn failed_pools(view: ClusterView<'_>, id: VolumeId, volume: &Volume, from: NodeId) -> BTreeSet<PoolId> {
    let state = view.state;
    let mut failed = volume.pools();
    let is_chosen = |pool: &PoolId| state.node_of(*pool) == Some(from);
    let devices = |pool: PoolId| state.devices.values().filter(move |device| device.pool == pool);
    let is_degraded = |pool: &PoolId| devices(*pool).any(|device| device.is_missing);
    // The state does not show which replicas use a missing device. The operator vouches for those on `from`, unless
    // that node has found shards to be missing and has another replica.
    let is_vouched_for = !volume.blocked_nodes.contains(&from)
        || failed.iter().filter(|pool| is_chosen(pool)).all(is_degraded);
    failed.retain(|pool| {
        is_degraded(pool)
            && !(is_chosen(pool) && is_vouched_for && devices(*pool).any(|device| !device.is_missing))
    });
    let replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
    let members: BTreeSet<PoolId> =
        replicas.filter(|replica| replica.in_sync.is_some()).map(|replica| replica.pool).collect();
    let has_known_cause = members.iter().any(|pool| failed.contains(pool) || !view.is_pool_live(*pool));
    if !has_known_cause && state.is_takeover_failing(id) {
        // A replica is damaged, or cut off from the other nodes.
        failed.extend(members.into_iter().filter(|pool| !is_chosen(pool)));
    }
    failed
}
