//! Node and pool commands.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use crate::gray_failure::Shutdown;
use crate::ids::{Instance, MemberId, NodeId, PoolId};
use crate::nodes::{MaintenanceStart, NODES_MAX, Node, Pool, SchedulingState, queries};
use crate::replicas::{self, CacheRecord, CacheReport, check_instance};
use crate::state::{NodeChange, Rejection, State};
use crate::volumes::{self, Replica};
use crate::{failover, gray_failure, integrity, recovery};

pub(super) fn register(
    state: &mut State,
    id: NodeId,
    name: &str,
    instance: Instance,
    member: MemberId,
    addresses: &[String],
    topology: &BTreeMap<String, String>,
) -> Result<(), Rejection> {
    if state.nodes.iter().any(|(other, node)| *other != id && node.name == name) {
        return Err(Rejection::AlreadyExists(format!("node {name}")));
    }
    let before = state.nodes.get(&id);
    if let Some(newer) = before.filter(|node| node.member > member)
        && let Some(other) = state.members.get(&newer.member)
    {
        return Err(Rejection::InUse(format!(
            "a copy of this node has joined at {} as node {}; stop this one, and run `ashlar cluster remove {member}`",
            other.address, newer.name
        )));
    }
    let Some(controller_slot) =
        before.map(|node| node.controller_slot).or_else(|| free_controller_slot(state))
    else {
        return Err(Rejection::Invalid(format!("limit of {NODES_MAX} nodes reached; remove unused ones")));
    };
    let scheduling = before.map_or(SchedulingState::Ready, |node| node.scheduling);
    let is_down = before.is_some_and(|node| node.is_down);
    let is_stopping = before.is_some_and(|node| node.is_stopping && node.instance == instance);
    let impairment = before.and_then(|node| node.impairment);
    let stability = before.map(|node| node.stability).unwrap_or_default();
    let metadata_capacity_bytes = before.and_then(|node| node.metadata_capacity_bytes);
    let shutdown =
        if before.is_some_and(|node| node.is_stopping) { Shutdown::Announced } else { Shutdown::Unannounced };
    // A restored control plane does not know the previous process.
    let is_restart = before.is_some_and(|node| node.instance != instance && !node.instance.0.is_nil());
    let maintenance = before.and_then(|node| node.maintenance.clone());
    let change = match before {
        None => Some(NodeChange::Added),
        Some(node) => (node.instance != instance).then_some(NodeChange::Started),
    };
    let name = name.to_owned();
    let addresses = addresses.to_vec();
    let topology = topology.clone();
    state.nodes.insert(
        id,
        Node {
            name,
            instance,
            member,
            addresses,
            topology,
            scheduling,
            maintenance,
            is_down,
            is_given_up: false,
            is_lost: false,
            is_stopping,
            impairment,
            stability,
            controller_slot,
            metadata_capacity_bytes,
        },
    );
    if let Some(change) = change {
        state.record_node_event(id, change);
        failover::disconnect_node(state, id);
        replicas::unblock_volumes(state, id);
        state.failures.retain(|key, _| key.node != Some(id));
    }
    if is_restart {
        gray_failure::on_restart(state, id, shutdown);
    }
    Ok(())
}

fn free_controller_slot(state: &State) -> Option<u16> {
    (0..NODES_MAX).find(|slot| state.nodes.values().all(|node| node.controller_slot != *slot))
}

pub(super) fn set_metadata_capacity(state: &mut State, id: NodeId, bytes: u64) -> Result<(), Rejection> {
    let node = state.nodes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("node {id}")))?;
    node.metadata_capacity_bytes = Some(bytes);
    Ok(())
}

pub(super) fn set_pool(
    state: &mut State,
    id: PoolId,
    node: NodeId,
    name: &str,
    class: &str,
    capacity_bytes: u64,
    is_volatile: bool,
) -> Result<(), Rejection> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::NotFound(format!("node {node}")));
    }
    if state.pools.iter().any(|(other, pool)| *other != id && pool.node == node && pool.name == name) {
        return Err(Rejection::AlreadyExists(format!("pool {name} of node {node}")));
    }
    let provisioned_bytes = match state.pools.get(&id) {
        Some(pool) if pool.node != node => {
            return Err(Rejection::Invalid(format!("pool {id} belongs to node {}", pool.node)));
        }
        Some(pool) => pool.provisioned_bytes,
        // Nonzero if the pool was missing from a restored backup but already holds replicas.
        None => queries::provisioned(state, id),
    };
    let name = name.to_owned();
    let class = class.to_owned();
    let cache = state.pools.get(&id).and_then(|pool| pool.cache.clone());
    let pool = Pool { node, name, class, capacity_bytes, is_volatile, cache, provisioned_bytes };
    state.pools.insert(id, pool);
    Ok(())
}

