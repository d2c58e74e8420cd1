//! Stands in for the control plane of a mirror with one segment.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_io::MembershipEpoch;
use ashlar_replication::{InSyncSet, Membership, MembershipError, RemovalReason, ReplicaId};
use ashlar_store::SegmentId;
use uuid::Uuid;

pub(crate) fn replica(index: usize) -> ReplicaId {
    ReplicaId(Uuid::from_u128(index as u128 + 1))
}

/// An in-memory in-sync set that survives simulated crashes.
#[derive(Clone)]
pub(crate) struct FakeMembership(Rc<RefCell<InSyncSet>>);

impl FakeMembership {
    /// Starts with replicas 0 and 1 in sync.
    pub(crate) fn new() -> Self {
        let members = vec![replica(0), replica(1)];
        Self(Rc::new(RefCell::new(InSyncSet { epoch: MembershipEpoch(1), members, has_out_of_sync: false })))
    }

    pub(crate) fn set(&self) -> InSyncSet {
        self.0.borrow().clone()
    }

    fn compare_and_set(
        &self,
        expected_epoch: MembershipEpoch,
        change: impl FnOnce(&mut Vec<ReplicaId>) -> Result<(), MembershipError>,
    ) -> Result<InSyncSet, MembershipError> {
        let mut set = self.0.borrow_mut();
        if set.epoch != expected_epoch {
            return Err(MembershipError::Stale(set.clone()));
        }
        change(&mut set.members)?;
        set.has_out_of_sync = set.members.len() < 2;
        set.epoch.advance();
        Ok(set.clone())
    }
}

impl Membership for FakeMembership {
    async fn remove(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        _fault: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.compare_and_set(expected_epoch, |members| {
            if members[..] == [replica] {
                return Err(MembershipError::LastMember(replica));
            }
            members.retain(|member| *member != replica);
            Ok(())
        })
    }

    async fn add(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        self.compare_and_set(expected_epoch, |members| {
            members.push(replica);
            Ok(())
        })
    }
}
