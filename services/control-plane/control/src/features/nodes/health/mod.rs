//! Conditions of nodes.

mod addresses;
pub(super) mod storage;

use self::storage::awaits_resources;
use super::drain::{drain_progress, unpin_remedy};
use super::{DrainBlocker, DrainProgress, Node, SchedulingState};
use crate::cluster::ControlMember;
use crate::health::{Condition, Diagnosis, Kind, Object, Observation};
use crate::ids::NodeId;
use crate::rebuild::RebuildOutlook;
use crate::{ClusterView, MissingPath, State, integrity};

const RESTART_REMEDY: &str = "start ashlard on it, or check its log, address, links and firewall; if the addresses of \
    the other nodes have changed, set `cluster.seeds` in its configuration";

const RESOURCES_REMEDY: &str = "raise the limit of its service or container (LimitNOFILE, TasksMax or MemoryMax), or \
    stop the process that exhausts the machine";

const CONNECTIONS_REMEDY: &str = "for NVMe, find the hosts in `ashlar host connections`, and connect them with fewer \
    queues or revoke their access, or raise LimitNOFILE to 262144 and restart ashlard, if it is lower; for the API, \
    stop the clients or delete their credential";

fn describe_former_member(state: &State, node: NodeId) -> Diagnosis {
    let cause = "no longer in the control plane";
    let rejoin = "run `ashlar cluster join TOKEN --leave-current` on it";
    match integrity::stranded_volumes(state, node) {
        Some(stranded) => Diagnosis {
            cause: format!("{cause}, and {}", stranded.cause),
            remedy: format!("{rejoin}; otherwise {}", stranded.remedy),
        },
        None => Diagnosis {
            cause: cause.to_owned(),
            remedy: format!(
                "{rejoin}; if it is permanently lost, run `ashlar node remove {}`",
                state.node_name(node)
            ),
        },
    }
}

fn describe_shortage(view: ClusterView<'_>, node: NodeId, shortage: &str) -> String {
    let local = view.state.devices.iter().filter(|(_, device)| view.state.node_of(device.pool) == Some(node));
    let waiting = local.filter(|(id, device)| awaits_resources(view, **id, device));
    let paths = Vec::from_iter(waiting.map(|(_, device)| device.path.as_str()));
    if paths.is_empty() {
        return format!("ashlard is {shortage}");
    }
    format!("ashlard is {shortage}; until that ends, it may be unable to open {}", paths.join(", "))
}

pub(crate) fn check_health(observation: &Observation, found: &mut Vec<Condition>) {
    let view = observation.view();
    addresses::check(view, found);
    storage::check(view, found);
    let outlook = view.rebuild_outlook();
    for (&id, node) in &view.state.nodes {
        let name = &node.name;
        if !view.state.members.contains_key(&node.member) {
            let Diagnosis { cause, remedy } = describe_former_member(view.state, id);
            found.push(Kind::NodeDown.on(Object::Node(id), cause, remedy));
        } else if !view.is_live(id) {
            found.push(unreachable_condition(observation, outlook, id, node));
        } else if let Some(report) = view.report(id) {
            if let Some(shortage) = &report.summary.resource_shortage {
                let cause = describe_shortage(view, id, shortage);
                found.push(Kind::NodeResourcesLow.on(Object::Node(id), cause, RESOURCES_REMEDY));
            } else if let Some(shortage) = &report.summary.connection_shortage {
                let cause = format!("connections are refused, because {shortage}");
                found.push(Kind::NodeResourcesLow.on(Object::Node(id), cause, CONNECTIONS_REMEDY));
            }
            let offset_ms = report.summary.clock_offset_ms;
            if offset_ms != 0 {
                let cause = format!("clock differs from the cluster time by {offset_ms:+} ms");
                found.push(Kind::ClockSkew.on(Object::Node(id), cause, "synchronize the clocks with NTP"));
            }
        } else if observation.has_leader {
            let local = view.state.members.get(&observation.local);
            let at = local.map_or_else(String::new, |member| format!(" at {}", member.address));
            let remedy =
                format!("check its log, its CPU load and that it can connect to the contacted node{at}");
            found.push(Kind::NodeStatusUnknown.on(Object::Node(id), "no current status report", remedy));
        } else {
            // Without a leader, a live node is this one or one that is reporting, so its link is not the cause.
            found.push(Kind::NodeStatusUnknown.on(
                Object::Node(id),
                "has restarted, and cannot register without a leader",
                "resolve NoLeader first",
            ));
        }
        if let Some(reason) = &node.maintenance {
            let remedy = end_maintenance_remedy(name);
            found.push(Kind::NodeCordoned.on(Object::Node(id), format!("in maintenance: {reason}"), remedy));
        } else if node.scheduling != SchedulingState::Ready {
            let drain = view.state.is_draining(id).then(|| drain_progress(view, id));
            let Diagnosis { cause, remedy } = describe_cordon(name, drain);
            found.push(Kind::NodeCordoned.on(Object::Node(id), cause, remedy));
        }
        let failures = view.state.node_failures(id);
        if !failures.is_empty() {
            found.push(Kind::ReconcileFailing.on(
                Object::Node(id),
                failures.join("; "),
                "fix the cause; the task is retried automatically",
            ));
        }
    }
}

