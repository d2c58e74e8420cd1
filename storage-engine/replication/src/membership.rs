//! The interface that commits changes to in-sync sets (PROTOCOL R15). Backed by the control plane.

use std::fmt;
use std::future::Future;

pub use ashlar_io::ReplicaId;
use ashlar_io::{MembershipEpoch, PrimaryEpoch};
use ashlar_store::SegmentId;

/// The in-sync set of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InSyncSet {
    /// Incremented on every change.
    pub epoch: MembershipEpoch,
    /// The replicas that hold every acknowledged write. Never empty.
    pub members: Vec<ReplicaId>,
    /// Whether the segment has other replicas too, for which the members track their changes (PROTOCOL R34).
    pub has_out_of_sync: bool,
}

impl InSyncSet {
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.members.contains(&replica)
    }
}

/// Reason for removing a replica from the in-sync set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemovalReason {
    /// The replica is known to be missing data, so removing it loses nothing.
    Incomplete(String),
    /// The replica returned an error or timed out.
    Failed(String),
    /// Nothing listens at the address of the replica's node, which a blocked link cannot cause (CONTROL C53).
    Refused,
}

impl fmt::Display for RemovalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Incomplete(reason) | Self::Failed(reason) => f.write_str(reason),
            Self::Refused => f.write_str("the replica's node refuses connections"),
        }
    }
}

/// Failure to change an in-sync set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The expected epoch is out of date. Contains the current set.
    #[error("in-sync set was changed concurrently and is now at epoch {}", .0.epoch)]
    Stale(InSyncSet),
    /// The replica is the last member, or may be the only one that has some data (PROTOCOL R3).
    #[error("cannot remove {0}: it may be the last complete replica")]
    LastMember(ReplicaId),
    /// The resync failed for shards on another core.
    #[error("replica {0} is not resynced for all shards of the segment")]
    NotResynced(ReplicaId),
    /// The caller is no longer the volume's primary (PROTOCOL R15).
    #[error("no longer the primary: the volume is now at primary epoch {epoch}")]
    NotPrimary {
        /// The current primary epoch.
        epoch: PrimaryEpoch,
    },
    /// The membership service is temporarily unavailable. The caller should retry.
    #[error("in-sync set cannot be updated at the moment: {0}")]
    Unavailable(String),
}

/// Commits changes to in-sync sets. Each change is a compare-and-set on one segment's membership epoch and is durable
/// on return.
pub trait Membership: 'static {
    /// Removes a replica, or cancels its pending addition. Increments the epoch even if the replica is not a member, so
    /// that a delayed addition fails (PROTOCOL R2).
    fn remove(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        fault: &RemovalReason,
    ) -> impl Future<Output = Result<InSyncSet, MembershipError>>;

    /// Reports that `replica` is resynced for this core's shards of the segment. Returns the same result on all cores,
    /// once all of them have reported and the replica has been added, or once any of them has failed.
    fn add(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> impl Future<Output = Result<InSyncSet, MembershipError>>;
}
