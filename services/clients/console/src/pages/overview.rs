//! The first page: health, capacity, I/O and activity on one screen.

use ashlar_client::describe::capacity::Capacity;
use ashlar_client::describe::event::fold;
use ashlar_client::display::{counted, health_name};
use ashlar_client::units::{format_bytes, format_count};
use ashlar_proto::v1::{
    Cluster, Health, Incident, ListProjectsResponse, Node, Severity, Volume, VolumeHealth,
};
use axum::Router;
use axum::response::Response;
use axum::routing::get;
use maud::{Html, html};

use super::activity::running;
use super::nodes::state_badge;
use super::remedies;
use super::volumes::health_tone;
use crate::cluster::query::{self, Subject};
use crate::cluster::{Freshness, Reading};
use crate::context::Context;
use crate::view::{self, ButtonStyle, Page, Section, Tone, url};

/// Lengths of the lists, each of which links to a page with more.
const NODES_MAX: usize = 8;
const OPERATIONS_MAX: usize = 3;
const EVENTS_MAX: usize = 6;

/// What the user may see besides volumes.
enum Scope {
    Cluster { cluster: Reading<Cluster>, nodes: Reading<Vec<Node>>, available_bytes: Reading<u64> },
    Project { name: String, projects: Reading<ListProjectsResponse> },
}

impl Scope {
    async fn read(cx: &Context) -> Self {
        if let Some(name) = cx.user.project.clone() {
            return Self::Project { name, projects: cx.read(query::Projects).await };
        }
        let (cluster, nodes, available_bytes) =
            tokio::join!(cx.read(query::Cluster), cx.read(query::Nodes), cx.read(query::AvailableBytes));
        Self::Cluster { cluster, nodes, available_bytes }
    }
}

pub(crate) fn routes() -> Router {
    Router::new().route("/", get(show))
}

async fn show(cx: Context) -> Response {
    let (scope, health, volumes, io, operations, events) = tokio::join!(
        Scope::read(&cx),
        cx.read(query::Health),
        cx.read(query::Volumes),
        cx.read(query::IoStatistics { subject: Subject::Cluster }),
        cx.read(query::Operations),
        cx.read(query::Events),
    );
    let operations = view::reading(&operations, "operations", |all, _| running(&cx, all, OPERATIONS_MAX));
    let events = view::reading(&events, "events", |all, _| {
        let mut recent = fold(all);
        recent.truncate(EVENTS_MAX);
        view::events(&cx, &recent)
    });
    let body = html! {
        (health_summary(&cx, &health, |incident| remedy_buttons(&cx, incident, &scope, &volumes)))
        (first_step(&cx, &scope, &volumes))
        (figures(&scope, &volumes))
        (view::io_charts(&cx, &io))
        div.grid-2 {
            div.stack {
                @if let Scope::Cluster { nodes, .. } = &scope {
                    @let table = view::reading(nodes, "nodes", |all, freshness| node_table(all, freshness));
                    (view::card_with("Nodes", link("All nodes", "/nodes"), table))
                }
                (view::card_with("Running operations", link("All operations", "/activity"), operations))
            }
            (view::card_with("Recent events", link("All activity", "/activity"), events))
        }
    };
    let create = url::action("create-volume", &[]);
    Page::new(Section::Overview, "Overview", body)
        .subtitle(subtitle(&scope))
        .actions(view::action_link(&cx, "Create volume", &create, ButtonStyle::Primary))
        .render(&cx)
        .await
}

fn link(label: &str, url: &str) -> Html {
    html! { a href=(url) { (label) } }
}

fn subtitle(scope: &Scope) -> Html {
    match scope {
        Scope::Project { name, .. } => html! { "Project " (name) },
        Scope::Cluster { cluster, .. } => html! {
            @if let Some(cluster) = cluster.value() {
                span title={ "ID " (cluster.uid) } { "Cluster of " (counted(cluster.members.len(), "node")) }
            }
        },
    }
}

/// Tells a new cluster what it needs next.
fn first_step(cx: &Context, scope: &Scope, volumes: &Reading<Vec<Volume>>) -> Html {
    let step = |title: &str, text: &str, label: &str, action: &str| {
        let button = view::action_link(cx, label, url::action(action, &[]), ButtonStyle::Primary);
        html! { div.card id="first-step" { (view::empty_state(title, text, button)) } }
    };
    if let Scope::Cluster { nodes: Reading::Fresh(nodes), .. } = scope
        && Capacity::of(nodes).pools == 0
    {
        let text = "The cluster has no storage yet. `ashlar device scan` lists the blank disks of all nodes.";
        return step("Add the first disk", text, "Add disk", "add-disk");
    }
    if matches!(volumes, Reading::Fresh(volumes) if volumes.is_empty()) {
        let text = "A volume is a replicated block device that hosts attach over NVMe/TCP. \
                    Create one here, or with `ashlar volume create NAME --size SIZE`.";
        return step("Create the first volume", text, "Create volume", "create-volume");
    }
    html! {}
}

