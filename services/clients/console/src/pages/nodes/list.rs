//! `/nodes`: a card for each node, then all devices and the blank disks.

use ashlar_client::describe::node::State;
use ashlar_proto::v1::{Cluster, GetIoStatisticsResponse, Node};
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Html, html};

use super::devices::{self, Scope};
use super::{load, summary};
use crate::cluster::query::Subject;
use crate::cluster::{Freshness, Reading, query};
use crate::context::Context;
use crate::view::{ButtonStyle, Page, Section, action_link, command, empty_state, reading, url};

pub(super) async fn show(cx: Context) -> Response {
    if !cx.sees_cluster() {
        return limited_to_project().render(&cx).await;
    }
    let (nodes, cluster, loads, devices, disks) = tokio::join!(
        cx.read(query::Nodes),
        cx.read(query::Cluster),
        cx.read(query::IoStatistics { subject: Subject::Nodes }),
        cx.read(query::Devices),
        cx.read(query::Disks),
    );
    let cards = reading(&nodes, "nodes", |nodes, freshness| {
        if nodes.is_empty() {
            let text = "Create a cluster on the first node, and then join the others to it.";
            return empty_state("No nodes", text, command("ashlar cluster init"));
        }
        html! { div.node-cards { @for node in nodes { (node_card(&cx, node, freshness, &cluster, &loads)) } } }
    });
    let scope = Scope::All(nodes.value().map_or(&[], Vec::as_slice));
    let body = html! {
        div.stack {
            div.stack { (cards) }
            (devices::devices(&cx, scope, &devices))
            (devices::blank_disks(&cx, scope, &disks))
        }
    };
    let mut page = Page::new(Section::Nodes, "Nodes", body);
    if let Reading::Fresh(nodes) = &nodes {
        let ready =
            nodes.iter().filter(|node| matches!(State::of(node), State::Ready | State::Probation)).count();
        page = page.subtitle(html! { (ready) " of " (nodes.len()) " ready" });
    }
    let add = action_link(&cx, "Add disk", url::action("add-disk", &[]), ButtonStyle::Primary);
    page.actions(add).render(&cx).await
}

/// The answer to a credential that may not list nodes.
pub(super) fn limited_to_project() -> Page {
    let text = "Your credential is limited to a project. Nodes and devices belong to the whole cluster.";
    let link = html! { a.button href="/volumes" { "Show volumes" } };
    Page::new(Section::Nodes, "Nodes", empty_state("Nodes are not shown", text, link))
        .http_status(StatusCode::FORBIDDEN)
}

fn node_card(
    cx: &Context,
    node: &Node,
    freshness: Freshness,
    cluster: &Reading<Cluster>,
    loads: &Reading<GetIoStatisticsResponse>,
) -> Html {
    html! {
        article.card.node-card id={ "node-" (node.uid) } {
            div.node-title {
                h2 { a href=(url::node(&node.uid)) { (node.display_name) } }
                (summary::problems_badge(node, freshness))
                (summary::state_badge(node, freshness))
            }
            p.muted.node-role {
                span { "Control plane: " (summary::role(node, cluster)) }
                @if let Some(address) = node.addresses.first() { span.mono { (address) } }
            }
            (summary::capacity(node))
            (load::figures(load::current(node, loads)))
            (summary::notices(&cx.names, node))
        }
    }
}
