//! Errors of the agent.

use std::time::Duration;

use ashlar_control::apply::Rejection;
use ashlar_control::ids::NodeId;
use ashlar_control::operator::PlanError;
use ashlar_control::takeover::TakeoverBlocked;
use ashlar_replication::{LayoutError, SnapshotError, VolumeError};
use ashlar_volume::data_core::CoreError;
use ashlar_volume::state::StateError;
use ashlar_volume::{CoreStopped, EngineError, MoveError};

use crate::environment::{ControlError, ExportError};
use crate::import_plan::ImportError;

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
    /// A request to another node's agent failed.
    #[error("request to node {node} failed: {cause}")]
    Remote {
        /// The node's name.
        node: String,
        /// The error of the transport or of that node.
        cause: String,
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
        "failed to open segment {0} for its first write: an in-sync replica is unavailable and cannot be removed; \
         check its node and devices"
    )]
    FirstWriteBlocked(u32),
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
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopped,
}

impl From<CoreStopped> for AgentError {
    fn from(_: CoreStopped) -> Self {
        Self::Stopped
    }
}

/// The reason a missing device cannot be rebuilt within its pool.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RebuildBlocker {
    /// The device holds the only complete replica of a segment of the named volume.
    #[error(
        "device holds the last in-sync replica of a segment of volume {0}; reattach the device, or delete the volume \
         if the device is permanently lost"
    )]
    LastReplica(String),
    /// The device holds an in-sync replica of a volume that can be recovered from another replica.
    #[error(
        "device holds an in-sync replica of volume {volume}, which may have writes that its other replicas lack; \
         reattach the device, repeat the command once the volume is available, or give up those writes with `ashlar \
         volume recover {volume} --from {node} --accept-data-loss`"
    )]
    NewestReplica {
        /// The volume's name.
        volume: String,
        /// The name of a node with another replica.
        node: String,
    },
    /// The control plane may still rely on the device's replicas.
    #[error("device has not yet been reported missing to the control plane")]
    NotReported,
    /// The replicas must be rebuilt in other pools.
    #[error("the rest of the pool has insufficient capacity for this device's data")]
    NoCapacity,
}
