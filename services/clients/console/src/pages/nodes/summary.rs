//! What both the list and a node's page say about a node: its state, role, capacity and drain.

use ashlar_client::describe;
use ashlar_client::describe::capacity::Capacity;
use ashlar_client::describe::node::State;
use ashlar_client::display::counted;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Cluster, Drain, Node, Severity};
use maud::{Html, html};

use crate::cluster::{Freshness, Reading};
use crate::names::Names;
use crate::view::{Tone, badge, callout, capacity_bar, prose};

/// Stands for a value that was not reported, so that it is not mistaken for 0.
pub(super) fn unknown() -> Html {
    html! { span.muted { "unknown" } }
}

pub(crate) fn state_badge(node: &Node, freshness: Freshness) -> Html {
    let state = State::of(node);
    badge(tone(state), state.name(), freshness)
}

fn tone(state: State) -> Tone {
    match state {
        State::Ready => Tone::Good,
        State::Unreachable => Tone::Critical,
        State::Unstable => Tone::Warning,
        State::Maintenance | State::Draining | State::Probation => Tone::Info,
        State::Cordoned | State::Drained => Tone::Neutral,
    }
}

/// Counts the node's conditions. A node that is ready can still have a failed device or a full pool.
pub(super) fn problems_badge(node: &Node, freshness: Freshness) -> Html {
    let is_critical = node.conditions.iter().any(|condition| condition.severity() == Severity::Critical);
    let tone = if is_critical { Tone::Critical } else { Tone::Warning };
    html! {
        @if !node.conditions.is_empty() { (badge(tone, &counted(node.conditions.len(), "problem"), freshness)) }
    }
}

/// The node's role in the control plane.
pub(super) fn role(node: &Node, cluster: &Reading<Cluster>) -> Html {
    let Some(status) = cluster.value() else { return unknown() };
    let Some(member) = status.members.iter().find(|member| member.id == node.member_id) else {
        return html! { "not a member" };
    };
    html! {
        (describe::node::role(status, member))
        @if !matches!(cluster, Reading::Fresh(_)) { span.muted { " (last known)" } }
    }
}

pub(super) fn capacity(node: &Node) -> Html {
    if node.pools.is_empty() {
        return html! { p.muted { "This node has no devices, so it stores no replicas." } };
    }
    capacity_bar(&Capacity::of_pools(&node.pools))
}

/// Says why the node is in maintenance, and how far its drain is.
pub(super) fn notices(names: &Names, node: &Node) -> Html {
    let notice = |tone, title: &str, text: &str| {
        callout(tone, html! { strong { (title) ": " } (prose(&names.apply(text))) })
    };
    html! {
        @if !node.maintenance_reason.is_empty() { (notice(Tone::Info, "Maintenance", &node.maintenance_reason)) }
        @if let Some(drain) = &node.drain {
            @if drain.done {
                (notice(Tone::Neutral, "Drained", "all primaries and replicas have moved to other nodes."))
            } @else {
                (notice(Tone::Info, "Draining", &remaining(drain)))
            }
            @if !drain.blocked_reason.is_empty() { (notice(Tone::Warning, "Blocked", &drain.blocked_reason)) }
        }
    }
}

fn remaining(drain: &Drain) -> String {
    let primaries = if drain.primary_volumes == 1 { "primary" } else { "primaries" };
    format!(
        "{} of replicas and {} {primaries} remain.",
        format_bytes(drain.replica_bytes),
        drain.primary_volumes
    )
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Pool;

    use super::*;

    #[test]
    fn usage_is_unknown_while_a_pool_has_not_reported() {
        let pool = |used_bytes| Pool { used_bytes, ..Pool::default() };
        let node = |pools| Node { pools, ..Node::default() };
        let used_bytes = |node: &Node| Capacity::of(std::slice::from_ref(node)).total_used_bytes();
        assert_eq!(used_bytes(&node(vec![pool(Some(3)), pool(Some(4))])), Some(7));
        assert_eq!(used_bytes(&node(vec![pool(Some(3)), pool(None)])), None);
    }

    #[test]
    fn blocked_drain_shows_what_remains_and_why() {
        let drain = Drain {
            primary_volumes: 2,
            replica_bytes: 3 << 30,
            blocked_reason: "host <web1> has no other path".to_owned(),
            ..Drain::default()
        };
        let text = notices(&Names::default(), &Node { drain: Some(drain), ..Node::default() }).into_string();
        assert!(text.contains("3 GiB of replicas and 2 primaries remain"), "{text}");
        assert!(text.contains("host &lt;web1&gt; has no other path"), "{text}");
    }
}
