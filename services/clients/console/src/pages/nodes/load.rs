//! A node's current load: its I/O, its data threads and its links to other nodes.

use ashlar_client::units::{format_bytes, format_rate};
use ashlar_proto::v1::{GetIoStatisticsResponse, IoRates, LinkLoad, Node, NodeLoad, ThreadLoad};
use maud::{Html, html};

use super::summary::unknown;
use crate::cluster::{Freshness, Reading};
use crate::view::{Tone, badge, table};

/// A thread that is busier than this is highlighted, because requests start to queue on it.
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

fn busy_percent(thread: &ThreadLoad) -> u8 {
    (thread.busy_ratio.clamp(0.0, 1.0) * 100.0).round() as u8
}

fn is_saturated(thread: &ThreadLoad) -> bool {
    busy_percent(thread) > SATURATED_PERCENT
}

/// Compares the busy time with all threads, because a light load is packed onto one of them.
fn cpu_usage(load: Option<&NodeLoad>) -> Html {
    let Some(NodeLoad { threads, .. }) = load.filter(|load| !load.threads.is_empty()) else {
        return unknown();
    };
    let busy: f64 = threads.iter().map(|thread| thread.busy_ratio).sum();
    html! {
        (format!("{busy:.1} of {}", threads.len()))
        @if threads.iter().any(is_saturated) { " " (badge(Tone::Warning, "saturated", Freshness::Fresh)) }
    }
}

fn bandwidth(bytes_per_second: Option<f64>) -> Html {
    bytes_per_second.map_or_else(unknown, |rate| html! { (format_bytes(rate as u64)) "/s" })
}

fn iops(rates: Option<&IoRates>) -> Html {
    rates.map_or_else(unknown, |rates| html! { (format_rate(rates.read_iops + rates.write_iops)) })
}

/// The three figures on a node's card. A node that only has replicas is busy without any host I/O.
pub(super) fn figures(load: Option<&NodeLoad>) -> Html {
    html! {
        dl.node-figures {
            div {
                dt { "Device IOPS" }
                dd { (iops(load.and_then(|load| load.device_io.as_ref()))) }
            }
            div {
                dt { "Host IOPS" }
                dd { (iops(load.and_then(|load| load.io.as_ref()))) }
            }
            div {
                dt { "Thread load" }
                dd { (cpu_usage(load)) }
            }
        }
    }
}

fn unreported() -> Html {
    html! { p.muted { "Unknown: there is no current report from this node." } }
}

pub(super) fn threads(load: Option<&NodeLoad>) -> Html {
    let Some(load) = load else { return unreported() };
    if load.threads.is_empty() {
        return unreported();
    }
    let in_use = Vec::from_iter(load.threads.iter().filter(|thread| thread.cores > 0));
    html! {
        p.muted { "Data threads in use: " (in_use.len()) " of " (load.threads.len()) }
        ul.threads {
            @for thread in in_use {
                @let percent = busy_percent(thread);
                li.saturated[is_saturated(thread)] {
                    span.muted { "thread " (thread.thread) }
                    strong { (percent) "%" }
                    svg aria-hidden="true" {
                        rect.thread-track width="100%" height="100%" {}
                        rect.thread-busy width={ (percent) "%" } height="100%" {}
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

pub(super) fn links(load: Option<&NodeLoad>) -> Html {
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

fn link_badge(link: &LinkLoad) -> Html {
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

    /// Returns a node with 48 threads, of which the first ones run cores and have these loads.
    fn node_with(busy_ratios: &[f64]) -> NodeLoad {
        let mut threads =
            Vec::from_iter((0..48).map(|thread| ThreadLoad { thread, busy_ratio: 0.0, cores: 0 }));
        for (thread, busy_ratio) in threads.iter_mut().zip(busy_ratios) {
            thread.busy_ratio = *busy_ratio;
            thread.cores = 1;
        }
        NodeLoad { threads, ..NodeLoad::default() }
    }

    #[test]
    fn load_on_one_of_many_threads_is_light() {
        let load = node_with(&[0.6]);
        let card = figures(Some(&load)).into_string();
        assert!(card.contains("0.6 of 48") && !card.contains("Saturated"), "{card}");
        assert_eq!(threads(Some(&load)).into_string().matches("<li").count(), 1);
    }

    #[test]
    fn one_saturated_thread_among_many_is_visible() {
        let load = node_with(&[0.1, 1.0, 0.1]);
        assert_eq!(threads(Some(&load)).into_string().matches("saturated").count(), 1);
        assert!(figures(Some(&load)).into_string().contains("Saturated"));
    }

    #[test]
    fn node_that_only_has_replicas_does_not_look_idle() {
        let device_io = Some(IoRates { write_iops: 750.0, ..IoRates::default() });
        let load = NodeLoad { io: Some(IoRates::default()), device_io, ..NodeLoad::default() };
        let card = figures(Some(&load)).into_string();
        assert!(card.contains("<dt>Device IOPS</dt><dd>750</dd>"), "{card}");
    }
}
