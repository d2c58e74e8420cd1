//! Derives the limit on volumes with thin snapshots from the cluster state, and reports their usage (SNAPSHOTS F9).

use std::collections::BTreeMap;

use ashlar_control::ids::PoolId;
use ashlar_control::report::SharedSpace;
use ashlar_control::state::State;
use ashlar_volume::{SharedUsage, SharingPolicy};

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;

/// Returns the bytes of a pool that are not guaranteed to the volumes outside `policy`. A pool guarantees nothing
/// if it is overcommitted, or too small because a device is missing.
fn limit_bytes<E: Environment>(
    node: &LocalNode<E>,
    state: &State,
    id: PoolId,
    policy: &SharingPolicy,
) -> Option<u64> {
    let pool = state.pools.get(&id).filter(|pool| pool.overcommit_percent.is_none())?;
    let devices = || state.devices.iter().filter(|(_, device)| device.pool == id).map(|(id, _)| *id);
    // Unlike the pool's capacity, this includes draining devices, which keep their data until it has moved.
    let capacity_bytes = node.engine().devices().pool_capacity(devices());
    if pool.provisioned_bytes > capacity_bytes
        && !devices().all(|device| node.engine().devices().is_attached(device))
    {
        return None;
    }
    let own_bytes = policy.thin.provisioned_bytes + policy.formerly_thin.provisioned_bytes;
    Some(capacity_bytes.saturating_sub(pool.provisioned_bytes.saturating_sub(own_bytes)))
}

pub(crate) async fn limit_shared_space<E: Environment>(
    node: &LocalNode<E>,
    reporter: &Reporter<E>,
) -> Result<(), AgentError> {
    let state = node.env().read_local().await?.state;
    let local = node.engine().state()?;
    // Until then, the member may still be replaying old log entries.
    if !node.is_registered(&state) {
        return Ok(());
    }
    let pools = node.pools()?;
    let mut policies = BTreeMap::<PoolId, SharingPolicy>::new();
    for id in local.replicas.keys() {
        let Some(volume) = state.known_volume(*id) else { continue };
        if !volume.history.uses_shared_space() {
            continue;
        }
        for (pool, bytes) in volume.space_by_pool().into_iter().filter(|(pool, _)| pools.contains(pool)) {
            let policy = policies.entry(pool).or_default();
            let set = if volume.history.snapshots.is_empty() {
                &mut policy.formerly_thin
            } else {
                &mut policy.thin
            };
            set.volumes.insert(*id);
            set.provisioned_bytes += bytes;
        }
    }
    let limited = policies.into_iter().filter_map(|(pool, policy)| {
        Some((pool, SharingPolicy { limit_bytes: limit_bytes(node, &state, pool, &policy)?, ..policy }))
    });
    let usages = node.engine().shared_space().limit_shared_space(limited.collect()).await?.into_iter();
    let reported = usages.map(|(pool, SharedUsage { limit_bytes, used_bytes, provisioned_bytes })| {
        let unprovisioned_bytes = used_bytes.saturating_sub(provisioned_bytes);
        (pool, SharedSpace { limit_bytes, used_bytes, unprovisioned_bytes })
    });
    reporter.update_lazily(|report| report.summary.shared_space = reported.collect());
    Ok(())
}
