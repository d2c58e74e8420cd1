//! Errors of the agent.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_cipher::CipherError;
use ashlar_control::ids::{DeviceId, NodeId};
use ashlar_control::operator::PlanError;
use ashlar_control::replicas::TakeoverBlocked;
use ashlar_control::snapshots::AbortCause;
use ashlar_control::state::Rejection;
use ashlar_io::SegmentIndex;
use ashlar_replication::{LayoutError, SnapshotError, VolumeError};
use ashlar_volume::data_core::{CoreError, IoError};
use ashlar_volume::state::StateError;
use ashlar_volume::{CoreStopped, EngineError, MoveError};

use crate::agent_request::CallError;
use crate::environment::{ControlError, ExportError};

/// A failed reconciliation or request.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The control plane is unavailable.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The control plane rejected a command.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The cluster cannot take a device's replicas.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// A device or replica operation failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A necessary shard move is blocked.
    #[error(transparent)]
    Move(#[from] MoveError),
    /// An operation on a data core failed.
    #[error(transparent)]
    Core(#[from] CoreError),
    /// A replica cannot be resynced, and its pool has a read-only device.
    #[error("{0}; its pool has a read-only device")]
    ReadOnlyDestination(#[source] CoreError),
    /// The node state could not be written.
    #[error(transparent)]
    State(#[from] StateError),
    /// The NVMe-oF target rejected a change.
    #[error(transparent)]
    Export(#[from] ExportError),
    /// The volume's geometry is invalid.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// Too few replicas are reachable.
    #[error(transparent)]
    Takeover(#[from] TakeoverBlocked),
    /// A missing device cannot be rebuilt within its pool.
    #[error(transparent)]
    Rebuild(#[from] RebuildBlocker),
    /// The devices of another node cannot be imported.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// A volume record could not be encoded or decoded.
    #[error("invalid volume record: {0}")]
    Record(#[from] serde_json::Error),
    /// An operation on a snapshot or clone failed on a data core.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// Blocks could not be verified or accepted on a data core.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// Volume data could not be read or written.
    #[error(transparent)]
    Io(#[from] IoError),
    /// A key could not be wrapped, unwrapped or expanded.
    #[error(transparent)]
    Cipher(#[from] CipherError),
    /// This node is the primary of an encrypted volume, but cannot unwrap its key.
    #[error("the volume is locked: {0}; see `ashlar key list`")]
    Locked(String),
    /// The devices have no space for the backup of the node state.
    #[error("failed to store keys on the devices: the node state is too large; delete snapshots or volumes")]
    KeyNotStored,
    /// A request for volume data is malformed.
    #[error(
        "invalid ranges: expected at most 256 ranges of whole 4096-byte blocks, with at most 1 MiB of data"
    )]
    InvalidRanges,
    /// A request to another node's agent failed.
    #[error("request to node {node} failed: {cause}")]
    Remote {
        /// The node's name.
        node: String,
        /// The error of the transport or of that node.
        cause: CallError,
    },
    /// A request was addressed to a node whose address this one has taken over.
    #[error("node {0} is no longer at this address")]
    WrongRecipient(NodeId),
    /// A request between agents did not finish in time.
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    /// The request needs the volume's primary.
    #[error("the volume is not open on this node; try again once it has a primary")]
    NotPrimary,
    /// Too many measurements of the volume's snapshots are running.
    #[error("the volume's snapshots are already being measured; try again later")]
    MeasurementBusy,
    /// The volume does not exist.
    #[error("volume not found")]
    VolumeNotFound,
    /// The first write to a segment is waiting for a replica.
    #[error(
        "failed to open segment {0} of the volume for its first write: an in-sync replica is unavailable and cannot be \
         removed; check its node and devices"
    )]
    FirstWriteBlocked(SegmentIndex),
    /// A replica cannot be given up, because another has not shown that it is complete.
    #[error(
        "an in-sync replica of segment {0} of the volume does not answer, so no other is removed; check its node and \
         devices"
    )]
    RemainingReplicaSilent(SegmentIndex),
    /// The volume has a newer primary epoch.
    #[error("another primary was promoted")]
    Superseded,
    /// Another node has this node's configured name.
    #[error(
        "node name {name} is already in use{}; set a unique `name` in the [cluster] section of the configuration and \
         restart ashlard",
        kept.as_ref().map_or_else(String::new, |kept| format!(" (this node remains {kept})"))
    )]
    NameInUse {
        /// The configured name.
        name: String,
        /// The name under which the node stays registered, if any.
        kept: Option<String>,
    },
    /// This node was restored from an image, and the control plane has not recorded that yet (PROTOCOL R40).
    #[error(
        "the node was restored from an image; its replicas are withheld until the control plane has recorded that"
    )]
    RolledBack,
    /// The record of this node's progress could not be written.
    #[error("failed to write to the state directory: {0}")]
    Progress(#[source] std::io::Error),
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopped,
}

