//! State machine commands. Each carries its preconditions and all nondeterministic inputs, such as IDs, placements and
//! the time (CONTROL C8).

mod attachments;
mod backups;
mod encryption;
mod integrity;
mod maintenance;
mod placement;
mod policies;
mod projects;
mod settings;
mod snapshots;
mod trash;
mod unflushed;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{MembershipEpoch, PrimaryEpoch};
use serde::{Deserialize, Serialize};

use crate::feature_level::{FeatureLevel, UnsupportedFeatureLevel};
use crate::ids::{
    DeviceId, DiskId, Instance, MemberId, NodeId, PoolId, ReplicaId, SegmentId, StartToken, VolumeId,
};
use crate::pki::PkiChange;
use crate::state::{
    CacheReport, ConditionKey, Credential, FailureKey, Fence, Format, HostBinding, HostChange, Impairment,
    KeySet, PathPolicy, PathState, Primary, PrimaryChangeCause, ReplicaMove, ReservationRecord,
    SchedulingState, VolumeRecord,
};

pub use self::attachments::{GrantHost, NewAttachment};
pub use self::backups::{AdoptedSeries, BackupChange, DeletionCause, SeriesChange};
pub use self::encryption::EncryptionChange;
pub use self::integrity::IntegrityChange;
pub use self::maintenance::MaintenanceStart;
pub use self::placement::Placement;
pub use self::policies::{PolicyChange, PolicyRef};
pub use self::projects::ProjectChange;
pub use self::settings::{ClusterUpdate, TrashUpdate};
pub use self::snapshots::{CopyLayout, Proposer, SealStage, SnapshotChange};
pub use self::trash::TrashChange;
pub use self::unflushed::UnflushedChange;
pub use self::volumes::{
    CloneSource, CreateVolume, Deletion, IndependentSource, InitialContents, UpdateVolume, VolumePatch,
    VolumeSource,
};

/// The payload of a Raft log entry. An unknown command or field halts the member; it is never skipped (CONTROL C8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The proposer's time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// A unique ID that the proposer reuses for retries, so that they can be deduplicated (CONTROL C9).
    pub request: Option<String>,
    /// The command to apply.
    pub command: Command,
}

/// Assigns or clears a volume's primary (PROTOCOL R1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrimaryChange {
    pub volume: VolumeId,
    /// The expected primary epoch (compare-and-set).
    pub epoch: PrimaryEpoch,
    /// The new primary, or `None` to leave the volume without one.
    pub primary: Option<Primary>,
    /// The reason for the change.
    pub cause: PrimaryChangeCause,
}

/// Adds a replica to a segment's in-sync set or removes it (PROTOCOL R2, R15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InSyncChange {
    pub segment: SegmentId,
    /// The expected membership epoch (compare-and-set).
    pub epoch: MembershipEpoch,
    /// The proposer's primary epoch. Changes from an earlier epoch are rejected.
    pub primary_epoch: PrimaryEpoch,
    pub replica: ReplicaId,
    /// The instance that joins the in-sync set, or `None` to remove the replica from it.
    pub joins: Option<Instance>,
    /// The replica is being removed because it is missing data, so removing it cannot lose writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
}

/// The new in-sync set of unwritten segments that have their replicas in the same pools (PROTOCOL R21).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnwrittenSet {
    /// The pool and instance of each member. Not empty.
    pub members: BTreeMap<PoolId, Instance>,
    /// The expected membership epoch (compare-and-set) by segment index.
    pub segments: BTreeMap<u32, MembershipEpoch>,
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

/// A change to a host's path through the reporting node (CONTROL C17).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PathChange {
    pub volume: VolumeId,
    /// The host's NQN.
    pub host: String,
    /// The new state, or `None` to remove the path.
    pub state: Option<PathState>,
    /// See [`crate::state::HostPath::origin`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<NodeId>,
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

/// What the release of a node does with its count of dropouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PastDropouts {
    /// The next dropout starts a longer hold.
    Keep,
    /// The node counts as one that has never dropped out.
    Forget,
}

