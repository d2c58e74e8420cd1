//! The commands that change nodes, pools and devices.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::SchedulingState;
use crate::ids::{DeviceId, Instance, MemberId, NodeId, PoolId, ReplicaId, SegmentId};
use crate::replicas::CacheReport;

/// A change to nodes, pools and devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum NodeCommand {
    /// Registers a new or restarted node.
    Register {
        node: NodeId,
        /// The node name.
        name: String,
        /// The node's current process instance.
        instance: Instance,
        /// The Raft member that runs on the node.
        member: MemberId,
        /// NVMe/TCP portals for hosts.
        addresses: Vec<String>,
        /// Topology labels, such as `zone`.
        topology: BTreeMap<String, String>,
    },
    /// Cordons, drains or uncordons a node.
    SetScheduling { node: NodeId, scheduling: SchedulingState },
    /// Starts or ends the maintenance of a node (CONTROL C51).
    SetMaintenance {
        node: NodeId,
        /// The maintenance to start, or `None` to end it.
        start: Option<MaintenanceStart>,
    },
    /// Records that a node went down or came back up. Failover uses the leader's failure detector, not this flag.
    SetDown {
        node: NodeId,
        /// Whether the node is down.
        is_down: bool,
    },
    /// Rebuilds the replicas of a node that is down, without delay or limit (CONTROL C11).
    Rebuild { node: NodeId },
    /// Makes primaries stop using the replicas of a node that is about to exit, until it registers a new instance.
    AnnounceShutdown {
        node: NodeId,
        /// The process that is stopping.
        instance: Instance,
    },
    /// Removes a node that no longer holds needed data.
    Remove { node: NodeId },
    /// Records how much metadata a node's devices can store a copy of (CONTROL C90).
    SetMetadataCapacity { node: NodeId, bytes: u64 },
    /// Creates or updates a pool.
    SetPool {
        pool: PoolId,
        /// The node that owns the pool.
        node: NodeId,
        /// The pool name.
        name: String,
        /// The device class.
        class: String,
        /// Bytes available for provisioning.
        capacity_bytes: u64,
        /// The devices have a volatile write cache and may lose unflushed writes on power loss.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_volatile: bool,
    },
    /// Records the state of a pool's volatile write caches (PROTOCOL R3, R31).
    ReportCache {
        pool: PoolId,
        /// The report of the pool's node.
        report: CacheReport,
    },
    /// Transfers a pool, with its replicas, to the node that now has its devices (PROTOCOL R22).
    MovePool {
        pool: PoolId,
        /// The expected owner (compare-and-set).
        from: NodeId,
        /// The new owner.
        to: NodeId,
        /// The pool's name on the new owner.
        name: String,
    },
    /// Records that a device was added, has failed, recovered or changed.
    SetDevice {
        device: DeviceId,
        /// The device's pool.
        pool: PoolId,
        /// The device's current or last known path.
        path: String,
        /// The device is absent or has failed.
        is_missing: bool,
        /// The device is attached, but takes no writes.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_read_only: bool,
        /// The device had a volatile write cache when it was last attached.
        is_volatile: bool,
        /// Usable bytes when the device was last attached, or 0 if unknown.
        capacity_bytes: u64,
    },
    /// Starts or cancels draining a device before its removal.
    DrainDevice {
        device: DeviceId,
        /// The replicas to move off the device, or `None` to cancel the drain.
        replicas: Option<BTreeSet<ReplicaId>>,
    },
    /// Declares a missing device permanently lost, so that remedies stop waiting for it (PROTOCOL R38).
    MarkDeviceLost { device: DeviceId },
    /// Removes a device from its pool.
    RemoveDevice { device: DeviceId },
    /// Atomically records what the failure of a device has cost replicas.
    ReportReplicaLoss {
        /// The affected replicas; at most [`ITEMS_MAX`](crate::command::ITEMS_MAX).
        replicas: Vec<(SegmentId, ReplicaId)>,
        loss: ReplicaLoss,
    },
}

impl NodeCommand {
    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::Register { .. }
            | Self::SetScheduling { .. }
            | Self::SetMaintenance { .. }
            | Self::SetDown { .. }
            | Self::Rebuild { .. }
            | Self::AnnounceShutdown { .. }
            | Self::SetMetadataCapacity { .. }
            | Self::SetPool { .. }
            | Self::ReportCache { .. }
            | Self::SetDevice { .. }
            | Self::DrainDevice { .. }
            | Self::MarkDeviceLost { .. }
            | Self::RemoveDevice { .. } => true,
            Self::ReportReplicaLoss { loss, .. } => *loss == ReplicaLoss::Data,
            Self::Remove { .. } | Self::MovePool { .. } => false,
        }
    }
}

/// What a replica has lost in the failure of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaLoss {
    /// A device with a volatile cache was reopened, so the replica counts as restarted (PROTOCOL R3).
    Cache,
    /// A device is permanently lost with part of the data, so the replica becomes blank. It must be out of sync
    /// (PROTOCOL R4).
    Data,
}

/// A maintenance that its proposer has found to be safe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceStart {
    /// Shown to operators, and identifies the automation that started it.
    pub reason: String,
    /// The nodes that the check took to be in maintenance (compare-and-set).
    pub others: BTreeSet<NodeId>,
}
