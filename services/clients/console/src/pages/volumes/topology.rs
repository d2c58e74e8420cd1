//! The drawing of a volume's hosts, paths, primary and replicas.
//!
//! Each stage is an HTML list, which a screen reader can read and a phone can stack. The lines between the stages are
//! SVG and repeat what the boxes say. The rows of a list have equal heights, so a line finds its box by the index.

use ashlar_client::describe::volume::is_served;
use ashlar_client::display::{counted, format_age, percent};
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Device, DeviceHealth, Replica, Resync, Volume};
use maud::{Html, html};

use super::status::health_badge;
use super::topology_graph::{
    Graph, Host, HostState, Path, PathState, PoolReplicas, ReplicaState, Surroundings,
};
use crate::cluster::Freshness;
use crate::names;
use crate::view::{self, Tone, url};

/// More boxes would not fit a screen. The others are counted in a last box, and listed below the drawing.
const BOXES_MAX: usize = 5;
const DEVICES_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Line {
    /// Carries I/O.
    Active,
    /// Exists, but carries no I/O or is not known to.
    Idle,
    Resyncing,
    Broken,
}

/// A line between two boxes, which are given by their indexes in adjacent stages.
struct Edge {
    from: usize,
    to: usize,
    line: Line,
}

/// The boxes of one column. There is at least one.
struct Stage {
    title: &'static str,
    boxes: Vec<Html>,
    /// The boxes beyond [`BOXES_MAX`].
    overflow: Vec<Html>,
}

impl Stage {
    fn new(title: &'static str, boxes: impl Iterator<Item = Html>, placeholder: &str) -> Self {
        let mut boxes = Vec::from_iter(boxes);
        let overflow = boxes.split_off(boxes.len().min(BOXES_MAX));
        let note = |text: &str| html! { div.topology-box.topology-note { (text) } };
        if boxes.is_empty() {
            boxes.push(note(placeholder));
        }
        if !overflow.is_empty() {
            boxes.push(note(&format!("and {} more", overflow.len())));
        }
        Self { title, boxes, overflow }
    }

    fn render(&self) -> Html {
        html! {
            h3 { (self.title) }
            ul aria-label=(self.title) { @for item in &self.boxes { li { (item) } } }
        }
    }

    /// Returns the middle of a box in percent of the column's height.
    fn middle(&self, index: usize) -> f64 {
        (index as f64 + 0.5) * 100.0 / self.boxes.len() as f64
    }
}

struct Drawing<'a> {
    volume: &'a Volume,
    surroundings: Surroundings<'a>,
    /// Stale also if the volume itself is current, but its primary has not reported.
    freshness: Freshness,
}

pub(super) fn render(volume: &Volume, surroundings: Surroundings, freshness: Freshness) -> Html {
    let graph = Graph::new(volume, surroundings);
    let observed = if is_served(volume) { freshness } else { Freshness::Stale };
    let drawing = Drawing { volume, surroundings, freshness: observed };
    let no_hosts = match (volume.allow_any_host, is_served(volume)) {
        (true, true) => "Any host may connect, and none is connected",
        (true, false) => "Any host may connect",
        (false, _) => "No host is attached",
    };
    let primary = (!volume.primary_node.is_empty()).then(|| drawing.primary(freshness));
    let hosts = Stage::new("Hosts", graph.hosts.iter().map(|host| drawing.host(host, freshness)), no_hosts);
    let paths =
        Stage::new("Paths", graph.paths.iter().map(|path| drawing.path(path, freshness)), "No path is known");
    let primary = Stage::new("Primary", primary.into_iter(), "No node is the primary");
    let pools =
        Stage::new("Replicas", graph.pools.iter().map(|pool| drawing.pool(pool, freshness)), "No replica");
    html! {
        div.topology {
            (hosts.render())
            (drawing.lines(&hosts, &paths, host_edges(&graph)))
            (paths.render())
            (drawing.lines(&paths, &primary, path_edges(volume, &graph)))
            (primary.render())
            (drawing.lines(&primary, &pools, replica_edges(volume, &graph)))
            (pools.render())
        }
        @for stage in [&hosts, &paths, &pools].into_iter().filter(|stage| !stage.overflow.is_empty()) {
            @let noun = stage.title.to_lowercase();
            details.topology-overflow id={ "more-" (noun) } {
                summary { "More " (noun) " (" (stage.overflow.len()) ")" }
                ul { @for item in &stage.overflow { li { (item) } } }
            }
        }
    }
}

