//! Volume adoption after the control plane was restored from a backup or recovered from one member (PROTOCOL R10,
//! CONTROL C13).
//!
//! The restored state may be older than what the nodes know. A volume therefore cannot be changed until every node with
//! a replica, and the primary, has reported its persisted record. The newest record wins, and epochs never decrease.
//! The existing primary keeps serving I/O in the meantime.

use std::collections::BTreeMap;

use ashlar_io::PrimaryEpoch;
use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, PoolId, ReplicaId};
use crate::revision::StateRevision;
use crate::volumes::Volume;

/// A state revision that is ordered across cluster incarnations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revision {
    /// The cluster's incarnation.
    pub incarnation: u64,
    /// The state's revision.
    pub revision: StateRevision,
}

/// A volume's configuration at a given revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeRecord {
    /// The revision at which the record was taken.
    pub as_of: Revision,
    /// The volume configuration.
    pub volume: Volume,
}

/// A takeover, as recorded by a node whose replicas it fenced (PROTOCOL R6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fence {
    pub epoch: PrimaryEpoch,
    /// The primary's node.
    pub node: NodeId,
}

/// A volume that is waiting for node reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Adoption {
    /// The newest record seen so far.
    pub newest: VolumeRecord,
    /// The highest primary epoch reported by any node.
    pub epoch: PrimaryEpoch,
    /// The newest takeover reported by any node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// The replicas that nodes have reported, with their pools.
    pub stored_replicas: BTreeMap<ReplicaId, PoolId>,
}

impl Adoption {
    /// Returns the last known primary. Replica nodes record its fence before it serves I/O, even if their volume
    /// records lag behind.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        let volume = &self.newest.volume;
        match self.fence {
            Some(fence) if fence.epoch > volume.primary_epoch => Some(fence.node),
            _ => volume.primary.map(|primary| primary.node),
        }
    }
}

/// The reason adoption no longer waits for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportStatus {
    /// The node has reported all its volumes.
    Reported,
    /// An operator marked the node as permanently lost.
    Lost,
}