fn end_maintenance_remedy(name: &str) -> String {
    format!("afterward, run `ashlar node end-maintenance {name}` (on Kubernetes, `kubectl uncordon`)")
}

fn unreachable_condition(
    observation: &Observation,
    outlook: Option<&RebuildOutlook>,
    id: NodeId,
    node: &Node,
) -> Condition {
    let view = observation.view();
    let addresses = view.state.members.get(&node.member).into_iter().flat_map(ControlMember::addresses);
    let addresses = Vec::from_iter(addresses.map(String::as_str)).join(" and ");
    let mut cause =
        if addresses.is_empty() { "unreachable".to_owned() } else { format!("unreachable at {addresses}") };
    if node.is_lost {
        cause += ", and marked as lost";
    }
    let pending = outlook.into_iter().flat_map(|outlook| &outlook.pending);
    let local = pending.filter(|(pool, _)| view.state.node_of(**pool) == Some(id));
    if let Some(start) = local.map(|(_, start)| start).min() {
        cause += &format!("; for replicas that fit elsewhere, {start}");
    }
    if let Some(reason) = &node.maintenance {
        let remedy = format!("start it when the work is done; {}", end_maintenance_remedy(&node.name));
        return Kind::NodeDown.on(
            Object::Node(id),
            format!("in maintenance ({reason}), and {cause}"),
            remedy,
        );
    }
    let mut remedy = RESTART_REMEDY.to_owned();
    // A removal needs a quorum.
    if observation.has_leader {
        remedy += &format!(
            "; if it is permanently lost, join its replacement if there is one, and run `ashlar cluster remove {}`",
            node.name
        );
    }
    Kind::NodeDown.on(Object::Node(id), cause, remedy)
}

/// Returns the cause and the remedy for a node that is cordoned, and possibly draining.
pub(crate) fn describe_cordon(name: &str, drain: Option<DrainProgress>) -> Diagnosis {
    let uncordon = format!("run `ashlar node uncordon {name}`");
    let after_maintenance = format!("{uncordon} after the maintenance");
    let Some(drain) = drain else {
        return Diagnosis { cause: "cordoned".to_owned(), remedy: after_maintenance };
    };
    if drain.is_done {
        Diagnosis { cause: "drained".to_owned(), remedy: after_maintenance }
    } else if let Some(DrainBlocker::Pinned(volumes)) = &drain.blocked {
        let remedy = format!("{}, or {uncordon} to cancel the drain", unpin_remedy(volumes));
        Diagnosis { cause: format!("drain is blocked by {volumes}"), remedy }
    } else if let Some(error @ DrainBlocker::LostBlocks(volume)) = &drain.blocked {
        let remedy =
            format!("follow the remedy in `ashlar volume show {volume}`, or {uncordon} to cancel the drain");
        Diagnosis { cause: format!("drain is blocked: {error}"), remedy }
    } else if let Some(error) = &drain.blocked {
        let remedy = format!("provide capacity on other nodes, or {uncordon} to cancel the drain");
        Diagnosis { cause: format!("drain is blocked: {error}"), remedy }
    } else if let Some((first, others)) = drain.missing_paths.split_first() {
        let MissingPath { host, volume, node, command } = first;
        let more = match others.len() {
            0 => String::new(),
            count => format!(" (and {count} more paths, which `ashlar node show {name}` lists)"),
        };
        let cause =
            format!("drain is waiting for host {host} to connect to volume {volume} on node {node}{more}");
        let remedy =
            format!("run `{command}` on the host, or `ashlar node drain {name} --force` to stall its I/O");
        Diagnosis { cause, remedy }
    } else if let Some(cause) = &drain.missing_key {
        Diagnosis {
            cause: format!("drain is blocked: {cause}"),
            remedy: "give them the key; see `ashlar key list`".to_owned(),
        }
    } else if let Some(volume) = &drain.throttled_volume {
        Diagnosis {
            cause: format!("draining, at the resync limit of volume {volume}"),
            remedy: format!("wait, or remove the limit with `ashlar volume set {volume} --resync-limit 0`"),
        }
    } else {
        Diagnosis {
            cause: "draining".to_owned(),
            remedy: format!("wait; `ashlar node show {name}` shows the progress"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id, view};
    use crate::ids::VolumeId;

    #[test]
    fn drain_names_all_pinned_volumes_and_the_command_that_unpins_them() {
        let mut state = cluster(2);
        for number in [1, 2] {
            let volume = state.volumes.get_mut(&VolumeId(id(number))).expect("volume exists");
            volume.name = format!("team/v{number}");
            volume.spec.node = Some("n1".to_owned());
        }
        let live_nodes = state.nodes.keys().copied().collect();
        let progress = drain_progress(view(&state, &live_nodes), NodeId(id(1)));
        let status = progress.blocked.as_ref().expect("drain is blocked").to_string();
        let Diagnosis { cause, remedy } = describe_cordon("n1", Some(progress));
        assert_eq!(cause, "drain is blocked by pinned volumes team/v1, team/v2");
        assert!(status.starts_with("pinned volumes team/v1, team/v2 cannot leave"), "{status}");
        for text in [status, remedy] {
            assert!(text.contains("`ashlar volume set team/v1 --unpin`"), "{text}");
            assert!(!text.contains("capacity"), "{text}");
        }
    }
}
