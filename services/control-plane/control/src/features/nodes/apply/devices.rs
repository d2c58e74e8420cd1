//! Device commands: status updates, drain, removal and replica invalidation.

use std::collections::BTreeSet;

use crate::apply::check_count;
use crate::ids::{DeviceId, Instance, PoolId, ReplicaId, SegmentId};
use crate::nodes::{Device, ReplicaLoss};
use crate::replicas::Destroyed;
use crate::state::{DeviceChange, Rejection, State};
use crate::{gray_failure, replicas, snapshots};

/// What a node can do with one of its devices.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceAccess {
    Missing,
    ReadOnly,
    ReadWrite,
}

impl DeviceAccess {
    pub(super) fn new(is_missing: bool, is_read_only: bool) -> Self {
        match (is_missing, is_read_only) {
            (true, _) => Self::Missing,
            (false, true) => Self::ReadOnly,
            (false, false) => Self::ReadWrite,
        }
    }
}

pub(super) fn set(
    state: &mut State,
    id: DeviceId,
    pool: PoolId,
    path: &str,
    access: DeviceAccess,
    is_volatile: bool,
    capacity_bytes: u64,
) -> Result<(), Rejection> {
    if !state.pools.contains_key(&pool) {
        return Err(Rejection::NotFound(format!("pool {pool}")));
    }
    let before = state.devices.get(&id);
    let previous = before.map(|device| DeviceAccess::new(device.is_missing, device.is_read_only));
    let change = match (previous, access) {
        _ if previous == Some(access) => None,
        (_, DeviceAccess::Missing) => Some(DeviceChange::Failed),
        (None, _) => Some(DeviceChange::Added),
        (Some(_), DeviceAccess::ReadOnly) => Some(DeviceChange::ReadOnly),
        (Some(_), DeviceAccess::ReadWrite) => Some(DeviceChange::Recovered),
    };
    let is_missing = access == DeviceAccess::Missing;
    let from_bytes = before.map_or(0, |before| before.capacity_bytes);
    let has_grown = (1..capacity_bytes).contains(&from_bytes);
    let growth = has_grown.then_some(DeviceChange::Enlarged { from_bytes, to_bytes: capacity_bytes });
    let cache_change = match (before.map(|device| device.is_volatile), is_volatile) {
        (Some(false), true) => Some(DeviceChange::CacheVolatile),
        (Some(true), false) => Some(DeviceChange::CacheDurable),
        _ => None,
    };
    let is_slow = before.is_some_and(|device| device.is_slow);
    let is_lost = is_missing && before.is_some_and(|device| device.is_lost);
    let draining = before.and_then(|device| device.draining.clone());
    state.devices.insert(
        id,
        Device {
            pool,
            path: path.to_owned(),
            is_missing,
            is_read_only: access == DeviceAccess::ReadOnly,
            is_lost,
            is_slow,
            is_volatile,
            capacity_bytes,
            draining,
        },
    );
    for change in [change, growth, cache_change].into_iter().flatten() {
        state.record_device_event(id, change);
    }
    match state.node_of(pool) {
        Some(node) if is_missing => gray_failure::on_device_failure(state, node),
        Some(node) => replicas::unblock_volumes(state, node),
        None => {}
    }
    Ok(())
}

pub(super) fn drain(
    state: &mut State,
    id: DeviceId,
    replicas: Option<BTreeSet<ReplicaId>>,
) -> Result<(), Rejection> {
    let device = state.devices.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("device {id}")))?;
    let is_draining = replicas.is_some();
    let was_draining = device.draining.is_some();
    device.draining = replicas;
    // Canceling a removal also withdraws the declaration.
    device.is_lost &= is_draining;
    if is_draining != was_draining {
        let change = if is_draining { DeviceChange::Draining } else { DeviceChange::RemovalCanceled };
        state.record_device_event(id, change);
    }
    Ok(())
}

