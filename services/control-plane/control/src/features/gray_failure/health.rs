//! Conditions for gray failures and for unstable nodes (CONTROL C19, C54).

use std::collections::BTreeSet;

use super::{Impairment, queries};
use crate::ClusterView;
use crate::health::{Condition, Kind, Object};
use crate::ids::NodeId;
use crate::nodes::Node;
use crate::report::{NodeSummary, SLOW_SYNC_MS};
use crate::state::State;

const NETWORK_REMEDY: &str = "check interfaces, cables and switches for errors and drops, and that their MTUs \
    match; if the latency is expected, raise `cluster.slow_threshold_ms` on the node";

/// Maximum number of links that one condition names. A faulty switch affects all of them.
const NAMED_LINKS_MAX: usize = 6;

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let state = view.state;
    for (&id, node) in state.nodes.iter().filter(|(id, _)| view.is_live(**id)) {
        found.extend(impairment_condition(state, id, node));
    }
    found.extend(unattributed_links(view));
    // It outlasts each outage, so that a crash loop is one condition.
    found.extend(state.nodes.iter().filter_map(|(id, node)| unstable_condition(state, *id, node)));
    // The last report is used even if it is stale, because the error may since have halted the node's member.
    for (&id, node) in &state.nodes {
        if let Some((report, _)) = view.reports.latest(id) {
            found.extend(state_disk_condition(id, node, &report.summary));
        }
    }
    for (&id, device) in state.devices.iter().filter(|(_, device)| device.is_slow && !device.is_missing) {
        let pool = state.pool_name(device.pool);
        found.push(Kind::DeviceSlow.on(
            Object::Device(id),
            format!("device {} in pool {pool} is much slower than the others of its class", device.path),
            "check the device and its I/O limits, or replace it; put slower models in a pool class of their own",
        ));
    }
}

fn unstable_condition(state: &State, id: NodeId, node: &Node) -> Option<Condition> {
    let faults = node.stability.faults;
    let is_only_slow = faults.dropouts == 0 && faults.crashes == 0 && queries::has_slow_part(state, id);
    if !faults.is_unstable() || is_only_slow {
        return None;
    }
    let kinds = [
        (faults.crashes, "crashed", "its power supply, its memory and the log of ashlard"),
        (faults.dropouts, "dropped out", "its cables and switch ports"),
        (faults.slowdowns, "become slow", "its load, links and devices"),
    ];
    let mut symptoms = Vec::new();
    let mut checks = Vec::new();
    for (count, symptom, check) in kinds {
        match count {
            0 => continue,
            1 => symptoms.push(format!("{symptom} once")),
            _ => symptoms.push(format!("{symptom} {count} times")),
        }
        checks.push(check);
    }
    let cause = format!(
        "has recently {}, and is avoided until it has been stable for another {} min",
        symptoms.join(" and "),
        faults.probation_s.div_ceil(60)
    );
    let remedy =
        format!("check {}; after a repair, run `ashlar node release {}`", checks.join(", and "), node.name);
    Some(Kind::NodeUnstable.on(Object::Node(id), cause, remedy))
}

/// A slow state disk is judged by itself, because those of all nodes often are slow together.
fn state_disk_condition(id: NodeId, node: &Node, summary: &NodeSummary) -> Option<Condition> {
    let name = &node.name;
    if let Some(error) = &summary.measurements.state_disk_error {
        let cause = format!("the state directory of node {name} is full or not writable: {error}");
        let remedy = "free space on that file system, or repair it";
        return Some(Kind::StateDiskDegraded.on(Object::Node(id), cause, remedy));
    }
    let sync_ms = summary.state_disk_sync_ms.filter(|sync_ms| *sync_ms >= SLOW_SYNC_MS)?;
    let cause = format!(
        "the system disk of node {name} is slow: a sync in the state directory takes {sync_ms} ms, which delays \
         changes and failovers"
    );
    let remedy = "find what else uses that disk, for example with `iotop`, or move the state directory to a faster one";
    Some(Kind::StateDiskDegraded.on(Object::Node(id), cause, remedy))
}

fn impairment_condition(state: &State, id: NodeId, node: &Node) -> Option<Condition> {
    let name = &node.name;
    let (kind, cause, remedy) = match node.impairment? {
        Impairment::CpuStarved => (
            Kind::NodeSlow,
            format!("node {name} is starved of CPU time compared with its peers"),
            "check CPU limits, competing processes and swapping on the node",
        ),
        Impairment::Network => (
            Kind::NetworkSlow,
            format!("the links of node {name} are slow or lossy compared with those of its peers"),
            NETWORK_REMEDY,
        ),
        Impairment::Link(peer) => (
            Kind::NetworkSlow,
            format!("the link between nodes {name} and {} is slow or lossy", state.node_name(peer)),
            NETWORK_REMEDY,
        ),
        Impairment::StateDisk => return None,
    };
    Some(kind.on(Object::Node(id), cause, remedy))
}

/// Returns a condition for the links that stay poor, except those that the impairment of a node accounts for.
fn unattributed_links(view: ClusterView<'_>) -> Option<Condition> {
    let state = view.state;
    let mut links = BTreeSet::new();
    for (from, report) in state.nodes.keys().filter_map(|id| Some((*id, view.report(*id)?))) {
        for &to in &report.summary.measurements.poor_links {
            if !is_explained_by(view, from, to) && !is_explained_by(view, to, from) {
                links.insert([from.min(to), from.max(to)]);
            }
        }
    }
    if links.is_empty() {
        return None;
    }
    let mut names: Vec<_> = links
        .iter()
        .take(NAMED_LINKS_MAX)
        .map(|&[a, b]| format!("between {} and {}", state.node_name(a), state.node_name(b)))
        .collect();
    if links.len() > names.len() {
        names.push(format!("and {} more", links.len() - names.len()));
    }
    let cause = format!("links are slow or lossy, and no single node can be avoided: {}", names.join(", "));
    Some(Kind::NetworkSlow.on(Object::Cluster, cause, NETWORK_REMEDY))
}

/// Whether another condition of `node` accounts for its poor link to `peer`.
fn is_explained_by(view: ClusterView<'_>, node: NodeId, peer: NodeId) -> bool {
    !view.is_live(node)
        || queries::impairment_of(view.state, node).is_some_and(|impairment| match impairment {
            Impairment::CpuStarved | Impairment::Network => true,
            Impairment::Link(other) => other == peer,
            Impairment::StateDisk => false,
        })
}
