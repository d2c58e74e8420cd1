//! Commands that record host paths and the operator's choice of a primary (CONTROL C17, C18).

use super::batches::check_count;
use super::{Rejection, records};
use crate::command::PathChange;
use crate::ids::{NodeId, VolumeId};
use crate::state::{HostPath, PathPolicy, PathState, PrimaryChangeCause, State, VolumePaths};

/// Number of hosts per volume above which those without any connection are dropped. Controller IDs limit the others.
const TRACKED_HOSTS_MAX: usize = 1024;

/// Changes a volume's row, and removes whatever becomes empty.
fn update(state: &mut State, volume: VolumeId, change: impl FnOnce(&mut VolumePaths)) {
    let paths = state.paths.get_or_default(volume);
    change(paths);
    let has_capacity = paths.hosts.len() <= TRACKED_HOSTS_MAX;
    paths
        .hosts
        .retain(|_, nodes| nodes.values().any(|path| has_capacity || path.state == PathState::Connected));
    if paths.hosts.is_empty() && paths.requested_primary.is_none() {
        state.paths.remove(&volume);
    }
}

fn check_node(state: &State, node: NodeId) -> Result<(), Rejection> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::NotFound(format!("node {node}")));
    }
    Ok(())
}

/// Records a node's report. It needs no epoch, because the node corrects whatever a delayed report overwrites.
pub(super) fn report(state: &mut State, node: NodeId, changes: &[PathChange]) -> Result<(), Rejection> {
    check_count(changes)?;
    check_node(state, node)?;
    let since_ms = state.now_ms;
    for change in changes {
        if state.volumes.contains_key(&change.volume) {
            update(state, change.volume, |paths| {
                let nodes = paths.hosts.entry(change.host.clone()).or_default();
                match change.state {
                    Some(state) if nodes.get(&node).is_some_and(|path| path.state == state) => {}
                    Some(state) => {
                        nodes.insert(node, HostPath { state, since_ms });
                    }
                    None => {
                        nodes.remove(&node);
                    }
                }
            });
        }
    }
    Ok(())
}

pub(super) fn request(
    state: &mut State,
    volume: VolumeId,
    node: NodeId,
    policy: PathPolicy,
) -> Result<(), Rejection> {
    check_node(state, node)?;
    records::find(state, volume)?;
    let forced_ms = (policy == PathPolicy::Force).then_some(state.now_ms);
    update(state, volume, |paths| {
        paths.requested_primary = Some(node);
        paths.forced_ms = forced_ms;
    });
    Ok(())
}

/// Records that a volume's primary has moved to `node`.
pub(super) fn record_promotion(state: &mut State, volume: VolumeId, node: NodeId, cause: PrimaryChangeCause) {
    let rerouted_ms = (cause == PrimaryChangeCause::HostPath).then_some(state.now_ms);
    if state.paths.contains_key(&volume) {
        update(state, volume, |paths| {
            paths.rerouted_ms = rerouted_ms.or(paths.rerouted_ms);
            if paths.requested_primary != Some(node) {
                paths.requested_primary = None;
                paths.forced_ms = None;
            }
        });
    }
}

pub(super) fn remove_node(state: &mut State, node: NodeId) {
    for volume in state.paths.keys().copied().collect::<Vec<_>>() {
        update(state, volume, |paths| {
            for nodes in paths.hosts.values_mut() {
                nodes.remove(&node);
            }
            paths.requested_primary.take_if(|requested| *requested == node);
        });
    }
}
