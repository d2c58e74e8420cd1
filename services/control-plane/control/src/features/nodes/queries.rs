//! Queries about nodes, and about the capacity of their pools.

use std::collections::{BTreeMap, BTreeSet};

use super::{Device, Pool};
use crate::ids::{DeviceId, NodeId, PoolId, ReplicaId};
use crate::volumes::Volume;
use crate::{State, rebalance};

/// Returns a node's pools, except those without devices and replicas. Their records are kept for reuse.
pub fn nonempty_pools(state: &State, node: NodeId) -> impl Iterator<Item = (&PoolId, &Pool)> {
    let pools = state.pools.iter().filter(move |(_, pool)| pool.node == node);
    pools.filter(move |(id, pool)| {
        pool.capacity_bytes > 0 || pool.provisioned_bytes > 0 || has_device(state, **id)
    })
}

/// See [`Node::is_lost`](super::Node::is_lost).
pub(crate) fn is_marked_lost(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.is_lost)
}

pub(crate) fn devices_in(state: &State, pool: PoolId) -> impl Iterator<Item = (&DeviceId, &Device)> {
    state.devices.iter().filter(move |(_, device)| device.pool == pool)
}

fn has_device(state: &State, pool: PoolId) -> bool {
    devices_in(state, pool).next().is_some()
}

pub(crate) fn has_missing_device(state: &State, pool: PoolId) -> bool {
    devices_in(state, pool).any(|(_, device)| device.is_missing)
}

pub fn nodes_in_maintenance(state: &State) -> BTreeSet<NodeId> {
    state.nodes.iter().filter(|(_, node)| node.maintenance.is_some()).map(|(id, _)| *id).collect()
}

/// See [`Node::is_given_up`].
pub(crate) fn is_given_up(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.is_given_up)
}

/// Returns the replicas that must move off draining devices.
pub(crate) fn draining_replicas(state: &State) -> BTreeSet<ReplicaId> {
    state.devices.values().filter_map(|device| device.draining.as_ref()).flatten().copied().collect()
}

/// Returns the pools of a volume whose devices are all missing or read-only, with the bytes that will be unprovisioned
/// once the devices recover. The volume and its snapshots can grow into that space, because nothing is written to it
/// until then (CONTROL C11).
pub(crate) fn offline_pools(state: &State, volume: &Volume) -> BTreeMap<PoolId, u64> {
    volume.pools().into_iter().filter_map(|id| Some((id, offline_free_bytes(state, id)?))).collect()
}

/// Estimates the free capacity of a pool whose devices are all missing or read-only. Returns `None` for any other pool.
fn offline_free_bytes(state: &State, id: PoolId) -> Option<u64> {
    let pool = state.pools.get(&id).filter(|pool| pool.is_offline())?;
    let devices = state.devices.values().filter(|device| device.pool == id && device.draining.is_none());
    let capacities =
        devices.map(|device| (device.is_missing || device.is_read_only).then_some(device.capacity_bytes));
    let capacities = capacities.collect::<Option<Vec<u64>>>()?;
    // Each further device reserves at most one shard (PROTOCOL V5).
    let total = capacities.iter().copied().fold(0, u64::saturating_add);
    let reserve = (total / 32).min(1 << 30) * capacities.len().saturating_sub(1) as u64;
    Some(total.saturating_sub(reserve).saturating_sub(pool.provisioned_bytes))
}

/// Returns the pools that have lost devices and no longer have the capacity for their replicas.
pub fn undersized_pools(state: &State) -> BTreeSet<PoolId> {
    let degraded = state.devices.values().filter(|device| device.is_missing).map(|device| device.pool);
    let empty = state.pools.keys().copied().filter(|id| !has_device(state, *id));
    degraded.chain(empty).filter(|id| is_undersized(state, *id)).collect()
}

pub(crate) fn is_undersized(state: &State, id: PoolId) -> bool {
    let unfreed = rebalance::unfreed_bytes(state, id);
    state
        .pools
        .get(&id)
        .is_some_and(|pool| pool.provisioned_bytes.saturating_sub(unfreed) > pool.capacity_bytes)
}

/// Computes a pool's provisioned bytes from its replicas and tombstones.
pub(crate) fn provisioned(state: &State, pool: PoolId) -> u64 {
    let segments = state.known_volumes().flat_map(|(_, volume)| {
        (0..).zip(&volume.segments).map(|(index, segment)| (volume.segment_space(index), segment))
    });
    let in_pool = segments.filter(|(_, segment)| segment.replicas.values().any(|item| item.pool == pool));
    let unfreed =
        state.tombstones.get(&pool).into_iter().flat_map(BTreeMap::values).map(|tombstone| tombstone.bytes);
    in_pool.map(|(bytes, _)| bytes).chain(unfreed).fold(0, u64::saturating_add)
}

/// Recomputes the provisioned bytes of every pool after adoption has changed the set of replicas.
pub(crate) fn recompute_provisioned(state: &mut State) {
    let pools: Vec<PoolId> = state.pools.keys().copied().collect();
    for id in pools {
        let provisioned_bytes = provisioned(state, id);
        if let Some(pool) = state.pools.get_mut(&id) {
            pool.provisioned_bytes = provisioned_bytes;
        }
    }
}
