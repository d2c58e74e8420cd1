//! The nodes that each host is connected to, and the nodes that export each volume (CONTROL C17).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::rebalance::Home;

/// The paths to one volume. They are kept apart from [`Volume`](crate::volumes::Volume), which nodes persist on every
/// change.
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
    /// The storage node on which the only connected host runs, as derived from `hosts` (CONTROL C72).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<Home>,
}

/// One host's path to a volume through one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostPath {
    /// The state that the node last reported, or `Disconnected` if it has gone down or restarted since.
    pub state: PathState,
    /// Cluster time at which the path entered that state.
    pub since_ms: u64,
    /// The storage node from which the host connects or last connected, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<NodeId>,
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
