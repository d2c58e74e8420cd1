//! The replicated cluster state. Usage and progress are not stored here; nodes report them (CONTROL C17).

mod diff;
mod event;
mod event_log;
mod list;
mod lookups;
mod outcome;
mod request_cache;
mod rows;
mod table;
mod units;
mod volume_index;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_io::{Bug, Bugs};
use uuid::Uuid;

use crate::backups::Backups;
use crate::cluster::{ControlMember, FeatureLevel, JoinToken};
use crate::credentials::{Credential, Login};
use crate::encryption::EncryptionSettings;
use crate::failover::VolumePaths;
use crate::health::{ConditionKey, IncidentKey, IncidentRecord, PastIncidents};
use crate::hosts::Registration;
use crate::ids::{DeviceId, DiskId, MemberId, NodeId, PoolId, ReplicaId, SegmentId, StartToken, VolumeId};
use crate::nodes::{Device, Node, Pool, SchedulingState};
use crate::notifications::Receiver;
use crate::pki::{CaGeneration, CertificateAuthority, MemberKey};
use crate::policies::Policy;
use crate::projects::{DeletedProject, Project};
use crate::rebalance::{BackgroundPriority, RebalanceProgress, RebalanceSettings, ReplicaMove};
use crate::rebuild::OutageAges;
use crate::reconcile::FailureKey;
use crate::recovery::{Adoption, KnownLedger, ReportStatus};
use crate::revision::StateRevision;
use crate::trash::TrashSettings;
use crate::volumes::{Replica, Segment, Tombstone, Volume};

pub use event::{
    AccessChange, ClusterChange, DeviceChange, EVENTS_MAX, Event, EventKind, HostKeyChange, NodeChange,
    PrimaryChangeCause, ReplicaChange, SnapshotEvent, VolumeChange, VolumeRef,
};
pub use list::List;
pub(crate) use outcome::invalid;
pub use outcome::{Outcome, Rejection};
pub use request_cache::{CachedResult, RequestCache, request_id};
pub(crate) use rows::is_default;
pub use rows::{Changes, Row, RowError};
pub use table::Table;
pub(crate) use units::round_up_to_extents;
pub use units::{BLOCK_BYTES, EXTENT_BYTES};
pub(crate) use volume_index::VolumeKey;
pub use volume_index::{SnapshotKey, VolumeIndex};

/// How far the state's time may be ahead of the cluster time. Successive leaders differ by much less.
const TIME_AHEAD_MS_MAX: u64 = 10_000;

/// The state of the control plane's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub cluster: Uuid,
    /// The feature level that all members support.
    pub feature_level: FeatureLevel,
    /// Incremented by every accepted command. Watches resume from a revision (CONTROL C12).
    pub revision: StateRevision,
    /// The latest command timestamp, in milliseconds since the Unix epoch. Only [`crate::Command::RewindTime`] moves it
    /// back (CONTROL C8).
    pub now_ms: u64,
    /// Raft members, both voters and learners.
    pub members: Table<MemberId, ControlMember>,
    /// The latest start token of each member.
    pub start_tokens: Table<MemberId, StartToken>,
    /// The highest member ID ever assigned. IDs are never reused (CONTROL C7).
    pub last_member: MemberId,
    /// Join tokens, keyed by the hash of the secret.
    pub tokens: Table<String, JoinToken>,
    /// The trusted certificate authorities. The last one signs node certificates.
    pub certificate_authorities: Table<CaGeneration, CertificateAuthority>,
    /// The keys of current and removed members.
    pub member_keys: Table<DiskId, MemberKey>,
    /// Projects by name. The default project has a row only if it has a quota.
    pub projects: Table<String, Project>,
    /// The names that projects have had, even if they are in use again.
    pub deleted_projects: Table<String, DeletedProject>,
    /// Management API credentials by name.
    pub credentials: Table<String, Credential>,
    /// Logins to web consoles, by the hash of their code or secret.
    pub logins: Table<String, Login>,
    /// Hosts with keys by NQN, and hosts with a CSI node plugin by CSI node ID.
    pub registered_hosts: Table<String, Registration>,
    /// The time of revocation of host keys, by the hash of the secret, qualified with the project (CONTROL C24).
    pub revoked_host_keys: Table<String, u64>,
    /// Registered nodes.
    pub nodes: Table<NodeId, Node>,
    /// Storage pools of all nodes.
    pub pools: Table<PoolId, Pool>,
    /// Devices of all pools.
    pub devices: Table<DeviceId, Device>,
    /// How busy devices are divided between hosts and background I/O.
    pub background_priority: BackgroundPriority,
    /// The master key and the default for new volumes, once a key has been activated.
    pub encryption: Option<EncryptionSettings>,
    /// The rebalancing settings.
    pub rebalance: RebalanceSettings,
    /// The completed part of the current or last rebalance.
    pub rebalance_progress: RebalanceProgress,
    /// How much of the rebuild delay has passed for each outage.
    pub outage_ages: OutageAges,
    /// The remaining moves of the current rebalance, by the replica that each removes.
    pub replica_moves: Table<ReplicaId, ReplicaMove>,
    /// Volumes, including hidden ones (CONTROL C35, C62), except those awaiting adoption.
    pub volumes: Table<VolumeId, Volume>,
    /// An index of `volumes`. Never stored or replicated.
    pub volume_index: VolumeIndex,
    /// The limits of the trash.
    pub trash: TrashSettings,
    /// The seconds for which each trashed volume had been in the trash when the leader last recorded it (CONTROL C62).
    pub trash_ages_s: Table<VolumeId, u32>,
    /// The host paths of the volumes that have any (CONTROL C17).
    pub paths: Table<VolumeId, VolumePaths>,
    /// Deleted or replaced replicas that have not been freed yet, by pool. Nodes need a tombstone to
    /// free a replica (PROTOCOL R10), and its space stays provisioned until they do.
    pub tombstones: Table<PoolId, BTreeMap<ReplicaId, Tombstone>>,
    /// Volumes that are waiting for node reports after a restore or recovery.
    pub adoptions: Table<VolumeId, Adoption>,
    /// Report status by node. `None` if the control plane was never restored or recovered.
    pub node_reports: Option<BTreeMap<NodeId, ReportStatus>>,
    /// What the latest recovery must not undo. A table of at most one row, so that it is not rewritten with the header.
    pub ledger: Table<(), KnownLedger>,
    /// Backup targets, and the backups of volumes.
    pub backups: Backups,
    /// The shared policies by name. The records of the volumes that they cover have copies.
    pub policies: Table<String, Arc<Policy>>,
    /// The receivers of notifications by name.
    pub receivers: Table<String, Receiver>,
    /// The latest error of each reconciliation that keeps failing.
    pub failures: Table<FailureKey, String>,
    /// The health conditions that have lasted, with the time of their record. Never an input to the health rules.
    pub conditions: Table<ConditionKey, u64>,
    /// The incidents whose start is in the event log, and that have not ended (CONTROL C88).
    pub incidents: Table<IncidentKey, IncidentRecord>,
    pub past_incidents: PastIncidents,
    /// Recent events by sequence number.
    pub events: Table<u64, Event>,
    /// Cached results for deduplicating retried requests (CONTROL C9).
    pub requests: RequestCache,
    /// The injected bugs, copied from the member's settings. Never stored or replicated.
    pub bugs: Bugs,
}

