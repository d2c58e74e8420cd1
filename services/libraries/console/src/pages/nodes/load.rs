//! A node's current load: its I/O, its cores and its links to other nodes.

use ashlar_client::units::{format_bytes, format_rate};
use ashlar_proto::v1::{CoreLoad, GetIoStatisticsResponse, LinkLoad, Node, NodeLoad};
use maud::{Markup, html};

use super::summary::unknown;
use crate::cluster::{Freshness, Reading};
use crate::view::{Tone, badge, table};

/// A core that is busier than this is highlighted, because requests start to queue on it.
const SATURATED_PERCENT: u8 = 85;

/// Returns what the node has just reported. An earlier report says nothing about its load now.
pub(super) fn current<'a>(node: &Node, loads: &'a Reading<GetIoStatisticsResponse>) -> Option<&'a NodeLoad> {
    match loads {
        Reading::Fresh(loads) if !node.unreachable => {
            loads.nodes.iter().find(|load| load.node == node.display_name)
        }
        _ => None,
    }
}

fn busy_percent(core: &CoreLoad) -> u8 {
    (core.busy_ratio.clamp(0.0, 1.0) * 100.0).round() as u8
}

fn bandwidth(bytes_per_second: Option<f64>) -> Markup {
    bytes_per_second.map_or_else(unknown, |rate| html! { (format_bytes(rate as u64)) "/s" })
}

/// The three figures on a node's card.
pub(super) fn figures(load: Option<&NodeLoad>) -> Markup {
    let io = load.and_then(|load| load.io.as_ref());
    let busiest = load.and_then(|load| load.cores.iter().map(busy_percent).max());
    html! {
        dl.node-figures {
            div {
                dt { "Host IOPS" }
                dd { @if let Some(io) = io { (format_rate(io.read_iops + io.write_iops)) } @else { (unknown()) } }
            }
            div {
                dt { "Throughput" }
                dd { (bandwidth(io.map(|io| io.read_bytes_per_second + io.write_bytes_per_second))) }
            }
            div {
                dt { "Busiest core" }
                dd { @if let Some(percent) = busiest { (percent) "%" } @else { (unknown()) } }
            }
        }
    }
}

fn unreported() -> Markup {
    html! { p.muted { "Unknown: there is no current report from this node." } }
}

pub(super) fn cores(load: Option<&NodeLoad>) -> Markup {
    let Some(load) = load else { return unreported() };
    if load.cores.is_empty() {
        return unreported();
    }
    html! {
        ul.cores {
            @for core in &load.cores {
                @let percent = busy_percent(core);
                li.saturated[percent > SATURATED_PERCENT] {
                    span.muted { "core " (core.core) }
                    strong { (percent) "%" }
                    svg aria-hidden="true" {
                        rect.core-track width="100%" height="100%" {}
                        rect.core-busy width={ (percent) "%" } height="100%" {}
                    }
                }
            }
        }
        dl.node-figures.traffic {
            div { dt { "Data sent" } dd { (bandwidth(load.sent_bytes_per_second)) } }
            div { dt { "Data received" } dd { (bandwidth(load.received_bytes_per_second)) } }
        }
    }
}

pub(super) fn links(load: Option<&NodeLoad>) -> Markup {
    let Some(load) = load else { return unreported() };
    if load.links.is_empty() {
        return html! { p.muted { "This node has no links to other nodes." } };
    }
    let head = html! {
        th scope="col" { "Peer" }
        th scope="col" { "Address" }
        th scope="col" { "State" }
    };
    let rows = html! {
        @for link in &load.links {
            tr {
                td.nowrap { (link.peer) }
                td.mono.nowrap { (link.address) }
                td { (link_badge(link)) }
            }
        }
    };
    table("Links to other nodes", head, rows)
}

fn link_badge(link: &LinkLoad) -> Markup {
    if !link.connected {
        badge(Tone::Critical, "disconnected", Freshness::Fresh)
    } else if link.slow {
        badge(Tone::Warning, "slow", Freshness::Fresh)
    } else {
        badge(Tone::Good, "connected", Freshness::Fresh)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn load_is_unknown_unless_it_is_current() {
        let load = NodeLoad { node: "a".to_owned(), ..NodeLoad::default() };
        let value =
            Arc::new(GetIoStatisticsResponse { nodes: vec![load], ..GetIoStatisticsResponse::default() });
        let fresh = Reading::Fresh(Arc::clone(&value));
        let stale = Reading::Stale { value, as_of: UNIX_EPOCH, reason: "timed out".to_owned() };
        let node = Node { display_name: "a".to_owned(), ..Node::default() };
        assert!(current(&node, &fresh).is_some());
        assert!(current(&node, &stale).is_none());
        assert!(current(&Node { unreachable: true, ..node }, &fresh).is_none());
        assert_eq!(figures(None).into_string().matches("unknown").count(), 3);
    }

    #[test]
    fn one_saturated_core_among_many_is_visible() {
        let core = |core| CoreLoad { core, busy_ratio: if core == 17 { 1.02 } else { 0.1 } };
        let load = NodeLoad { cores: Vec::from_iter((0..48).map(core)), ..NodeLoad::default() };
        assert_eq!(cores(Some(&load)).into_string().matches("saturated").count(), 1);
        assert!(figures(Some(&load)).into_string().contains("100%"));
    }
}
