//! Converts the results of the health model to their API form (CONTROL C16).

use std::time::Duration;

use ashlar_control::State;
use ashlar_control::health::{
    Condition, Confirmation, Incident, Kind, Object, Observation, Severity, listed,
};
use ashlar_control::volumes::VolumeHealth;
use ashlar_proto::v1;
use ashlar_workflows::scope::Scope;
use tokio::time::Instant;
use uuid::Uuid;

use crate::context::Api;
use crate::convert::timestamp;

/// How long an answer waits for a new condition to clear by itself, such as that of a volume that is opening.
const CONFIRMATION_MAX: Duration = Duration::from_secs(2);

/// Time between the observations of that wait.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(200);

fn severity_to_proto(severity: Severity) -> v1::Severity {
    match severity {
        Severity::Warning => v1::Severity::Warning,
        Severity::Critical => v1::Severity::Critical,
    }
}

fn incident_to_proto(state: &State, incident: Incident) -> v1::Incident {
    v1::Incident {
        id: incident.id.unwrap_or_default().0,
        severity: severity_to_proto(incident.severity).into(),
        planned: incident.is_planned,
        begin_time: incident.began_ms.map(|time_ms| timestamp(time_ms / 1000)),
        summary: incident.summary,
        cause: Some(to_proto(state, &incident.cause)),
        impact: incident.impact,
        activity: incident.activity,
        remedy: incident.remedy,
    }
}

pub(crate) fn to_proto(state: &State, condition: &Condition) -> v1::Condition {
    let reference = |object: &Object| v1::ObjectReference {
        r#type: object.type_name().to_owned(),
        uid: object.id(),
        display_name: object.name(state),
    };
    v1::Condition {
        kind: condition.kind.name().to_owned(),
        severity: severity_to_proto(condition.kind.severity()).into(),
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

/// Returns an observation, and those of its conditions that the caller may see and that are not momentary.
async fn observe_lasting(api: &Api) -> Result<(Observation, Vec<Condition>), Condition> {
    let deadline = Instant::now() + CONFIRMATION_MAX;
    let mut confirmation = Confirmation::default();
    loop {
        let observation = api.plane.observe_confirmed().await?;
        let mut conditions = observation.conditions();
        conditions.retain(|condition| is_visible(&observation.state, &api.scope, condition));
        if confirmation.check(&observation, &mut conditions) || Instant::now() >= deadline {
            return Ok((observation, conditions));
        }
        tokio::time::sleep(CONFIRMATION_INTERVAL).await;
    }
}

pub(crate) async fn evaluate_health(api: &Api) -> v1::Health {
    match observe_lasting(api).await {
        Ok((observation, conditions)) => {
            let incidents = match api.scope.limit() {
                Some(_) => observation.project_incidents(&conditions),
                None => observation.incidents(&conditions),
            };
            describe_health(&observation.state, &conditions, incidents)
        }
        Err(condition) => {
            let incident = Incident::of_failed_member(&condition);
            describe_health(&State::new(Uuid::nil()), &[condition], vec![incident])
        }
    }
}

fn describe_health(state: &State, all: &[Condition], incidents: Vec<Incident>) -> v1::Health {
    let conditions: Vec<_> = listed(all).map(|condition| to_proto(state, condition)).collect();
    let kinds = all.chunk_by(|a, b| a.kind == b.kind);
    v1::Health {
        status: conditions.first().map_or(v1::Severity::Ok.into(), |worst| worst.severity),
        counts: kinds.map(|same| (same[0].kind.name().to_owned(), same.len() as u32)).collect(),
        conditions,
        incidents: incidents.into_iter().map(|incident| incident_to_proto(state, incident)).collect(),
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
