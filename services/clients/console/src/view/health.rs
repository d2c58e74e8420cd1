//! The health of the cluster, and incidents and conditions with their remedies.

use ashlar_client::describe::health::{
    incident_label, is_routine, object_name, overall, severity as severity_name,
};
use ashlar_proto::v1::{Condition, Health, Incident, ObjectReference, Severity};
use maud::{Html, html};

use super::components::facts;
use super::status::{Tone, badge};
use super::text::{capitalize, prose, sentence, time};
use super::url;
use crate::cluster::{Freshness, Reading};
use crate::context::Context;

/// Number of objects that are shown above a remedy. The others are folded, so that the remedy stays in view.
const UNFOLDED_MAX: usize = 3;

pub(crate) fn health_badge(health: &Reading<Health>) -> Html {
    let severity = health.value().map_or(Severity::Unspecified, Health::status);
    match (severity, health.freshness()) {
        (Severity::Ok, Freshness::Fresh) => badge(Tone::Good, "healthy", Freshness::Fresh),
        (Severity::Ok, Freshness::Stale) => badge(Tone::Unknown, "unknown", Freshness::Stale),
        (_, freshness) => badge(tone(severity), health.value().map_or("unknown", overall), freshness),
    }
}

fn tone(severity: Severity) -> Tone {
    match severity {
        Severity::Unspecified => Tone::Unknown,
        Severity::Ok => Tone::Good,
        Severity::Warning => Tone::Warning,
        Severity::Critical => Tone::Critical,
    }
}

/// Renders an incident as an item of a `conditions` list. `buttons` lead to the forms of its remedy, and may be empty.
pub(crate) fn incident(cx: &Context, incident: &Incident, buttons: Html, freshness: Freshness) -> Html {
    let tone = if is_routine(incident) { Tone::Info } else { tone(incident.severity()) };
    let mut story = Vec::from_iter(incident.cause.iter().map(|cause| ("Cause", describe(cx, cause))));
    if !incident.impact.is_empty() {
        story.push(("Impact", sentence(cx, &incident.impact)));
    }
    if !incident.activity.is_empty() {
        story.push(("Response", html! { "Ashlar " (prose(&incident.activity)) }));
    }
    html! {
        li.condition {
            div.stack.tight {
                div.row {
                    (badge(tone, incident_label(incident), freshness))
                    span.muted.small {
                        @if incident.id != 0 { "Incident " (incident.id) }
                        @if let Some(begin) = &incident.begin_time { " began " (time(cx, begin)) }
                    }
                }
                strong { (sentence(cx, &incident.summary)) }
            }
            div.stack.tight {
                (facts(story))
                (remedy(cx, &incident.remedy))
                div.row { (buttons) }
            }
        }
    }
}

/// Renders conditions under one heading per kind, or nothing if there are none.
pub(crate) fn conditions(cx: &Context, conditions: &[Condition], freshness: Freshness) -> Html {
    html! {
        @if !conditions.is_empty() {
            ul.conditions {
                @for same_kind in conditions.chunk_by(|a, b| a.kind == b.kind) { (kind(cx, same_kind, freshness)) }
            }
        }
    }
}

fn kind(cx: &Context, conditions: &[Condition], freshness: Freshness) -> Html {
    let first = &conditions[0];
    let (unfolded, folded) = conditions.split_at(conditions.len().min(UNFOLDED_MAX));
    html! {
        li.condition data-key=(first.kind) {
            div.row {
                (badge(tone(first.severity()), severity_name(first.severity()), freshness))
                strong { (first.kind) }
            }
            div.stack.tight {
                (causes(cx, unfolded))
                @if !folded.is_empty() {
                    details { summary { (folded.len()) " more" } (causes(cx, folded)) }
                }
            }
        }
    }
}

/// Consecutive conditions share an identical remedy.
fn causes(cx: &Context, conditions: &[Condition]) -> Html {
    html! {
        @for same_remedy in conditions.chunk_by(|a, b| a.remedy == b.remedy) {
            @for condition in same_remedy { (describe(cx, condition)) }
            (remedy(cx, &same_remedy[0].remedy))
        }
    }
}

fn describe(cx: &Context, condition: &Condition) -> Html {
    html! {
        p {
            @if let Some(reference) = &condition.object { (object(cx, reference)) ": " }
            (prose(&cx.names.apply(&condition.cause)))
        }
    }
}

fn remedy(cx: &Context, text: &str) -> Html {
    html! { p.remedy { strong { "Remedy" } span { (sentence(cx, text)) } } }
}

fn object(cx: &Context, object: &ObjectReference) -> Html {
    let name = capitalize(&cx.names.apply(&object_name(object)));
    match object.r#type.as_str() {
        "volume" => html! { a href=(url::volume(&object.uid)) { (name) } },
        "node" => html! { a href=(url::node(&object.uid)) { (name) } },
        _ => html! { (name) },
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::CredentialRole;

    use super::*;

    #[test]
    fn remedy_precedes_the_folded_conditions() {
        let condition = Condition { remedy: "add a disk".to_owned(), ..Condition::default() };
        let cx = Context::example(CredentialRole::Viewer);
        let markup = conditions(&cx, &vec![condition; UNFOLDED_MAX + 2], Freshness::Fresh).into_string();
        let (unfolded, folded) = markup.split_once("<details>").expect("some conditions are folded");
        assert_eq!(unfolded.matches("Add a disk").count(), 1);
        assert!(folded.contains("2 more"));
    }
}
