//! The command that records raised and cleared health conditions.

use super::{ConditionKey, Object};
use crate::state::{EventKind, State};

pub(crate) fn record_conditions(
    state: &mut State,
    raised: &[(ConditionKey, String)],
    cleared: &[ConditionKey],
) {
    for key in cleared {
        if state.conditions.remove(key).is_some() {
            record_event(state, key, None);
        }
    }
    for (key, cause) in raised {
        if !state.conditions.contains_key(key) {
            state.conditions.insert(key.clone(), state.now_ms);
            record_event(state, key, Some(cause.clone()));
        }
    }
}

fn record_event(state: &mut State, key: &ConditionKey, cause: Option<String>) {
    state.record_event(EventKind::Condition {
        key: key.clone(),
        subject: key.object.describe(state),
        volume: if let Object::Volume(id) = key.object { state.volume_ref(id) } else { None },
        node: key.object.node(state).map(|node| state.node_name(node)),
        cause,
    });
}