/// Has no effect if the device has returned since the request.
pub(super) fn mark_lost(state: &mut State, id: DeviceId) -> Result<(), Rejection> {
    let device = state.devices.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("device {id}")))?;
    device.is_lost = device.is_missing;
    Ok(())
}

pub(super) fn remove(state: &mut State, id: DeviceId) -> Result<(), Rejection> {
    if !state.devices.contains_key(&id) {
        return Err(Rejection::NotFound(format!("device {id}")));
    }
    state.record_device_event(id, DeviceChange::Removed);
    let removed = state.devices.remove(&id);
    if let Some(node) = removed.and_then(|device| state.node_of(device.pool)) {
        replicas::unblock_volumes(state, node);
    }
    Ok(())
}

/// Changes no in-sync set. A blank replica is never used as a data source, even when an operator accepts data loss.
/// A takeover decides whether to trust one that has lost its cache (PROTOCOL R3).
pub(super) fn record_loss(
    state: &mut State,
    replicas: &[(SegmentId, ReplicaId)],
    loss: ReplicaLoss,
) -> Result<(), Rejection> {
    check_count(replicas)?;
    if loss == ReplicaLoss::Data {
        release_data(state, replicas)?;
    }
    for (id, replica_id) in replicas {
        let volume = state.volumes.get_mut(&id.volume);
        let segment = volume.and_then(|volume| volume.segments.get_mut(id.index as usize));
        // A replica that no longer exists has already been replaced.
        if let Some(segment) = segment
            && let Some(replica) = segment.replicas.get_mut(replica_id)
        {
            match loss {
                ReplicaLoss::Cache => replica.in_sync = replica.in_sync.and(Some(Instance::REOPENED)),
                ReplicaLoss::Data => replica.is_blank = true,
            }
            if loss == ReplicaLoss::Data {
                segment.cancel_removals(*replica_id);
            }
            // This rejects an addition to the in-sync set that was proposed before the device failed.
            segment.membership_epoch.advance();
        }
    }
    Ok(())
}

/// Checks that nothing relies on the data of the replicas, and invalidates those of clones that inherit from them.
fn release_data(state: &mut State, replicas: &[(SegmentId, ReplicaId)]) -> Result<(), Rejection> {
    for &(segment, replica) in replicas {
        if state.replica(segment, replica).is_some_and(|replica| replica.in_sync.is_some()) {
            return Err(Rejection::InUse(format!("replica {replica} of segment {segment} is in sync")));
        }
    }
    let pools = replicas.iter().filter_map(|(id, replica)| Some((*id, state.replica(*id, *replica)?.pool)));
    let pools = Vec::from_iter(pools);
    for &(id, replica) in replicas {
        replicas::check_expendable(state, id, replica, Destroyed::MissingShards)?;
    }
    for (id, pool) in pools {
        snapshots::invalidate_dependents(state, id, pool);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id};

    #[test]
    fn events_tell_a_read_only_device_from_a_recovered_one_and_give_a_new_size() {
        let mut state = cluster(0);
        for (access, gib, expected) in [
            (DeviceAccess::ReadWrite, 1, "was added"),
            (DeviceAccess::Missing, 1, "failed or is missing"),
            (DeviceAccess::ReadOnly, 1, "was reopened read-only, because it takes no writes"),
            (DeviceAccess::ReadWrite, 1, "recovered"),
            (DeviceAccess::ReadOnly, 1, "was reopened read-only, because it takes no writes"),
            (DeviceAccess::Missing, 1, "failed or is missing"),
            (DeviceAccess::ReadWrite, 1, "recovered"),
            (DeviceAccess::ReadWrite, 2, "has grown from 1 GiB to 2 GiB of usable space"),
        ] {
            let earlier = state.events.values().count();
            for _ in 0..2 {
                set(&mut state, DeviceId(id(1)), PoolId(id(1)), "/x", access, false, gib << 30)
                    .expect("set device");
            }
            let events = state.events.values().skip(earlier).map(|event| event.kind.to_string());
            assert_eq!(Vec::from_iter(events), [format!("device /x in pool p1 on node n1 {expected}")]);
        }
    }
}
