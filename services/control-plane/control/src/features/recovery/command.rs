//! The commands that change what a restored control plane knows about its nodes (PROTOCOL R10).

use std::collections::BTreeMap;

use ashlar_io::PrimaryEpoch;
use serde::{Deserialize, Serialize};

use super::{Fence, Ledger, VolumeRecord};
use crate::ids::{NodeId, PoolId, ReplicaId, VolumeId};

/// A change to what a restored control plane knows about its nodes (PROTOCOL R10).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RecoveryCommand {
    /// Reports a node's volumes to a restored or recovered control plane.
    ReportVolumes {
        node: NodeId,
        /// One batch of the node's volumes.
        volumes: Vec<VolumeReport>,
        /// Whether this is the node's final batch.
        is_last: bool,
    },
    /// Reports the ledger of a node, before its volumes (CONTROL C13).
    ReportLedger { node: NodeId, ledger: Box<Ledger> },
    /// Declares a node permanently lost, so that neither a recovery nor a remedy waits for it (PROTOCOL R10, R38).
    MarkNodeLost { node: NodeId },
}

impl RecoveryCommand {
    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::ReportVolumes { .. } | Self::ReportLedger { .. } => true,
            Self::MarkNodeLost { .. } => false,
        }
    }
}

/// A node's report about one volume after a control plane restore or recovery (PROTOCOL R10).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeReport {
    pub volume: VolumeId,
    /// The highest primary epoch the node has seen.
    pub epoch: PrimaryEpoch,
    /// The last takeover of the node's replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// The latest volume configuration the node has persisted.
    pub record: Option<VolumeRecord>,
    /// The replicas stored on the node, with their pools.
    pub stored_replicas: BTreeMap<ReplicaId, PoolId>,
}