fn host_edges(graph: &Graph) -> Vec<Edge> {
    let mut edges = Vec::new();
    for (from, host) in graph.hosts.iter().enumerate().take(BOXES_MAX) {
        for (to, path) in graph.paths.iter().enumerate().take(BOXES_MAX) {
            if host.state == HostState::Connected && path.state == PathState::Active {
                edges.push(Edge { from, to, line: Line::Active });
            } else if host.nodes.contains(path.node) {
                edges.push(Edge { from, to, line: Line::Idle });
            }
        }
    }
    edges
}

fn path_edges(volume: &Volume, graph: &Graph) -> Vec<Edge> {
    let of_primary = graph.paths.iter().enumerate().filter(|(_, path)| path.node == volume.primary_node);
    Vec::from_iter(of_primary.map(|(from, path)| {
        let line = if path.state == PathState::Unreachable { Line::Broken } else { Line::Active };
        Edge { from, to: 0, line }
    }))
}

fn replica_edges(volume: &Volume, graph: &Graph) -> Vec<Edge> {
    if volume.primary_node.is_empty() {
        return Vec::new();
    }
    // The box that counts the other pools gets the line of the worst of them, which is the first.
    Vec::from_iter(graph.pools.iter().enumerate().take(BOXES_MAX + 1).map(|(to, pool)| {
        let line = match pool.state {
            ReplicaState::InSync => Line::Active,
            ReplicaState::Resyncing => Line::Resyncing,
            ReplicaState::Offline | ReplicaState::NodeUnreachable => Line::Broken,
        };
        Edge { from: 0, to, line }
    }))
}

