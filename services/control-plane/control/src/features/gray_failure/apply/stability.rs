//! Counts the faults of nodes as a side effect of other commands (CONTROL C54).
//!
//! One outage can leave three kinds of evidence, in almost any order:
//!
//! | evidence | counts as |
//! |---|---|
//! | a primary evicts a replica | a dropout, once it is clear that the primary is not the one at fault |
//! | the leader records the node as down | a dropout |
//! | a new process registers, and the old one has not announced a shutdown | a crash, in place of that dropout |
//!
//! Evictions reveal a link that fails only for replication. Nothing counts during a shutdown or a maintenance, or if
//! most nodes fail together. The latter is known only afterward, so a fault is provisional for some seconds.

use ashlar_io::Bug;

use crate::gray_failure::state::stability::{Outage, OutageKind, ProvisionalFault, coincides};
use crate::gray_failure::{AGING_STEP_S, Faults, Stability, queries};
use crate::ids::{NodeId, PoolId};
use crate::state::{Rejection, State};
use crate::volumes::Replica;

/// How the previous process of a node has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shutdown {
    Announced,
    Unannounced,
}

fn record(state: &State, node: NodeId) -> Stability {
    state.nodes.get(&node).map(|node| node.stability).unwrap_or_default()
}

/// Changes a record. Its row is written only if it differs.
fn update(state: &mut State, id: NodeId, change: impl FnOnce(&mut Stability)) {
    let before = record(state, id);
    let mut after = before;
    change(&mut after);
    if after != before
        && let Some(node) = state.nodes.get_mut(&id)
    {
        node.stability = after;
    }
}

fn begin_outage(state: &mut State, node: NodeId, kind: OutageKind) {
    let outage = Outage { kind, has_ended: false, at_ms: state.now_ms };
    update(state, node, |record| record.outage = Some(outage));
}

fn end_outage(state: &mut State, node: NodeId, kind: OutageKind) {
    let outage = Outage { kind, has_ended: true, at_ms: state.now_ms };
    update(state, node, |record| record.outage = Some(outage));
}

/// Returns whether an outage that begins now does not count against a node.
fn is_excused(state: &State, id: NodeId) -> bool {
    let Some(node) = state.nodes.get(&id) else { return true };
    node.is_stopping
        || node.maintenance.is_some()
        || node.stability.excused_at_ms.is_some_and(|at_ms| coincides(at_ms, state.now_ms))
        || state.has_bug(Bug::IgnoreFlapping)
}

fn count(state: &mut State, node: NodeId, add: fn(&mut Faults)) {
    update(state, node, |record| {
        add(&mut record.faults);
        record.faults.start_probation();
    });
}

fn add_dropout(faults: &mut Faults) {
    faults.dropouts = faults.dropouts.saturating_add(1);
}

fn add_crash(faults: &mut Faults) {
    faults.crashes = faults.crashes.saturating_add(1);
}

/// Counts a fault that other nodes may share, and takes it back with theirs if most nodes do.
fn count_provisionally(state: &mut State, node: NodeId, add: fn(&mut Faults)) {
    let now_ms = state.now_ms;
    update(state, node, |record| {
        record.provisional = Some(ProvisionalFault { at_ms: now_ms, before: record.faults });
    });
    count(state, node, add);
    let recent = state.nodes.values().filter_map(|node| node.stability.provisional);
    if 2 * recent.filter(|fault| coincides(fault.at_ms, now_ms)).count() > state.nodes.len() {
        excuse_all(state);
    }
}

/// Handles an outage of most nodes.
pub(super) fn excuse_all(state: &mut State) {
    let now_ms = state.now_ms;
    for node in Vec::from_iter(state.nodes.keys().copied()) {
        update(state, node, |record| {
            record.excuse();
            record.excused_at_ms = Some(now_ms);
        });
    }
}

/// Returns the nodes that only `primary` has lost.
fn suspected_by(state: &State, primary: NodeId) -> Vec<NodeId> {
    let suspected = Some(OutageKind::Suspected(primary));
    let lost = state.nodes.iter().filter(|(_, node)| node.stability.current_outage() == suspected);
    lost.map(|(id, _)| *id).collect()
}

/// Discards the outages that only `primary` has seen, because it turned out to be at fault itself.
fn discard_evidence_of(state: &mut State, primary: NodeId) {
    for node in suspected_by(state, primary) {
        update(state, node, |record| record.outage = None);
    }
}

/// Handles a node that the leader, or more than one primary, has lost.
pub(crate) fn on_down(state: &mut State, node: NodeId) {
    discard_evidence_of(state, node);
    if matches!(record(state, node).current_outage(), Some(OutageKind::Dropout | OutageKind::Excused)) {
        return;
    }
    if is_excused(state, node) {
        begin_outage(state, node, OutageKind::Excused);
    } else {
        begin_outage(state, node, OutageKind::Dropout);
        count_provisionally(state, node, add_dropout);
    }
}

