//! The commands for snapshots and clones (CONTROL C32–C37).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::PrimaryEpoch;
use serde::{Deserialize, Serialize};

use super::{AbortCause, CopyStage, SnapshotRef, SnapshotUsage};
use crate::ids::{Layer, ReplicaId, SnapshotId, VolumeId};
use crate::revision::HistoryRevision;
use crate::volumes::{Placement, Primary};

/// The primary that proposes a command. The command is rejected unless it is the volume's current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposer {
    pub volume: VolumeId,
    /// The process.
    pub primary: Primary,
    /// The primary epoch in which it has opened the volume.
    pub epoch: PrimaryEpoch,
}

/// The storage of a new copy of a snapshot (CONTROL C48).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopyLayout {
    /// A newly generated volume ID.
    pub volume: VolumeId,
    /// A ready snapshot.
    pub source: SnapshotRef,
    /// The earlier copy of that snapshot from which this one is made, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<VolumeId>,
    /// As for a clone; see [`CreateVolume::segments`](crate::volumes::CreateVolume::segments).
    pub segments: Vec<Vec<Placement>>,
}

/// How far the seal of a snapshot has come. The nodes persist it before the snapshot becomes ready, so that a restore
/// of the control plane cannot abort a ready snapshot (CONTROL C37).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SealStage {
    /// Puts the seal in the volume's record. The snapshot stays pending.
    Recorded,
    /// The nodes have persisted that record. The last such report of a group makes the snapshot ready.
    Persisted,
}

/// A change to snapshots or clones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SnapshotCommand {
    /// Records a pending snapshot of one volume or of a crash-consistent group. Succeeds without effect if these
    /// volumes already have a snapshot of this name, so callers must look the result up by name.
    Create {
        /// A newly generated ID.
        snapshot: SnapshotId,
        /// The name, of 1 to 128 bytes.
        name: String,
        /// 1 to 64 volumes.
        volumes: BTreeSet<VolumeId>,
        /// The policy that requests the snapshot.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        policy: Option<String>,
    },
    /// Reports that every in-sync replica has the pending snapshot. The primary sends it once for each stage.
    Seal {
        /// The primary that made the cut.
        proposer: Proposer,
        /// The layer that the snapshot ended.
        layer: Layer,
        /// The usage, including this snapshot, of exactly those segments that have shards, by index.
        segments: BTreeMap<u32, SnapshotUsage>,
        stage: SealStage,
    },
    /// Aborts a snapshot for its whole group. Has no effect unless it is pending.
    Abort {
        /// One volume of the group.
        volume: VolumeId,
        /// The snapshot's layer in that volume.
        layer: Layer,
        /// The reason, reported in events.
        cause: AbortCause,
    },
    /// Deletes a snapshot. A pending one is aborted for its whole group.
    Delete {
        /// The snapshot or group.
        snapshot: SnapshotId,
        /// The only member to delete, or `None` for all.
        volume: Option<VolumeId>,
    },
    /// Replaces the recorded usage of all segments, after reclamation has finished on every in-sync replica.
    ReportUsage {
        /// The primary.
        proposer: Proposer,
        /// The history revision that was reclaimed and measured (compare-and-set).
        revision: HistoryRevision,
        /// The usage by segment index. Segments that are omitted use nothing.
        segments: BTreeMap<u32, SnapshotUsage>,
    },
    /// Starts copying a snapshot to a hidden volume, so that its clones can use further pools (CONTROL C48).
    CreateCopy {
        /// The source, and the replicas in its pools.
        layout: CopyLayout,
        /// Those of the replicas that are to move once they have the data.
        leaving: BTreeSet<ReplicaId>,
    },
    /// Stops offering a copy to new clones. It is deleted with its last clone.
    ReleaseCopy {
        /// The copy.
        volume: VolumeId,
    },
    /// Starts copying the blocks that have changed since a snapshot back into a detached volume. Replaces a revert that
    /// is in progress.
    RevertInPlace {
        /// A ready snapshot.
        source: SnapshotRef,
    },
    /// Reports that the primary has completed a stage of a revert.
    AdvanceRevert {
        /// The primary.
        proposer: Proposer,
        completed: CopyStage,
    },
    /// Starts making a clone independent of its ancestors. Has no effect on other volumes.
    Flatten {
        /// The clone.
        volume: VolumeId,
    },
    /// Reports that the primary has completed a stage of a flatten. After [`CopyStage::Copying`], the inherited blocks
    /// are durable in the base delta of every in-sync replica. After [`CopyStage::Copied`], the primary has persisted
    /// that stage and has stopped using the ancestors, which ends the flatten.
    AdvanceFlatten {
        /// The clone's primary.
        proposer: Proposer,
        completed: CopyStage,
    },
}

impl SnapshotCommand {
    pub(crate) fn is_idempotent(&self) -> bool {
        !matches!(
            self,
            Self::Create { .. } | Self::Delete { .. } | Self::CreateCopy { .. } | Self::RevertInPlace { .. }
        )
    }
}
