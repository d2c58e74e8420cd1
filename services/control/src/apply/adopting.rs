//! A restored control plane learns from its nodes what it has forgotten (PROTOCOL R10).

use std::collections::{BTreeMap, BTreeSet};

use super::Refusal;
use super::volumes::leave;
use crate::command::Recollection;
use crate::ids::{NodeId, PoolId, ReplicaId, VolumeId};
use crate::state::{
    Adoption, Happening, List, Memory, Named, ReplicaChange, Segment, State, Volume, VolumeChange, Witness,
};

/// A node says what it remembers. `is_all` with the last part of it.
pub(super) fn recall(
    state: &mut State,
    node: NodeId,
    recollections: &[Recollection],
    is_all: bool,
) -> Result<(), Refusal> {
    if !state.nodes.contains_key(&node) {
        return Err(Refusal::Unknown(format!("node {node}")));
    }
    if !state.waits_for(node) {
        return Err(Refusal::Invalid(format!("nobody waits for what node {node} remembers")));
    }
    for one in recollections {
        learn(state, one);
    }
    if is_all {
        bear_witness(state, node, Witness::Heard);
    }
    state.count_promised();
    Ok(())
}

/// A node is lost for good, with all that it remembers.
pub(super) fn give_up(state: &mut State, node: NodeId) -> Result<(), Refusal> {
    let has_some =
        |one: &Adoption| one.newest.volume.pools().into_iter().any(|pool| state.witness_of(pool) == node);
    let may_be_unknown = state.adopting.values().any(has_some);
    if !state.nodes.contains_key(&node) && !may_be_unknown {
        return Err(Refusal::Unknown(format!("node {node}")));
    }
    if !state.waits_for(node) {
        return Err(Refusal::Invalid(format!("nobody waits for node {}", state.node_name(node))));
    }
    bear_witness(state, node, Witness::GivenUp);
    state.count_promised();
    Ok(())
}

/// Deletes a volume of which nobody has everything any more. Copies that are there are freed.
pub(super) fn forget(state: &mut State, id: VolumeId) -> Result<(), Refusal> {
    let Some(Adoption { newest: Memory { volume, .. }, held, .. }) = state.adopting.get(&id).cloned() else {
        return Err(Refusal::Unknown(format!("volume {id}")));
    };
    let is_awaited = |pool| state.waits_for(state.witness_of(pool));
    let are_others = !state.others_awaited_for(&volume).is_empty();
    if are_others || volume.pools().into_iter().any(is_awaited) {
        return Err(Refusal::InUse(format!(
            "nodes have yet to say what they have of volume {}",
            volume.name
        )));
    }
    state.adopting.remove(&id);
    for (index, segment) in (0..).zip(&volume.segments) {
        for (replica, of) in segment.replicas.iter().filter(|(replica, _)| held.contains(replica)) {
            leave(state, of.pool, *replica, volume.segment_space(index));
        }
    }
    state.count_promised();
    let volume = Named { id, name: volume.name };
    state.note(Happening::Volume { volume, change: VolumeChange::Deleted });
    Ok(())
}

fn learn(state: &mut State, one: &Recollection) {
    let Recollection { volume, epoch, memory, held } = one;
    // What was decided since counts more.
    if state.volumes.contains_key(volume) {
        return;
    }
    let known = state.adopting.get(volume).cloned();
    let adoption = match (known, memory) {
        (None, None) => return,
        (None, Some(memory)) => {
            let is_left = |id: &ReplicaId| state.leftovers.values().any(|left| left.contains_key(id));
            // It was deleted, and its node has yet to free it.
            if held.iter().any(is_left) {
                return;
            }
            // Keep the report even if the node has no replica left: it may be the only record of where the replica
            // moved, without which a stale replica would be taken for the newest.
            Adoption { newest: memory.clone(), epoch: 0, held: BTreeSet::new() }
        }
        (Some(known), Some(memory)) if memory.at > known.newest.at => {
            Adoption { newest: memory.clone(), ..known }
        }
        (Some(known), _) => known,
    };
    let epoch = adoption.epoch.max(*epoch).max(adoption.newest.volume.target_epoch);
    let held = adoption.held.union(held).copied().collect();
    state.adopting.insert(*volume, Adoption { epoch, held, ..adoption });
}