/// A change to the cluster state. Batched primary and in-sync changes succeed or fail per item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Applies several commands atomically. Any rejection, including that of a single item, rejects them all.
    Batch {
        /// The commands, in order.
        commands: Vec<Command>,
    },
    /// Records or clears a reconciliation that keeps failing.
    SetFailure {
        /// The task and the resources that it concerns.
        key: FailureKey,
        /// The latest error, or `None` once the task succeeds.
        message: Option<String>,
    },
    /// Records changes of health conditions as events (CONTROL C16).
    RecordConditions {
        /// New conditions and their causes.
        raised: Vec<(ConditionKey, String)>,
        /// Conditions that have ended.
        cleared: Vec<ConditionKey>,
    },
    /// Registers a join token (CONTROL C13).
    AddToken {
        /// Hash of the secret.
        hash: String,
        /// Expiry time, in milliseconds since the Unix epoch.
        expires_at_ms: u64,
    },
    /// Redeems a join token.
    UseToken {
        /// Hash of the secret.
        hash: String,
        /// The joining member's disk ID.
        disk: DiskId,
    },
    /// Updates a member's addresses and rotates its start token (CONTROL C7).
    SetAddress {
        member: MemberId,
        /// The member's disk ID, which must match the registered one.
        disk: DiskId,
        /// The new address, as HOST:PORT.
        address: String,
        /// See [`crate::state::ControlMember::fallback_addresses`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        fallback_addresses: Vec<String>,
        /// The last token that the member knows to be committed.
        previous: Option<StartToken>,
        /// The new token, which the member has already persisted.
        token: StartToken,
    },
    /// Registers a new or restarted node.
    RegisterNode {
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
    /// Sets how much of a pool can be provisioned (CONTROL C11).
    SetOvercommit {
        pool: PoolId,
        /// The limit as a percentage of the pool's capacity. 100 disables overcommit.
        percent: u32,
    },
    /// Changes settings of the cluster.
    UpdateCluster { update: ClusterUpdate },
    /// Moves the state's time back after the members' clocks were corrected (CONTROL C8).
    RewindTime {
        /// The leader's time, in milliseconds since the Unix epoch.
        to_ms: u64,
    },
    /// Replaces the remaining moves of the current rebalance, or starts one.
    SetReplicaMoves {
        /// The moves, by the replica that each removes; at most [`ITEMS_MAX`].
        moves: Vec<(ReplicaId, ReplicaMove)>,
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
        /// The affected replicas; at most [`ITEMS_MAX`].
        replicas: Vec<(SegmentId, ReplicaId)>,
        loss: ReplicaLoss,
    },
    /// Tracks a volume's unflushed writes and their loss (PROTOCOL R36, R37).
    ChangeUnflushed { change: UnflushedChange },
    /// Cordons, drains or uncordons a node.
    SetScheduling { node: NodeId, scheduling: SchedulingState },
    /// Starts or ends the maintenance of a node (CONTROL C51).
    SetMaintenance {
        node: NodeId,
        /// The maintenance to start, or `None` to end it.
        start: Option<MaintenanceStart>,
    },
    /// Records that a node went down or came back up. Failover uses the leader's failure detector, not this flag.
    SetNodeDown {
        node: NodeId,
        /// Whether the node is down.
        is_down: bool,
    },
    /// Rebuilds the replicas of a node that is down, without delay or limit (CONTROL C11).
    RebuildNode { node: NodeId },
    /// Makes primaries stop using the replicas of a node that is about to exit, until it registers a new instance.
    AnnounceShutdown {
        node: NodeId,
        /// The process that is stopping.
        instance: Instance,
    },
    /// Records the start or end of a node's gray failure (CONTROL C19).
    SetImpairment {
        node: NodeId,
        /// The cause, or `None` if the node has recovered.
        impairment: Option<Impairment>,
    },
    /// Ends any hold of a node that was flapping (CONTROL C54).
    ReleaseNode { node: NodeId, dropouts: PastDropouts },
    /// Records that a device has become slow or has recovered (CONTROL C19).
    SetDeviceSlow {
        device: DeviceId,
        /// Whether the device is slow.
        is_slow: bool,
    },
    /// Removes a node that no longer holds needed data.
    RemoveNode { node: NodeId },
    /// Creates a volume, which may be a clone.
    CreateVolume(Box<CreateVolume>),
    /// Renames, expands or reconfigures a volume, or replaces its hosts.
    UpdateVolume(Box<UpdateVolume>),
    /// Changes the trusted CAs or the members' keys (CONTROL C26).
    ChangePki { change: PkiChange },
    /// Creates, changes or deletes a project.
    ChangeProject { name: String, change: ProjectChange },
    /// Adds a credential for remote access to the management API.
    AddCredential {
        /// The credential name.
        name: String,
        /// The certificate fingerprint, role and expiry.
        credential: Credential,
    },
    /// Changes the volumes that a host's credential may attach (CONTROL C60).
    UpdateCredential { name: String, add: BTreeSet<VolumeId>, remove: BTreeSet<VolumeId> },
    /// Revokes a credential.
    RemoveCredential {
        /// The credential name.
        name: String,
    },
    /// Raises the cluster's feature level.
    SetFeatureLevel {
        /// The new level, which must not be lower than the current one.
        level: FeatureLevel,
    },
    /// Grants a host access to a volume.
    GrantHost(GrantHost),
    /// Attaches a volume to a host.
    AttachVolume { attachment: NewAttachment },
    /// Sets from where a CSI attachment may connect (CONTROL C71).
    BindHost {
        volume: VolumeId,
        /// The attachment's NQN.
        host: String,
        binding: HostBinding,
        /// Keys for an attachment that has none or has lost them. Ignored otherwise, and if empty.
        keys: KeySet,
    },
    /// Adds or renews a host's registration, and removes those that have expired.
    RegisterHost {
        /// The host's CSI node ID, qualified with its project.
        name: String,
    },
    /// Creates or deletes a host with keys, or changes its keys (CONTROL C24).
    ChangeHost {
        /// The host's NQN, qualified with its project.
        nqn: String,
        change: HostChange,
    },
    /// Starts revoking a host's access to a volume.
    RevokeHost {
        volume: VolumeId,
        /// The host's NQN.
        host: String,
    },
    /// Completes a revocation once the host can no longer have I/O in flight.
    CompleteRevocation {
        volume: VolumeId,
        /// The host's NQN.
        host: String,
    },
    /// Records that a host started or finished creating a file system on a volume.
    RecordFormat {
        volume: VolumeId,
        /// The host's NQN. The host must have access to the volume.
        host: String,
        /// The file system type and progress.
        format: Format,
    },
    /// Changes snapshots or clones (CONTROL C32–C37).
    ChangeSnapshots { change: SnapshotChange },
    /// Records or accepts lost blocks, or controls a scrub (CONTROL C43).
    ChangeIntegrity { change: IntegrityChange },
    /// Changes backups, or a volume that is being imported or restored.
    ChangeBackups { change: Box<BackupChange> },
    /// Sets or deletes a policy.
    ChangePolicies { change: Box<PolicyChange> },
    /// Changes master keys, or what they wrap.
    ChangeEncryption { change: EncryptionChange },
    /// Undeletes or purges the volumes in the trash (CONTROL C62, C64).
    ChangeTrash { change: TrashChange },
    /// Takes a volume from its hosts, and deletes it.
    DeleteVolume { volume: VolumeId, deletion: Deletion },
    /// Changes the primaries of a batch of volumes.
    ChangePrimaries {
        /// The changes; at most [`ITEMS_MAX`].
        moves: Vec<PrimaryChange>,
    },
    /// Applies a batch of in-sync set changes.
    ChangeInSyncSets {
        /// The proposer, which must be each volume's current primary.
        primary: Primary,
        /// The changes; at most [`ITEMS_MAX`].
        changes: Vec<InSyncChange>,
    },
    /// Atomically replaces the in-sync sets of any number of unwritten segments. All empty replicas are identical, so
    /// the new sets need not overlap the old ones (PROTOCOL R21).
    ReplaceUnwrittenSets {
        volume: VolumeId,
        /// The proposer, which must be the current primary.
        primary: Primary,
        /// The proposer's primary epoch.
        primary_epoch: PrimaryEpoch,
        sets: Vec<UnwrittenSet>,
    },
    /// Stores the next version of a volume's NVMe reservations (CONTROL C30).
    SetReservations {
        volume: VolumeId,
        /// The proposer, which must be the current primary.
        primary: Primary,
        /// The proposer's primary epoch.
        primary_epoch: PrimaryEpoch,
        /// The successor of the stored record (compare-and-set).
        record: ReservationRecord,
    },
    /// Removes a volume's NVMe reservation and all its registrants.
    ClearReservations { volume: VolumeId },
    /// Adds a blank replica to a segment, optionally replacing an out-of-sync one.
    PlaceReplica {
        segment: SegmentId,
        /// The expected membership epoch (compare-and-set).
        epoch: MembershipEpoch,
        /// The new replica.
        new: Placement,
        /// The out-of-sync replica to replace.
        old: Option<ReplicaId>,
    },
    /// Removes a surplus replica. The remaining replicas must satisfy the desired count. Removing one from the
    /// primary's node raises the primary epoch, so that the primary reopens the volume without it.
    RemoveReplica {
        segment: SegmentId,
        /// The expected membership epoch (compare-and-set).
        epoch: MembershipEpoch,
        replica: ReplicaId,
    },
    /// Recovers a volume without the nodes and pools that may have its latest data (PROTOCOL R32).
    AcceptDataLoss {
        volume: VolumeId,
        /// The expected primary epoch (compare-and-set).
        epoch: PrimaryEpoch,
        /// The node whose replicas become authoritative for the affected segments.
        from: NodeId,
        /// The unreachable nodes.
        lost: BTreeSet<NodeId>,
        /// The pools on other nodes whose replicas cannot be used either.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        failed_pools: BTreeSet<PoolId>,
    },
    /// Reports a node's volumes to a restored or recovered control plane.
    ReportVolumes {
        node: NodeId,
        /// One batch of the node's volumes.
        volumes: Vec<VolumeReport>,
        /// Whether this is the node's final batch.
        is_last: bool,
    },
    /// Records which hosts have connected to a node or disconnected from it. Unknown volumes are skipped.
    ReportPaths {
        node: NodeId,
        /// At most [`ITEMS_MAX`] changes.
        changes: Vec<PathChange>,
    },
    /// Records an operator's choice of a primary, which makes the node export the volume. Does not promote it.
    RequestPrimary {
        volume: VolumeId,
        node: NodeId,
        /// Whether the choice overrides hosts that have no path to the node.
        paths: PathPolicy,
    },
    /// Declares a node permanently lost, so that neither a recovery nor a remedy waits for it (PROTOCOL R10, R38).
    MarkNodeLost { node: NodeId },
    /// Clears the tombstones of replicas whose space a node has freed.
    ClearTombstones {
        /// The pool that held the replicas.
        pool: PoolId,
        /// The freed replicas.
        replicas: BTreeSet<ReplicaId>,
    },
}

