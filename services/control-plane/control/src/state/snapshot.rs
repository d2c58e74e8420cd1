//! The snapshots, layers and origin of a volume (CONTROL C32–C37).
//!
//! All of it is part of the volume's record, so nodes persist it and adoption restores it (C37). The defaults describe
//! a volume that never had a snapshot, and are not serialized.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Assignment, Format, PlacementSettings, Population, TrashEntry, Unrestored};
use crate::ids::{Layer, ReplicaId, SnapshotId, VolumeId};
use crate::revision::HistoryRevision;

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

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What a volume knows about its snapshots and its origin.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct History {
    /// The layer in which a new primary writes. It never decreases.
    pub head: Layer,
    /// Whether the head can be written, or exists at all.
    #[serde(skip_serializing_if = "is_default")]
    pub access: Access,
    /// Set while the volume is in the trash (CONTROL C62).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trash: Option<Box<TrashEntry>>,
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
    /// The snapshot from which the volume was cloned. It may no longer exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<SnapshotRef>,
    /// The progress of a flatten.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flatten: Option<CopyStage>,
    /// The settings that take effect when the flatten ends, because the ancestors do not allow them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_placement: Option<PlacementSettings>,
    /// Set while this is a copy of `origin` from which new clones can inherit instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_copy: Option<SnapshotCopy>,
    /// The revert that is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reverting: Option<Revert>,
    /// Set until the volume has its initial contents, and during a restore in place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub population: Option<Population>,
    /// What the last restore has left out, until an operator acknowledges it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unrestored: Option<Unrestored>,
    /// The policies that cover the volume, ordered by name and target.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<Assignment>,
    /// The targets in which the volume has a series. Nodes store no targets, so after a recovery of the control plane
    /// only this tells that some are missing (BACKUP B5).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub backup_targets: BTreeSet<String>,
    /// How snapshots are provisioned. The first snapshot sets it, if nothing else has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provisioning: Option<Provisioning>,
}

/// A hidden volume whose only snapshot, in layer 0, has the contents of its origin (CONTROL C48).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotCopy {
    /// The replicas that are replaced by ones in emptier pools once the volume has been flattened.
    pub leaving: BTreeSet<ReplicaId>,
}

/// The space that is provisioned for a volume with snapshots (CONTROL C33).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Provisioning {
    /// Its size, or what it has allocated if that is more. Writes can fail for lack of space.
    Thin,
    /// Its size in addition to what its snapshots hold, so that it stays fully writable.
    Thick,
}

/// What hosts can do with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    #[default]
    ReadWrite,
    /// Only read. The volume is a clone that exposes its source snapshot.
    ReadOnly,
    /// Nothing. The volume was deleted permanently, has no head, and remains only for its snapshots.
    Hidden,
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

/// A revert that copies the changed blocks back into the head (CONTROL C36).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revert {
    /// The snapshot's layer.
    pub layer: Layer,
    /// The progress.
    pub stage: CopyStage,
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

/// What snapshots use in one replica of a segment, as the maximum over its in-sync replicas (CONTROL C33).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotUsage {
    /// Bytes of all allocated extents, less the homes and cells that the head can overwrite in place.
    pub held_bytes: u64,
    /// Number of cells in use, including those of the head.
    pub cells: u64,
    /// Bytes of all allocated extents. Reported only with thin provisioning.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allocated_bytes: u64,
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
    /// Returns whether the volume is not a clone and never had a snapshot, so that its shards have only homes.
    pub fn is_plain(&self) -> bool {
        self.head == Layer::default() && self.origin.is_none()
    }

    /// Returns how the next snapshot is provisioned.
    pub fn next_provisioning(&self) -> Provisioning {
        self.provisioning.unwrap_or(Provisioning::Thin)
    }

    /// Returns whether snapshots are charged only for what they hold.
    pub fn is_thin(&self) -> bool {
        self.provisioning == Some(Provisioning::Thin)
    }

    /// Returns whether the volume has or had thin snapshots, and so writes to its pools' shared space (SNAPSHOTS F9).
    pub fn uses_shared_space(&self) -> bool {
        self.is_thin() && self.head > Layer(0)
    }

    /// Returns whether the volume has thin snapshots, and so has no guarantee of space (CONTROL C33).
    pub fn has_thin_snapshots(&self) -> bool {
        self.is_thin() && !self.snapshots.is_empty()
    }

    /// Returns whether a pending thick snapshot has reserved space that its seal may release.
    pub fn reserves_for_seal(&self) -> bool {
        !self.is_thin() && self.cut.as_ref().is_some_and(|cut| !cut.is_sealed)
    }

    /// Returns whether the hidden snapshot in `layer` is needed even if it has no clone.
    pub(crate) fn keeps_unlisted(&self, layer: Layer) -> bool {
        self.snapshot_copy.is_some() || self.reverting.is_some_and(|revert| revert.layer == layer)
    }

    /// Returns whether a replica of a snapshot copy is due to move to another pool.
    pub fn must_leave(&self, replica: ReplicaId) -> bool {
        self.flatten.is_none()
            && self.snapshot_copy.as_ref().is_some_and(|copy| copy.leaving.contains(&replica))
    }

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
