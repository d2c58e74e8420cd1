//! Counts the dropouts of nodes as a side effect of other commands (CONTROL C54).
//!
//! A dropout begins when the leader records a node as down, or when a primary evicts one of its replicas. The latter
//! reveals a link that fails only for replication. It is counted when it ends, because only then is it known whether
//! the node has merely restarted, and whether the primary has lost other nodes too and is therefore the one at fault.

use ashlar_io::Bug;

use crate::gray_failure::{Dropouts, LostBy, PastDropouts, queries};
use crate::ids::{NodeId, PoolId};
use crate::state::{Rejection, State};
use crate::volumes::Replica;

fn record(state: &State, node: NodeId) -> Dropouts {
    state.nodes.get(&node).map(|node| node.dropouts).unwrap_or_default()
}

/// Changes a record. Its row is written only if it differs.
fn update(state: &mut State, id: NodeId, change: impl FnOnce(&mut Dropouts)) {
    let before = record(state, id);
    let mut after = before;
    change(&mut after);
    if after != before
        && let Some(node) = state.nodes.get_mut(&id)
    {
        node.dropouts = after;
    }
}

fn begin(state: &mut State, id: NodeId, lost_by: LostBy) {
    let is_planned = state.nodes.get(&id).is_some_and(|node| node.is_stopping || node.maintenance.is_some());
    if !is_planned && !state.has_bug(Bug::IgnoreFlapping) {
        update(state, id, |dropouts| dropouts.begin(lost_by));
    }
}

/// Returns the nodes whose current dropout only `primary` has seen.
fn lost_by(state: &State, primary: NodeId) -> Vec<NodeId> {
    let lost = state.nodes.iter().filter(|(_, node)| node.dropouts.current == Some(LostBy::Primary(primary)));
    lost.map(|(id, _)| *id).collect()
}

/// Discards the dropouts that only `primary` has seen, because it turned out to be at fault itself.
fn discard_evidence_of(state: &mut State, primary: NodeId) {
    for node in lost_by(state, primary) {
        update(state, node, |dropouts| dropouts.current = None);
    }
}

pub(crate) fn on_down(state: &mut State, node: NodeId) {
    discard_evidence_of(state, node);
    begin(state, node, LostBy::Cluster);
}

/// Handles the removal of an in-sync replica that lacks no data. `replica` is its record from before.
pub(crate) fn on_eviction(state: &mut State, primary: NodeId, replica: &Replica) {
    let Some(id) = state.node_of(replica.pool) else { return };
    let Some(node) = state.nodes.get(&id) else { return };
    if id == primary || replica.in_sync != Some(node.instance) || state.is_down(primary) {
        return;
    }
    let is_explained = [id, primary].into_iter().any(|end| {
        queries::impairment_of(state, end).is_some() || record(state, end).is_settling(state.now_ms)
    });
    if !is_explained && !has_faulty_device(state, replica.pool) {
        begin(state, id, LostBy::Primary(primary));
    }
}

fn has_faulty_device(state: &State, pool: PoolId) -> bool {
    state.devices.values().any(|device| device.pool == pool && (device.is_slow || device.is_missing))
}

/// Ends the dropout of a node that is up again, or one of whose replicas has rejoined.
pub(crate) fn on_return(state: &mut State, node: NodeId) {
    let culprit = match record(state, node).current {
        None => return,
        // The addition of a replica can commit just after its node has gone down.
        Some(_) if state.is_down(node) => return,
        Some(LostBy::Primary(primary)) if lost_by(state, primary).len() > 1 => {
            discard_evidence_of(state, primary);
            primary
        }
        Some(_) => node,
    };
    let now_ms = state.now_ms;
    update(state, node, |dropouts| dropouts.current = None);
    update(state, culprit, |dropouts| dropouts.count(now_ms));
}

/// Discards a dropout that the failure of one of the node's devices explains.
pub(crate) fn on_device_failure(state: &mut State, node: NodeId) {
    if !state.is_down(node) {
        update(state, node, |dropouts| dropouts.current = None);
    }
}

/// Forgets the dropouts of a node, and ends its hold.
pub(crate) fn forget_dropouts(state: &mut State, node: NodeId) {
    discard_evidence_of(state, node);
    update(state, node, |dropouts| *dropouts = Dropouts::default());
}

pub(super) fn release(state: &mut State, node: NodeId, dropouts: PastDropouts) -> Result<(), Rejection> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::NotFound(format!("node {node}")));
    }
    match dropouts {
        PastDropouts::Keep => update(state, node, Dropouts::end_hold),
        PastDropouts::Forget => forget_dropouts(state, node),
    }
    Ok(())
}
