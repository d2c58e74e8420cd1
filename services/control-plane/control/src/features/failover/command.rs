//! The commands that change what the choice of a primary depends on.

use serde::{Deserialize, Serialize};

use super::{PathPolicy, PathState};
use crate::ids::{NodeId, VolumeId};

/// A change to what the choice of a primary depends on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum FailoverCommand {
    /// Records which hosts have connected to a node or disconnected from it. Unknown volumes are skipped.
    ReportPaths {
        node: NodeId,
        /// At most [`ITEMS_MAX`](crate::command::ITEMS_MAX) changes.
        changes: Vec<PathChange>,
    },
    /// Records an operator's choice of a primary, which makes the node export the volume. Does not promote it.
    RequestPrimary {
        volume: VolumeId,
        node: NodeId,
        /// Whether the choice overrides hosts that have no path to the node.
        paths: PathPolicy,
    },
}

/// A change to a host's path through the reporting node (CONTROL C17).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PathChange {
    pub volume: VolumeId,
    /// The host's NQN.
    pub host: String,
    /// The new state, or `None` to remove the path.
    pub state: Option<PathState>,
    /// See [`crate::failover::HostPath::origin`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<NodeId>,
}