fn remedy_buttons(cx: &Context, incident: &Incident, scope: &Scope, volumes: &Reading<Vec<Volume>>) -> Html {
    let nodes = match scope {
        Scope::Cluster { nodes, .. } => nodes.value().map(Vec::as_slice).unwrap_or_default(),
        Scope::Project { .. } => &[],
    };
    let volumes = volumes.value().map(Vec::as_slice).unwrap_or_default();
    html! {
        @for (index, remedy) in remedies::of(incident, nodes, volumes).iter().enumerate() {
            @let style = if index == 0 { ButtonStyle::Primary } else { ButtonStyle::Plain };
            (view::action_link(cx, &cx.names.apply(&remedy.label), &remedy.url, style))
        }
    }
}

fn health_summary(cx: &Context, health: &Reading<Health>, buttons: impl Fn(&Incident) -> Html) -> Html {
    let unknown = view::callout(Tone::Unknown, html! { strong { "Health is unknown." } });
    let Some(known) = health.value() else {
        return view::card("Health", view::reading(health, "health", |_, _| html! {}));
    };
    if known.conditions.is_empty() {
        if known.status() != Severity::Ok || !matches!(health, Reading::Fresh(_)) {
            return unknown;
        }
        let message = html! { strong { "Everything is healthy." } " No condition needs attention." };
        return html! {
            div.current-only { (view::callout(Tone::Good, message)) }
            div.outdated-only { (unknown) }
        };
    }
    let listed = known.conditions.len();
    let total = known.counts.values().map(|count| *count as usize).sum::<usize>().max(listed);
    let count = html! { span.muted.small { (counted(known.incidents.len(), "incident")) } (view::health_badge(health)) };
    let conditions = view::reading(health, "health", |health, freshness| {
        html! {
            div.stack {
                ul.conditions {
                    @for incident in &health.incidents { (view::incident(cx, incident, buttons(incident), freshness)) }
                }
                details data-key="conditions" {
                    summary { (counted(total, "condition")) }
                    (view::conditions(cx, &health.conditions, freshness))
                    @if total > listed { p.muted.small { "And " (total - listed) " more of the same kinds." } }
                }
            }
        }
    });
    view::card_with("Health", count, conditions)
}

fn figures(scope: &Scope, volumes: &Reading<Vec<Volume>>) -> Html {
    let volume_tile = tile("Volumes", volumes, |volumes, freshness| volume_figure(volumes, freshness));
    match scope {
        Scope::Cluster { cluster, nodes, available_bytes } => html! {
            div.grid-4 {
                (volume_tile)
                (tile("Nodes reachable", cluster, node_figure))
                (tile("Reserved or written", nodes, |nodes, _| committed_figure(&Capacity::of(nodes))))
                (tile("Available", available_bytes, |bytes, _| available_figure(*bytes)))
            }
        },
        Scope::Project { name, projects } => html! {
            div.grid-2 {
                (volume_tile)
                (tile("Provisioned", projects, |all, _| quota_figure(all, name)))
            }
        },
    }
}

struct Figure {
    value: String,
    detail: Html,
}

impl Figure {
    fn unknown() -> Self {
        Self { value: "Unknown".to_owned(), detail: html! {} }
    }
}

fn tile<T>(label: &str, reading: &Reading<T>, figure: impl FnOnce(&T, Freshness) -> Figure) -> Html {
    let Figure { value, detail } =
        reading.value().map_or_else(Figure::unknown, |value| figure(value, reading.freshness()));
    match reading {
        Reading::Stale { .. } => view::stat(&format!("{label} (last known)"), &value, detail),
        _ => view::stat(label, &value, detail),
    }
}