fn bear_witness(state: &mut State, node: NodeId, how: Witness) {
    state.witnesses.get_or_insert_default().insert(node, how);
    settle_all(state);
}

/// Decides about all volumes about which everything is known by now.
pub(super) fn settle_all(state: &mut State) {
    let volumes: Vec<VolumeId> = state.adopting.keys().copied().collect();
    for id in volumes {
        if let Some(settled) = state.adopting.get(&id).and_then(|adoption| settle(state, adoption)) {
            state.adopting.remove(&id);
            take_in(state, id, settled);
        }
    }
}

/// A volume about which everything is known, and copies that are of no use any more.
struct Settled {
    volume: Volume,
    given_up: Vec<(PoolId, ReplicaId, u64)>,
}

/// `None` as long as somebody may know more, or nobody has all of it.
fn settle(state: &State, adoption: &Adoption) -> Option<Settled> {
    let Adoption { newest: Memory { volume, .. }, epoch, held } = adoption;
    let witnesses = state.witnesses.as_ref()?;
    let mut of_pool = BTreeMap::new();
    for pool in volume.pools() {
        of_pool.insert(pool, *witnesses.get(&state.witness_of(pool))?);
    }
    // Who was given up may have known that others have it by now.
    if !state.others_awaited_for(volume).is_empty() {
        return None;
    }
    let mut settled = Settled { volume: volume.clone(), given_up: Vec::new() };
    settled.volume.segments = List::default();
    settled.volume.lacking.clear();
    for (index, segment) in (0..).zip(&volume.segments) {
        let is_lost = |pool: &PoolId| of_pool.get(pool) == Some(&Witness::GivenUp);
        let has_all = segment.in_sync().any(|id| held.contains(&id));
        let mut stays = segment.replicas.clone();
        // A copy that its node does not know was never begun, or is freed. With none left that has everything, the last
        // hope is a node that was given up (PROTOCOL R15).
        stays.retain(|id, replica| held.contains(id) || (!has_all && is_lost(&replica.pool)));
        if !stays.values().any(|replica| replica.in_sync.is_some()) {
            return None;
        }
        let gone =
            segment.replicas.iter().filter(|(id, replica)| !stays.contains_key(id) && is_lost(&replica.pool));
        // What a pool has that is not known is found when it is.
        let known = gone.filter(|(_, replica)| state.pools.contains_key(&replica.pool));
        let bytes = volume.segment_space(index);
        settled.given_up.extend(known.map(|(id, replica)| (replica.pool, *id, bytes)));
        let membership_epoch = segment.membership_epoch + u64::from(stays.len() < segment.replicas.len());
        settled.volume.segments.push(Segment { membership_epoch, replicas: stays });
    }
    // Whoever serves it still goes on. Nobody else was appointed since, or an epoch would be higher.
    let serves = volume.target.filter(|target| {
        let process = state.nodes.get(&target.node).map(|node| node.instance);
        process == Some(target.instance) && *epoch == volume.target_epoch
    });
    settled.volume.target = serves;
    settled.volume.target_epoch = if serves.is_some() { *epoch } else { epoch + 1 };
    Some(settled)
}

fn take_in(state: &mut State, id: VolumeId, settled: Settled) {
    let Settled { mut volume, given_up } = settled;
    if state.volume(&volume.name).is_some() {
        // Somebody made another one meanwhile.
        volume.name = format!("{}-{id}", volume.name);
    }
    state.volumes.insert(id, volume);
    for (pool, replica, bytes) in given_up {
        leave(state, pool, replica, bytes);
        state.note_replica(id, pool, ReplicaChange::Removed);
    }
}
