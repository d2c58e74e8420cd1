//! The hosts that may connect to a volume, and the nodes that export it (CONTROL C17).

use std::collections::{BTreeMap, BTreeSet};

use super::HostPath;
use crate::ids::{NodeId, VolumeId};
use crate::state::State;
use crate::volumes::Volume;
use crate::{rebalance, replicas};

/// Returns the nodes that hosts should connect to: those with replicas, the primary, the requested primary and
/// the node that the volume follows.
pub fn advertised_nodes(state: &State, id: VolumeId, volume: &Volume) -> BTreeSet<NodeId> {
    let replica_nodes = replicas::replica_nodes(state, volume).into_iter();
    let requested = state.paths.get(&id).and_then(|paths| paths.requested_primary);
    let primary = volume.primary.map(|primary| primary.node);
    replica_nodes.chain(primary).chain(requested).chain(rebalance::followed_node(state, id, volume)).collect()
}

/// Returns the nodes that export a volume: the advertised ones, and those to which an allowed host has a path.
pub fn exporting_nodes(state: &State, id: VolumeId, volume: &Volume) -> BTreeSet<NodeId> {
    let mut nodes = advertised_nodes(state, id, volume);
    nodes.extend(host_paths(state, id, volume).flat_map(|(_, paths)| paths.keys()));
    nodes
}

/// Returns the paths of each allowed host.
pub(crate) fn host_paths<'a>(
    state: &'a State,
    id: VolumeId,
    volume: &'a Volume,
) -> impl Iterator<Item = (&'a String, &'a BTreeMap<NodeId, HostPath>)> {
    state
        .paths
        .get(&id)
        .into_iter()
        .flat_map(|paths| &paths.hosts)
        .filter(|(host, _)| volume.grants.allows(host))
}
