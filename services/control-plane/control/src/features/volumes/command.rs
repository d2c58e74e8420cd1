//! The commands that change volumes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_cipher::Wrapped;
use ashlar_io::PrimaryEpoch;
use serde::{Deserialize, Serialize};

use super::{Format, Placement, Primary, ReservationRecord, SpecPatch, Volume, VolumeSpec};
use crate::backups::{Restore, SavedGrant};
use crate::command::Command;
use crate::ids::{PoolId, ReplicaId, VolumeId};
use crate::snapshots::{Access, SnapshotRef};
use crate::state::is_default;

/// A change to volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum VolumeCommand {
    /// Creates a volume, which may be a clone.
    Create(Box<CreateVolume>),
    /// Renames, expands or reconfigures a volume, or replaces its hosts.
    Update(Box<UpdateVolume>),
    /// Takes a volume from its hosts, and deletes it.
    Delete { volume: VolumeId, deletion: Deletion },
    /// Records that a host started or finished creating a file system on a volume.
    RecordFormat {
        volume: VolumeId,
        /// The host's NQN. The host must have access to the volume.
        host: String,
        /// The file system type and progress.
        format: Format,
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
    /// Clears the tombstones of replicas whose space a node has freed.
    ClearTombstones {
        /// The pool that held the replicas.
        pool: PoolId,
        /// The freed replicas.
        replicas: BTreeSet<ReplicaId>,
    },
}

impl VolumeCommand {
    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::RecordFormat { .. } | Self::SetReservations { .. } | Self::ClearTombstones { .. } => true,
            Self::Create { .. }
            | Self::Update { .. }
            | Self::Delete { .. }
            | Self::ClearReservations { .. } => false,
        }
    }
}

/// A new volume, with everything that its proposer has chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// A newly generated ID.
    pub volume: VolumeId,
    /// The qualified name.
    pub name: String,
    /// A positive multiple of 4096.
    pub bytes: u64,
    /// See [`Volume::padding_bytes`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub padding_bytes: u64,
    pub spec: VolumeSpec,
    /// NQNs of the hosts that may connect.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub hosts: BTreeSet<String>,
    pub source: VolumeSource,
    /// The replicas of each segment. Where a clone inherits, they must be in pools of its parent, which must be in sync
    /// in at least one of them, and they may be fewer than desired.
    pub segments: Vec<Vec<Placement>>,
}

/// Where a new volume gets its blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum VolumeSource {
    Independent(IndependentSource),
    Snapshot(CloneSource),
}

/// The storage of a volume that shares no blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IndependentSource {
    /// A positive multiple of the extent size. The last segment may be shorter.
    pub segment_bytes: u64,
    /// Number of shards per segment.
    pub shards: u32,
    /// The key of an encrypted volume, wrapped by the current master key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_key: Option<Wrapped>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub contents: InitialContents,
}

impl IndependentSource {
    /// Returns the source of an empty volume that is not encrypted.
    pub fn empty(segment_bytes: u64, shards: u32) -> Self {
        Self { segment_bytes, shards, data_key: None, contents: InitialContents::Empty }
    }
}

/// What is written to a new volume before hosts can connect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum InitialContents {
    #[default]
    Empty,
    Import,
    Backup {
        restore: Box<Restore>,
        /// The grants that a recovery brings back, by host NQN (BACKUP B20).
        grants: BTreeMap<String, SavedGrant>,
    },
}

/// The snapshot whose blocks, geometry and encryption a clone shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CloneSource {
    /// A ready snapshot.
    pub snapshot: SnapshotRef,
    /// The copy of that snapshot to inherit from, or `None` for the original (CONTROL C48).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<VolumeId>,
    pub access: Access,
}

/// The changes to a volume that a request asks for. `None` changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumePatch {
    /// A qualified name. One in another project moves the volume there, with its hidden records (CONTROL C65).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// A larger size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// See [`Volume::padding_bytes`]. A larger size without this has no padding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub padding_bytes: Option<u64>,
    /// NQNs of all hosts that may connect. Those that lose access start their revocation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosts: Option<BTreeSet<String>>,
    /// The leader adds, moves and removes replicas afterward, until they match.
    #[serde(skip_serializing_if = "is_default")]
    pub spec: SpecPatch,
    /// What the patch was derived from (compare-and-set).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basis: Option<PatchBasis>,
}

/// The parts of a volume that the proposer of a patch has read. If one has changed, the patch would undo that change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PatchBasis {
    /// The qualified name. The caller was authorized for its project.
    name: String,
    /// `None` if the patch leaves the hosts alone.
    hosts: Option<BTreeSet<String>>,
    /// `None` if the patch leaves the labels alone.
    labels: Option<BTreeMap<String, String>>,
}

impl PatchBasis {
    /// Returns what `patch` depends on in `volume`.
    pub fn of(patch: &VolumePatch, volume: &Volume) -> Self {
        Self {
            name: volume.name.clone(),
            hosts: patch.hosts.is_some().then(|| volume.grants.hosts().cloned().collect()),
            labels: patch.spec.labels.is_some().then(|| volume.spec.labels.clone()),
        }
    }

    /// Returns whether `volume` is still as the proposer has read it.
    pub(crate) fn matches(&self, volume: &Volume) -> bool {
        self.name == volume.name
            && self.hosts.as_ref().is_none_or(|hosts| hosts.iter().eq(volume.grants.hosts()))
            && self.labels.as_ref().is_none_or(|labels| *labels == volume.spec.labels)
    }
}

impl From<SpecPatch> for VolumePatch {
    fn from(spec: SpecPatch) -> Self {
        Self { spec, ..Self::default() }
    }
}

/// A patch, with the placement that its proposer has chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateVolume {
    pub volume: VolumeId,
    pub patch: VolumePatch,
    /// The replicas of each segment that a larger size adds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub new_segments: Vec<Vec<Placement>>,
}

/// What becomes of a deleted volume. Its snapshots remain either way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Deletion {
    /// An incomplete volume is deleted permanently instead, as are all while the trash has no retention.
    ToTrash,
    Permanent,
}

impl Command {
    /// Returns the command for a patch that adds no segments.
    pub fn update_volume(volume: VolumeId, patch: impl Into<VolumePatch>) -> Self {
        let update = UpdateVolume { volume, patch: patch.into(), new_segments: Vec::new() };
        Self::Volume(VolumeCommand::Update(Box::new(update)))
    }
}
