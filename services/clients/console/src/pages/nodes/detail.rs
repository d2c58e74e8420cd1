//! `/nodes/{uid}`: one node, with the actions that its state allows.

use std::collections::BTreeMap;

use ashlar_client::describe::capacity::Capacity;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Cluster, Node};
use axum::extract::Path;
use axum::response::Response;
use maud::{Html, html};

use super::devices::{self, Scope};
use super::list::limited_to_project;
use super::{load, summary};
use crate::cluster::query::Subject;
use crate::cluster::{Freshness, Reading, query};
use crate::context::Context;
use crate::view::{
    self, ButtonStyle, Page, Section, Tone, action_link, capacity_bar, card, conditions, facts, io_charts,
    not_found, reading, table, url,
};

pub(super) async fn show(cx: Context, Path(uid): Path<String>) -> Response {
    if !cx.sees_cluster() {
        return limited_to_project().render(&cx).await;
    }
    let nodes = cx.read(query::Nodes).await;
    let page = match nodes.value().and_then(|nodes| nodes.iter().find(|node| node.uid == uid)) {
        Some(node) => node_page(&cx, node, &nodes).await,
        None if matches!(nodes, Reading::Fresh(_)) => {
            not_found(Section::Nodes, "The cluster has no such node. It may have been removed.")
        }
        // Only a current list shows that the node does not exist.
        None => Page::new(Section::Nodes, "Node", reading(&nodes, "nodes", |_, _| html! {})),
    };
    page.parent("Nodes", "/nodes").render(&cx).await
}

async fn node_page(cx: &Context, node: &Node, nodes: &Reading<Vec<Node>>) -> Page {
    let (cluster, io, device_io, operations, devices, disks) = tokio::join!(
        cx.read(query::Cluster),
        cx.read(query::IoStatistics { subject: Subject::Node(node.uid.clone()) }),
        cx.read(query::IoStatistics { subject: Subject::Devices(node.uid.clone()) }),
        cx.read(query::Operations),
        cx.read(query::Devices),
        cx.read(query::Disks),
    );
    let blockers = if node.maintenance_reason.is_empty() || node.unreachable {
        None
    } else {
        Some(cx.read(query::StopBlockers { node: node.uid.clone() }).await)
    };
    let load = load::current(node, &io);
    let operations = operations.value().into_iter().flatten();
    let operations =
        Vec::from_iter(operations.filter(|operation| operation.node == node.display_name).cloned());
    let body = reading(nodes, "nodes", |_, freshness| {
        html! {
            div.stack {
                (summary::notices(&cx.names, node))
                @if let Some(blockers) = &blockers { (stop_verdict(blockers)) }
                @if !node.conditions.is_empty() { (card("Problems", conditions(cx, &node.conditions, freshness))) }
                @if !operations.is_empty() { (card("Operations", view::operations(cx, &operations))) }
                (card("Device I/O", html! {
                    p.muted { "All reads and writes of this node's devices: replicas, metadata and background work." }
                    (io_charts(cx, &device_io))
                }))
                (card("Host I/O", html! {
                    p.muted { "The commands of the volumes whose primary is this node." }
                    (io_charts(cx, &io))
                }))
                div.grid-2 {
                    (card("Load", load::threads(load)))
                    (card("Links", load::links(load)))
                }
                (devices::devices(cx, Scope::One(node), &devices))
                @if !node.pools.is_empty() { (card("Pools", pools(node))) }
                div.grid-2 {
                    (card("Details", details(node, &cluster)))
                    (devices::blank_disks(cx, Scope::One(node), &disks))
                }
            }
        }
    });
    let links = html! {
        @for action in actions(node) {
            (action_link(cx, action.label, url::action(action.name, &[("node", node.uid.as_str())]), action.style))
        }
    };
    Page::new(Section::Nodes, &node.display_name, body)
        .status(summary::state_badge(node, nodes.freshness()))
        .actions(links)
}

/// Says whether a node in maintenance can be stopped. Another node may have failed since the maintenance began.
fn stop_verdict(blockers: &Reading<Vec<String>>) -> Html {
    reading(blockers, "blockers", |blockers, freshness| match freshness {
        _ if !blockers.is_empty() => view::stop_blockers(blockers),
        Freshness::Fresh => view::callout(Tone::Info, html! { "The node can be stopped." }),
        Freshness::Stale => html! { p { "It is unknown whether the node can be stopped." } },
    })
}

