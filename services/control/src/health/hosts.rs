//! Conditions of a volume's host paths (CONTROL C17, C18).

use super::{Condition, Kind, Object};
use crate::ids::VolumeId;
use crate::state::Volume;
use crate::{ClusterView, MissingPath};

pub(super) fn check(view: ClusterView<'_>, id: VolumeId, volume: &Volume, found: &mut Vec<Condition>) {
    let stranded = view.stranded_hosts(id);
    let Some((MissingPath { host, node, command, .. }, others)) = stranded.split_first() else { return };
    let more = if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
    let cause = format!("host {host}{more} is connected, but has no path to the primary on node {node}");
    let remedy = format!("repair the host's link to that node, or run `{command}` on the host");
    let primary = volume.primary.map(|primary| Object::Node(primary.node));
    found.push(Kind::HostPathMissing.on(Object::Volume(id), cause, remedy).caused_by(primary));
}
