//! The commands that change primaries, replicas and in-sync sets.

pub(super) mod unflushed;

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{MembershipEpoch, PrimaryEpoch};
use serde::{Deserialize, Serialize};

use super::{RemovalRef, UnflushedChange};
use crate::ids::{Instance, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::snapshots::Proposer;
use crate::state::PrimaryChangeCause;
use crate::volumes::{Placement, Primary};

/// A change to primaries, replicas and in-sync sets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ReplicaCommand {
    /// Changes the primaries of a batch of volumes.
    ChangePrimaries {
        /// The changes; at most [`ITEMS_MAX`](crate::command::ITEMS_MAX).
        moves: Vec<PrimaryChange>,
    },
    /// Applies a batch of in-sync set changes.
    ChangeInSyncSets {
        /// The proposer, which must be each volume's current primary.
        primary: Primary,
        /// The changes; at most [`ITEMS_MAX`](crate::command::ITEMS_MAX).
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
    /// Adds a blank replica to a segment.
    Place {
        segment: SegmentId,
        /// The expected membership epoch (compare-and-set).
        epoch: MembershipEpoch,
        /// The new replica.
        new: Placement,
        /// The out-of-sync replica to replace. Only a leader of 0.6 sets it.
        old: Option<ReplicaId>,
    },
    /// Removes a surplus replica that needs no verification (PROTOCOL R41). The remaining replicas must satisfy the
    /// desired count. Removing one from the primary's node raises the primary epoch, so that the primary reopens the
    /// volume without it.
    Remove {
        segment: SegmentId,
        /// The expected membership epoch (compare-and-set).
        epoch: MembershipEpoch,
        replica: ReplicaId,
    },
    /// Has the primaries verify the replicas that would remain after these removals (PROTOCOL R41).
    RequestRemovals { removals: Vec<RemovalRef> },
    /// Withdraws such requests.
    CancelRemovals { removals: Vec<RemovalRef> },
    /// Reports that the primary has just verified the remaining replicas. Whole replicas are removed as by `Remove`.
    ConfirmRemovals { proposer: Proposer, removals: Vec<RemovalRef> },
    /// Recovers a volume without the nodes and pools that may have its latest data (PROTOCOL R32).
    AcceptDataLoss {
        volume: VolumeId,
        /// The expected primary epoch (compare-and-set).
        epoch: PrimaryEpoch,
        /// The node whose replicas become authoritative for the affected segments, unless newer ones are usable.
        from: NodeId,
        /// The unreachable nodes.
        lost: BTreeSet<NodeId>,
        /// The pools on other nodes whose replicas cannot be used either.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        failed_pools: BTreeSet<PoolId>,
    },
    /// Tracks a volume's unflushed writes and their loss (PROTOCOL R36, R37).
    ChangeUnflushed { change: UnflushedChange },
}

impl ReplicaCommand {
    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::ChangePrimaries { .. }
            | Self::ChangeInSyncSets { .. }
            | Self::ReplaceUnwrittenSets { .. }
            | Self::Place { .. }
            | Self::Remove { .. }
            | Self::RequestRemovals { .. }
            | Self::CancelRemovals { .. }
            | Self::ConfirmRemovals { .. } => true,
            Self::AcceptDataLoss { .. } | Self::ChangeUnflushed { .. } => false,
        }
    }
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
