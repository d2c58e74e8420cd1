//! Derives the limit on volumes with thin snapshots from the cluster state, and reports their usage (SNAPSHOTS F9).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::backups;
use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::report::SharedSpace;
use ashlar_control::state::State;
use ashlar_io::Bug;
use ashlar_volume::{SharedUsage, SharingPolicy};

use crate::devices::trash_usage::TrashUsage;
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

/// Updates the set of volumes that give space back if a pool runs short. They have snapshots of backups, or have yet to
/// reclaim the last of those (BACKUP B16).
fn update_releasing(state: &State, releasing: &mut BTreeSet<VolumeId>) {
    releasing.retain(|id| {
        state.volumes.get(id).is_some_and(|volume| {
            volume.primary.is_some() && volume.history.reported_revision != volume.history.revision
        })
    });
    releasing.extend(backups::releasable_snapshots(state).map(|snapshot| snapshot.volume));
}

/// Applies the limits. `releasing` and `trash` must be kept between calls, and start empty.
pub(crate) async fn limit_shared_space<E: Environment>(
    node: &LocalNode<E>,
    reporter: &Reporter<E>,
    releasing: &mut BTreeSet<VolumeId>,
    trash: &mut TrashUsage,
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
        if !volume.uses_shared_space() {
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
    let mut limited = BTreeMap::from_iter(limited);
    trash.update(node, &state, &pools, &BTreeSet::from_iter(limited.keys().copied())).await?;
    for pool in trash.relieved_pools() {
        limited.entry(pool).or_default().expects_space = true;
    }
    if !node.bug(Bug::FailWriteBeforeRelease) {
        update_releasing(&state, releasing);
    }
    let local_releasing = releasing.iter().filter(|id| local.replicas.contains_key(*id));
    for volume in local_releasing.filter_map(|id| state.volumes.get(id)) {
        for pool in volume.pools().intersection(&pools) {
            limited.entry(*pool).or_default().expects_space = true;
        }
    }
    let usages = node.engine().shared_space().limit_shared_space(limited).await?.into_iter();
    let reported = usages.map(|(pool, SharedUsage { limit_bytes, used_bytes, provisioned_bytes })| {
        let unprovisioned_bytes = used_bytes.saturating_sub(provisioned_bytes);
        (pool, SharedSpace { limit_bytes, used_bytes, unprovisioned_bytes })
    });
    reporter.update_lazily(|report| {
        report.summary.shared_space = reported.collect();
        report.replace_field(
            trash.reported(),
            |volume| &volume.trashed_bytes,
            |volume, new| volume.trashed_bytes = new,
        );
    });
    Ok(())
}
