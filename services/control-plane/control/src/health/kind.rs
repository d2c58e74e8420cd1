//! The table of condition kinds. Their names are part of the API and of the metrics, and never change.

use serde::{Deserialize, Serialize};

macro_rules! kinds {
    ($($(#[doc = $doc:literal])+ $name:ident: $severity:ident,)+) => {
        /// The type of a health condition.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Kind {
            /// Every kind.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Returns the name, such as `NodeDown`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)+
                }
            }

            /// Returns the severity of conditions of this kind.
            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$name => Severity::$severity,)+
                }
            }

            /// Returns the description for the reference documentation.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($doc),+).trim_start(),)+
                }
            }
        }
    };
}

kinds! {
    /// The contacted node cannot reach a control plane leader. Changes and failovers are blocked, and its other
    /// conditions are based on the last state that it knows.
    NoLeader: Critical,
    /// The contacted node's Raft member has stopped or does not respond, so it knows nothing about the cluster.
    MemberFailed: Critical,
    /// A member's state differs from the leader's, so one of them is corrupt.
    MemberDiverged: Critical,
    /// A member is more than 100 log entries behind the leader, or has no current report from it.
    MemberLagging: Warning,
    /// A member has no registered node, usually because its node has rejoined as a new member.
    MemberOrphaned: Warning,
    /// A voter is unreachable, and losing one more would block all changes.
    QuorumAtRisk: Warning,
    /// The nodes are in several zones or other failure domains, but the loss of one would block all changes.
    QuorumInOneDomain: Warning,
    /// A restored or recovered control plane is waiting for nodes to report their volumes.
    RecoveryPending: Warning,
    /// Nodes run different versions, or an upgrade has not been finalized.
    UpgradePending: Warning,
    /// An API credential made for more than a day has expired, or has at most 14 days and a third of its lifetime left.
    CredentialExpiring: Warning,
    /// A CA rotation has not finished within a minute, so the previous CA is still trusted.
    CaRotationStalled: Warning,
    /// All holders of the CA key are down. No node can join or renew its certificate, and the CA cannot be rotated.
    CaKeyUnavailable: Warning,
    /// A node is unreachable from the leader or, if there is no leader, from the contacted node.
    NodeDown: Warning,
    /// A node keeps crashing, losing contact or becoming slow. Until it has been stable for a while, it is avoided as
    /// leader, as primary and for new replicas.
    NodeUnstable: Warning,
    /// A node's Raft member is running, but the contacted node has no report from it that is less than 5 s old.
    NodeStatusUnknown: Warning,
    /// A node is cordoned, draining, drained or in maintenance.
    NodeCordoned: Warning,
    /// A node's clock differs from the cluster time by a second or more, or the cluster time has moved back.
    ClockSkew: Warning,
    /// A background task, such as a rebuild, drain or takeover, keeps failing or is blocked.
    ReconcileFailing: Warning,
    /// No reachable primary has the volume open, or a segment has no reachable in-sync replica.
    VolumeUnavailable: Critical,
    /// The primary of an encrypted volume lacks its master key. Hosts and backups wait, and rebuilds continue.
    VolumeLocked: Critical,
    /// There is no current report from the volume's primary.
    VolumeStatusUnknown: Critical,
    /// I/O has been waiting for at least 5 s for a replica that cannot be evicted.
    VolumeStalled: Critical,
    /// A host is connected to a volume, but has no working path to its primary, so its I/O is stalled.
    HostPathMissing: Critical,
    /// In the last 15 s, a request failed or waited because a pool is full, or the last in-sync replica returned an
    /// error, or a write waited for a read-only device, or 5 s for space or for its segment to be created. Or the last
    /// in-sync replica is on a missing device.
    VolumeIoErrors: Critical,
    /// Blocks of a volume, of its snapshots or of those that it inherits from have no valid data on any in-sync
    /// replica. Clears when they are repaired, overwritten or accepted.
    VolumeDataLost: Critical,
    /// A volume has fewer in-sync replicas than requested, and no resync is about to restore all the others.
    VolumeDegraded: Warning,
    /// A volume has fewer in-sync replicas than requested, and all the others are being resynced or rebuilt.
    VolumeResyncing: Warning,
    /// At the current rate, the resyncs and rebuilds of degraded volumes will take more than 12 hours.
    RebuildSlow: Warning,
    /// Several nodes are down or flapping, and rebuilding all their replicas would fill a pool beyond 80%.
    RebuildWithheld: Warning,
    /// If a node were lost, the others would lack the space to rebuild its replicas. Replicas that have no other
    /// failure domain to go to, such as three on three nodes, do not count.
    SpareCapacityLow: Warning,
    /// Writes have lately waited for a slow replica, or there is no other. It stays for redundancy.
    VolumeSlow: Warning,
    /// In the last 30 s, I/O has waited for 5 s because the link to a replica is full. Redundancy is not affected.
    VolumeCongested: Warning,
    /// A write-through volume has an in-sync replica in a pool with a volatile write cache. Its data is safe, but every
    /// write waits for a device flush.
    WriteThroughSlow: Warning,
    /// In the last 5 minutes, a host's path to a node other than the primary dropped large packets. It is avoided.
    HostPathUnreliable: Warning,
    /// For 10 s, a connected host has had paths to fewer nodes than hold in-sync replicas, or no standby node in common
    /// with the volume's other hosts. A failover can stall its I/O.
    HostStandbyMissing: Warning,
    /// A host has access to a volume, but cannot connect: its keys were lost in a restore, or it lacks a key that the
    /// volume requires.
    HostKeysMissing: Warning,
    /// In the last 30 s, a second system has tried to use an exclusive attachment, and was refused. Either it is a copy
    /// of the host, or the host's machine ID or firmware UUID has changed.
    AttachmentConflict: Warning,
    /// A node's keyring file lacks a master key that is in use. The node cannot serve the volumes of that key, at the
    /// latest after its next restart.
    MasterKeyMissing: Warning,
    /// A device is absent or was detached after I/O errors, or part of it is unusable.
    DeviceMissing: Warning,
    /// A drive reports a defect, or refuses writes. It is drained and removed if its data fits elsewhere.
    DeviceFailing: Warning,
    /// A drive is too hot or too cold, or has used up its rated endurance. Or a device is too full for its write log.
    DeviceAtRisk: Warning,
    /// A device has lost both copies of some metadata, or has returned with older contents. The affected blocks are
    /// being repaired from other replicas, or are lost if there are none.
    DeviceMetadataLost: Warning,
    /// On a node, the periodic scrub of a volume has been due for longer than the scrub interval, or a day if that is
    /// shorter, plus the time to read the volume. Corruption may go unnoticed.
    ScrubOverdue: Warning,
    /// A device is much slower than the others of its class. Its replicas are avoided, and later replaced.
    DeviceSlow: Warning,
    /// A node is starved of CPU time. It is avoided as primary and as replica.
    NodeSlow: Warning,
    /// Links between nodes are slow, lose packets or drop large packets. They are avoided if other links are much
    /// faster. Otherwise the condition is on the cluster.
    NetworkSlow: Warning,
    /// One of a node's cluster addresses is unreachable, has not been stable since, or is also configured on another
    /// node. Traffic uses another one, if there is one.
    NetworkPathDown: Warning,
    /// A node is configured to listen on an address that none of its interfaces has.
    AddressMissing: Warning,
    /// In a cluster of several machines, a node has only loopback addresses for other nodes, or for hosts.
    AddressUnusable: Warning,
    /// A node's state directory is full or cannot be written, and the node is avoided as primary. Or syncs in it take
    /// 400 ms or more, which delays changes and failovers.
    StateDiskDegraded: Warning,
    /// In the last 10 s, `ashlard` has lacked file descriptors, memory or threads. Its devices stay attached, but new
    /// connections may fail and I/O may wait. Or, in the last minute, the node has refused an NVMe or API connection
    /// because all are in use, or because a project, host or credential has used up its share.
    NodeResourcesLow: Warning,
    /// Less than 10% of a pool or of its unreserved space is free, or too little for the next snapshot of a volume.
    /// While unreserved space is low, policies take no additional snapshots.
    PoolNearFull: Warning,
    /// Less than 3% of a pool's unreserved space is free, so writes to thin volumes are about to fail, and overwrites
    /// after a snapshot to wait. Or the pool is almost full, and has shrunk below its reservations.
    PoolFull: Critical,
    /// The snapshot index on a node needs at least 80% of its memory limit.
    SnapshotIndexLarge: Warning,
    /// The clones in a pool have at least 80% of the shards at which new clones are refused.
    CloneCountHigh: Warning,
    /// A project uses at least 90% of its quota.
    ProjectQuotaLow: Warning,
    /// A project has at least 90% of the volumes, snapshots, hosts, CSI node registrations or other objects that it may
    /// have, or of its share of a node's metadata.
    ProjectLimitNear: Warning,
    /// A backup cannot be started or uploaded, or has failed. Or deleted ones cannot be removed, or a storage node
    /// cannot read a target.
    BackupFailing: Warning,
    /// An object that a backup needs is missing or altered. Clears when all such backups are deleted or verify again.
    BackupDamaged: Warning,
    /// The scheduled verification of a volume's backups is failing, or has not finished for two intervals.
    BackupUnverified: Warning,
    /// A restore has skipped damaged objects, so parts of the volume are zero. Clears when that is acknowledged.
    RestoreIncomplete: Warning,
    /// A backup that a policy owes a volume is not complete when the next one is due, or after a day.
    BackupOverdue: Warning,
    /// A volume was backed up before the control plane was recovered, which has lost its target.
    BackupsStopped: Warning,
    /// A snapshot that a policy owes a volume has not been taken when the next one is due, or after a day.
    SnapshotOverdue: Warning,
    /// A restore or a standby cannot read its backup or write its volume.
    RestoreFailing: Warning,
    /// A standby is more than three backup intervals behind its source.
    StandbyLagging: Warning,
    /// A node accesses a backup directory without Landlock, so that process can open all files that the daemon can.
    TransferUnconfined: Warning,
}