impl State {
    /// See [`is_injected`].
    #[inline(always)]
    pub fn has_bug(&self, bug: Bug) -> bool {
        is_injected(self.bugs, bug)
    }

    /// Creates the state of a new cluster at the newest feature level.
    pub fn new(cluster: Uuid) -> Self {
        Self {
            cluster,
            feature_level: FeatureLevel::NEWEST,
            revision: StateRevision::ZERO,
            now_ms: 0,
            members: Table::default(),
            start_tokens: Table::default(),
            last_member: MemberId::default(),
            tokens: Table::default(),
            certificate_authorities: Table::default(),
            member_keys: Table::default(),
            projects: Table::default(),
            deleted_projects: Table::default(),
            credentials: Table::default(),
            logins: Table::default(),
            registered_hosts: Table::default(),
            revoked_host_keys: Table::default(),
            nodes: Table::default(),
            pools: Table::default(),
            devices: Table::default(),
            background_priority: BackgroundPriority::default(),
            encryption: None,
            rebalance: RebalanceSettings::default(),
            rebalance_progress: RebalanceProgress::default(),
            outage_ages: OutageAges::default(),
            replica_moves: Table::default(),
            volumes: Table::default(),
            volume_index: VolumeIndex::default(),
            trash: TrashSettings::default(),
            trash_ages_s: Table::default(),
            paths: Table::default(),
            tombstones: Table::default(),
            adoptions: Table::default(),
            node_reports: None,
            ledger: Table::default(),
            backups: Backups::default(),
            policies: Table::default(),
            receivers: Table::default(),
            failures: Table::default(),
            conditions: Table::default(),
            incidents: Table::default(),
            past_incidents: PastIncidents::default(),
            events: Table::default(),
            requests: RequestCache::default(),
            bugs: Bugs::NONE,
        }
    }

    /// Returns whether commands were applied at a time that is clearly later than `now_ms`.
    pub(crate) fn is_ahead_of(&self, now_ms: u64) -> bool {
        self.now_ms.saturating_sub(now_ms) > TIME_AHEAD_MS_MAX
    }

    /// Looks up a volume by name. Hidden volumes have given up theirs.
    pub fn volume(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        self.volumes_with([VolumeKey::Name(name)])
            .find(|(_, volume)| volume.name == name && !volume.is_hidden())
    }

    /// Looks up a volume by name or ID, including volumes awaiting adoption, but not hidden ones.
    pub fn find_volume(&self, name_or_id: &str) -> Option<VolumeId> {
        if let Ok(id) = Uuid::parse_str(name_or_id).map(VolumeId)
            && self.visible_volume(id).is_some()
        {
            return Some(id);
        }
        let mut candidates = self.known_volumes_with([VolumeKey::Name(name_or_id)]);
        candidates.find(|(_, volume)| volume.name == name_or_id && !volume.is_hidden()).map(|(id, _)| id)
    }

