//! Conditions of the network addresses of nodes (CONTROL C16, C52).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::ClusterView;
use crate::health::{Condition, Kind, Object};
use crate::ids::NodeId;
use crate::report::STALE_AFTER;

/// Maximum number of nodes that one cause names.
const NAMED_NODES_MAX: usize = 3;

pub(super) fn check(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    check_missing(view, found);
    check_loopback(view, found);
    let mut reporters = BTreeMap::<&str, BTreeSet<NodeId>>::new();
    let mut unanswered = BTreeSet::<&str>::new();
    let mut reporting_count = 0;
    for &id in view.live_nodes {
        let Some(report) = view.report(id) else { continue };
        reporting_count += 1;
        let addresses = &report.summary.addresses;
        for address in &addresses.failed {
            reporters.entry(address).or_default().insert(id);
        }
        check_silent_peers(view, id, &report.summary.silent_peers, found);
        unanswered.extend(addresses.failed.difference(&addresses.recovering).map(String::as_str));
    }
    let mut failures = Vec::new();
    for (&node, info) in view.state.nodes.iter().filter(|(id, _)| view.is_live(**id)) {
        let Some(member) = view.state.members.get(&info.member) else { continue };
        for (position, address) in member.addresses().enumerate() {
            let Some(from) = reporters.get(address.as_str()) else { continue };
            let is_total = from.len() + usize::from(view.report(node).is_some()) >= reporting_count;
            let is_down = unanswered.contains(address.as_str());
            failures.push(FailedAddress { node, position, address, from, is_total, is_down });
        }
    }
    raise_failures(view, &failures, found);
}

/// Also uses the reports of unregistered instances, because a node that lacks its only cluster address cannot register.
fn check_missing(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for &id in view.state.nodes.keys() {
        let Some((report, age)) = view.reports.latest(id) else { continue };
        let missing = Vec::from_iter(report.summary.addresses.missing.iter().map(String::as_str));
        if age < STALE_AFTER && !missing.is_empty() {
            found.push(Kind::AddressMissing.on(
                Object::Node(id),
                format!("no interface has the listen address {}", missing.join(", ")),
                "bring the interface up, which needs no restart; or run `ashlar cluster listen` on the node; or, if \
                 its configuration file has the address, correct `listen` and restart ashlard",
            ));
        }
    }
}

fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Reports the nodes that the cluster's other machines, or their hosts, cannot connect to.
fn check_loopback(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let state = view.state;
    for (&id, node) in &state.nodes {
        let Some(member) = state.members.get(&node.member) else { continue };
        // A witness needs no portal.
        let lacks_portal = !node.addresses.is_empty()
            && node.addresses.iter().all(|portal| is_loopback(portal))
            && state.pools.values().any(|pool| pool.node == id);
        let (cause, setting) = if is_loopback(&member.address) {
            (format!("other machines cannot connect to its loopback address {}", member.address), "[cluster]")
        } else if lacks_portal {
            let portals = node.addresses.join(", ");
            (format!("hosts on other machines cannot connect to its loopback portal {portals}"), "[[portal]]")
        } else {
            continue;
        };
        if state.members.iter().any(|(other, peer)| *other != node.member && !is_loopback(&peer.address)) {
            found.push(Kind::AddressUnusable.on(
                Object::Node(id),
                cause,
                format!(
                    "run `ashlar cluster listen --address IP` on the node; or, if its configuration file has the \
                     address, correct `listen` in {setting} and restart ashlard"
                ),
            ));
        }
    }
}

/// Raises a condition if a node receives nothing from others that are reporting. It takes precedence over one about a
/// single address of that node.
fn check_silent_peers(
    view: ClusterView<'_>,
    id: NodeId,
    silent: &BTreeSet<NodeId>,
    found: &mut Vec<Condition>,
) {
    let senders = silent.iter().filter(|peer| view.is_live(**peer) && view.report(**peer).is_some());
    let names = Vec::from_iter(senders.map(|peer| view.state.node_name(*peer)));
    if !names.is_empty()
        && let Some(member) = view.state.nodes.get(&id).and_then(|node| view.state.members.get(&node.member))
    {
        let addresses = Vec::from_iter(member.addresses().map(String::as_str)).join(" and ");
        found.push(Kind::NetworkPathDown.on(
            Object::Node(id),
            format!("link to {addresses} is down from {}, and there is no other path", abbreviate(&names)),
            "check the route, MTU and firewalls between these nodes; until then, they cannot replicate to or vote for \
             each other",
        ));
    }
}

fn abbreviate(names: &[String]) -> String {
    if names.len() <= NAMED_NODES_MAX {
        return names.join(", ");
    }
    format!("{} and {} more", names[..NAMED_NODES_MAX].join(", "), names.len() - NAMED_NODES_MAX)
}

/// An address that some nodes cannot reach.
struct FailedAddress<'a> {
    node: NodeId,
    /// Its position among the node's addresses, which stands for the network.
    position: usize,
    address: &'a str,
    from: &'a BTreeSet<NodeId>,
    /// Whether no other node reaches it.
    is_total: bool,
    /// Whether some node still gets no answer, instead of only waiting for it to be stable.
    is_down: bool,
}

fn raise_failures(view: ClusterView<'_>, failures: &[FailedAddress<'_>], found: &mut Vec<Condition>) {
    let total = failures.iter().filter(|failure| failure.is_total);
    let disconnected = BTreeSet::from_iter(total.map(|failure| (failure.node, failure.position)));
    let mut causes = BTreeMap::<NodeId, Vec<String>>::new();
    for failure in failures {
        let address = failure.address;
        // The probes for one of two nodes reach the other, which says nothing about a link.
        if let Some(other) =
            failures.iter().find(|other| other.address == address && other.node != failure.node)
        {
            found.push(Kind::NetworkPathDown.on(
                Object::Node(failure.node),
                format!(
                    "its address {address} is also configured on node {}",
                    view.state.node_name(other.node)
                ),
                "correct `cluster.listen` or `cluster.advertise` on one of them, and restart ashlard there",
            ));
            continue;
        }
        // A node whose own cable has failed reaches no peer on that network, which is no evidence against them.
        let witnesses =
            failure.from.iter().filter(|node| !disconnected.contains(&(**node, failure.position)));
        let names = Vec::from_iter(witnesses.map(|node| view.state.node_name(*node)));
        let from = if failure.is_total {
            "all other nodes".to_owned()
        } else if names.is_empty() {
            continue;
        } else {
            abbreviate(&names)
        };
        let cause = if failure.is_down {
            format!("link to {address} is down from {from}")
        } else {
            format!("link to {address} works again from {from}, but is not yet stable")
        };
        causes.entry(failure.node).or_default().push(cause);
    }
    for (node, causes) in causes {
        found.push(Kind::NetworkPathDown.on(
            Object::Node(node),
            causes.join("; "),
            "check the cable, switch, MTU and firewall of that network; traffic uses another address until this one \
             has been stable for 10 s, or for up to 5 minutes after repeated failures",
        ));
    }
}
