//! Reconciliations that keep failing, as shown in the status of volumes and nodes.

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, VolumeId};

/// The name of the task in which a node opens and maintains a volume.
pub const VOLUME_TASK: &str = "reconcile volume";

/// Identifies a failing reconciliation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailureKey {
    /// The affected volume, if the task concerns only one.
    pub volume: Option<VolumeId>,
    /// The node whose agent runs the task, or `None` for the leader's reconcilers.
    pub node: Option<NodeId>,
    /// A short name for the task, such as `rebuild`.
    pub task: String,
}
