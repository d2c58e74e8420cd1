//! Role-based access control for the management API.

use ashlar_control::credentials::CredentialRole::{
    self, Admin, Console, CsiController, CsiNode, Host, Viewer,
};

use self::Reach::{Cluster, Project};

/// The path prefix of management API methods.
const PACKAGE: &str = "/ashlar.v1.";

/// Whether a credential that is limited to a project may call a method (CONTROL C69).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// It may. The handler confines the call to the project.
    Project,
    /// It may not, because the method shows or changes what all projects share.
    Cluster,
}

/// The name of a method, its reach, and the roles that may call it.
pub type Method = (&'static str, Reach, &'static [CredentialRole]);

pub(crate) const CREATE_LOGIN: &str = "CredentialService/CreateLogin";
pub(crate) const REDEEM_LOGIN: &str = "CredentialService/RedeemLogin";
pub(crate) const END_LOGIN: &str = "CredentialService/EndLogin";

/// Every API method. Calls of methods that `Viewer` may not call are audited, and so are those that change logins.
///
/// The handlers add restrictions: `CsiController` may update only a volume's size, replica count and I/O limits, may
/// not purge one, and its copies keep their source's protection. `CsiNode` must name a host that the volume is
/// attached to. `Host` is limited to the NQN and the volumes of its credential.
pub const METHODS: &[Method] = &[
    ("AttachmentService/AttachVolume", Project, &[Admin, Host]),
    ("AttachmentService/DetachVolume", Project, &[Admin, Host]),
    ("AttachmentService/GetAttachment", Project, &[Admin, Host]),
    ("BackupRecoveryService/ApplyRecovery", Cluster, &[Admin]),
    // A plan lists the NQNs of hosts.
    ("BackupRecoveryService/PlanRecovery", Cluster, &[Admin]),
    ("BackupService/AcknowledgeRestoreDamage", Project, &[Admin]),
    ("BackupService/CreateBackup", Project, &[Admin, CsiController]),
    ("BackupService/DeleteBackup", Project, &[Admin, CsiController]),
    ("BackupService/DeleteBackupSeries", Cluster, &[Admin]),
    ("BackupService/DeleteBackupTarget", Cluster, &[Admin]),
    ("BackupService/DismissStoppedBackups", Project, &[Admin]),
    ("BackupService/GetBackup", Project, &[Admin, Viewer, CsiController]),
    ("BackupService/ListBackupTargets", Project, &[Admin, Viewer]),
    ("BackupService/ListBackups", Project, &[Admin, Viewer, CsiController]),
    ("BackupService/PromoteStandby", Project, &[Admin]),
    ("BackupService/RestoreBackup", Project, &[Admin, CsiController]),
    ("BackupService/RestoreBackupInPlace", Project, &[Admin]),
    ("BackupService/SetBackupTarget", Cluster, &[Admin]),
    ("BackupService/UpdateBackupTarget", Cluster, &[Admin]),
    ("BackupService/VerifyBackup", Project, &[Admin]),
    // Authorized by a join token instead.
    ("ClusterService/AddMember", Cluster, &[]),
    ("ClusterService/CheckJoin", Cluster, &[]),
    // A backup lists the NQNs of hosts, which are enough to gain access.
    ("ClusterService/BackupCluster", Cluster, &[Admin]),
    ("ClusterService/CheckMembers", Cluster, &[Admin, Viewer]),
    ("ClusterService/CreateJoinToken", Cluster, &[Admin]),
    ("ClusterService/FinalizeUpgrade", Cluster, &[Admin]),
    ("ClusterService/GetCluster", Project, &[Admin, Viewer]),
    ("ClusterService/GetHealth", Project, &[Admin, Viewer]),
    ("ClusterService/RemoveMember", Cluster, &[Admin]),
    ("ClusterService/RotateCa", Cluster, &[Admin]),
    ("CredentialService/CreateCredential", Project, &[Admin]),
    // The other roles belong to programs, and depend on restrictions that a console does not know.
    (CREATE_LOGIN, Project, &[Admin, Viewer]),
    ("CredentialService/DeleteCredential", Project, &[Admin]),
    (END_LOGIN, Project, &[Admin, Viewer]),
    ("CredentialService/GetCaller", Project, &[Admin, Viewer, Console]),
    ("CredentialService/ListCredentials", Project, &[Admin, Viewer]),
    (REDEEM_LOGIN, Project, &[Console]),
    ("CredentialService/UpdateCredential", Project, &[Admin]),
    ("DeviceService/AddDevice", Cluster, &[Admin]),
    ("DeviceService/ImportDevices", Cluster, &[Admin]),
    ("DeviceService/ListDevices", Cluster, &[Admin, Viewer]),
    ("DeviceService/RemoveDevice", Cluster, &[Admin]),
    // A scan opens and reads disks that do not belong to Ashlar.
    ("DeviceService/ScanDisks", Cluster, &[Admin]),
    ("DeviceService/CancelDeviceRemoval", Cluster, &[Admin]),
    ("EventService/ListEvents", Project, &[Admin, Viewer]),
    ("EventService/WatchEvents", Project, &[Admin, Viewer]),
    ("HostService/CreateHost", Project, &[Admin]),
    ("HostService/DeleteHost", Project, &[Admin]),
    ("HostService/FinishKeyRotation", Project, &[Admin]),
    ("HostService/GetHost", Project, &[Admin, Viewer]),
    // `CsiNode` gets only the keys of ephemeral hosts.
    ("HostService/GetHostKeys", Project, &[Admin, CsiNode]),
    ("HostService/ListConnections", Project, &[Admin, Viewer]),
    ("HostService/ListHosts", Project, &[Admin, Viewer]),
    ("HostService/RevokeHostKeys", Project, &[Admin]),
    ("HostService/RotateHostKeys", Project, &[Admin]),
    ("ImageService/ExportImage", Project, &[Admin]),
    ("ImageService/ImportImage", Project, &[Admin]),
    ("KeyService/ActivateMasterKey", Cluster, &[Admin]),
    ("KeyService/ListMasterKeys", Cluster, &[Admin, Viewer]),
    ("KeyService/SetEncryptionDefault", Cluster, &[Admin]),
    // Available only on the node's local socket.
    ("LocalClusterService/CreateCluster", Cluster, &[]),
    ("LocalClusterService/JoinCluster", Cluster, &[]),
    ("LocalClusterService/RecoverCluster", Cluster, &[]),
    ("LocalClusterService/RestoreCluster", Cluster, &[]),
    ("LocalClusterService/SetAddresses", Cluster, &[]),
    ("NodeService/CheckStop", Cluster, &[Admin, Viewer]),
    ("NodeService/CordonNode", Cluster, &[Admin]),
    ("NodeService/DrainNode", Cluster, &[Admin]),
    ("NodeService/EndMaintenance", Cluster, &[Admin]),
    ("NodeService/MarkNodeLost", Cluster, &[Admin]),
    ("NodeService/ListNodes", Cluster, &[Admin, Viewer]),
    ("NodeService/RebuildNode", Cluster, &[Admin]),
    ("NodeService/ReleaseNode", Cluster, &[Admin]),
    ("NodeService/RemoveNode", Cluster, &[Admin]),
    ("NodeService/StartMaintenance", Cluster, &[Admin]),
    ("NodeService/UncordonNode", Cluster, &[Admin]),
    ("NotificationService/DeleteReceiver", Cluster, &[Admin]),
    ("NotificationService/ListReceivers", Cluster, &[Admin]),
    ("NotificationService/SetReceiver", Cluster, &[Admin]),
    ("OperationService/GetOperation", Project, &[Admin, Viewer]),
    ("OperationService/GetRebalanceSettings", Cluster, &[Admin, Viewer]),
    ("OperationService/ListOperations", Project, &[Admin, Viewer]),
    ("OperationService/UpdateRebalanceSettings", Cluster, &[Admin]),
    ("OperationService/GetBackgroundPriority", Cluster, &[Admin, Viewer]),
    ("OperationService/SetBackgroundPriority", Cluster, &[Admin]),
    ("OperationService/WatchOperations", Project, &[Admin, Viewer]),
    ("PolicyService/DeletePolicy", Project, &[Admin]),
    ("PolicyService/GetPolicy", Project, &[Admin, Viewer]),
    ("PolicyService/ListPolicies", Project, &[Admin, Viewer]),
    ("PolicyService/SetPolicy", Project, &[Admin]),
    ("ProjectService/CreateProject", Cluster, &[Admin]),
    ("ProjectService/DeleteProject", Cluster, &[Admin]),
    ("ProjectService/GetProject", Project, &[Admin, Viewer]),
    ("ProjectService/ListProjects", Project, &[Admin, Viewer]),
    ("ProjectService/UpdateProject", Cluster, &[Admin]),
    ("SnapshotService/CreateSnapshot", Project, &[Admin, CsiController]),
    ("SnapshotService/DeleteSnapshot", Project, &[Admin, CsiController]),
    ("SnapshotService/GetSnapshot", Project, &[Admin, Viewer, CsiController]),
    ("SnapshotService/ListChangedRanges", Project, &[Admin, Viewer, CsiController]),
    ("SnapshotService/ListSnapshots", Project, &[Admin, Viewer, CsiController]),
    ("StatisticsService/GetIoStatistics", Project, &[Admin, Viewer]),
    ("TrashService/ListTrash", Project, &[Admin, Viewer]),
    ("TrashService/PurgeVolume", Project, &[Admin]),
    ("TrashService/UndeleteVolume", Project, &[Admin]),
    ("TrashService/UpdateTrashSettings", Cluster, &[Admin]),
    ("VolumeService/AcceptLostBlocks", Project, &[Admin]),
    ("VolumeService/BindHost", Project, &[Admin, CsiNode]),
    ("VolumeService/CancelScrub", Project, &[Admin]),
    ("VolumeService/CheckHost", Project, &[Admin, Viewer, CsiController]),
    ("VolumeService/CheckVolume", Project, &[Admin, Viewer]),
    ("VolumeService/ClearReservation", Project, &[Admin]),
    ("VolumeService/CloneVolume", Project, &[Admin, CsiController]),
    ("VolumeService/CreateVolume", Project, &[Admin, CsiController]),
    ("VolumeService/DeleteVolume", Project, &[Admin, CsiController]),
    ("VolumeService/FlattenVolume", Project, &[Admin]),
    ("VolumeService/GetCapacity", Project, &[Admin, Viewer, CsiController]),
    ("VolumeService/GetVolume", Project, &[Admin, Viewer, CsiController, CsiNode]),
    ("VolumeService/GrantHost", Project, &[Admin, CsiController]),
    ("VolumeService/ListVolumes", Project, &[Admin, Viewer, CsiController]),
    ("VolumeService/MeasureLatency", Project, &[Admin, Viewer]),
    ("VolumeService/MoveVolume", Cluster, &[Admin]),
    ("VolumeService/RecordFormat", Project, &[Admin, CsiNode, Host]),
    ("VolumeService/RecoverVolume", Project, &[Admin]),
    ("VolumeService/RegisterHost", Project, &[Admin, CsiNode]),
    ("VolumeService/RevertVolume", Project, &[Admin]),
    ("VolumeService/RevokeHost", Project, &[Admin, CsiController]),
    ("VolumeService/ScrubVolume", Project, &[Admin]),
    ("VolumeService/UpdateVolume", Project, &[Admin, CsiController]),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Project, &[Admin, Viewer]),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Project, &[Admin, Viewer]),
];