/// Handles the removal of an in-sync replica that lacks no data. `replica` is its record from before.
pub(crate) fn on_eviction(state: &mut State, primary: NodeId, replica: &Replica) {
    let Some(id) = state.node_of(replica.pool) else { return };
    let Some(node) = state.nodes.get(&id) else { return };
    if id == primary || replica.in_sync != Some(node.instance) || has_faulty_device(state, replica.pool) {
        return;
    }
    let explains = |end| {
        state.is_down(end)
            || is_excused(state, end)
            || queries::impairment_of(state, end).is_some()
            || record(state, end).outage.is_some_and(|outage| outage.explains_eviction(state.now_ms))
    };
    if explains(id) || explains(primary) {
        return;
    }
    match node.stability.current_outage() {
        None => begin_outage(state, id, OutageKind::Suspected(primary)),
        Some(OutageKind::Suspected(other)) if other != primary => on_down(state, id),
        Some(_) => {}
    }
}

fn has_faulty_device(state: &State, pool: PoolId) -> bool {
    state.devices.values().any(|device| device.pool == pool && (device.is_slow || device.is_missing))
}

/// Counts the dropout that only `primary` has seen: against the primary if it has lost other nodes too.
fn attribute(state: &mut State, node: NodeId, primary: NodeId) {
    let culprit = if suspected_by(state, primary).len() > 1 { primary } else { node };
    discard_evidence_of(state, primary);
    end_outage(state, culprit, OutageKind::Dropout);
    count(state, culprit, add_dropout);
}

/// Ends the outage of a node that is up again, or one of whose replicas has rejoined.
pub(crate) fn on_return(state: &mut State, node: NodeId) {
    // The addition of a replica can commit just after its node has gone down.
    if state.is_down(node) {
        return;
    }
    match record(state, node).current_outage() {
        None => {}
        Some(OutageKind::Suspected(primary)) => attribute(state, node, primary),
        Some(kind) => end_outage(state, node, kind),
    }
}

/// Handles the registration of a node's new process.
pub(crate) fn on_restart(state: &mut State, node: NodeId, shutdown: Shutdown) {
    discard_evidence_of(state, node);
    // The leader can hear from the new process before it registers.
    let outage = record(state, node).outage;
    let outage = outage.filter(|outage| !outage.has_ended || coincides(outage.at_ms, state.now_ms));
    end_outage(state, node, OutageKind::Restart);
    if shutdown == Shutdown::Announced {
        return;
    }
    match outage.map(|outage| outage.kind) {
        Some(OutageKind::Excused) => {}
        Some(OutageKind::Dropout) => count(state, node, |faults| {
            faults.dropouts = faults.dropouts.saturating_sub(1);
            add_crash(faults);
        }),
        _ if is_excused(state, node) => {}
        _ => count_provisionally(state, node, add_crash),
    }
}

/// Takes back a dropout that the failure of one of the node's devices explains.
pub(crate) fn on_device_failure(state: &mut State, node: NodeId) {
    if !state.is_down(node) && record(state, node).current_outage().is_some() {
        update(state, node, Stability::excuse);
    }
}

/// Handles a change of what is slow on a node. `was_slow` says whether anything was before.
pub(super) fn on_speed_change(state: &mut State, node: NodeId, was_slow: bool) {
    match (was_slow, queries::has_slow_part(state, node)) {
        (false, true) => count(state, node, |faults| faults.slowdowns = faults.slowdowns.saturating_add(1)),
        // The time in which it was slow does not show that it is stable. A node that was released owes nothing.
        (true, false) if record(state, node).faults.slowdowns > 0 => count(state, node, |_| {}),
        _ => {}
    }
}

/// Drops the evidence that nothing can add to any more, and credits `seconds` to the nodes that are up.
pub(super) fn age(state: &mut State, seconds: u32) {
    let now_ms = state.now_ms;
    for node in Vec::from_iter(state.nodes.keys().copied()) {
        update(state, node, |record| {
            record.provisional.take_if(|fault| !coincides(fault.at_ms, now_ms));
            record.excused_at_ms.take_if(|at_ms| !coincides(*at_ms, now_ms));
        });
        if state.is_down(node) {
            continue;
        }
        let Stability { faults, outage, .. } = record(state, node);
        match outage {
            Some(outage) if coincides(outage.at_ms, now_ms) => continue,
            // The replicas of a flapping node are also evicted just for being slower than the others.
            Some(Outage { kind: OutageKind::Suspected(primary), .. }) if !faults.is_flapping() => {
                attribute(state, node, primary);
                continue;
            }
            _ => {}
        }
        // A long step has begun before the fault.
        let seconds = if faults.is_on_probation() { seconds.min(AGING_STEP_S) } else { seconds };
        update(state, node, |record| {
            record.outage = None;
            record.faults.age(seconds);
        });
    }
}

/// Forgets the faults of a node.
pub(super) fn release(state: &mut State, node: NodeId) -> Result<(), Rejection> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::NotFound(format!("node {node}")));
    }
    update(state, node, |record| {
        record.excuse();
        record.faults = Faults::default();
    });
    Ok(())
}
