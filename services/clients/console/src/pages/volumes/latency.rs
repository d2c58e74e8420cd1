//! The result of `ashlar volume latency` as a verdict and stacked bars.

use ashlar_client::describe::latency::{by_operation, format_part, location};
use ashlar_client::units::{format_ns, format_rate};
use ashlar_proto::v1::{
    Bottleneck, BottleneckKind, LatencyBreakdown, MeasureLatencyResponse, ReplicaLatency,
};
use maud::{Html, html};

use crate::cluster::Freshness;
use crate::names::Names;
use crate::view::{self, Tone};

pub(super) fn render(names: &Names, response: &MeasureLatencyResponse, freshness: Freshness) -> Html {
    let commands = by_operation([response.reads, response.writes, response.flushes]);
    let scale_ns = commands.iter().map(|(_, breakdown)| breakdown.total_ns).max().unwrap_or_default();
    html! {
        div.stack {
            (verdict(names, &response.bottleneck.clone().unwrap_or_default(), freshness))
            @if response.backlogged {
                p.muted { "Hosts see more: further commands wait in their connections for an unknown time." }
            }
            @for (operation, breakdown) in &commands {
                div.latency id={ "latency-" (operation) } {
                    p.spread {
                        strong { (view::capitalize(operation)) " " (format_ns(breakdown.total_ns as f64)) }
                        span.muted { (format_rate(breakdown.per_second)) " IOPS" }
                    }
                    (bar(breakdown, scale_ns))
                    ul.latency-parts {
                        @for (part, ns) in parts(breakdown) {
                            li class={ "part-" (part) } {
                                (view::capitalize(part)) " " span.muted { (format_part(ns)) }
                            }
                        }
                    }
                }
            }
            @if !commands.is_empty() {
                details #latency-replicas { summary { "Latency of each replica" } (replica_table(&response.replicas)) }
            }
        }
    }
}

fn verdict(names: &Names, bottleneck: &Bottleneck, freshness: Freshness) -> Html {
    let (tone, label) = match bottleneck.kind() {
        BottleneckKind::Unspecified | BottleneckKind::Unknown => (Tone::Unknown, "Unknown"),
        BottleneckKind::Idle => (Tone::Neutral, "Idle"),
        BottleneckKind::None => (Tone::Good, "Fast"),
        BottleneckKind::Stalled => (Tone::Critical, "Stalled"),
        BottleneckKind::Limit => (Tone::Info, "Bottleneck: I/O limit"),
        BottleneckKind::Neighbor => (Tone::Warning, "Bottleneck: another volume"),
        BottleneckKind::Device => (Tone::Warning, "Bottleneck: device"),
        BottleneckKind::Link => (Tone::Warning, "Bottleneck: cluster network"),
        BottleneckKind::HostLink => (Tone::Warning, "Bottleneck: host or its network"),
        BottleneckKind::Cpu => (Tone::Warning, "Bottleneck: CPU"),
        BottleneckKind::Queue => (Tone::Warning, "Bottleneck: queue"),
    };
    html! {
        div.latency-verdict {
            (view::badge(tone, label, freshness))
            p { (view::prose(&names.apply(&bottleneck.message))) }
            @if !bottleneck.remedy.is_empty() { p.muted { (view::prose(&names.apply(&bottleneck.remedy))) } }
        }
    }
}

/// In the order in which a command passes them.
fn parts(breakdown: &LatencyBreakdown) -> [(&'static str, Option<u64>); 4] {
    [
        ("limit", Some(breakdown.limit_ns)),
        ("queue", breakdown.queue_ns),
        ("network", breakdown.network_ns),
        ("device", breakdown.device_ns),
    ]
}

/// Draws the known parts over a bar of the total, which remains visible where a part is unknown. `scale_ns` fills
/// the width.
fn bar(breakdown: &LatencyBreakdown, scale_ns: u64) -> Html {
    let percent = |ns: u64| format!("{:.1}%", ns as f64 * 100.0 / scale_ns.max(1) as f64);
    let mut start_ns = 0_u64;
    let mut segments = Vec::new();
    for (part, ns) in parts(breakdown) {
        let Some(ns) = ns else { continue };
        segments.push(html! {
            rect class={ "part-" (part) } x=(percent(start_ns)) width=(percent(ns)) height="100%" {}
        });
        start_ns = start_ns.saturating_add(ns);
    }
    html! {
        svg.latency-bar aria-hidden="true" {
            rect.part-unknown width=(percent(breakdown.total_ns)) height="100%" {}
            @for segment in segments { (segment) }
        }
    }
}

fn replica_table(replicas: &[ReplicaLatency]) -> Html {
    let head = html! {
        th scope="col" { "Replica" }
        th scope="col" { "Operation" }
        @for label in ["IOPS", "Total", "Queue", "Network", "Device"] { th.num scope="col" { (label) } }
    };
    let rows = html! {
        @for replica in replicas {
            @let requests = by_operation([replica.reads, replica.writes, replica.flushes]);
            @if requests.is_empty() {
                tr {
                    th scope="row" { (location(replica)) }
                    td.muted colspan="6" { @if replica.in_sync { "none" } @else { "out of sync" } }
                }
            }
            @for (operation, breakdown) in requests {
                @let LatencyBreakdown { per_second, total_ns, queue_ns, network_ns, device_ns, .. } = breakdown;
                tr {
                    th scope="row" { (location(replica)) }
                    td { (operation) }
                    td.num { (format_rate(per_second)) }
                    @for ns in [Some(total_ns), queue_ns, network_ns, device_ns] { td.num { (format_part(ns)) } }
                }
            }
        }
    };
    view::table("Mean latency of the requests to each replica", head, rows)
}