/// What a shared console may call for an administrator at any time, besides the methods of viewers. None of these
/// creates a credential, returns a key or the data of a volume, or sends data to a new place.
///
/// The handlers add restrictions: a console may update only a volume's size, replica count and I/O limits, may not
/// purge a volume or format a disk that is not blank, and its copies keep their source's protection and admit no hosts.
/// Lowering the replica count, creating a volume with hosts and adding a volume to a credential need a recent login.
const CONSOLE_METHODS: &[&str] = &[
    "BackupService/CreateBackup",
    "BackupService/RestoreBackup",
    "CredentialService/UpdateCredential",
    "DeviceService/AddDevice",
    "DeviceService/RemoveDevice",
    "DeviceService/ScanDisks",
    "NodeService/DrainNode",
    "NodeService/EndMaintenance",
    "NodeService/RebuildNode",
    "NodeService/StartMaintenance",
    "NodeService/UncordonNode",
    "NotificationService/ListReceivers",
    "SnapshotService/CreateSnapshot",
    "SnapshotService/DeleteSnapshot",
    "TrashService/UndeleteVolume",
    "VolumeService/CloneVolume",
    "VolumeService/CreateVolume",
    "VolumeService/DeleteVolume",
    "VolumeService/RevertVolume",
    "VolumeService/RevokeHost",
    "VolumeService/UpdateVolume",
];

