//! Corrects the state after the cluster time has been in the future (CONTROL C8).

use crate::state::{ClusterChange, EventKind, State};

/// Moves the state's time back, and with it the timestamps that would block something until they have passed.
pub(super) fn rewind(state: &mut State, to_ms: u64) {
    if !state.is_ahead_of(to_ms) {
        return;
    }
    state.now_ms = to_ms;
    // Expired tokens would become valid again, and recent ones would be valid for far too long.
    state.tokens.retain(|_, _| false);
    state.requests.rewind(to_ms);
    let blocked = state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.history.schedules.values().any(|schedule| schedule.last_ms > to_ms));
    for id in Vec::from_iter(blocked.map(|(id, _)| *id)) {
        let Some(volume) = state.volumes.get_mut(&id) else { continue };
        for schedule in volume.history.schedules.values_mut() {
            schedule.last_ms = schedule.last_ms.min(to_ms);
        }
    }
    for key in Vec::from_iter(state.backups.series.keys().cloned()) {
        let Some(series) = state.backups.series.get_mut(&key) else { continue };
        for schedule in series.schedules.values_mut() {
            schedule.last_ms = schedule.last_ms.min(to_ms);
        }
        series.covered_ms = series.covered_ms.min(to_ms);
    }
    state.record_event(EventKind::Cluster { change: ClusterChange::TimeRewound });
}
