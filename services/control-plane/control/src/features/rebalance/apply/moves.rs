//! Commands that configure background I/O and rebalancing, and record its plan (CONTROL C22).

use std::collections::BTreeMap;

use crate::apply::check_count;
use crate::ids::ReplicaId;
use crate::rebalance::{
    BackgroundPriority, RebalanceProgress, RebalanceSettings, RebalanceUpdate, ReplicaMove,
};
use crate::state::{ClusterChange, EventKind, Rejection, State};

/// Moves share the slots of the replica reconciler, and must leave half of them for drains and added replicas.
const CONCURRENCY_MAX: u32 = 8;

/// One day. For longer periods, rebalancing can be paused.
const DELAY_S_MAX: u32 = 86_400;

pub(crate) fn update_settings(state: &mut State, update: &RebalanceUpdate) -> Result<(), Rejection> {
    let before = state.rebalance;
    state.rebalance = RebalanceSettings {
        is_paused: update.is_paused.unwrap_or(before.is_paused),
        threshold_percent: checked_setting(
            "threshold",
            update.threshold_percent,
            before.threshold_percent,
            100,
        )?,
        concurrency: checked_setting("concurrency", update.concurrency, before.concurrency, CONCURRENCY_MAX)?,
        locality_delay_s: checked_setting(
            "locality delay in seconds",
            update.locality_delay_s,
            before.locality_delay_s,
            DELAY_S_MAX,
        )?,
    };
    match (before.is_paused, state.rebalance.is_paused) {
        (false, true) => record(state, ClusterChange::RebalancePaused),
        (true, false) => {
            let progress = &mut state.rebalance_progress;
            progress.resumed_at_ms = state.now_ms;
            progress.resumed_at_bytes = progress.moved_bytes;
            record(state, ClusterChange::RebalanceResumed);
        }
        _ => {}
    }
    Ok(())
}

/// Returns the new value of a setting, or `current` if the update leaves it out.
fn checked_setting(name: &str, value: Option<u32>, current: u32, max: u32) -> Result<u32, Rejection> {
    match value.unwrap_or(current) {
        value if (1..=max).contains(&value) => Ok(value),
        value => Err(Rejection::Invalid(format!("invalid {name} {value}: must be between 1 and {max}"))),
    }
}

pub(super) fn set_moves(state: &mut State, moves: &[(ReplicaId, ReplicaMove)]) -> Result<(), Rejection> {
    check_count(moves)?;
    let was_idle = state.replica_moves.is_empty();
    // A move may have completed since the command was planned.
    let mut moves: BTreeMap<_, _> = moves
        .iter()
        .copied()
        .filter(|(replica, plan)| state.replica(plan.segment, *replica).is_some())
        .collect();
    state.replica_moves.retain(|replica, _| moves.contains_key(replica));
    moves.retain(|replica, plan| state.replica_moves.get(replica) != Some(plan));
    for (replica, plan) in moves {
        state.replica_moves.insert(replica, plan);
    }
    match (was_idle, state.replica_moves.is_empty()) {
        (true, false) => {
            state.rebalance_progress =
                RebalanceProgress { resumed_at_ms: state.now_ms, ..Default::default() };
            record(state, ClusterChange::RebalanceStarted);
        }
        (false, true) => record(state, ClusterChange::RebalanceFinished),
        _ => {}
    }
    Ok(())
}

/// Ends the move of a replica that has been removed, if one was planned.
pub(crate) fn complete_move(state: &mut State, replica: ReplicaId) {
    let Some(ReplicaMove { segment, .. }) = state.replica_moves.remove(&replica) else { return };
    if let Some(volume) = state.volumes.get(&segment.volume) {
        let moved_bytes = &mut state.rebalance_progress.moved_bytes;
        *moved_bytes = moved_bytes.saturating_add(volume.segment_space(segment.index.into()));
    }
    if state.replica_moves.is_empty() {
        record(state, ClusterChange::RebalanceFinished);
    }
}

pub(crate) fn set_priority(state: &mut State, priority: BackgroundPriority) {
    if std::mem::replace(&mut state.background_priority, priority) != priority {
        record(state, ClusterChange::BackgroundPriorityChanged);
    }
}

fn record(state: &mut State, change: ClusterChange) {
    state.record_event(EventKind::Cluster { change });
}
