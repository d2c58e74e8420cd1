//! The snapshots and layers of a volume (CONTROL C32–C37).
//!
//! All of it is part of the volume's record, so nodes persist it and adoption restores it (C37). The defaults describe
//! a volume that never had a snapshot, and are not serialized.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{Layer, ReplicaId, SnapshotId, VolumeId};
use crate::revision::HistoryRevision;
use crate::state::is_default;
use crate::volumes::Format;

/// Maximum number of snapshots per volume, including hidden ones. Bounds the size of its record.
pub const SNAPSHOTS_MAX: usize = 1024;

/// Maximum number of volumes in a group. All of them pause their writes until the slowest has.
pub const GROUP_VOLUMES_MAX: usize = 64;

/// Maximum number of ancestors of a segment. A read searches each in turn.
pub const ANCESTORS_MAX: usize = 16;

/// Starts the name of a snapshot that exists only to clone a volume (CONTROL C35). Clients cannot choose such a name.
pub const TEMPORARY_PREFIX: &str = "clone:";

/// Returns the maximum number of shards with ancestors in a pool. It is at most about half of what one lane of a device
/// of that size can hold (SNAPSHOTS F2).
pub fn clone_shards_max(capacity_bytes: u64) -> u64 {
    const BYTES_PER_SHARD: u64 = 32 << 20;
    const SMALL_POOL_SHARDS: u64 = 4096;
    (capacity_bytes / BYTES_PER_SHARD).max(SMALL_POOL_SHARDS)
}

/// What a volume knows about its snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct History {
    /// The layer in which a new primary writes. It never decreases.
    pub head: Layer,
    /// The snapshots whose data must be kept, by the layer that each ended.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub snapshots: Arc<BTreeMap<Layer, Snapshot>>,
    /// The progress of the pending snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut: Option<Cut>,
    /// The snapshot that was last aborted or deleted, for those who were waiting for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_removal: Option<(SnapshotId, AbortCause)>,
    /// Incremented by every change that can affect the set of views or the space that they hold.
    pub revision: HistoryRevision,
    /// The revision of the last usage report. While it differs, the primary must reclaim and report (CONTROL C33).
    pub reported_revision: HistoryRevision,
}

/// One volume's part of a snapshot. The members of a group share the ID and the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Snapshot {
    /// The snapshot or group.
    pub id: SnapshotId,
    /// The name, unique among the volume's snapshots that are not hidden.
    pub name: String,
    /// Whether the snapshot can be used.
    pub state: SnapshotState,
    /// Time of the request, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Size in bytes. Final once the snapshot is ready.
    pub bytes: u64,
    /// See [`Volume::padding_bytes`](crate::volumes::Volume::padding_bytes).
    #[serde(default, skip_serializing_if = "is_default")]
    pub padding_bytes: u64,
    /// Number of volumes in the request.
    pub group_size: u32,
    /// The volume's file system at the time of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
    /// The policy that took the snapshot. It deletes it too, unless it is that of a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
}

/// The life cycle of a snapshot. An aborted or deleted one is simply absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotState {
    /// Not all primaries of the group have sealed it.
    Pending,
    /// Every in-sync replica has it.
    Ready,
    /// It was deleted, but is the ancestor of a clone or the source of a revert in progress. Or it is a copy.
    Hidden,
}

/// One volume's part of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRef {
    /// The volume, which may be hidden.
    pub volume: VolumeId,
    /// The snapshot or group.
    pub snapshot: SnapshotId,
}

/// A pending snapshot (CONTROL C32).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cut {
    /// The layer that the snapshot ends. With the volume ID, it identifies the attempt.
    pub layer: Layer,
    /// The volumes that must hold their writes together, including this one.
    pub group: BTreeSet<VolumeId>,
    /// This volume's primary has reported the seal.
    pub is_sealed: bool,
    /// The seal is on record, so adoption makes the snapshot ready instead of aborting it (CONTROL C37).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recorded: bool,
}

/// The progress of a flatten or a revert (CONTROL C36).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyStage {
    /// The primary is copying blocks.
    Copying,
    /// Every in-sync replica has them. Their source is kept until the nodes have persisted this stage, and the primary
    /// has applied it.
    Copied,
}

/// A snapshot from which a segment inherits, in the segment with the same index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ancestor {
    /// The snapshot's volume.
    pub volume: VolumeId,
    /// The layer that the snapshot ended.
    pub layer: Layer,
}

/// What a volume and its snapshots use in one replica of a segment, as the maximum over its in-sync replicas (CONTROL
/// C33).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotUsage {
    /// Bytes of all allocated extents, less the homes and cells that the head can overwrite in place.
    pub held_bytes: u64,
    /// Number of cells in use, including those of the head.
    pub cells: u64,
    /// Bytes of all allocated extents. Reported only if the volume is charged for them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allocated_bytes: u64,
    /// The part of them that a reservation does not cover, such as copies on write (SNAPSHOTS F9).
    #[serde(default, skip_serializing_if = "is_default")]
    pub excess_bytes: u64,
}

/// What a segment knows about snapshots and ancestors.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SegmentHistory {
    /// The ancestors, nearest first. The volume of the first is the segment's *parent* (CONTROL C34).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Ancestor>,
    /// The snapshots from this layer on have shards in the segment. Older ones do not (PROTOCOL R21).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written_since: Option<Layer>,
    /// The last reported usage, plus the worst case for what has happened since.
    #[serde(skip_serializing_if = "is_default")]
    pub usage: SnapshotUsage,
    /// The first snapshot that each out-of-sync replica has missed. It has the earlier ones, unless it is blank.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub missed: BTreeMap<ReplicaId, Layer>,
    /// The out-of-sync replicas that have only a part of an import, restore or revert (PROTOCOL R32).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub partial: BTreeSet<ReplicaId>,
}

impl Snapshot {
    /// Returns whether the snapshot exists only to clone its volume.
    pub fn is_temporary(&self) -> bool {
        self.name.starts_with(TEMPORARY_PREFIX)
    }
}

impl History {
    /// Returns the snapshots that are pending or ready, oldest first.
    pub fn listed(&self) -> impl Iterator<Item = (Layer, &Snapshot)> {
        let all = self.snapshots.iter().map(|(layer, snapshot)| (*layer, snapshot));
        all.filter(|(_, snapshot)| snapshot.state != SnapshotState::Hidden)
    }

    /// Looks up a snapshot that is pending or ready.
    pub fn find(&self, id: SnapshotId) -> Option<(Layer, &Snapshot)> {
        self.listed().find(|(_, snapshot)| snapshot.id == id)
    }
}

/// The reason that a pending snapshot was aborted (CONTROL C32).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AbortCause {
    /// A primary could not make the cut or seal the snapshot.
    Failed,
    /// A volume of the group has a new primary epoch.
    PrimaryChanged,
    /// The snapshot was deleted, or a volume of the group was deleted or reverted.
    Deleted,
    /// The snapshot was pending for too long.
    TimedOut,
    /// The control plane was restored or recovered.
    Recovery,
    /// The state of a node no longer fits the backup on any of its devices (SNAPSHOTS F8).
    BackupTooLarge,
    /// The primaries could not all switch layers before writes had to resume (SNAPSHOTS H2).
    PauseExpired,
    /// The primary of another volume of the group did not respond.
    Unreachable,
    /// The replicas could not be flushed or verified.
    IoError,
}
