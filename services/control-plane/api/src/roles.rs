//! Role-based access control for the management API.

use ashlar_control::state::CredentialRole;
use ashlar_control::state::CredentialRole::{Admin, CsiController, CsiNode, Viewer};

/// The path prefix of management API methods.
const PACKAGE: &str = "/ashlar.v1.";

/// Every API method and the roles that may call it. Calls of methods that `Viewer` may not call are audited.
///
/// The handlers add restrictions: `CsiController` may update only a volume's size, replica count and I/O limits, and
/// its clones keep their source's host policy. `CsiNode` must name a host that the volume is attached to.
pub const METHODS: &[(&str, &[CredentialRole])] = &[
    ("BackupService/CreateBackup", &[Admin, CsiController]),
    ("BackupService/DeleteBackup", &[Admin, CsiController]),
    ("BackupService/DeleteBackupSchedule", &[Admin]),
    ("BackupService/DeleteBackupSeries", &[Admin]),
    ("BackupService/DeleteBackupTarget", &[Admin]),
    ("BackupService/DismissStoppedBackups", &[Admin]),
    ("BackupService/GetBackup", &[Admin, Viewer, CsiController]),
    ("BackupService/ListBackupSchedules", &[Admin, Viewer]),
    ("BackupService/ListBackupTargets", &[Admin, Viewer]),
    ("BackupService/ListBackups", &[Admin, Viewer]),
    ("BackupService/PromoteStandby", &[Admin]),
    ("BackupService/RestoreBackup", &[Admin, CsiController]),
    ("BackupService/RestoreBackupInPlace", &[Admin]),
    ("BackupService/SetBackupSchedule", &[Admin]),
    ("BackupService/SetBackupTarget", &[Admin]),
    ("BackupService/VerifyBackup", &[Admin]),
    // Authorized by a join token instead.
    ("ClusterService/AddMember", &[]),
    // A backup lists the NQNs of hosts, which are enough to gain access.
    ("ClusterService/BackupCluster", &[Admin]),
    ("ClusterService/CheckMembers", &[Admin, Viewer]),
    ("ClusterService/CreateJoinToken", &[Admin]),
    ("ClusterService/FinalizeUpgrade", &[Admin]),
    ("ClusterService/GetCluster", &[Admin, Viewer]),
    ("ClusterService/GetHealth", &[Admin, Viewer]),
    ("ClusterService/RemoveMember", &[Admin]),
    ("ClusterService/RotateCa", &[Admin]),
    ("CredentialService/CreateCredential", &[Admin]),
    ("CredentialService/DeleteCredential", &[Admin]),
    ("CredentialService/ListCredentials", &[Admin, Viewer]),
    ("DeviceService/AddDevice", &[Admin]),
    ("DeviceService/ImportDevices", &[Admin]),
    ("DeviceService/ListDevices", &[Admin, Viewer]),
    ("DeviceService/RemoveDevice", &[Admin]),
    ("DeviceService/CancelDeviceRemoval", &[Admin]),
    ("EventService/ListEvents", &[Admin, Viewer]),
    ("EventService/WatchEvents", &[Admin, Viewer]),
    ("HostService/CreateHost", &[Admin]),
    ("HostService/DeleteHost", &[Admin]),
    ("HostService/FinishKeyRotation", &[Admin]),
    ("HostService/GetHost", &[Admin, Viewer]),
    // `CsiNode` gets only the keys of ephemeral hosts.
    ("HostService/GetHostKeys", &[Admin, CsiNode]),
    ("HostService/ListConnections", &[Admin, Viewer]),
    ("HostService/ListHosts", &[Admin, Viewer]),
    ("HostService/RevokeHostKeys", &[Admin]),
    ("HostService/RotateHostKeys", &[Admin]),
    ("ImageService/ExportImage", &[Admin]),
    ("ImageService/ImportImage", &[Admin]),
    ("KeyService/ActivateMasterKey", &[Admin]),
    ("KeyService/ListMasterKeys", &[Admin, Viewer]),
    ("KeyService/SetEncryptionDefault", &[Admin]),
    // Available only on the node's local socket.
    ("LocalClusterService/CreateCluster", &[]),
    ("LocalClusterService/JoinCluster", &[]),
    ("LocalClusterService/RecoverCluster", &[]),
    ("LocalClusterService/RestoreCluster", &[]),
    ("NodeService/CheckStop", &[Admin, Viewer]),
    ("NodeService/CordonNode", &[Admin]),
    ("NodeService/DrainNode", &[Admin]),
    ("NodeService/EndMaintenance", &[Admin]),
    ("NodeService/MarkNodeLost", &[Admin]),
    ("NodeService/ListNodes", &[Admin, Viewer, CsiController]),
    ("NodeService/RemoveNode", &[Admin]),
    ("NodeService/StartMaintenance", &[Admin]),
    ("NodeService/UncordonNode", &[Admin]),
    ("NodeService/UpdatePool", &[Admin]),
    ("OperationService/GetOperation", &[Admin, Viewer]),
    ("OperationService/GetRebalanceSettings", &[Admin, Viewer]),
    ("OperationService/ListOperations", &[Admin, Viewer]),
    ("OperationService/UpdateRebalanceSettings", &[Admin]),
    ("OperationService/GetBackgroundPriority", &[Admin, Viewer]),
    ("OperationService/SetBackgroundPriority", &[Admin]),
    ("OperationService/WatchOperations", &[Admin, Viewer]),
    ("SnapshotService/CreateSnapshot", &[Admin, CsiController]),
    ("SnapshotService/DeleteSnapshot", &[Admin, CsiController]),
    ("SnapshotService/DeleteSnapshotSchedule", &[Admin]),
    ("SnapshotService/GetSnapshot", &[Admin, Viewer, CsiController]),
    ("SnapshotService/ListChangedRanges", &[Admin, Viewer, CsiController]),
    ("SnapshotService/ListSnapshots", &[Admin, Viewer, CsiController]),
    ("SnapshotService/SetSnapshotSchedule", &[Admin]),
    ("VolumeService/AcceptLostBlocks", &[Admin]),
    ("VolumeService/CancelScrub", &[Admin]),
    ("VolumeService/CheckHost", &[Admin, Viewer, CsiController]),
    ("VolumeService/CheckVolume", &[Admin, Viewer]),
    ("VolumeService/ClearReservation", &[Admin]),
    ("VolumeService/CloneVolume", &[Admin, CsiController]),
    ("VolumeService/CreateVolume", &[Admin, CsiController]),
    ("VolumeService/DeleteVolume", &[Admin, CsiController]),
    ("VolumeService/FlattenVolume", &[Admin]),
    ("VolumeService/GetCapacity", &[Admin, Viewer, CsiController]),
    ("VolumeService/GetVolume", &[Admin, Viewer, CsiController, CsiNode]),
    ("VolumeService/GrantHost", &[Admin, CsiController]),
    ("VolumeService/ListVolumes", &[Admin, Viewer, CsiController]),
    ("VolumeService/MoveVolume", &[Admin]),
    ("VolumeService/RecordFormat", &[Admin, CsiNode]),
    ("VolumeService/RecoverVolume", &[Admin]),
    ("VolumeService/RegisterHost", &[Admin, CsiNode]),
    ("VolumeService/RevertVolume", &[Admin]),
    ("VolumeService/RevokeHost", &[Admin, CsiController]),
    ("VolumeService/ScrubVolume", &[Admin]),
    ("VolumeService/UpdateVolume", &[Admin, CsiController]),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &[Admin, Viewer]),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", &[Admin, Viewer]),
];

/// Returns the method name and allowed roles for a gRPC path, or `None` if the method is unknown.
pub fn lookup(path: &str) -> Option<(&'static str, &'static [CredentialRole])> {
    let method = path.strip_prefix(PACKAGE).unwrap_or(path);
    METHODS.iter().find(|(name, _)| *name == method).copied()
}