impl Command {
    /// Returns whether a second application has no effect or is rejected, so the command needs no deduplication
    /// (CONTROL C9). All commands that nodes issue automatically are idempotent; otherwise a burst of failures could
    /// displace the results of operators' requests.
    pub fn is_idempotent(&self) -> bool {
        match self {
            Self::SetAddress { .. }
            | Self::RegisterNode { .. }
            | Self::SetPool { .. }
            | Self::ReportCache { .. }
            | Self::SetReplicaMoves { .. }
            | Self::SetOvercommit { .. }
            | Self::SetDevice { .. }
            | Self::DrainDevice { .. }
            | Self::MarkDeviceLost { .. }
            | Self::RemoveDevice { .. }
            | Self::SetScheduling { .. }
            | Self::SetMaintenance { .. }
            | Self::SetNodeDown { .. }
            | Self::RebuildNode { .. }
            | Self::AnnounceShutdown { .. }
            | Self::SetImpairment { .. }
            | Self::ReleaseNode { .. }
            | Self::SetDeviceSlow { .. }
            | Self::ChangePki { .. }
            | Self::SetFeatureLevel { .. }
            | Self::GrantHost { .. }
            | Self::AttachVolume { .. }
            | Self::BindHost { .. }
            | Self::RegisterHost { .. }
            | Self::RevokeHost { .. }
            | Self::CompleteRevocation { .. }
            | Self::RecordFormat { .. }
            | Self::ChangePrimaries { .. }
            | Self::ChangeInSyncSets { .. }
            | Self::ReplaceUnwrittenSets { .. }
            | Self::SetReservations { .. }
            | Self::PlaceReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::ReportVolumes { .. }
            | Self::ReportPaths { .. }
            | Self::RequestPrimary { .. }
            | Self::SetFailure { .. }
            | Self::RecordConditions { .. }
            | Self::RewindTime { .. }
            | Self::ClearTombstones { .. } => true,
            // A late retry must not undo a later decision to encrypt.
            Self::UpdateCluster { update } => update.encrypts_by_default.is_none(),
            Self::ReportReplicaLoss { loss, .. } => *loss == ReplicaLoss::Data,
            Self::ChangeSnapshots { change } => change.is_idempotent(),
            Self::ChangeIntegrity { change } => change.is_idempotent(),
            Self::ChangeBackups { change } => change.is_idempotent(),
            Self::ChangePolicies { change } => change.is_idempotent(),
            Self::ChangeEncryption { change } => change.is_idempotent(),
            Self::ChangeTrash { change } => change.is_idempotent(),
            Self::AddToken { .. }
            | Self::UseToken { .. }
            | Self::ChangeHost { .. }
            | Self::Batch { .. }
            | Self::MarkNodeLost { .. }
            | Self::ChangeProject { .. }
            | Self::AddCredential { .. }
            | Self::UpdateCredential { .. }
            | Self::RemoveCredential { .. }
            | Self::MovePool { .. }
            | Self::RemoveNode { .. }
            | Self::CreateVolume { .. }
            | Self::UpdateVolume { .. }
            | Self::DeleteVolume { .. }
            | Self::ClearReservations { .. }
            | Self::ChangeUnflushed { .. }
            | Self::AcceptDataLoss { .. } => false,
        }
    }
}