    /// Looks up a segment.
    pub fn segment(&self, id: SegmentId) -> Option<&Segment> {
        self.volumes.get(&id.volume)?.segments.get(id.index as usize)
    }

    /// Looks up a node by name or ID.
    pub fn find_node(&self, name_or_id: &str) -> Option<NodeId> {
        self.nodes
            .iter()
            .find(|(id, node)| node.name == name_or_id || id.to_string() == name_or_id)
            .map(|(id, _)| *id)
    }

    /// Looks up a pool by `NODE/POOL` or ID.
    pub fn find_pool(&self, name_or_id: &str) -> Option<PoolId> {
        self.pools
            .keys()
            .copied()
            .find(|id| self.pool_name(*id) == name_or_id || id.to_string() == name_or_id)
    }

    /// Returns a pool's display name, `NODE/POOL`.
    pub fn pool_name(&self, id: PoolId) -> String {
        let Some(pool) = self.pools.get(&id) else { return id.to_string() };
        format!("{}/{}", self.node_name(pool.node), pool.name)
    }

    /// Returns the deleted volumes that still have a replica on some node.
    pub fn unfreed_volumes(&self) -> BTreeSet<VolumeId> {
        let volumes = self.tombstones.values().flat_map(BTreeMap::values).map(|tombstone| tombstone.volume);
        volumes.filter(|id| !self.volumes.contains_key(id) && !self.adoptions.contains_key(id)).collect()
    }

    /// Returns the first of `ids` that a segment or tombstone already uses. Replica IDs must be unique (PROTOCOL R15).
    pub(crate) fn known_replica(&self, ids: &BTreeSet<ReplicaId>) -> Option<ReplicaId> {
        let volumes = self.known_volumes_with(ids.iter().copied().map(VolumeKey::Replica));
        let placed =
            volumes.flat_map(|(_, volume)| &volume.segments).flat_map(|segment| segment.replicas.keys());
        let unfreed = self.tombstones.values().flat_map(BTreeMap::keys);
        placed.chain(unfreed).find(|id| ids.contains(id)).copied()
    }

    /// Returns whether the cluster has only one node. A member that has joined counts even before its node registers.
    pub fn is_single_node(&self) -> bool {
        self.nodes.len().max(self.members.len()) == 1
    }

    /// Returns the node that owns a pool.
    pub fn node_of(&self, pool: PoolId) -> Option<NodeId> {
        self.pools.get(&pool).map(|pool| pool.node)
    }

    /// Returns the node that runs a member, if it has registered.
    pub fn node_of_member(&self, member: MemberId) -> Option<(NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.member == member).map(|(id, node)| (*id, node))
    }

    /// Returns a node's peer address.
    pub fn address(&self, node: NodeId) -> Option<String> {
        Some(self.members.get(&self.nodes.get(&node)?.member)?.address.clone())
    }

    /// Returns whether a node is being drained.
    pub fn is_draining(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.scheduling >= SchedulingState::Draining)
    }

    /// Returns whether a node is being drained or is in maintenance, and should therefore not be a primary.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.is_draining(node) || self.nodes.get(&node).is_some_and(|node| node.maintenance.is_some())
    }

    /// Returns whether a node is down or unknown.
    pub fn is_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|node| node.is_down)
    }

    /// Looks up a volume, which may be hidden or awaiting adoption.
    pub fn known_volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.get(&id).or_else(|| Some(&self.adoptions.get(&id)?.newest.volume))
    }

    /// Looks up a volume that is not hidden. It may be awaiting adoption.
    pub fn visible_volume(&self, id: VolumeId) -> Option<&Volume> {
        self.known_volume(id).filter(|volume| !volume.is_hidden())
    }

    /// Returns a volume's [`Volume::display_name`], or its ID if it is unknown.
    pub fn volume_name(&self, id: VolumeId) -> String {
        self.known_volume(id).map_or_else(|| id.to_string(), |volume| volume.display_name(id))
    }

    /// Returns all volumes with their IDs, those awaiting adoption last.
    pub fn known_volumes(&self) -> impl Iterator<Item = (VolumeId, &Volume)> {
        let pending = self.adoptions.iter().map(|(id, item)| (*id, &item.newest.volume));
        self.volumes.iter().map(|(id, volume)| (*id, volume)).chain(pending)
    }

    /// Looks up a replica of a segment.
    pub fn replica(&self, id: SegmentId, replica: ReplicaId) -> Option<&Replica> {
        self.volumes.get(&id.volume)?.segments.get(id.index as usize)?.replicas.get(&replica)
    }
}

/// Returns whether a test has injected `bug`. Without debug assertions this is the constant `false`, so that the
/// shipped binaries contain none of the faulty branches.
#[inline(always)]
pub(crate) fn is_injected(bugs: Bugs, bug: Bug) -> bool {
    cfg!(debug_assertions) && bugs.contains(bug)
}