fn volume_figure(volumes: &[Volume], freshness: Freshness) -> Figure {
    let states = [
        VolumeHealth::Unavailable,
        VolumeHealth::Degraded,
        VolumeHealth::Resyncing,
        VolumeHealth::Unknown,
        VolumeHealth::Healthy,
    ];
    let shown_health = |volume: &Volume| match (volume.health(), freshness) {
        (VolumeHealth::Healthy, Freshness::Stale) | (VolumeHealth::Unspecified, _) => VolumeHealth::Unknown,
        (health, _) => health,
    };
    let detail = html! {
        div.row {
            @for health in states {
                @let name = health_name(health);
                @let count = volumes.iter().filter(|volume| shown_health(volume) == health).count();
                @if count > 0 {
                    a href=(url::with_query("/volumes", &[("health", name)])) {
                        (view::badge(health_tone(health), &format!("{count} {name}"), freshness))
                    }
                }
            }
        }
    };
    Figure { value: format_count(volumes.len() as u64), detail }
}

/// Counts the members of the control plane: every node has one, whose reachability is known without a quorum.
fn node_figure(cluster: &Cluster, freshness: Freshness) -> Figure {
    let reachable = cluster.members.iter().filter(|member| !member.unreachable).count();
    let detail = match (cluster.leader_id, cluster.tolerated_failures) {
        (0, _) => view::badge(Tone::Critical, "no quorum", freshness),
        (_, 0) => html! { "Quorum tolerates no failure" },
        (_, count) => html! { "Quorum tolerates " (counted(count as usize, "failure")) },
    };
    Figure { value: format!("{reachable} of {}", cluster.members.len()), detail }
}

fn committed_figure(capacity: &Capacity) -> Figure {
    let committed = format_bytes(capacity.committed_bytes);
    let value = if capacity.unmeasured_pools == 0 { committed } else { format!("≥ {committed}") };
    Figure { value, detail: view::capacity_bar(capacity) }
}

fn available_figure(bytes: u64) -> Figure {
    Figure { value: format_bytes(bytes), detail: html! { "For new volumes with 2 replicas" } }
}

fn quota_figure(projects: &ListProjectsResponse, name: &str) -> Figure {
    let Some(project) = projects.projects.iter().find(|project| project.display_name == name) else {
        return Figure::unknown();
    };
    let detail = match project.quota_bytes {
        Some(quota) => view::usage_bar("Share of the quota", project.provisioned_bytes, quota),
        None => html! { "Counting every replica. The project has no quota." },
    };
    Figure { value: format_bytes(project.provisioned_bytes), detail }
}

/// Nodes with problems come first, so that the limit does not hide them.
fn node_table(nodes: &[Node], freshness: Freshness) -> Html {
    let mut sorted = Vec::from_iter(nodes);
    sorted.sort_by(|a, b| {
        let rank = |node: &Node| (!node.unreachable, node.conditions.is_empty());
        rank(a).cmp(&rank(b)).then_with(|| a.display_name.cmp(&b.display_name))
    });
    let head = html! { th { "Name" } th { "State" } th { "Reserved or written" } };
    let rows = html! {
        @for node in sorted.into_iter().take(NODES_MAX) {
            @let capacity = Capacity::of(std::slice::from_ref(node));
            tr data-key=(node.uid) {
                td { (link(&node.display_name, &url::node(&node.uid))) }
                td { (state_badge(node, freshness)) }
                td {
                    @if capacity.pools == 0 {
                        span.muted { "No disks" }
                    } @else {
                        (view::capacity_bar(&capacity))
                    }
                }
            }
        }
    };
    html! {
        (view::table("Nodes", head, rows))
        @if nodes.len() > NODES_MAX { p.muted.small { "And " (nodes.len() - NODES_MAX) " more." } }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use ashlar_proto::v1::CredentialRole;

    use super::*;

    #[test]
    fn only_a_fresh_report_says_healthy() {
        let cx = Context::example(CredentialRole::Viewer);
        let says_healthy = |health: Reading<Health>| {
            health_summary(&cx, &health, |_| html! {}).into_string().contains("is healthy")
        };
        let value = Arc::new(Health { status: Severity::Ok.into(), ..Health::default() });
        assert!(says_healthy(Reading::Fresh(Arc::clone(&value))));
        assert!(!says_healthy(Reading::Stale {
            value,
            as_of: SystemTime::UNIX_EPOCH,
            reason: String::new()
        }));
        assert!(!says_healthy(Reading::Fresh(Arc::default())));
        assert!(!says_healthy(Reading::Unknown { reason: String::new() }));
    }

    #[test]
    fn unmeasured_pools_do_not_count_as_empty() {
        let capacity = |unmeasured_pools| Capacity {
            pools: 2,
            committed_bytes: 1024,
            unmeasured_pools,
            ..Capacity::default()
        };
        assert_eq!([0, 1].map(|count| committed_figure(&capacity(count)).value), ["1 KiB", "≥ 1 KiB"]);
    }
}
