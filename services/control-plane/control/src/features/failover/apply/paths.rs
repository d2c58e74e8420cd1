//! Commands that record host paths and the operator's choice of a primary (CONTROL C17, C18, C72).

use crate::apply::check_count;
use crate::failover::{HostPath, PathChange, PathPolicy, PathState, VolumePaths};
use crate::ids::{NodeId, VolumeId};
use crate::rebalance::{self, Home, HomeFailures};
use crate::state::{PrimaryChangeCause, Rejection, State};
use crate::volumes;

/// Number of hosts per volume above which those without any connection are dropped. Controller IDs limit the others.
const TRACKED_HOSTS_MAX: usize = 1024;

/// Time without a failure after which the earlier failures of a volume's home are forgotten.
const FAILURES_EXPIRE_MS: u64 = 3_600_000;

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
    update_home(state, volume);
}

fn update_home(state: &mut State, id: VolumeId) {
    let node = state.volumes.get(&id).and_then(|volume| rebalance::find_home(state, id, volume));
    let since_ms = state.now_ms;
    if rebalance::home_of(state, id).map(|home| home.node) != node
        && let Some(paths) = state.paths.get_mut(&id)
    {
        paths.home = node.map(|node| Home { node, since_ms, failures: None });
    }
}

/// Updates every volume's home after a node has gone down or come up.
pub(crate) fn update_homes(state: &mut State) {
    for id in Vec::from_iter(state.paths.keys().copied()) {
        update_home(state, id);
    }
}

/// Ends the connections through a node that has gone down or restarted, because it cannot report that in time. They
/// would otherwise count again as soon as it is live. The node reports those that have survived (CONTROL C17).
pub(crate) fn disconnect_node(state: &mut State, node: NodeId) {
    mark_disconnected(state, node, PathState::Connected);
}

/// Gives hosts the usual time to reconnect to a node that has returned, however long it was down.
pub(crate) fn await_reconnection(state: &mut State, node: NodeId) {
    mark_disconnected(state, node, PathState::Disconnected);
}

/// Records the paths through `node` that are in the state `from` as disconnected since now.
fn mark_disconnected(state: &mut State, node: NodeId, from: PathState) {
    let now_ms = state.now_ms;
    let affected = state.paths.iter().filter(|(_, paths)| has_path_in_state(paths, node, from));
    for volume in Vec::from_iter(affected.map(|(id, _)| *id)) {
        update(state, volume, |paths| {
            let through_node = paths.hosts.values_mut().filter_map(|nodes| nodes.get_mut(&node));
            for path in through_node.filter(|path| path.state == from) {
                path.state = PathState::Disconnected;
                path.since_ms = now_ms;
            }
        });
    }
}

fn has_path_in_state(paths: &VolumePaths, node: NodeId, state: PathState) -> bool {
    paths.hosts.values().filter_map(|nodes| nodes.get(&node)).any(|path| path.state == state)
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
    let now_ms = state.now_ms;
    for change in changes {
        if state.volumes.contains_key(&change.volume) {
            update(state, change.volume, |paths| {
                let nodes = paths.hosts.entry(change.host.clone()).or_default();
                match change.state {
                    Some(state) => {
                        let unchanged = nodes.get(&node).filter(|path| path.state == state);
                        let since_ms = unchanged.map_or(now_ms, |path| path.since_ms);
                        nodes.insert(node, HostPath { state, since_ms, origin: change.origin });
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
    volumes::find_mut(state, volume)?;
    let forced_ms = (policy == PathPolicy::Force).then_some(state.now_ms);
    update(state, volume, |paths| {
        paths.requested_primary = Some(node);
        paths.forced_ms = forced_ms;
    });
    Ok(())
}

pub(crate) fn clear_request(state: &mut State, volume: VolumeId) {
    if state.paths.contains_key(&volume) {
        update(state, volume, |paths| {
            paths.requested_primary = None;
            paths.forced_ms = None;
        });
    }
}

/// Records that `node` has failed to serve a volume as its primary.
pub(crate) fn record_failure(state: &mut State, volume: VolumeId, node: NodeId) {
    let last_ms = state.now_ms;
    let Some(home) = rebalance::home_of(state, volume).filter(|home| home.node == node) else { return };
    let recent = home.failures.filter(|failures| last_ms.abs_diff(failures.last_ms) < FAILURES_EXPIRE_MS);
    let count = recent.map_or(1, |failures| failures.count.saturating_add(1));
    update(state, volume, |paths| {
        paths.home = Some(Home { failures: Some(HomeFailures { count, last_ms }), ..home });
    });
}

/// Records that a volume's primary has moved to `node`.
pub(crate) fn record_promotion(state: &mut State, volume: VolumeId, node: NodeId, cause: PrimaryChangeCause) {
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

pub(crate) fn remove_node(state: &mut State, node: NodeId) {
    for volume in state.paths.keys().copied().collect::<Vec<_>>() {
        update(state, volume, |paths| {
            for nodes in paths.hosts.values_mut() {
                nodes.remove(&node);
                for path in nodes.values_mut() {
                    path.origin.take_if(|origin| *origin == node);
                }
            }
            paths.requested_primary.take_if(|requested| *requested == node);
        });
    }
}
