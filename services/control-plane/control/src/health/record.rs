//! Applies the command that records changes of health.

use super::changes::HealthChanges;
use super::incident_record::{IncidentKey, IncidentPhase, IncidentRecord};
use super::key::{ConditionKey, Object};

use crate::state::{EventKind, State};

/// Ignores the changes that have been recorded already.
pub(crate) fn record_health(state: &mut State, changes: &HealthChanges) {
    for (key, record) in &changes.incidents {
        record_incident(state, key, record);
    }
    for key in &changes.cleared {
        if state.conditions.remove(key).is_some() {
            record_condition_event(state, key, None);
        }
    }
    for (key, cause) in &changes.raised {
        if !state.conditions.contains_key(key) {
            state.conditions.insert(key.clone(), state.now_ms);
            record_condition_event(state, key, Some(cause.clone()));
        }
    }
}

fn record_incident(state: &mut State, key: &IncidentKey, record: &IncidentRecord) {
    let notice = &record.notice;
    // An incident changes its key once its cause is known.
    let open = state.incidents.iter().find(|(_, open)| open.notice.id == notice.id);
    let is_news = match open {
        Some((_, open)) => notice.phase != IncidentPhase::Began && open != record,
        None => notice.id > state.past_incidents.last_id,
    };
    let is_key_taken = state.incidents.get(key).is_some_and(|other| other.notice.id != notice.id);
    if !is_news || is_key_taken {
        return;
    }
    if let Some(old_key) = open.map(|(old_key, _)| old_key.clone()) {
        state.incidents.remove(&old_key);
    }
    state.past_incidents.last_id = state.past_incidents.last_id.max(notice.id);
    if *key == IncidentKey::Quorum {
        state.past_incidents.outage_recorded_ms = state.now_ms;
    }
    if notice.phase != IncidentPhase::Ended {
        state.incidents.insert(key.clone(), record.clone());
    }
    state.record_event(EventKind::Incident(Box::new(notice.clone())));
}

/// A project sees no incidents in the event log, so the conditions of its own objects get events.
fn record_condition_event(state: &mut State, key: &ConditionKey, cause: Option<String>) {
    let volume = match key.object {
        Object::Volume(id) => state.volume_ref(id),
        Object::Project(_) => None,
        _ => return,
    };
    let subject = key.object.describe(state);
    state.record_event(EventKind::Condition { key: key.clone(), subject, volume, cause });
}