impl Drawing<'_> {
    fn lines(&self, left: &Stage, right: &Stage, edges: Vec<Edge>) -> Html {
        html! {
            svg.topology-lines viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true" {
                @for Edge { from, to, line } in edges {
                    @let class = match (line, self.freshness) {
                        (Line::Active, Freshness::Fresh) => "line-active",
                        (Line::Resyncing, Freshness::Fresh) => "line-resyncing",
                        (Line::Broken, _) => "line-broken",
                        _ => "line-idle",
                    };
                    @let start = left.middle(from);
                    @let end = right.middle(to);
                    path class=(class) d=(format!("M0 {start:.1}C50 {start:.1} 50 {end:.1} 100 {end:.1}")) {}
                }
            }
        }
    }

    /// Links to the node's page if the user can see it.
    fn node_link(&self, name: &str, text: &str) -> Html {
        html! {
            @if let Some(node) = self.surroundings.node(name) {
                a href=(url::node(&node.uid)) { (text) }
            } @else {
                (text)
            }
        }
    }

    fn host(&self, host: &Host, freshness: Freshness) -> Html {
        let (tone, label) = match host.state {
            HostState::NoPathToPrimary => (Tone::Critical, "No path to the primary"),
            HostState::Revoking => (Tone::Warning, "Being revoked"),
            HostState::Connected => (Tone::Good, "Connected"),
            HostState::Unknown => (Tone::Unknown, "Unknown"),
            HostState::NotConnected => (Tone::Neutral, "Not connected"),
        };
        let nodes = Vec::from_iter(host.nodes.iter().copied());
        let is_read_only = self.volume.read_only_host_nqns.iter().any(|nqn| nqn == host.nqn);
        html! {
            div.topology-box {
                p.topology-title {
                    strong title=(host.nqn) { (names::host(host.nqn)) }
                    (view::badge(tone, label, freshness))
                }
                @if !nodes.is_empty() { p.muted { "through " (nodes.join(", ")) } }
                @if is_read_only { p.muted { "read-only" } }
            }
        }
    }

    fn path(&self, path: &Path, freshness: Freshness) -> Html {
        let (tone, label) = match path.state {
            PathState::Active => (Tone::Good, "Active"),
            PathState::Unreachable => (Tone::Critical, "Unreachable"),
            PathState::Unknown => (Tone::Unknown, "Unknown"),
            PathState::Standby => (Tone::Neutral, "Standby"),
        };
        html! {
            div.topology-box {
                p.topology-title { strong { (path.node) } (view::badge(tone, label, freshness)) }
                @for address in &path.addresses { p.muted.mono { (address) } }
            }
        }
    }

    fn primary(&self, freshness: Freshness) -> Html {
        let node = &self.volume.primary_node;
        html! {
            div.topology-box.topology-primary {
                p.topology-title {
                    strong { (self.node_link(node, node)) }
                    (health_badge(self.volume.health(), freshness))
                }
            }
        }
    }

    fn pool(&self, pool: &PoolReplicas, freshness: Freshness) -> Html {
        let replica = pool.replica;
        let badge = match pool.state {
            ReplicaState::NodeUnreachable => view::badge(Tone::Critical, "Node unreachable", freshness),
            ReplicaState::Offline => view::badge(Tone::Critical, "Offline", freshness),
            ReplicaState::Resyncing => view::badge(Tone::Info, "Resyncing", self.freshness),
            ReplicaState::InSync => view::badge(Tone::Good, "In sync", self.freshness),
        };
        html! {
            div.topology-box {
                p.topology-title { strong { (self.node_link(pool.node, &replica.pool)) } (badge) }
                p.muted { (segments(replica)) @if !replica.reason.is_empty() { ": " (replica.reason) } }
                @if let Some(resync) = &replica.resync { (progress(&replica.pool, resync)) }
                @if !pool.devices.is_empty() {
                    ul.topology-devices aria-label={ "Devices of pool " (replica.pool) } {
                        @for member in pool.devices.iter().take(DEVICES_MAX) {
                            li { (device(member, pool, freshness)) }
                        }
                        @if pool.devices.len() > DEVICES_MAX {
                            li.muted { "and " (counted(pool.devices.len() - DEVICES_MAX, "more device")) }
                        }
                    }
                }
            }
        }
    }
}

fn segments(replica: &Replica) -> String {
    let behind = replica.segments_resyncing.saturating_add(replica.segments_offline);
    let all = counted(replica.segments_in_sync.saturating_add(behind) as usize, "segment");
    if behind == 0 { all } else { format!("{} of {all} in sync", replica.segments_in_sync) }
}

fn progress(pool: &str, resync: &Resync) -> Html {
    let remaining_s = resync.remaining.and_then(|remaining| u64::try_from(remaining.seconds).ok());
    html! {
        progress.bar.info value=(resync.done_bytes) max=(resync.total_bytes.max(1))
            aria-label={ "Resync of " (pool) } {}
        p.muted {
            (percent(resync.done_bytes, resync.total_bytes)) " at " (format_bytes(resync.bytes_per_second)) "/s"
            @if let Some(seconds) = remaining_s { ", " (format_age(seconds)) " left" }
        }
    }
}

fn device(device: &Device, pool: &PoolReplicas, freshness: Freshness) -> Html {
    // The device's last report can predate the failure of its node.
    let health =
        if pool.state == ReplicaState::NodeUnreachable { DeviceHealth::Unspecified } else { device.health() };
    let file_name = device.path.rsplit('/').next().unwrap_or_default();
    html! { span.mono title=(device.path) { (file_name) } (view::device_badge(health, freshness)) }
}
