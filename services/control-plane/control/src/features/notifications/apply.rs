//! Adds and removes receivers, and records deliveries to them.

use super::{DeliveryFailure, NotificationCommand, Receiver, ReceiverSecret, ReceiverSettings};
use crate::ids::NodeId;
use crate::state::{Rejection, State, invalid};
use crate::{FeatureLevel, encryption};

/// Maximum number of receivers. A node may run a process for each at the same time.
const RECEIVERS_MAX: usize = 16;

pub(crate) fn apply(state: &mut State, command: &NotificationCommand) -> Result<(), Rejection> {
    match command {
        NotificationCommand::Set { name, settings, sender, replace } => {
            if !replace && state.receivers.contains_key(name) {
                return Err(Rejection::AlreadyExists(format!("receiver {name}")));
            }
            set(state, name, settings, *sender)
        }
        NotificationCommand::Remove { name } => {
            state.receivers.remove(name).map(drop).ok_or_else(|| not_found(name))
        }
        NotificationCommand::RecordAttempt { name, node, through, error } => {
            record_attempt(state, name, *node, *through, error.as_deref())
        }
    }
}

fn not_found(name: &str) -> Rejection {
    Rejection::NotFound(format!("receiver {name}"))
}

fn last_event(state: &State) -> u64 {
    state.events.get_max().map_or(0, |(number, _)| *number)
}

fn set(state: &mut State, name: &str, settings: &ReceiverSettings, sender: NodeId) -> Result<(), Rejection> {
    let existing = state.receivers.get(name);
    if existing.is_none() && state.receivers.len() >= RECEIVERS_MAX {
        return invalid(format!(
            "a cluster can have at most {RECEIVERS_MAX} receivers; remove one, or use a mailing list"
        ));
    }
    encryption::check_receiver(state, settings)?;
    let receiver = Receiver {
        settings: settings.clone(),
        revision: state.revision,
        cursor: existing.map_or(last_event(state), |existing| existing.cursor),
        sender,
        delivered_ms: state.now_ms,
        failure: None,
        requires_verification: state.feature_level >= FeatureLevel::V0_7,
    };
    state.receivers.insert(name.to_owned(), receiver);
    Ok(())
}

fn record_attempt(
    state: &mut State,
    name: &str,
    node: NodeId,
    through: u64,
    error: Option<&str>,
) -> Result<(), Rejection> {
    // A restore can shorten the log. A cursor beyond its end would skip the next incidents.
    if through > last_event(state) {
        return Err(Rejection::NotFound(format!("event {through}")));
    }
    let now_ms = state.now_ms;
    let receiver = state.receivers.get_mut(&name.to_owned()).ok_or_else(|| not_found(name))?;
    if through <= receiver.cursor {
        return Ok(());
    }
    if let Some(error) = error {
        let since_ms = receiver.failure.as_ref().map_or(now_ms, |failure| failure.since_ms);
        receiver.failure = Some(DeliveryFailure { since_ms, node, error: error.to_owned() });
    } else {
        receiver.cursor = through;
        receiver.sender = node;
        receiver.delivered_ms = now_ms;
        receiver.failure = None;
    }
    Ok(())
}

/// Removes the secrets, for a backup of the control plane.
pub(crate) fn omit_secrets(state: &mut State) {
    for name in Vec::from_iter(state.receivers.keys().cloned()) {
        if let Some(secret) = state.receivers.get_mut(&name).and_then(|known| known.settings.secret.as_mut())
        {
            *secret = ReceiverSecret::Lost;
        }
    }
}