pub(crate) const GIVE_ACCESS: &str = "give a host access";

/// What a console may call only with a recent login, and how the refusal names it. These open data to a new reader, or
/// destroy its last copy, and revoking the login does not undo that.
const RECENT_LOGIN_METHODS: &[(&str, &str)] = &[
    ("BackupService/DeleteBackup", "delete a backup"),
    ("BackupService/SetBackupTarget", "add or change a backup target"),
    // The handler accepts only the role of a host from a shared console.
    ("CredentialService/CreateCredential", GIVE_ACCESS),
    // It would silence the reports of an attack.
    ("NotificationService/DeleteReceiver", "remove a notification"),
    ("NotificationService/SetReceiver", "add or change a notification"),
    // Its retention deletes backups.
    ("PolicyService/SetPolicy", "add or change a policy"),
    ("VolumeService/GrantHost", GIVE_ACCESS),
];

/// Returns what a method does, as a verb phrase, if a console needs a recent login to call it.
pub fn action_needing_recent_login(name: &str) -> Option<&'static str> {
    RECENT_LOGIN_METHODS.iter().find(|(method, _)| *method == name).map(|(_, action)| *action)
}

/// Returns whether a shared console may call a method for a user who may call it.
pub fn is_open_to_consoles(name: &str) -> bool {
    // A login that could create another would never expire, and always be recent.
    if name == CREATE_LOGIN {
        return false;
    }
    CONSOLE_METHODS.contains(&name)
        || action_needing_recent_login(name).is_some()
        || lookup(name).is_some_and(|(_, _, roles)| roles.contains(&Viewer))
}