struct Action {
    name: &'static str,
    label: &'static str,
    style: ButtonStyle,
}

fn actions(node: &Node) -> Vec<Action> {
    let plain = |name, label| Action { name, label, style: ButtonStyle::Plain };
    let mut actions = Vec::new();
    if node.unreachable {
        actions.push(plain("start-rebuild", "Start rebuild"));
    } else {
        actions.push(plain("add-disk", "Add disk"));
    }
    if node.maintenance_reason.is_empty() {
        actions.push(plain("start-maintenance", "Start maintenance"));
    } else {
        actions.push(Action {
            name: "end-maintenance",
            label: "End maintenance",
            style: ButtonStyle::Primary,
        });
    }
    match &node.drain {
        Some(drain) if !drain.done => actions.push(plain("uncordon-node", "Cancel drain")),
        Some(_) => actions.push(plain("uncordon-node", "Uncordon")),
        None => {
            if node.cordoned {
                actions.push(plain("uncordon-node", "Uncordon"));
            }
            actions.push(Action { name: "drain-node", label: "Drain", style: ButtonStyle::Danger });
        }
    }
    actions
}

fn details(node: &Node, cluster: &Reading<Cluster>) -> Html {
    let addresses = |all: &[String]| html! { @for address in all { div.mono { (address) } } };
    let volumes = url::with_query("/volumes", &[("node", &node.display_name)]);
    let mut rows = vec![
        ("Control plane", summary::role(node, cluster)),
        ("Volumes", html! { a href=(volumes) { "Show the volumes on this node" } }),
        ("NVMe/TCP addresses", addresses(&node.addresses)),
        ("Cluster addresses", addresses(&node.cluster_addresses)),
    ];
    if !node.topology.is_empty() {
        let labels = BTreeMap::from_iter(&node.topology);
        rows.push(("Topology", html! { @for (key, value) in labels { span.tag { (key) "=" (value) } " " } }));
    }
    rows.push(("ID", html! { span.mono { (node.uid) } }));
    facts(rows)
}

fn pools(node: &Node) -> Html {
    let head = html! {
        th scope="col" { "Pool" }
        th scope="col" { "Class" }
        th scope="col" { "Reserved or written" }
        th.num scope="col" { "Provisioned" }
        th.num scope="col" { "Available" }
    };
    let rows = html! {
        @for pool in &node.pools {
            tr id={ "pool-" (pool.uid) } {
                td { (pool.display_name) }
                td { (pool.class) }
                td.capacity-cell { (capacity_bar(&Capacity::of_pools([pool]))) }
                td.num {
                    (format_bytes(pool.provisioned_bytes))
                }
                td.num {
                    @if node.unreachable { span.muted { "node unreachable" } }
                    @else { (format_bytes(pool.available_bytes)) }
                }
            }
        }
    };
    table("Pools", head, rows)
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Drain;

    use super::*;

    #[test]
    fn actions_follow_the_state_of_the_node() {
        let names = |node: Node| Vec::from_iter(actions(&node).iter().map(|action| action.name));
        assert_eq!(names(Node::default()), ["add-disk", "start-maintenance", "drain-node"]);
        let draining = Node { cordoned: true, drain: Some(Drain::default()), ..Node::default() };
        assert_eq!(names(draining), ["add-disk", "start-maintenance", "uncordon-node"]);
        let rebooting =
            Node { unreachable: true, maintenance_reason: "reboot".to_owned(), ..Node::default() };
        assert_eq!(names(rebooting), ["start-rebuild", "end-maintenance", "drain-node"]);
    }

    #[test]
    fn node_can_be_stopped_only_while_nothing_blocks_that() {
        let says_so = |blockers| stop_verdict(&blockers).into_string().contains("The node can be stopped");
        assert!(says_so(Reading::Fresh(Vec::new().into())));
        assert!(!says_so(Reading::Fresh(vec!["the quorum would be lost".to_owned()].into())));
        assert!(!says_so(Reading::Unknown { reason: "timed out".to_owned() }));
    }
}
