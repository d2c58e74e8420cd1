//! The requests that the agents of a cluster send to each other.

use std::net::IpAddr;
use std::time::Duration;

use ashlar_control::ids::{DiskId, Instance, NodeId, SnapshotId, VolumeId};
use ashlar_control::recovery::Revision;
use ashlar_control::revision::{HistoryRevision, StateRevision};
use ashlar_control::snapshots::AbortCause;
use ashlar_io::{PrimaryEpoch, SegmentIndex};
use ashlar_nvme::holder::Boot;
use ashlar_store::ExtentIndex;
use ashlar_volume::JournalPositions;
use serde::{Deserialize, Serialize};

/// How long a cut waits for a volume to open and for its history to be persisted. Covers the removal of a dead replica.
pub(crate) const PREPARE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CutStep {
    /// Wait until the data cores know of the snapshot.
    Prepare,
    /// Pause writes.
    Hold,
    /// Resume writes in the next layer.
    Switch,
    /// Resume writes after a failure, without waiting for the timeout of the hold.
    Release,
}

/// Timeout of the operations that wait for at most a few device writes.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for verifying an extent, which is throttled and reads every delta, and for querying all shards.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);

/// How far a node has come, which other nodes remember to notice that it was restored from an image (PROTOCOL R40).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Numbers the node's processes. After a rollback, a number is used again by another instance.
    pub(crate) run: u64,
    pub(crate) instance: Instance,
    /// Grows whenever the process has changed a replica.
    pub(crate) writes: u64,
    /// The node's Raft storage, and the revision that it has applied.
    pub(crate) disk: DiskId,
    pub(crate) revision: StateRevision,
    /// The latest change of each device, with which it can be compared if the state directory is lost.
    #[serde(default, skip_serializing_if = "JournalPositions::is_empty")]
    pub(crate) changes: JournalPositions,
}

/// A request from one agent to another. The [`Environment`] transports it without interpreting it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentRequest {
    /// The recipient. Another node may have taken over its address (CONTROL C7).
    pub(crate) node: NodeId,
    pub(crate) operation: Operation,
}

impl AgentRequest {
    /// Returns whether the request only concerns the marks that reveal a restored node (PROTOCOL R40).
    pub fn is_about_marks(&self) -> bool {
        matches!(self.operation, Operation::SwapMark { .. } | Operation::CompareMark { .. })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Operation {
    /// Allow layers, and persist a record with at least this revision of the history.
    PersistHistory { volume: VolumeId, incarnation: u64, revision: HistoryRevision },
    /// Persist the record of a new encrypted volume on the devices.
    StoreKey { volume: VolumeId, incarnation: u64 },
    /// Wait until the devices have the volume records and the roster of this revision.
    StoreRevision { revision: Revision },
    /// Perform a step of the cut on these volumes, whose primary the recipient is.
    Cut { snapshot: SnapshotId, volumes: Vec<VolumeId>, step: CutStep },
    /// Verify and repair an extent of a volume whose primary the recipient is.
    Verify { volume: VolumeId, segment: SegmentIndex, extent: ExtentIndex },
    /// Start repairing the replicas that have lost metadata, in a volume whose primary the recipient is.
    FindDamage { volume: VolumeId },
    /// Succeed if the recipient serves the volume, and `loss` is the epoch of its latest loss of writes.
    ConfirmServing { volume: VolumeId, loss: Option<PrimaryEpoch> },
    /// Make a boot the holder of the attachment `host` if it may be, in a volume whose primary the recipient is.
    ConsiderBoot { volume: VolumeId, host: String, boot: Boot },
    /// Keep a running copy of the holder of `host` out of a volume whose primary the recipient is.
    ExcludeCopy { volume: VolumeId, host: String, copy: Boot, original: IpAddr },
    /// Store `new` as the mark of `node` if that is still `old`, and return the mark that the recipient then holds.
    SwapMark { node: NodeId, old: Option<Mark>, new: Option<Mark> },
    /// Succeed unless the recipient was rolled back, given that `witness` holds this mark of it.
    CompareMark { witness: NodeId, mark: Option<Mark> },
    /// Succeed at once, which shows that the recipient is running and reachable.
    Ping,
}

impl Operation {
    pub(crate) fn timeout(&self) -> Duration {
        match self {
            Self::Cut { step: CutStep::Prepare, .. } => PREPARE_TIMEOUT,
            Self::PersistHistory { .. }
            | Self::StoreKey { .. }
            | Self::StoreRevision { .. }
            | Self::Cut { .. }
            | Self::ConfirmServing { .. }
            | Self::ConsiderBoot { .. }
            | Self::ExcludeCopy { .. }
            | Self::SwapMark { .. }
            | Self::CompareMark { .. }
            | Self::Ping => SHORT_TIMEOUT,
            Self::Verify { .. } | Self::FindDamage { .. } => VERIFY_TIMEOUT,
        }
    }

    /// Returns whether the recipient writes to its state directory, which can be slow on a healthy node.
    pub(crate) fn needs_state_disk(&self) -> bool {
        matches!(self, Self::PersistHistory { .. } | Self::StoreKey { .. })
    }
}

/// An [`AgentRequest`] has failed on its recipient or on the way.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    /// What the failure means for a snapshot that is being taken.
    pub cause: AbortCause,
    /// The error of the transport or of the recipient.
    pub message: String,
}

impl CallError {
    /// Returns the error for a request that got no response.
    pub fn unreachable(message: impl ToString) -> Self {
        Self { cause: AbortCause::Unreachable, message: message.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        let id = "\"00000000-0000-0000-0000-000000000001\"";
        for operation in [
            r#"{"persist_history":{"volume":ID,"incarnation":2,"revision":3}}"#,
            r#"{"store_key":{"volume":ID,"incarnation":2}}"#,
            r#"{"store_revision":{"revision":{"incarnation":2,"revision":3}}}"#,
            r#"{"cut":{"snapshot":ID,"volumes":[ID],"step":"hold"}}"#,
            r#"{"verify":{"volume":ID,"segment":2,"extent":3}}"#,
            r#"{"find_damage":{"volume":ID}}"#,
            r#"{"confirm_serving":{"volume":ID,"loss":2}}"#,
            r#"{"consider_boot":{"volume":ID,"host":"a","boot":{"id":ID,"address":"10.0.0.1"}}}"#,
            r#"{"exclude_copy":{"volume":ID,"host":"a","copy":{"id":ID,"address":"::1"},"original":"::2"}}"#,
            r#"{"swap_mark":{"node":ID,"old":null,"new":{"run":1,"instance":ID,"writes":2,"disk":ID,"revision":3}}}"#,
            r#"{"compare_mark":{"witness":ID,"mark":null}}"#,
            r#""ping""#,
        ] {
            let text = format!(r#"{{"node":ID,"operation":{operation}}}"#).replace("ID", id);
            let request: AgentRequest = serde_json::from_str(&text).expect("decode request");
            assert_eq!(serde_json::to_string(&request).expect("encode request"), text);
        }
    }
}