pub(super) fn report_cache(state: &mut State, id: PoolId, report: &CacheReport) -> Result<(), Rejection> {
    let not_found = || Rejection::NotFound(format!("pool {id}"));
    check_instance(state, state.node_of(id).ok_or_else(not_found)?, report.instance)?;
    let pool = state.pools.get_mut(&id).ok_or_else(not_found)?;
    pool.cache = Some(CacheRecord::next(pool.cache.as_ref(), report, state.now_ms));
    Ok(())
}

pub(super) fn set_scheduling(
    state: &mut State,
    id: NodeId,
    scheduling: SchedulingState,
) -> Result<(), Rejection> {
    let node = state.nodes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("node {id}")))?;
    if std::mem::replace(&mut node.scheduling, scheduling) != scheduling {
        state.record_node_event(id, scheduling.into());
    }
    Ok(())
}

/// Of two maintenances that were checked without knowledge of each other, only the first starts.
pub(super) fn set_maintenance(
    state: &mut State,
    id: NodeId,
    start: Option<&MaintenanceStart>,
) -> Result<(), Rejection> {
    let is_outdated = start
        .is_some_and(|start| !queries::nodes_in_maintenance(state).is_subset(&start.others))
        && !state.has_bug(Bug::AdmitConcurrentMaintenance);
    let node = state.nodes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("node {id}")))?;
    let change = match start {
        _ if start.is_some() == node.maintenance.is_some() => return Ok(()),
        Some(_) if is_outdated => {
            return Err(Rejection::InUse("another node has just entered maintenance".to_owned()));
        }
        Some(_) => NodeChange::MaintenanceStarted,
        None => NodeChange::MaintenanceEnded,
    };
    node.maintenance = start.map(|start| start.reason.clone());
    state.record_node_event(id, change);
    Ok(())
}

pub(super) fn set_down(state: &mut State, id: NodeId, is_down: bool) -> Result<(), Rejection> {
    let node = state.nodes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("node {id}")))?;
    node.is_given_up &= is_down;
    node.is_lost &= is_down;
    if std::mem::replace(&mut node.is_down, is_down) != is_down {
        state.record_node_event(id, if is_down { NodeChange::Down } else { NodeChange::Up });
        failover::update_homes(state);
        if is_down {
            failover::disconnect_node(state, id);
            gray_failure::on_down(state, id);
        } else {
            failover::await_reconnection(state, id);
            replicas::unblock_volumes(state, id);
            gray_failure::on_return(state, id);
        }
    }
    Ok(())
}

/// Gives up a node that is down, which makes the leader rebuild its replicas.
pub(super) fn give_up(state: &mut State, id: NodeId) -> Result<(), Rejection> {
    let node = state.nodes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("node {id}")))?;
    if !node.is_down {
        let name = &node.name;
        return Err(Rejection::InUse(format!(
            "node {name} is up; to move its replicas, run `ashlar node drain {name}`"
        )));
    }
    node.is_given_up = true;
    Ok(())
}

pub(super) fn announce_shutdown(state: &mut State, id: NodeId, instance: Instance) -> Result<(), Rejection> {
    let node = state.nodes.get_mut(&id).filter(|node| node.instance == instance);
    node.ok_or(Rejection::StaleInstance)?.is_stopping = true;
    Ok(())
}

/// Discards the replicas of a removed node, provided that none is in sync. The tombstones make the node free them if it
/// rejoins, even if their volumes were deleted in the meantime (PROTOCOL R10).
fn discard_replicas(state: &mut State, id: NodeId) -> Result<(), Rejection> {
    let pools: BTreeSet<PoolId> =
        state.pools.iter().filter(|(_, pool)| pool.node == id).map(|(pool, _)| *pool).collect();
    let is_on_node = |replica: &Replica| pools.contains(&replica.pool);
    let name = state.node_name(id);
    let mut affected = Vec::new();
    for (volume, info) in &state.volumes {
        for (index, segment) in (0..).zip(&info.segments) {
            if segment.replicas.values().any(|replica| is_on_node(replica) && replica.in_sync.is_some()) {
                let message = format!(
                    "node {name} still has an in-sync replica of volume {}; run `ashlar node remove {name}` once the \
                     volume has continued without it",
                    info.display_name(*volume)
                );
                return Err(Rejection::InUse(message));
            }
            if segment.replicas.values().any(is_on_node) {
                affected.push((*volume, index));
            }
        }
    }
    for (volume, index) in affected {
        let Some(info) = state.volumes.get_mut(&volume) else { continue };
        let bytes = info.segment_space(index as u64);
        let Some(segment) = info.segments.get_mut(index) else { continue };
        let removed: Vec<_> = segment.replicas.extract_if(.., |_, replica| is_on_node(replica)).collect();
        segment.membership_epoch.advance();
        for (replica, _) in &removed {
            segment.cancel_removals(*replica);
        }
        for (replica, info) in removed {
            volumes::add_tombstone(state, volume, info.pool, replica, bytes);
        }
    }
    Ok(())
}

