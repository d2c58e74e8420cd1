//! Forwards in-sync set changes from a data core to the control thread (PROTOCOL R2, R3).

use std::cell::RefCell;
use std::collections::BTreeMap;

use ashlar_io::{CoreId, Instance, MembershipEpoch, PrimaryEpoch, ReplicaId, SegmentIndex};
use ashlar_replication::{InSyncSet, Membership, MembershipError, RemovalReason};
use ashlar_store::SegmentId;
use tokio::sync::{mpsc, oneshot};

/// A requested change to a replica's membership.
#[derive(Debug, Clone)]
pub enum MemberChange {
    /// The core has resynced its shards against the process with this instance ID.
    Add(CoreId, Instance),
    /// The replica has failed.
    Remove(RemovalReason),
}

/// A request to change the in-sync set of one segment.
#[derive(Debug)]
pub struct MembershipRequest {
    pub segment: SegmentIndex,
    /// The epoch of the set on which the request is based.
    pub expected_epoch: MembershipEpoch,
    pub replica: ReplicaId,
    pub change: MemberChange,
    /// Receives the result. Dropping it means that the volume is closing.
    pub reply: oneshot::Sender<Result<InSyncSet, MembershipError>>,
}

/// One core's [`Membership`] for one primary epoch of a volume.
pub struct CoreMembership {
    pub(super) core: CoreId,
    pub(super) epoch: PrimaryEpoch,
    pub(super) requests: mpsc::Sender<MembershipRequest>,
    /// The instance against which each replica is being resynced.
    pub(super) instances: RefCell<BTreeMap<ReplicaId, Instance>>,
}

impl CoreMembership {
    async fn request(
        &self,
        segment: SegmentIndex,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        change: MemberChange,
    ) -> Result<InSyncSet, MembershipError> {
        let (reply, response) = oneshot::channel();
        // A failed send drops `reply`.
        let _ =
            self.requests.send(MembershipRequest { segment, expected_epoch, replica, change, reply }).await;
        response.await.unwrap_or(Err(MembershipError::NotPrimary { epoch: self.epoch.next() }))
    }
}

impl Membership for CoreMembership {
    async fn remove(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        reason: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.request(segment.index, expected_epoch, replica, MemberChange::Remove(reason.clone())).await
    }

    async fn add(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        let instance = self.instances.borrow().get(&replica).copied();
        let change = MemberChange::Add(self.core, instance.ok_or(MembershipError::NotResynced(replica))?);
        self.request(segment.index, expected_epoch, replica, change).await
    }
}

/// The in-sync set of each segment.
pub type InSyncSets = BTreeMap<SegmentIndex, InSyncSet>;
