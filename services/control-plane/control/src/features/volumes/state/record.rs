//! Volumes, segments, replicas and primaries.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{MembershipEpoch, PrimaryEpoch};
use serde::{Deserialize, Serialize};

use crate::encryption::VolumeEncryption;
use crate::hosts::Grants;
use crate::ids::{Instance, Layer, NodeId, PoolId, ReplicaId, VolumeId};
use crate::integrity::Integrity;
use crate::policies::Assignment;
use crate::replicas::{Removal, Unflushed};
use crate::snapshots::{History, Origin, SegmentHistory, SnapshotState};
use crate::state::{List, is_default};
use crate::volumes::{Contents, Format, PlacementSettings, Presence, ReservationRecord, VolumeSpec};

/// Maximum number of segments per volume: 512 TiB with 32 GiB segments.
pub const SEGMENTS_MAX: u64 = 16_384;

/// Returns a volume's subsystem NQN, which is the same on every node.
pub fn subsystem(volume: VolumeId) -> String {
    format!("nqn.2026-01.io.ashlar:volume.{volume}")
}

/// A block volume, exported to hosts as one NVMe namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// The [qualified name](crate::projects::QualifiedName), unique in the cluster.
    pub name: String,
    /// Size in bytes; it only grows.
    pub bytes: u64,
    /// The part of `bytes` that rounding has added to the requested size. It is only reported: Kubernetes refuses to
    /// restore a snapshot into a claim that is smaller than the snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub padding_bytes: u64,
    /// Segment size in bytes. The last segment may be shorter.
    pub segment_bytes: u64,
    /// Number of shards per segment.
    pub shards: u32,
    /// The settings that are in effect. See also [`Self::requested_spec`].
    pub spec: VolumeSpec,
    /// The key, if the volume is encrypted. That is decided at its creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<VolumeEncryption>,
    /// The hosts that may connect, or are being revoked.
    #[serde(default, skip_serializing_if = "Grants::is_empty")]
    pub grants: Grants,
    /// The fencing token, incremented on every primary change (PROTOCOL R1, R15).
    pub primary_epoch: PrimaryEpoch,
    /// The process that serves the volume and orders its writes, if any.
    pub primary: Option<Primary>,
    /// Nodes that failed to serve the volume because of a missing device. Cleared when a node or device recovers.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub blocked_nodes: BTreeSet<NodeId>,
    /// The file system created by a host. A host may format a volume that looks blank only if no completed format is
    /// recorded here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
    /// The NVMe reservations.
    #[serde(default, skip_serializing_if = "ReservationRecord::is_unused")]
    pub reservations: ReservationRecord,
    #[serde(default, skip_serializing_if = "is_default")]
    pub presence: Presence,
    #[serde(default, skip_serializing_if = "is_default")]
    pub contents: Contents,
    /// Set if the volume was created as a clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The policies that cover the volume, ordered by name and target.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<Assignment>,
    /// The targets in which the volume has a series. Nodes store no targets, so after a recovery of the control plane
    /// only this tells that some are missing (BACKUP B5).
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub backup_targets: BTreeSet<String>,
    /// The snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub history: History,
    /// The lost blocks, and the requests to accept them or to scrub the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub integrity: Integrity,
    /// Whether writes may have been lost with volatile caches, and which hosts have to be told.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unflushed: Unflushed,
    /// The segments, in order.
    pub segments: List<Segment>,
}

/// A volume's primary: a specific process instance on a node (PROTOCOL R1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Primary {
    pub node: NodeId,
    pub instance: Instance,
}

/// A contiguous slice of a volume: the unit of placement and of replica membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Segment {
    /// Incremented on every change to the replicas or the in-sync set (PROTOCOL R15).
    pub membership_epoch: MembershipEpoch,
    /// The replicas, each in a different pool.
    pub replicas: BTreeMap<ReplicaId, Replica>,
    /// The ancestors, and the space that snapshots use.
    #[serde(default, skip_serializing_if = "is_default")]
    pub history: SegmentHistory,
    /// The requests to give up replicas, or parts of them (PROTOCOL R41).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removals: Vec<Removal>,
}

/// One replica of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// The pool that stores the replica.
    pub pool: PoolId,
    /// The instance that holds every acknowledged write, or `None` if the replica is out of sync (PROTOCOL R3).
    pub in_sync: Option<Instance>,
    /// The replica has never been complete or has lost data, so it is not a valid data source. On an in-sync replica,
    /// this means that a resize added the segment and no primary has served it yet (PROTOCOL R10).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_blank: bool,
    /// The membership epoch that an out-of-sync replica was last in sync in. Of two stale replicas, the one that left
    /// later has more of the volume's writes. `None` is older than any epoch (PROTOCOL R32).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_at: Option<MembershipEpoch>,
}

impl Replica {
    /// Returns an empty replica that has yet to be built.
    pub fn blank(pool: PoolId) -> Self {
        Self { pool, in_sync: None, is_blank: true, left_at: None }
    }
}

