//! Gray failures on record: nodes and devices that respond, but must be avoided (CONTROL C19).

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// Why a running node is avoided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Impairment {
    /// A data core gets too little CPU time.
    CpuStarved,
    /// The links to several nodes are slow or lossy.
    Network,
    /// Only the link to this other node is slow or lossy.
    Link(NodeId),
    /// The state directory is full or cannot be written. The node's replicas still work.
    StateDisk,
}
