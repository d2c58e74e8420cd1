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
    /// Forgets the faults of a node, which ends its probation (CONTROL C54).
    ReleaseNode { node: NodeId },
    /// Records that the leader has counted this much time (CONTROL C54).
    AgeFaults { seconds: u32 },
    /// Records that the quorum was lost until now, which is no fault of any node (CONTROL C54).
    ExcuseOutage {},
    /// Records that a device has become slow or has recovered (CONTROL C19).
    SetDeviceSlow {
        device: DeviceId,
        /// Whether the device is slow.
        is_slow: bool,
    },
}