pub(super) fn remove(state: &mut State, id: NodeId) -> Result<(), Rejection> {
    if !state.nodes.contains_key(&id) {
        return Err(Rejection::NotFound(format!("node {id}")));
    }
    let name = state.node_name(id);
    let member_removed = state.nodes.get(&id).is_some_and(|node| !state.members.contains_key(&node.member));
    if member_removed && let Some(stranded) = integrity::stranded_volumes(state, id) {
        return Err(Rejection::InUse(format!(
            "node {name} is still needed: {}; {}",
            stranded.cause, stranded.remedy
        )));
    }
    if let Some((volume, _)) = state.volumes.iter().find(|(_, volume)| volume.has_primary_on(id)) {
        let volume = state.volume_name(*volume);
        return Err(Rejection::InUse(format!(
            "node {name} is still the primary of volume {volume}; run `ashlar node remove {name}` after the failover, \
             or `ashlar volume show {volume}` if there is none"
        )));
    }
    // Without its pools, the node's report could no longer be attributed, and the volume would wait for it forever.
    let pending = state
        .adoptions
        .values()
        .find(|adoption| adoption.newest.volume.pools().iter().any(|pool| state.node_of(*pool) == Some(id)));
    if let Some(adoption) = pending {
        return Err(Rejection::InUse(format!(
            "volume {} is awaiting recovery and has a replica on node {name}; recover or delete the volume first",
            adoption.newest.volume.name
        )));
    }
    if member_removed {
        discard_replicas(state, id)?;
    } else if let Some(pool) = state.pools.values().find(|pool| pool.node == id && pool.provisioned_bytes > 0)
    {
        return Err(Rejection::InUse(format!("pool {} of node {name} holds replicas", pool.name)));
    }
    state.record_node_event(id, NodeChange::Removed);
    state.pools.retain(|_, pool| pool.node != id);
    let State { devices, pools, .. } = state;
    devices.retain(|_, device| pools.contains_key(&device.pool));
    state.nodes.remove(&id);
    failover::remove_node(state, id);
    state.failures.retain(|key, _| key.node != Some(id));
    // Adoption no longer waits for this node's report.
    recovery::adopt_ready(state);
    queries::recompute_provisioned(state);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id, nodes, start};
    use crate::nodes::queries;

    #[test]
    fn concurrent_maintenance_is_refused_and_a_restart_does_not_end_one() {
        let mut state = cluster(0);
        let begin = |state: &mut State, node, others| {
            let start = MaintenanceStart { reason: format!("of {node}"), others };
            set_maintenance(state, NodeId(id(node)), Some(&start))
        };
        begin(&mut state, 1, nodes([])).expect("start maintenance");
        assert!(begin(&mut state, 2, nodes([])).is_err());
        begin(&mut state, 3, nodes([1])).expect("start maintenance");
        start(&mut state, 1, 101);
        assert_eq!(queries::nodes_in_maintenance(&state), nodes([1, 3]));
        set_maintenance(&mut state, NodeId(id(1)), None).expect("end maintenance");
        assert_eq!(queries::nodes_in_maintenance(&state), nodes([3]));
    }

    #[test]
    fn controller_ids_are_unique_and_stable() {
        let mut state = State::new(id(0));
        for node in 1..=u128::from(NODES_MAX) {
            start(&mut state, node, node);
        }
        let extra = register(
            &mut state,
            NodeId(id(999)),
            "extra",
            Instance(id(0)),
            MemberId(999),
            &[],
            &BTreeMap::new(),
        );
        assert!(extra.is_err());
        let before = state.nodes[&NodeId(id(33))].controller_ids();
        remove(&mut state, NodeId(id(2))).expect("remove node");
        start(&mut state, 33, 1033);
        start(&mut state, 999, 999);
        assert_eq!(state.nodes[&NodeId(id(33))].controller_ids(), before);
        let mut seen = BTreeSet::new();
        assert!(state.nodes.values().flat_map(Node::controller_ids).all(|id| id < 0xfff0 && seen.insert(id)));
    }
}
