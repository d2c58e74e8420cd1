//! `/notifications`: the mailboxes and webhooks that are notified of incidents.

use ashlar_client::describe::receiver as describe;
use ashlar_proto::v1::Receiver;
use axum::Router;
use axum::response::Response;
use axum::routing::get;
use maud::{Html, html};

use crate::cluster::{Freshness, query};
use crate::context::Context;
use crate::view::{self, ButtonStyle, Page, Section, Tone, url};

pub(crate) fn routes() -> Router {
    Router::new().route("/notifications", get(show))
}

async fn show(cx: Context) -> Response {
    if !Section::Notifications.is_visible(&cx) {
        let reason = "Only an administrator of the whole cluster sees the receivers of notifications.";
        return view::not_found(Section::Overview, reason).render(&cx).await;
    }
    let receivers = cx.read(query::Receivers).await;
    let body = view::reading(&receivers, "receivers", |all, freshness| {
        if all.is_empty() {
            let text =
                "Incidents are not reported. Add a mailbox or a webhook to learn of a failed disk or node.";
            return view::empty_state("No receivers", text, html! {});
        }
        table(&cx, all, freshness)
    });
    Page::new(Section::Notifications, "Notifications", view::card("Receivers", body))
        .subtitle(html! { "A message is sent when an incident begins, worsens or ends." })
        .actions(view::action_link(
            &cx,
            "Add receiver",
            url::action("add-receiver", &[]),
            ButtonStyle::Primary,
        ))
        .render(&cx)
        .await
}

fn table(cx: &Context, receivers: &[Receiver], freshness: Freshness) -> Html {
    let head = html! {
        @for label in ["Receiver", "Destination", "State", "Last message"] { th scope="col" { (label) } }
        th scope="col" { span.visually-hidden { "Actions" } }
    };
    let rows = html! {
        @for receiver in receivers {
            @let tone = if receiver.error.is_empty() { Tone::Good } else { Tone::Warning };
            @let remove = url::action("remove-receiver", &[("receiver", &receiver.display_name)]);
            tr id={ "receiver-" (receiver.display_name) } {
                td { strong { (receiver.display_name) } }
                td { (describe::destination(receiver)) }
                td {
                    (view::badge(tone, &describe::state(receiver), freshness))
                    @if !receiver.error.is_empty() { div.muted { (view::prose(&receiver.error)) } }
                }
                td { @if let Some(time) = &receiver.delivery_time { (view::time(cx, time)) } @else { "never" } }
                td.num { (view::action_link(cx, "Remove", remove, ButtonStyle::Plain)) }
            }
        }
    };
    view::table("Receivers of notifications", head, rows)
}