/// A deleted or replaced replica that its node has not freed yet (PROTOCOL R10).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tombstone {
    /// The volume that the replica belonged to.
    pub volume: VolumeId,
    /// The capacity that stays provisioned for the replica.
    pub bytes: u64,
}

impl Volume {
    /// Returns a visible volume that has no hosts, no primary and no segments yet.
    pub(crate) fn new(name: String, bytes: u64, segment_bytes: u64, shards: u32, spec: VolumeSpec) -> Self {
        Self {
            name,
            bytes,
            padding_bytes: 0,
            segment_bytes,
            shards,
            spec,
            encryption: None,
            grants: Grants::default(),
            primary_epoch: PrimaryEpoch::ZERO,
            primary: None,
            blocked_nodes: BTreeSet::new(),
            format: None,
            reservations: ReservationRecord::default(),
            presence: Presence::Visible,
            contents: Contents::Complete,
            origin: None,
            policies: Vec::new(),
            backup_targets: BTreeSet::new(),
            history: History::default(),
            integrity: Integrity::default(),
            unflushed: Unflushed::default(),
            segments: List::default(),
        }
    }

    /// Returns a clone without the segments, which are stored in separate rows.
    pub(crate) fn without_segments(&self) -> Self {
        Self {
            name: self.name.clone(),
            bytes: self.bytes,
            padding_bytes: self.padding_bytes,
            segment_bytes: self.segment_bytes,
            shards: self.shards,
            spec: self.spec.clone(),
            encryption: self.encryption.clone(),
            grants: self.grants.clone(),
            primary_epoch: self.primary_epoch,
            primary: self.primary,
            blocked_nodes: self.blocked_nodes.clone(),
            format: self.format.clone(),
            reservations: self.reservations.clone(),
            presence: self.presence.clone(),
            contents: self.contents.clone(),
            origin: self.origin.clone(),
            policies: self.policies.clone(),
            backup_targets: self.backup_targets.clone(),
            history: self.history.clone(),
            integrity: self.integrity.clone(),
            unflushed: self.unflushed.clone(),
            segments: List::default(),
        }
    }

    /// Returns the settings by which the replicas are placed now.
    pub fn placement(&self) -> PlacementSettings {
        self.spec.placement()
    }

    /// Returns the node of a strictly local volume (CONTROL C75). A deleted volume has none, so it blocks no drain.
    pub fn pinned_node(&self) -> Option<&str> {
        if self.is_hidden() {
            return None;
        }
        self.spec.node.as_deref()
    }

    /// Returns the placement settings of [`Self::requested_spec`].
    pub fn requested_placement(&self) -> PlacementSettings {
        self.next_placement().cloned().unwrap_or_else(|| self.placement())
    }

    pub(crate) fn set_placement(&mut self, settings: PlacementSettings) {
        self.spec = std::mem::take(&mut self.spec).with_placement(settings);
        if let Some(flatten) = self.flatten_mut() {
            flatten.next_placement = None;
        }
    }

    /// Returns the layer up to which a replica of `segment` has all snapshots, even while out of sync (PROTOCOL R27).
    pub fn newest_snapshot_on(&self, segment: &Segment, replica: ReplicaId) -> Option<Layer> {
        // A flatten writes to the oldest snapshot, and marks the replicas that miss it as blank only afterwards.
        if segment.replicas.get(&replica)?.is_blank || self.is_flattening() {
            return None;
        }
        let first_missed = segment.history.missed.get(&replica);
        let (layer, _) = self.history.snapshots.iter().rfind(|(layer, snapshot)| {
            snapshot.state != SnapshotState::Pending && first_missed.is_none_or(|missed| *layer < missed)
        })?;
        Some(*layer)
    }

    /// The replicas of all segments.
    pub(crate) fn all_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.segments.iter().flat_map(|segment| segment.replicas.values())
    }

    pub(crate) fn has_primary_on(&self, node: NodeId) -> bool {
        self.primary.is_some_and(|primary| primary.node == node)
    }

    /// Returns the pools that hold replicas of the volume.
    pub fn pools(&self) -> BTreeSet<PoolId> {
        let replicas = self.segments.iter().flat_map(|segment| segment.replicas.values());
        replicas.map(|replica| replica.pool).collect()
    }

    /// Returns a segment's length in bytes.
    pub fn segment_len(&self, index: u64) -> u64 {
        self.bytes.saturating_sub(index.saturating_mul(self.segment_bytes)).min(self.segment_bytes)
    }

    /// Returns the pool capacity in bytes that one replica of a segment uses, with its snapshots.
    pub fn segment_space(&self, index: u64) -> u64 {
        self.space_for(self.segment_len(index), self.segments.get(index as usize))
    }

    /// Returns the number of segments needed for `bytes`.
    pub fn segment_count(bytes: u64, segment_bytes: u64) -> u64 {
        bytes.div_ceil(segment_bytes.max(1))
    }
}

impl Segment {
    /// Returns the replicas in the in-sync set.
    pub fn in_sync(&self) -> impl Iterator<Item = ReplicaId> {
        self.replicas.iter().filter(|(_, replica)| replica.in_sync.is_some()).map(|(id, _)| *id)
    }
}