/// Returns the method at a gRPC path, or `None` if it is unknown.
pub fn lookup(path: &str) -> Option<Method> {
    let method = path.strip_prefix(PACKAGE).unwrap_or(path);
    METHODS.iter().find(|(name, ..)| *name == method).copied()
}

/// The daemon's tests check that the tables are enforced. These check that the tables keep to SECURITY.md.
#[cfg(test)]
mod tests {
    use super::*;

    fn methods_of(role: CredentialRole) -> Vec<&'static str> {
        METHODS.iter().filter(|(.., roles)| roles.contains(&role)).map(|(name, ..)| *name).collect()
    }

    #[test]
    fn roles_of_hosts_workers_and_consoles_can_list_nothing() {
        let host = [
            "AttachmentService/AttachVolume",
            "AttachmentService/DetachVolume",
            "AttachmentService/GetAttachment",
            "VolumeService/RecordFormat",
        ];
        let worker = [
            "HostService/GetHostKeys",
            "VolumeService/BindHost",
            "VolumeService/GetVolume",
            "VolumeService/RecordFormat",
            "VolumeService/RegisterHost",
        ];
        assert_eq!(methods_of(Host), host);
        assert_eq!(methods_of(CsiNode), worker);
        assert_eq!(methods_of(Console), ["CredentialService/GetCaller", REDEEM_LOGIN]);
    }

    #[test]
    fn csi_controller_manages_only_volumes_snapshots_and_backups_of_a_project() {
        for (name, reach, _) in METHODS.iter().filter(|(.., roles)| roles.contains(&CsiController)) {
            let (service, _) = name.split_once('/').expect("name has a service and a method");
            assert!(["VolumeService", "SnapshotService", "BackupService"].contains(&service), "{name}");
            assert_eq!(*reach, Project, "{name}");
        }
    }
}
