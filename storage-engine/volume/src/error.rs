//! Errors of the storage engine.

use std::io;
use std::path::PathBuf;

use ashlar_io::{DeviceId, NodeId};
use ashlar_replication::PeerError;
use ashlar_store::ShardId;
use ashlar_store::device::OpenError;
use ashlar_store::format::catalog::CatalogTooLarge;

use crate::data_core::CoreError;
use crate::platform::CoreStopped;
use crate::state::StateError;

/// Error in a replica or device operation.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The node state could not be read or written.
    #[error(transparent)]
    State(#[from] StateError),
    /// The node state is missing and could not be restored from the devices.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// The state directory was rolled back, and the control plane data in it could not be marked as outdated.
    #[error("failed to mark the state directory as rolled back: {0}")]
    RollbackMarker(#[source] io::Error),
    /// The node is shutting down.
    #[error(transparent)]
    Stopped(#[from] CoreStopped),
    /// An operation on a data core failed.
    #[error(transparent)]
    Core(#[from] CoreError),
    /// A device cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The device is unknown or has already been removed.
    #[error("device {0} not found")]
    UnknownDevice(DeviceId),
    /// The device is attached or holds data.
    #[error("device {0} is in use")]
    DeviceInUse(DeviceId),
    /// The lane in which a clone's shard must be has reached its shard limit.
    #[error(
        "failed to create shard {shard}: its family's lane on device {device} has reached the limit of {max} shards; \
         delete clones of the same source, or other volumes on that device"
    )]
    LaneFull {
        /// The new shard.
        shard: ShardId,
        /// The device that stores its family.
        device: DeviceId,
        /// Maximum number of shards per lane on that device.
        max: u64,
    },
    /// The backup of the node state on this device is outdated.
    #[error(
        "the node state does not fit device {0} even when compressed: {1}; delete snapshots or volumes, because the \
         backup on this device is outdated until it fits"
    )]
    BackupTooLarge(DeviceId, #[source] CatalogTooLarge),
    /// No device has accepted the backup of the node state.
    #[error("failed to write the backup of the node state to any device; check the node's devices")]
    BackupFailed,
    /// A disk was enlarged, but its device has not grown to fill it.
    #[error("device {} does not use all of its disk: {cause}", path.display())]
    Growth {
        /// The path of the device.
        path: PathBuf,
        /// The error of the last attempt.
        cause: String,
    },
    /// A device operation is taking too long.
    #[error("timed out waiting for a device")]
    Busy,
    /// Deleting data from the device failed.
    #[error("failed to free space on device {0}: {1}")]
    Free(DeviceId, #[source] PeerError),
}

/// Failure of a shard move.
#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    /// The shard could not be copied.
    #[error(transparent)]
    Transfer(#[from] ashlar_store::lane::TransferError),
    /// A device failed during the commit.
    #[error("device {0} failed")]
    DeviceFailed(DeviceId),
    /// No pause was long enough to complete the copy.
    #[error("the destination is too slow to catch up with the writes")]
    TooBusy,
    /// Shards must move off a device, but none can.
    #[error("device {0}: {1}")]
    Blocked(DeviceId, String),
    /// The node state could not be written.
    #[error(transparent)]
    State(#[from] StateError),
    /// The node is shutting down.
    #[error(transparent)]
    Stopped(#[from] CoreStopped),
}

/// Error opening or claiming a device.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The device could not be locked or opened.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The device is not an Ashlar device, or is corrupt.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The superblock could not be written.
    #[error("failed to write superblock: {0}")]
    Restore(#[from] ashlar_io::DiskError),
    /// The device has no node state to restore or import.
    #[error("device {0} has never belonged to a node")]
    Unowned(DeviceId),
    /// The device belongs to the node with the second ID.
    #[error(
        "device {0} belongs to node {1}; to use it here with its data, run `ashlar device import`; to restore that \
         node after a reinstall, start ashlard with an empty state directory and --restore-from"
    )]
    OtherNode(DeviceId, NodeId),
    /// The device was retired or marked lost.
    #[error(
        "device {0} was removed, or its data was rebuilt elsewhere while it was missing; to reuse it, format it \
         with --force"
    )]
    Removed(DeviceId),
    /// The device's pool is no longer configured.
    #[error(
        "device {0} belongs to pool {1}, which is not configured; restore the pool's name if it was renamed, or, if \
         the pool has moved to another node without this device, format the device with --force"
    )]
    OtherPool(DeviceId, String),
    /// The device was formatted for another pool than the requested one.
    #[error(
        "device {device} belongs to pool {pool}, not {requested}; to change its pool, run `ashlar device remove` if it \
         is still listed, then reformat it with `ashlar device add --force --pool {requested} PATH`"
    )]
    PoolMismatch {
        device: DeviceId,
        /// The pool in its superblock.
        pool: String,
        /// The pool in the request.
        requested: String,
    },
    /// The device's lanes could not be opened.
    #[error("device {0} cannot be used: {1}")]
    Unusable(DeviceId, String),
    /// The devices at two paths have the same ID.
    #[error("{} and {} have the same device ID {}; detach one of them", .1.display(), .2.display(), .0)]
    DuplicateId(DeviceId, PathBuf, PathBuf),
    /// The node is shutting down.
    #[error(transparent)]
    Stopped(#[from] CoreStopped),
}

/// Error restoring the node state from the devices.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The devices belong to different nodes.
    #[error(
        "no node state found, and the configured devices belong to different nodes ({0} and {1}); restore the state \
         from a backup, or configure the devices of only one node"
    )]
    MultipleNodes(NodeId, NodeId),
    /// No device of the node has a valid backup.
    #[error(
        "no node state found, and the devices of node {0} have no valid backup of it; restore the state directory, or \
         reformat the devices, which erases their data"
    )]
    NoBackup(NodeId),
    /// The node's state has changed since the newest backup that fit a device.
    #[error(
        "no node state found, and the backup on the devices of node {0} is outdated, because the state had outgrown \
         them. Restore the state directory, or start once with --accept-missing-devices; unless the control plane or \
         another node has newer records, that deletes all snapshots, omits newer volumes, and can bring back deleted \
         volumes with wrong data"
    )]
    Outdated(NodeId),
    /// A device that the operator named cannot be opened.
    #[error("cannot restore from {}: {}", .0.display(), .1)]
    Unusable(PathBuf, #[source] DeviceError),
    /// The backup lists these missing devices.
    #[error(
        "no node state found, and its on-device backup lists missing devices that may have newer data: {}. Attach \
         them, or start once with --accept-missing-devices if they are permanently lost",
        .0.join(", ")
    )]
    Missing(Vec<String>),
}