impl Kind {
    /// Returns whether stopping another node could make a volume or the control plane unavailable while a condition of
    /// this kind holds.
    pub fn blocks_rolling_update(self) -> bool {
        match self {
            Self::NoLeader
            | Self::MemberFailed
            | Self::MemberLagging
            | Self::QuorumAtRisk
            | Self::RecoveryPending
            | Self::NodeStatusUnknown
            | Self::VolumeUnavailable
            | Self::VolumeLocked
            | Self::MasterKeyMissing
            | Self::VolumeStatusUnknown
            | Self::VolumeStalled
            | Self::VolumeDegraded
            | Self::VolumeResyncing => true,
            Self::MemberDiverged
            | Self::MemberOrphaned
            | Self::QuorumInOneDomain
            | Self::UpgradePending
            | Self::CredentialExpiring
            | Self::CaRotationStalled
            | Self::CaKeyUnavailable
            | Self::NodeDown
            | Self::NodeUnstable
            | Self::NodeCordoned
            | Self::ClockSkew
            | Self::ReconcileFailing
            | Self::HostPathMissing
            | Self::HostPathUnreliable
            | Self::HostStandbyMissing
            | Self::HostKeysMissing
            | Self::AttachmentConflict
            | Self::VolumeIoErrors
            | Self::VolumeDataLost
            | Self::RebuildSlow
            | Self::RebuildWithheld
            | Self::SpareCapacityLow
            | Self::VolumeSlow
            | Self::VolumeCongested
            | Self::WriteThroughSlow
            | Self::DeviceMissing
            | Self::DeviceFailing
            | Self::DeviceAtRisk
            | Self::DeviceMetadataLost
            | Self::ScrubOverdue
            | Self::DeviceSlow
            | Self::NodeSlow
            | Self::NetworkSlow
            | Self::NetworkPathDown
            | Self::AddressMissing
            | Self::AddressUnusable
            | Self::StateDiskDegraded
            | Self::NodeResourcesLow
            | Self::PoolNearFull
            | Self::PoolFull
            | Self::SnapshotIndexLarge
            | Self::BackupFailing
            | Self::BackupDamaged
            | Self::BackupUnverified
            | Self::RestoreIncomplete
            | Self::BackupOverdue
            | Self::BackupsStopped
            | Self::SnapshotOverdue
            | Self::RestoreFailing
            | Self::StandbyLagging
            | Self::TransferUnconfined
            | Self::ProjectQuotaLow
            | Self::ProjectLimitNear
            | Self::CloneCountHigh => false,
        }
    }
}

/// How urgently a condition needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Redundancy, performance or headroom is reduced.
    Warning,
    /// Data or the control plane is unavailable, or cannot be shown to be available.
    Critical,
}

impl Severity {
    /// Returns the name used in metrics and documents.
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}
