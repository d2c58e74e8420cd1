//! `ashlar cluster check`, and the rendering of incidents and health conditions.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::health::{incident_label, object_name, severity};
use ashlar_client::display::counted;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::requests::fetch_health;
use ashlar_proto::v1::{Condition, Health, Incident, Severity};

const ACTION: &str = "checking the cluster";

/// Runs `ashlar cluster check`, which fails if there is any condition.
pub(crate) fn check(node: &ApiArgs, format: Format) -> Outcome {
    let health = fetch_health(node)?;
    output::print(&format.render(&health, render_details)?)?;
    if health.status() == Severity::Ok {
        return Ok(());
    }
    Err(Failure::new(Exit::Failed, ACTION, format!("{} found", counted(health.incidents.len(), "incident"))))
}

/// Renders the first line of an incident, such as `[warning] node a is down (incident 3)`.
pub(crate) fn render_headline(incident: &Incident) -> String {
    let id = if incident.id == 0 { String::new() } else { format!(" (incident {})", incident.id) };
    format!("[{}] {}{id}\n", incident_label(incident), incident.summary)
}

/// Renders an incident: its cause, what it affects, what Ashlar is doing, and what to do.
pub(crate) fn render_incident(incident: &Incident) -> String {
    let mut text = render_headline(incident);
    let cause = incident.cause.as_ref().map(|cause| format!("{} ({})", cause.cause, cause.kind));
    let parts = [
        ("cause:", &cause.unwrap_or_default()),
        ("impact:", &incident.impact),
        ("Ashlar:", &incident.activity),
        ("remedy:", &incident.remedy),
    ];
    for (label, part) in parts.into_iter().filter(|(_, part)| !part.is_empty()) {
        text += &format!("  {label:7} {part}\n");
    }
    text
}

/// Renders conditions under one heading per kind. Consecutive conditions share an identical remedy.
pub(crate) fn render_conditions(conditions: &[Condition]) -> String {
    let mut text = String::new();
    for same_kind in conditions.chunk_by(|a, b| a.kind == b.kind) {
        text += &format!("[{}] {}\n", severity(same_kind[0].severity()), same_kind[0].kind);
        for same_remedy in same_kind.chunk_by(|a, b| a.remedy == b.remedy) {
            for Condition { object, cause, .. } in same_remedy {
                let object = object.as_ref().map(object_name);
                text += &format!("  {}: {cause}\n", object.unwrap_or_default());
            }
            text += &format!("  remedy: {}\n", same_remedy[0].remedy);
        }
    }
    text
}

/// Renders one line with the status and the number of conditions of each kind.
pub(crate) fn render_summary(health: &Health) -> String {
    let kinds = health.conditions.chunk_by(|a, b| a.kind == b.kind).map(|same| &same[0].kind);
    let counts: Vec<_> =
        kinds.map(|kind| format!("{} {kind}", health.counts.get(kind).unwrap_or(&1))).collect();
    let counts = if counts.is_empty() { String::new() } else { format!(" ({})", counts.join(", ")) };
    format!("health: {}{counts}\n", severity(health.status()))
}

fn render_details(health: &Health) -> String {
    if health.status() == Severity::Ok {
        return "cluster is healthy\n".to_owned();
    }
    let mut text = render_summary(health);
    text.extend(health.incidents.iter().map(render_incident));
    if !health.conditions.is_empty() {
        text += "\nAll conditions:\n";
        text += &render_conditions(&health.conditions);
    }
    text
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::ObjectReference;

    use super::*;

    #[test]
    fn conditions_are_grouped_and_an_empty_response_is_not_healthy() {
        let down = |name: &str| Condition {
            kind: "NodeDown".to_owned(),
            severity: Severity::Warning.into(),
            object: Some(ObjectReference {
                r#type: "node".to_owned(),
                uid: String::new(),
                display_name: name.to_owned(),
            }),
            cause: "down".to_owned(),
            remedy: "start it".to_owned(),
            ..Condition::default()
        };
        let conditions = vec![down("a"), down("b")];
        let counts = [("NodeDown".to_owned(), 7)].into();
        let incident = Incident {
            id: 3,
            severity: Severity::Warning.into(),
            planned: true,
            summary: "node a is down".to_owned(),
            cause: Some(down("a")),
            remedy: "wait".to_owned(),
            ..Incident::default()
        };
        let health =
            Health { status: Severity::Warning.into(), conditions, counts, incidents: vec![incident] };
        let expected = [
            "health: warning (7 NodeDown)",
            "[planned] node a is down (incident 3)",
            "  cause:  down (NodeDown)",
            "  remedy: wait",
            "",
            "All conditions:",
            "[warning] NodeDown",
            "  node a: down",
            "  node b: down",
            "  remedy: start it",
        ];
        assert_eq!(Vec::from_iter(render_details(&health).lines()), expected);
        assert_eq!(render_details(&Health::default()), "health: unknown\n");
    }
}
