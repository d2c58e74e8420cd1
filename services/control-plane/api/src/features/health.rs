//! Converts the results of the health model to their API form (CONTROL C16).

use ashlar_control::State;
use ashlar_control::health::{Condition, Kind, Object, Severity, listed};
use ashlar_control::volumes::VolumeHealth;
use ashlar_proto::v1;
use ashlar_workflows::scope::Scope;
use uuid::Uuid;

use crate::context::Api;
use crate::convert::timestamp;

pub(crate) fn to_proto(state: &State, condition: &Condition) -> v1::Condition {
    let reference = |object: &Object| v1::ObjectReference {
        r#type: object.type_name().to_owned(),
        uid: object.id(),
        display_name: object.name(state),
    };
    let severity = match condition.kind.severity() {
        Severity::Warning => v1::Severity::Warning,
        Severity::Critical => v1::Severity::Critical,
    };
    v1::Condition {
        kind: condition.kind.name().to_owned(),
        severity: severity.into(),
        object: Some(reference(&condition.object)),
        cause: condition.cause.clone(),
        remedy: condition.remedy.clone(),
        caused_by: condition.caused_by.iter().map(reference).collect(),
        raise_time: state.conditions.get(&condition.key()).map(|time_ms| timestamp(time_ms / 1000)),
        blocks_rolling_update: condition.kind.blocks_rolling_update(),
    }
}

pub(crate) fn health_to_proto(health: VolumeHealth) -> v1::VolumeHealth {
    match health {
        VolumeHealth::Healthy => v1::VolumeHealth::Healthy,
        VolumeHealth::Resyncing => v1::VolumeHealth::Resyncing,
        VolumeHealth::Degraded => v1::VolumeHealth::Degraded,
        VolumeHealth::Unknown => v1::VolumeHealth::Unknown,
        VolumeHealth::Unavailable => v1::VolumeHealth::Unavailable,
    }
}

/// Sets the fields of a volume that derive from its conditions.
pub(crate) fn set_conditions(state: &State, volume: &mut v1::Volume, conditions: &[Condition]) {
    volume.set_health(health_to_proto(VolumeHealth::from_conditions(conditions)));
    let critical = conditions.iter().find(|condition| condition.kind.severity() == Severity::Critical);
    volume.reason = critical.map(|condition| condition.cause.clone()).unwrap_or_default();
    volume.conditions = conditions.iter().map(|condition| to_proto(state, condition)).collect();
}

/// Returns whether a caller may see a condition. What a failed node or pool means for a project shows in the conditions
/// of its volumes.
fn is_visible(state: &State, scope: &Scope, condition: &Condition) -> bool {
    let Some(project) = scope.limit() else { return true };
    match &condition.object {
        Object::Volume(id) => scope.has_volume(state, *id),
        Object::Project(name) => name == project,
        Object::Credential(name) => state
            .credentials
            .get(name)
            .is_some_and(|credential| credential.project.as_deref() == Some(project)),
        // Without these, a status that is unknown would look healthy.
        Object::Cluster => {
            matches!(condition.kind, Kind::NoLeader | Kind::MemberFailed | Kind::RecoveryPending)
        }
        Object::Member(_) | Object::Node(_) | Object::Pool(_) | Object::Device(_) => false,
    }
}

pub(crate) async fn evaluate_health(api: &Api) -> v1::Health {
    let (all, state) = match api.plane.observe_confirmed().await {
        Ok(observation) => {
            let mut all = observation.conditions();
            all.retain(|condition| is_visible(&observation.state, &api.scope, condition));
            (all, observation.state)
        }
        Err(condition) => (vec![condition], State::new(Uuid::nil())),
    };
    let conditions: Vec<_> = listed(&all).map(|condition| to_proto(&state, condition)).collect();
    let kinds = all.chunk_by(|a, b| a.kind == b.kind);
    v1::Health {
        status: conditions.first().map_or(v1::Severity::Ok.into(), |worst| worst.severity),
        counts: kinds.map(|same| (same[0].kind.name().to_owned(), same.len() as u32)).collect(),
        conditions,
    }
}

pub(crate) async fn add_node_conditions(api: &Api, nodes: &mut [v1::Node]) {
    let observation = match api.plane.observe().await {
        Ok(observation) => observation,
        Err(condition) => {
            let condition = to_proto(&State::new(Uuid::nil()), &condition);
            for node in nodes {
                node.conditions.push(condition.clone());
            }
            return;
        }
    };
    for condition in observation.infrastructure_conditions() {
        let uid = condition.object.node(&observation.state).map(|node| node.to_string());
        if let Some(node) = nodes.iter_mut().find(|node| Some(&node.uid) == uid.as_ref()) {
            node.conditions.push(to_proto(&observation.state, &condition));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resync_blocks_a_rolling_update_but_a_pending_upgrade_does_not() {
        let state = State::new(Uuid::nil());
        let blocks = |kind: Kind| to_proto(&state, &kind.on(Object::Cluster, "", "")).blocks_rolling_update;
        assert!(blocks(Kind::VolumeResyncing));
        assert!(!blocks(Kind::UpgradePending));
    }
}
