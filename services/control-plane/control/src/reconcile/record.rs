//! The command that records or clears a failing reconciliation.

use super::FailureKey;
use crate::state::{EventKind, Rejection, State};

/// Stores or clears a failure. Only the start and the end of a failure are events, not a changed message.
pub(crate) fn set_failure(
    state: &mut State,
    key: &FailureKey,
    message: Option<&String>,
) -> Result<(), Rejection> {
    let is_transition = match message {
        None => state.failures.remove(key).is_some(),
        Some(message) => {
            if let Some(id) = key.volume.filter(|id| !state.volumes.contains_key(id)) {
                return Err(Rejection::NotFound(format!("volume {id}")));
            }
            if let Some(id) = key.node.filter(|id| !state.nodes.contains_key(id)) {
                return Err(Rejection::NotFound(format!("node {id}")));
            }
            state.failures.insert(key.clone(), message.clone()).is_none()
        }
    };
    if is_transition {
        state.record_event(EventKind::Reconcile {
            volume: key.volume.and_then(|id| state.volume_ref(id)),
            node: key.node.map(|id| state.node_name(id)),
            task: key.task.clone(),
            error: message.cloned(),
        });
    }
    Ok(())
}
