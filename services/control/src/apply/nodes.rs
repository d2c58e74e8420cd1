//! Nodes and pools.

use std::collections::{BTreeMap, BTreeSet};

use super::{Refusal, adopting, volumes};
use crate::ids::{Instance, MemberId, NodeId, PoolId};
use crate::state::{Admission, Node, NodeChange, Pool, Replica, State};

pub(super) fn register(
    state: &mut State,
    id: NodeId,
    (name, instance, member): (&str, Instance, MemberId),
    addresses: &[String],
    topology: &BTreeMap<String, String>,
) -> Result<(), Refusal> {
    if state.nodes.iter().any(|(other, node)| *other != id && node.name == name) {
        return Err(Refusal::Exists(format!("node {name}")));
    }
    let before = state.nodes.get(&id);
    let (admission, is_lost) = before.map_or((Admission::Open, false), |node| (node.admission, node.is_lost));
    let change = match before {
        None => Some(NodeChange::Added),
        Some(node) => (node.instance != instance).then_some(NodeChange::Started),
    };
    let (name, addresses, topology) = (name.to_owned(), addresses.to_vec(), topology.clone());
    state.nodes.insert(id, Node { name, instance, member, addresses, topology, admission, is_lost });
    if let Some(change) = change {
        state.note_node(id, change);
        state.try_again(id);
    }
    Ok(())
}

pub(super) fn set_pool(
    state: &mut State,
    id: PoolId,
    node: NodeId,
    (name, class): (&str, &str),
    (capacity_bytes, is_volatile): (u64, bool),
) -> Result<(), Refusal> {
    if !state.nodes.contains_key(&node) {
        return Err(Refusal::Unknown(format!("node {node}")));
    }
    if state.pools.iter().any(|(other, pool)| *other != id && pool.node == node && pool.name == name) {
        return Err(Refusal::Exists(format!("pool {name} of node {node}")));
    }
    let promised_bytes = match state.pools.get(&id) {
        Some(pool) if pool.node != node => {
            return Err(Refusal::Invalid(format!("pool {id} belongs to node {}", pool.node)));
        }
        Some(pool) => pool.promised_bytes,
        // More than nothing if a restored control plane did not know the pool.
        None => state.promised(id),
    };
    let (name, class) = (name.to_owned(), class.to_owned());
    state.pools.insert(id, Pool { node, name, class, capacity_bytes, is_volatile, promised_bytes });
    Ok(())
}

pub(super) fn set_admission(state: &mut State, id: NodeId, admission: Admission) -> Result<(), Refusal> {
    let node = state.nodes.get_mut(&id).ok_or_else(|| Refusal::Unknown(format!("node {id}")))?;
    if std::mem::replace(&mut node.admission, admission) != admission {
        state.note_node(id, admission.into());
    }
    Ok(())
}

pub(super) fn set_lost(state: &mut State, id: NodeId, is_lost: bool) -> Result<(), Refusal> {
    let node = state.nodes.get_mut(&id).ok_or_else(|| Refusal::Unknown(format!("node {id}")))?;
    if std::mem::replace(&mut node.is_lost, is_lost) != is_lost {
        state.note_node(id, if is_lost { NodeChange::Lost } else { NodeChange::Returned });
        if !is_lost {
            state.try_again(id);
        }
    }
    Ok(())
}

/// A node that was taken out for good takes its replicas with it, where others have everything. If it joins anew it
/// frees them: also those of volumes that were deleted meanwhile, of which nobody else would know (PROTOCOL R10).
fn give_up_replicas(state: &mut State, id: NodeId) -> Result<(), Refusal> {
    let pools: BTreeSet<PoolId> =
        state.pools.iter().filter(|(_, pool)| pool.node == id).map(|(pool, _)| *pool).collect();
    let is_there = |replica: &Replica| pools.contains(&replica.pool);
    let mut given_up = Vec::new();
    for (volume, of) in &state.volumes {
        for (index, segment) in (0..).zip(&of.segments) {
            if segment.replicas.values().any(|replica| is_there(replica) && replica.in_sync.is_some()) {
                let why = format!(
                    "node {id} has a copy of volume {} that counts as good: wait until others have it, or drain the node",
                    of.name
                );
                return Err(Refusal::InUse(why));
            }
            if segment.replicas.values().any(is_there) {
                given_up.push((*volume, index));
            }
        }
    }
    for (volume, index) in given_up {
        let Some(of) = state.volumes.get_mut(&volume) else { continue };
        let bytes = of.segment_space(index as u64);
        let Some(segment) = of.segments.get_mut(index) else { continue };
        let gone: Vec<_> = segment.replicas.extract_if(.., |_, replica| is_there(replica)).collect();
        segment.membership_epoch += 1;
        for (replica, of) in gone {
            volumes::leave(state, of.pool, replica, bytes);
        }
    }
    Ok(())
}

pub(super) fn remove(state: &mut State, id: NodeId) -> Result<(), Refusal> {
    if !state.nodes.contains_key(&id) {
        return Err(Refusal::Unknown(format!("node {id}")));
    }
    let name = state.node_name(id);
    let serves = |volume: &&crate::state::Volume| volume.target.is_some_and(|target| target.node == id);
    if let Some(volume) = state.volumes.values().find(serves) {
        return Err(Refusal::InUse(format!("node {name} serves volume {}", volume.name)));
    }
    let is_out = state.nodes.get(&id).is_some_and(|node| !state.members.contains_key(&node.member));
    if is_out {
        give_up_replicas(state, id)?;
    } else if let Some(pool) = state.pools.values().find(|pool| pool.node == id && pool.promised_bytes > 0) {
        return Err(Refusal::InUse(format!("pool {} of node {name} holds replicas", pool.name)));
    }
    state.note_node(id, NodeChange::Removed);
    state.pools.retain(|_, pool| pool.node != id);
    let State { devices, pools, .. } = state;
    devices.retain(|_, device| pools.contains_key(&device.pool));
    state.nodes.remove(&id);
    // Nobody waits for what it remembers any more.
    adopting::settle_all(state);
    state.count_promised();
    Ok(())
}