/// Maximum number of items in a batched command, which bounds the time needed to apply it.
pub const ITEMS_MAX: usize = 1000;

/// Failure to decode a log entry.
#[derive(Debug, thiserror::Error)]
pub enum UnknownCommand {
    /// The entry is malformed or has an unknown command or field.
    #[error("Raft log contains a command that this version does not support: {0}")]
    Decode(#[from] serde_json::Error),
    /// The entry raises the feature level beyond what this version supports.
    #[error(transparent)]
    Level(#[from] UnsupportedFeatureLevel),
}

impl Entry {
    /// Serializes the entry for the Raft log.
    ///
    /// # Errors
    /// Propagates JSON serialization errors; none is expected.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }

    /// Parses an entry from the Raft log.
    ///
    /// # Errors
    /// Fails on an unknown command, field or feature level. The member must then halt.
    pub fn decode(bytes: &[u8]) -> Result<Self, UnknownCommand> {
        let entry: Self = serde_json::from_slice(bytes)?;
        if let Command::SetFeatureLevel { level } = entry.command
            && level > FeatureLevel::NEWEST
        {
            return Err(UnsupportedFeatureLevel::TooNew(level).into());
        }
        Ok(entry)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn commands_from_newer_versions_fail_to_decode() {
        let entry = Entry {
            now_ms: 5,
            request: None,
            command: Command::SetScheduling {
                node: NodeId(Uuid::from_u128(1)),
                scheduling: SchedulingState::Cordoned,
            },
        };
        let bytes = entry.encode().expect("serialize value");
        assert_eq!(Entry::decode(&bytes).expect("deserialize value"), entry);
        let text = String::from_utf8(bytes).expect("valid UTF-8");
        for newer in [text.replace("cordoned", "condemned"), text.replace("set_scheduling", "set_quota")] {
            assert!(Entry::decode(newer.as_bytes()).is_err(), "{newer}");
        }
        let level = |level| Entry { command: Command::SetFeatureLevel { level }, ..entry.clone() };
        let decode = |entry: Entry| Entry::decode(&entry.encode().expect("serialize value"));
        assert!(decode(level(FeatureLevel::NEWEST)).is_ok());
        let newer = decode(level(FeatureLevel(FeatureLevel::NEWEST.0 + 1)));
        assert!(matches!(newer, Err(UnknownCommand::Level(_))), "{newer:?}");
    }
}
