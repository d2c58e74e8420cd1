//! The nodes that each host is connected to, and the nodes that export each volume (CONTROL C17).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{ANY_HOST, State, Volume};
use crate::ids::{NodeId, VolumeId};

/// The paths to one volume. They are kept apart from [`Volume`], which nodes persist on every change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumePaths {
    /// Paths by host NQN and node.
    pub hosts: BTreeMap<String, BTreeMap<NodeId, HostPath>>,
    /// The node that an operator chose as primary. Cleared when another node is promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_primary: Option<NodeId>,
    /// When that choice was forced. Hosts whose paths have not changed since then do not move the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forced_ms: Option<u64>,
    /// When the primary last moved because a host had no path to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rerouted_ms: Option<u64>,
}

/// One host's path to a volume through one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostPath {
    /// The state that the node last reported. Meaningless while the node is down.
    pub state: PathState,
    /// Cluster time at which the path entered that state.
    pub since_ms: u64,
}

/// Whether a host is connected to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathState {
    /// The host has a controller with I/O queues.
    Connected,
    /// The host had such a controller, and may reconnect.
    Disconnected,
}

/// Whether an operation may remove a host's last usable path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathPolicy {
    /// The operation waits until the host has another path.
    Preserve,
    /// The operation proceeds, and the host's I/O stalls until it has another path.
    Force,
}

impl Volume {
    /// Returns whether the host with this NQN may connect.
    pub fn allows(&self, host: &str) -> bool {
        self.hosts.contains(ANY_HOST) || self.hosts.contains(host)
    }
}

impl State {
    /// Returns the nodes that hosts should connect to: those with replicas, the primary and the requested primary.
    pub fn advertised_nodes(&self, id: VolumeId, volume: &Volume) -> BTreeSet<NodeId> {
        let replica_nodes = volume.pools().into_iter().filter_map(|pool| self.node_of(pool));
        let requested = self.paths.get(&id).and_then(|paths| paths.requested_primary);
        replica_nodes.chain(volume.primary.map(|primary| primary.node)).chain(requested).collect()
    }

    /// Returns the nodes that export a volume: the advertised ones, and those to which an allowed host has a path.
    pub fn exporting_nodes(&self, id: VolumeId, volume: &Volume) -> BTreeSet<NodeId> {
        let mut nodes = self.advertised_nodes(id, volume);
        nodes.extend(self.host_paths(id, volume).flat_map(|(_, paths)| paths.keys()));
        nodes
    }

    /// Returns the paths of each allowed host.
    pub(crate) fn host_paths<'a>(
        &'a self,
        id: VolumeId,
        volume: &'a Volume,
    ) -> impl Iterator<Item = (&'a String, &'a BTreeMap<NodeId, HostPath>)> {
        self.paths.get(&id).into_iter().flat_map(|paths| &paths.hosts).filter(|(host, _)| volume.allows(host))
    }
}
