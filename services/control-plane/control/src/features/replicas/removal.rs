//! The one rule for giving up the data of a replica (PROTOCOL R41).
//!
//! The records can be wrong about the replicas that would remain: a node may have died a moment ago, and a block may
//! have been damaged for months. A removal therefore starts as a *request*. The primary then reads the other
//! replicas, repairs them, and *confirms* the request. [`check_expendable`] admits nothing else, except for data on
//! a device that an operator has declared lost.
//!
//! Only an operator's own commands discard replicas without it: the deletion of a volume, the removal of an unreachable
//! node, and a recovery that accepts data loss.

use std::collections::BTreeSet;

use ashlar_io::{Bug, MembershipEpoch};
use serde::{Deserialize, Serialize};

use crate::ids::{ReplicaId, SegmentId, VolumeId};
use crate::state::{BLOCK_BYTES, Rejection, State};
use crate::volumes::{Replica, Segment, Volume};
use crate::{FeatureLevel, nodes, snapshots};

/// What a removal gives up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RemovedPart {
    /// The whole replica. The confirmation removes it from its segment.
    Replica,
    /// The shards on a missing device, by index. After the confirmation, their node recreates them on other devices.
    Shards(BTreeSet<u32>),
}

/// A pending request to give up a replica, or a part of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Removal {
    pub replica: ReplicaId,
    pub part: RemovedPart,
    /// The membership epoch whose in-sync replicas the primary has verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_at: Option<MembershipEpoch>,
}

/// Names a [`Removal`] in a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemovalRef {
    pub segment: SegmentId,
    /// The expected membership epoch (compare-and-set).
    pub epoch: MembershipEpoch,
    pub replica: ReplicaId,
    pub part: RemovedPart,
}

impl RemovalRef {
    pub fn new(id: SegmentId, segment: &Segment, replica: ReplicaId, part: RemovedPart) -> Self {
        Self { segment: id, epoch: segment.membership_epoch, replica, part }
    }
}

impl Segment {
    pub fn removal(&self, replica: ReplicaId, part: &RemovedPart) -> Option<&Removal> {
        self.removals.iter().find(|removal| removal.replica == replica && removal.part == *part)
    }

    /// Returns the replica whose removal as a whole is requested. There is at most one.
    pub fn leaving_replica(&self) -> Option<ReplicaId> {
        self.removals.iter().find(|removal| removal.part == RemovedPart::Replica).map(|found| found.replica)
    }

    /// Returns whether the primary has confirmed a removal, and the replicas have not changed since.
    pub fn is_verified(&self, removal: &Removal) -> bool {
        removal.verified_at == Some(self.membership_epoch)
    }

    pub(crate) fn cancel_removals(&mut self, replica: ReplicaId) {
        self.removals.retain(|removal| removal.replica != replica);
    }

    /// Takes a replica out of the segment. The caller advances the membership epoch, and adds the tombstone.
    pub(crate) fn take_replica(&mut self, replica: ReplicaId) -> Option<Replica> {
        self.cancel_removals(replica);
        self.replicas.remove(&replica)
    }
}

impl Volume {
    /// Returns the requests that the primary has yet to confirm.
    pub fn unverified_removals(&self, id: VolumeId) -> impl Iterator<Item = RemovalRef> {
        (0..).zip(&self.segments).flat_map(move |(index, segment)| {
            let unverified = segment.removals.iter().filter(|removal| !segment.is_verified(removal));
            let id = SegmentId { volume: id, index };
            unverified.map(move |removal| RemovalRef::new(id, segment, removal.replica, removal.part.clone()))
        })
    }

    /// Returns whether any lost range on record touches a segment.
    pub fn has_lost_blocks_in(&self, index: u32) -> bool {
        let count = self.segment_bytes / BLOCK_BYTES;
        let blocks = u64::from(index) * count..(u64::from(index) + 1) * count;
        self.integrity.lost.iter().any(|range| range.clip(&blocks).is_some())
    }

    /// Returns the replica of a segment that is about to be removed, and that is not worth a resync meanwhile.
    pub fn unwanted_replica(&self, segment: &Segment) -> Option<ReplicaId> {
        let is_redundant = || segment.in_sync().count() >= self.spec.replica_count as usize;
        let is_out_of_sync = |id: &ReplicaId| segment.replicas.get(id).is_some_and(|it| it.in_sync.is_none());
        segment.leaving_replica().filter(|id| is_out_of_sync(id) && is_redundant())
    }
}

/// Returns whether removals wait for the primary. Members of 0.6 know no requests.
pub fn verifies_removals(state: &State) -> bool {
    state.feature_level >= FeatureLevel::V0_7 && !state.has_bug(Bug::RemoveWithoutVerification)
}

/// Returns whether an operator has declared all devices of an out-of-sync replica lost, or has removed them. A node
/// that is marked lost does not count: that serves the recovery of other volumes, and nothing waits for its replicas.
pub(crate) fn is_gone(state: &State, replica: &Replica) -> bool {
    replica.in_sync.is_none()
        && state.pools.get(&replica.pool).is_some_and(|pool| pool.capacity_bytes == 0)
        && nodes::devices_in(state, replica.pool).all(|(_, device)| device.is_lost)
}

/// What a command is about to destroy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destroyed {
    Replica,
    MissingShards,
}

/// Checks that a command may destroy data of a replica, and of the clones that inherit from it.
pub(crate) fn check_expendable(
    state: &State,
    id: SegmentId,
    replica_id: ReplicaId,
    destroyed: Destroyed,
) -> Result<(), Rejection> {
    let (Some(segment), Some(replica)) = (state.segment(id), state.replica(id, replica_id)) else {
        return Ok(());
    };
    snapshots::check_unused(state, id, replica.pool)?;
    let is_declared_lost = match destroyed {
        Destroyed::Replica => is_gone(state, replica),
        Destroyed::MissingShards => nodes::devices_in(state, replica.pool).any(|(_, device)| device.is_lost),
    };
    if is_declared_lost || !verifies_removals(state) {
        return Ok(());
    }
    let refuse = |cause: &str| {
        let volume = state.volume_name(id.volume);
        let pool = state.pool_name(replica.pool);
        Err(Rejection::InUse(format!(
            "the replica of volume {volume} in pool {pool} is kept, because {cause}"
        )))
    };
    let is_verified = segment.removals.iter().any(|removal| {
        removal.replica == replica_id
            && (removal.part == RemovedPart::Replica) == (destroyed == Destroyed::Replica)
            && segment.is_verified(removal)
    });
    if !is_verified {
        return refuse("the other replicas have not been verified");
    }
    let remaining =
        segment.replicas.iter().filter(|(id, other)| **id != replica_id && other.in_sync.is_some());
    if remaining.filter_map(|(_, other)| state.node_of(other.pool)).any(|node| state.is_down(node)) {
        return refuse("the node of another replica is down");
    }
    // The node gives up the missing shards of a whole family in one command, which checks each member.
    let dependents = snapshots::dependents_of(state, id);
    if destroyed == Destroyed::Replica
        && dependents.iter().any(|(.., clone)| clone.replica_in(replica.pool).is_some())
    {
        return refuse("a clone inherits from it");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
