//! Corrects the state after the cluster time has been in the future (CONTROL C8).

use crate::state::{ClusterChange, EventKind, State};
use crate::{backups, policies};

/// Moves the state's time back, and with it the timestamps that would block something until they have passed.
pub(super) fn rewind(state: &mut State, to_ms: u64) {
    if !state.is_ahead_of(to_ms) {
        return;
    }
    state.now_ms = to_ms;
    // Expired tokens and logins would become valid again, and recent ones would be valid for far too long.
    state.tokens.retain(|_, _| false);
    state.logins.retain(|_, _| false);
    state.requests.rewind(to_ms);
    policies::rewind_time(state, to_ms);
    backups::rewind_time(state, to_ms);
    state.record_event(EventKind::Cluster { change: ClusterChange::TimeRewound });
}
