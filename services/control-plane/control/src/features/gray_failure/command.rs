//! The commands that change the record of gray failures (CONTROL C19, C54).

use serde::{Deserialize, Serialize};

use super::Impairment;
use crate::ids::{DeviceId, NodeId};

/// A change to the record of gray failures (CONTROL C19, C54).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum GrayFailureCommand {
    /// Records the start or end of a node's gray failure (CONTROL C19).
    SetImpairment {
        node: NodeId,
        /// The cause, or `None` if the node has recovered.
        impairment: Option<Impairment>,
    },
    /// Ends any hold of a node that was flapping (CONTROL C54).
    ReleaseNode { node: NodeId, dropouts: PastDropouts },
    /// Records that a device has become slow or has recovered (CONTROL C19).
    SetDeviceSlow {
        device: DeviceId,
        /// Whether the device is slow.
        is_slow: bool,
    },
}

/// What the release of a node does with its count of dropouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PastDropouts {
    /// The next dropout starts a longer hold.
    Keep,
    /// The node counts as one that has never dropped out.
    Forget,
}
