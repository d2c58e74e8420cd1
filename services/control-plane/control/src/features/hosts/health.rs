//! Conditions of a volume's host paths and keys (CONTROL C16–C18, C24, C89).

use ashlar_nvme::redact_host_nqn;

use super::queries::admission;
use super::{HostAttachment, Keys};
use crate::failover::{self, Connectivity, MissingStandby, PathState};
use crate::health::{Condition, Kind, Object};
use crate::ids::VolumeId;
use crate::report::BlackHole;
use crate::volumes::Volume;
use crate::{ClusterView, MissingPath};

pub(crate) fn check_health(view: ClusterView<'_>, id: VolumeId, volume: &Volume, found: &mut Vec<Condition>) {
    // Of several conditions of one kind, the first is kept.
    check_black_holes(view, id, volume, found);
    check_keys(view, id, volume, found);
    check_standbys(view, id, volume, found);
    check_holder(view, id, volume, found);
    let stranded = failover::stranded_hosts(view, id);
    let Some((MissingPath { host, node, command, .. }, others)) = stranded.split_first() else { return };
    let more = if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
    let cause = format!("host {host}{more} is connected, but has no path to the primary on node {node}");
    let remedy = format!("repair the host's link to that node, or run `{command}` on the host");
    let primary = volume.primary.map(|primary| Object::Node(primary.node));
    found.push(Kind::HostPathMissing.on(Object::Volume(id), cause, remedy).caused_by(primary));
}

fn check_standbys(view: ClusterView<'_>, id: VolumeId, volume: &Volume, found: &mut Vec<Condition>) {
    let missing = Connectivity::new(view, id, volume).missing_standbys();
    let Some((MissingStandby { path, node, blocks_failover }, others)) = missing.split_first() else {
        return;
    };
    let MissingPath { host, node: name, command, .. } = path;
    let more = if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
    let portals = match view.state.nodes.get(node) {
        Some(node) if !node.addresses.is_empty() => format!("at {}", node.addresses.join(" or ")),
        _ => "(which advertises no portal)".to_owned(),
    };
    let failover = if *blocks_failover { "a failover" } else { "a second failover" };
    let cause =
        format!("host {host}{more} has no path to node {name} {portals}, so {failover} can stall its I/O");
    let remedy = format!("check that no firewall blocks that port, and run `{command}` on the host");
    found.push(Kind::HostStandbyMissing.on(Object::Volume(id), cause, remedy));
}

fn check_holder(view: ClusterView<'_>, id: VolumeId, volume: &Volume, found: &mut Vec<Condition>) {
    let report = volume.primary.and_then(|primary| view.report(primary.node)?.volumes.get(&id));
    let Some(refused) = report.and_then(|report| report.refused_system) else { return };
    let mut held = volume.grants.active().filter_map(|(nqn, grant)| Some((nqn, grant.holder.as_ref()?)));
    let Some((nqn, holder)) = held.next() else { return };
    let name = volume.bare_name();
    let (host, remedy) = match HostAttachment::parse(nqn) {
        // Such a copy counts as the holder, so a detach on it would take the volume from the original too.
        Some(HostAttachment { name: host, .. }) if holder.pinned.is_some() => {
            (host, "power off the refused system, which is a copy that includes the RAM".to_owned())
        }
        Some(HostAttachment { name: host, .. }) => {
            let remedy = format!(
                "if the refused system is a copy, run `ashlar volume detach {name}` on it; if it replaces the holder, \
                 run `ashlar volume revoke {name} {host}` on a node, and attach the volume again"
            );
            (host, remedy)
        }
        None => {
            (redact_host_nqn(nqn), "shut down one of the two workers that have this node name".to_owned())
        }
    };
    let cause = format!(
        "a second system at {refused} has a copy of the attachment of host {host}, and is refused; the holder has \
         connected from {}",
        holder.pinned.unwrap_or(holder.boot.address)
    );
    found.push(Kind::AttachmentConflict.on(Object::Volume(id), cause, remedy));
}

fn check_keys(view: ClusterView<'_>, id: VolumeId, volume: &Volume, found: &mut Vec<Condition>) {
    if volume.grants.keyed_hosts().next().is_none() && volume.spec.required_security.is_empty() {
        return;
    }
    let mut affected = volume.grants.hosts().filter_map(|nqn| Some((nqn, key_problem(view, volume, nqn)?)));
    let Some((nqn, (cause, remedy))) = affected.next() else { return };
    let more = match affected.count() {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    let cause = format!("host {}{more} {cause}", redact_host_nqn(nqn));
    found.push(Kind::HostKeysMissing.on(Object::Volume(id), cause, remedy));
}

/// Returns the cause and the remedy if a host lacks keys that it needs for the volume.
fn key_problem(view: ClusterView<'_>, volume: &Volume, nqn: &str) -> Option<(&'static str, &'static str)> {
    const LOST: &str =
        "lost its keys in a control plane restore or recovery, and cannot make new connections";
    const MISSING: &str = "has no key for a mechanism that the volume requires";
    const REATTACH: &str = "detach and attach the volume, for example by stopping and starting its pods";
    let required = &volume.spec.required_security;
    match admission::find_host(view.state, nqn) {
        Some(host) if host.keys == Keys::Lost && host.version.is_ephemeral => Some((LOST, REATTACH)),
        Some(host) if host.keys == Keys::Lost => {
            Some((LOST, "import the host's keys, or generate new ones, with `ashlar host rotate`"))
        }
        Some(host) => {
            let keys = host.keys.current()?;
            let is_missing = required.iter().any(|mechanism| !mechanism.is_possible_with(keys));
            is_missing.then_some((MISSING, "add the key with `ashlar host rotate`"))
        }
        None if required.is_empty() => None,
        None => Some((MISSING, "run `ashlar host create`; on Kubernetes, detach and attach the volume")),
    }
}

fn check_black_holes(view: ClusterView<'_>, id: VolumeId, volume: &Volume, found: &mut Vec<Condition>) {
    for (nqn, paths) in failover::host_paths(view.state, id, volume) {
        if !paths.values().any(|path| path.state == PathState::Connected) {
            continue;
        }
        for &node in paths.keys() {
            let Some(direction) = failover::black_hole(view, id, nqn, node) else { continue };
            let host = admission::shown_nqn(view.state, volume, nqn);
            let name = view.state.node_name(node);
            let path = match direction {
                BlackHole::FromHost => format!("from host {host} to node {name}"),
                BlackHole::ToHost => format!("from node {name} to host {host}"),
            };
            let (kind, effect) = if volume.primary.is_some_and(|primary| primary.node == node) {
                (Kind::HostPathMissing, "that node is the primary, so the host's I/O stalls")
            } else {
                (Kind::HostPathUnreliable, "that node is avoided as primary")
            };
            let cause = format!(
                "data {path} was not delivered although keep-alives were, probably because of an MTU mismatch or \
                 packet loss; {effect}"
            );
            let remedy = "check the MTU of every hop between them, for example with `ping -M do -s SIZE`; the \
                          condition clears within 5 minutes of the repair";
            found.push(kind.on(Object::Volume(id), cause, remedy).caused_by([Object::Node(node)]));
        }
    }
}
