//! `ashlar cluster check`, and the rendering of health conditions.

use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::health::{object_name, severity};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::requests::fetch_health;
use ashlar_proto::v1::{Condition, Health, Severity};

/// Delay before rechecking, to filter out transient conditions such as a new volume that is still opening.
const RECHECK_DELAY: Duration = Duration::from_secs(2);

const ACTION: &str = "checking the cluster";

/// Runs `ashlar cluster check`, which fails if there is any condition.
pub(crate) fn check(node: &ApiArgs, format: Format) -> Outcome {
    let mut health = fetch_health(node)?;
    if health.status() != Severity::Ok {
        std::thread::sleep(RECHECK_DELAY);
        health = fetch_health(node)?;
    }
    output::print(&format.render(&health, render_details)?)?;
    if health.status() == Severity::Ok {
        return Ok(());
    }
    match health.counts.values().sum::<u32>() {
        1 => Err(Failure::new(Exit::Failed, ACTION, "1 problem found")),
        count => Err(Failure::new(Exit::Failed, ACTION, format!("{count} problems found"))),
    }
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
    match health.status() {
        Severity::Ok => "cluster is healthy\n".to_owned(),
        _ => render_summary(health) + &render_conditions(&health.conditions),
    }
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
        assert_eq!(
            render_details(&Health { status: Severity::Warning.into(), conditions, counts }),
            "health: warning (7 NodeDown)\n[warning] NodeDown\n  node a: down\n  node b: down\n  remedy: start it\n"
        );
        assert_eq!(render_details(&Health::default()), "health: unknown\n");
    }
}
