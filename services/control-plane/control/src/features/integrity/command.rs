//! The commands for lost blocks and requested scrubs (CONTROL C43).

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{LostRange, RestoredSegment, ScrubCounts};
use crate::ids::{NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::revision::StateRevision;
use crate::snapshots::Proposer;

/// A change to what is known or requested about the integrity of a volume's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum IntegrityCommand {
    /// Replaces the list of a volume's lost blocks.
    RecordLost {
        /// The primary.
        proposer: Proposer,
        /// The ranges that it has found, and the recorded ones that it has yet to verify.
        ranges: Vec<LostRange>,
    },
    /// Has the recorded lost blocks of a volume made readable as they are, including those that it inherits. Replaces
    /// an unfinished request.
    AcceptLost {
        volume: VolumeId,
        /// The part of the volume, in blocks of 4 KiB.
        blocks: Range<u64>,
        /// The pools whose replicas may supply the data, or none for any.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        sources: BTreeSet<PoolId>,
    },
    /// Reports that an acceptance is durable on all in-sync replicas. Has no effect if it is no longer the pending one.
    FinishAcceptance {
        /// The primary.
        proposer: Proposer,
        /// The request.
        id: StateRevision,
        /// Number of blocks that this primary has made readable.
        blocks: u64,
    },
    /// Stops serving a volume whose in-sync replicas have turned out to be rolled back (PROTOCOL R33).
    ReportRollback {
        /// The primary.
        proposer: Proposer,
        /// The pools of the replicas that have the missing writes.
        newer_pools: BTreeSet<PoolId>,
    },
    /// Stops relying on the replicas of a node that has turned out to be restored from an image (PROTOCOL R40).
    ReportRestoredNode {
        node: NodeId,
        /// The only pool that is affected, if just its devices were restored, for an import by another node.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pool: Option<PoolId>,
        /// Whether its replicas have been in use since the restore.
        has_served: bool,
        /// Its replicas of volumes that were deleted after the image was taken.
        deleted: Vec<(VolumeId, PoolId, ReplicaId)>,
        /// What the image's own records tell about the segments of its replicas, in order.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        segments: Vec<(SegmentId, RestoredSegment)>,
    },
    /// Starts a scrub of each record that holds data of a volume, unless it has a running one.
    StartScrub { volume: VolumeId },
    /// Cancels the running scrubs of the same records.
    CancelScrub { volume: VolumeId },
    /// Records the progress of a scrub. Has no effect if it has ended, or has come further.
    ReportScrub {
        /// The primary.
        proposer: Proposer,
        /// The request.
        id: StateRevision,
        /// The byte offset at which to resume, or `None` if the pass has finished.
        offset: Option<u64>,
        /// The findings since the request.
        counts: ScrubCounts,
    },
}

impl IntegrityCommand {
    pub(crate) fn is_idempotent(&self) -> bool {
        matches!(self, Self::RecordLost { .. } | Self::FinishAcceptance { .. } | Self::ReportScrub { .. })
    }
}
