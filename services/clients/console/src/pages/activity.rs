//! The page of running operations and past events.

use ashlar_client::describe::event::fold;
use ashlar_client::display::counted;
use ashlar_proto::v1::{Event, Operation};
use axum::Router;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use maud::{Html, html};
use serde::Deserialize;

use crate::cluster::query;
use crate::context::Context;
use crate::names::Names;
use crate::view::{self, EventCategory, Page, Section};

/// Limits of the lists, which keep the page small enough to poll.
const OPERATIONS_MAX: usize = 50;
const EVENTS_MAX: usize = 200;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Filter {
    /// Words that a message must all contain, in any case.
    q: String,
    show: Selection,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Selection {
    Problems,
    #[default]
    #[serde(other)]
    All,
}

impl Filter {
    fn matches(&self, names: &Names, event: &Event) -> bool {
        // The end of a loss of the quorum is its only event.
        let is_problem = EventCategory::of(event) == EventCategory::Problem || event.incident_id != 0;
        if self.show == Selection::Problems && !is_problem {
            return false;
        }
        let message = format!("{} {}", event.message, names.apply(&event.message)).to_lowercase();
        self.q.to_lowercase().split_whitespace().all(|word| message.contains(word))
    }
}

pub(crate) fn routes() -> Router {
    Router::new().route("/activity", get(show))
}

async fn show(cx: Context, Query(filter): Query<Filter>) -> Response {
    let (operations, events) = tokio::join!(cx.read(query::Operations), cx.read(query::Events));
    let operations = view::reading(&operations, "operations", |all, _| running(&cx, all, OPERATIONS_MAX));
    let events = view::reading(&events, "events", |all, _| history(&cx, all, &filter));
    let body = html! {
        (view::card("Running operations", operations))
        (view::card("Events", html! { (filter_form(&filter)) (events) }))
    };
    Page::new(Section::Activity, "Activity", body)
        .subtitle(html! { "What the cluster is doing, and what has happened" })
        .render(&cx)
        .await
}

/// Renders up to `shown_max` operations. Blocked ones come first, because they need attention.
pub(super) fn running(cx: &Context, operations: &[Operation], shown_max: usize) -> Html {
    let mut sorted = Vec::from_iter(operations);
    sorted.sort_by_key(|operation| operation.blocked_reason.is_empty());
    let shown = Vec::from_iter(sorted.into_iter().take(shown_max).cloned());
    html! {
        (view::operations(cx, &shown))
        @if operations.len() > shown_max {
            p.muted.small {
                "And " (operations.len() - shown_max) " more. " code { "ashlar operation list" } " shows all."
            }
        }
    }
}

fn filter_form(filter: &Filter) -> Html {
    html! {
        form.toolbar method="get" action="/activity" role="search" data-filter {
            input type="search" name="q" value=(filter.q) placeholder="Search events" aria-label="Search events";
            select name="show" aria-label="Kind of event" {
                option value="" { "All events" }
                option value="problems" selected[filter.show == Selection::Problems] { "Problems" }
            }
            button.button.no-script { "Filter" }
        }
    }
}

fn history(cx: &Context, events: &[Event], filter: &Filter) -> Html {
    let mut shown = Vec::from_iter(events.iter().filter(|event| filter.matches(&cx.names, event)).cloned());
    if filter.q.is_empty() {
        shown = fold(&shown);
    }
    shown.truncate(EVENTS_MAX);
    if shown.is_empty() && !events.is_empty() {
        let searched = counted(events.len(), "event");
        let text = format!("The search covers the last {searched}. `ashlar events --count 10000` lists all.");
        return view::empty_state("No event matches", &text, html! {});
    }
    html! {
        (view::events(cx, &shown))
        @if shown.len() == EVENTS_MAX {
            p.muted.small { "For older events, run " code { "ashlar events --count 10000" } "." }
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::EventType;

    use super::*;

    #[test]
    fn filter_needs_every_word_and_the_kind() {
        let event = |kind: EventType| Event {
            r#type: kind.into(),
            message: "node Alpha is down".to_owned(),
            ..Event::default()
        };
        let matches = |query, kind| {
            serde_urlencoded::from_str::<Filter>(query)
                .expect("parse the filter")
                .matches(&Names::default(), &event(kind))
        };
        assert!(matches("q=DOWN+alpha&show=", EventType::NodeUp));
        assert!(!matches("q=down+beta", EventType::NodeUp));
        assert!(matches("show=problems", EventType::NodeDown));
        assert!(!matches("show=problems", EventType::NodeUp));
    }
}