impl AgentError {
    /// Returns why a snapshot is aborted if taking it fails with this error.
    pub fn abort_cause(&self) -> AbortCause {
        match self {
            Self::Remote { cause, .. } => cause.cause,
            Self::WrongRecipient(_) => AbortCause::Unreachable,
            Self::TimedOut(_) => AbortCause::TimedOut,
            Self::NotPrimary | Self::Superseded | Self::Stopped => AbortCause::PrimaryChanged,
            Self::Snapshot(SnapshotError::Refused { .. }) => AbortCause::PauseExpired,
            Self::Snapshot(SnapshotError::Shard(_)) | Self::Volume(_) => AbortCause::IoError,
            _ => AbortCause::Failed,
        }
    }
}

impl From<CoreStopped> for AgentError {
    fn from(_: CoreStopped) -> Self {
        Self::Stopped
    }
}

/// The reason a missing device cannot be rebuilt within its pool.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RebuildBlocker {
    /// The device holds the only complete replica of a segment, or the only in-sync one of a volume in the trash.
    #[error(
        "device holds the last in-sync replica of a segment of volume {volume}; reattach the device or, if it is \
         permanently lost, {deletion}"
    )]
    LastReplica {
        /// The volume's name.
        volume: String,
        /// How to get rid of the volume, which may have been deleted already.
        deletion: String,
    },
    /// The device holds an in-sync replica of a volume that can be recovered from another replica.
    #[error(
        "device holds an in-sync replica of volume {volume}, which may have writes that its other replicas lack; \
         reattach the device, or run `ashlar device remove` once the volume is available; if it does not become \
         available, `ashlar volume show {volume}` says how to continue with the replica on node {node}"
    )]
    NewestReplica {
        /// The volume's name.
        volume: String,
        /// The name of a node with another replica.
        node: String,
    },
    /// The primaries have yet to confirm that the device's data is intact elsewhere (PROTOCOL R41).
    #[error("the other replicas of the device's data are being verified")]
    Unverified,
    /// The verification has found blocks that only the device may have.
    #[error(
        "device may have the only copy of lost blocks of volume {volume}, and no other pool has space to rebuild its \
         replica; reattach the device or, if it is permanently lost, run `ashlar device remove`"
    )]
    LostBlocks {
        /// The volume's name.
        volume: String,
    },
    /// The control plane may still rely on the device's replicas.
    #[error("device has not yet been reported missing to the control plane")]
    NotReported,
    /// The replicas must be rebuilt in other pools.
    #[error("the rest of the pool has insufficient capacity for this device's data")]
    NoCapacity,
}

/// The reason why devices were not imported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    /// The device at this path cannot be read, for the given reason.
    #[error("cannot import {}: {}", .0.display(), .1)]
    Unreadable(PathBuf, String),
    /// No device of the pool has a valid state backup.
    #[error(
        "cannot import {}: its copy of the node's metadata is missing or damaged; name all devices of its pool, return \
         it to its node, or read its data with `ashlar device salvage`", .0.display()
    )]
    NoMetadata(PathBuf),
    /// The pool's newest state backup is not from this cluster.
    #[error(
        "cannot import {}: it has no metadata of this cluster; to recover another cluster, start ashlard with an \
         empty state directory and --restore-from", .0.display()
    )]
    OtherCluster(PathBuf),
    /// The device's contents must not be used.
    #[error(
        "cannot import {}: its data is stale, because it was removed from its pool or is a copy of a device that is \
         used elsewhere; `ashlar device salvage` can read it, and `ashlar device add --force` erases and reuses it", .0.display()
    )]
    Stale(PathBuf),
    /// Another node has seen the devices of the named pool further ahead. The second name is that of their owner.
    #[error(
        "cannot import pool {0}: these devices are an older image, and lack later writes; import the current ones. If \
         those are lost, declare that with `ashlar node mark-lost {1}`, or with `ashlar device remove` if the \
         node is running, and repeat the import"
    )]
    OlderImage(String, String),
    /// The named pool is in use on its node.
    #[error("cannot import pool {0}: its node still has devices of it; move all of them, or stop the node")]
    InUse(String),
    /// The named previous owner is running but did not respond.
    #[error(
        "failed to fence node {0}, the previous owner of the devices; repeat the import, or stop that node"
    )]
    NotFenced(String),
    /// A control plane recovery still needs reports about the named pool.
    #[error(
        "cannot import pool {0} during a control plane recovery; run `ashlar node mark-lost` for its node first"
    )]
    Recovering(String),
    /// These devices of the named pool were not given.
    #[error(
        "cannot import pool {} without its devices {}; import them together, or pass --accept-missing-devices \
         with at least one device that was working when its node failed",
        .0,
        Vec::from_iter(.1.iter().map(DeviceId::to_string)).join(", ")
    )]
    Incomplete(String, BTreeSet<DeviceId>),
    /// The named pool has replicas that these volumes no longer use.
    #[error(
        "importing pool {0} would erase its replicas of volumes {1:?}, which were rebuilt elsewhere or abandoned by \
         a forced recovery; pass --discard-obsolete to confirm"
    )]
    Obsolete(String, BTreeSet<String>),
}
