//! The start of a node's maintenance (CONTROL C51).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// A maintenance that its proposer has found to be safe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceStart {
    /// Shown to operators, and identifies the automation that started it.
    pub reason: String,
    /// The nodes that the check took to be in maintenance (compare-and-set).
    pub others: BTreeSet<NodeId>,
}
