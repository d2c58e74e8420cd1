//! A fake membership service for the engine benchmarks.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ashlar_io::MembershipEpoch;
use ashlar_replication::{InSyncSet, Membership, MembershipError, RemovalReason, ReplicaId};
use ashlar_store::SegmentId;

/// Accepts every in-sync set change immediately.
#[derive(Default)]
pub(crate) struct FakeMembership(RefCell<BTreeMap<SegmentId, InSyncSet>>);

impl FakeMembership {
    /// Registers a segment with its initial in-sync set.
    pub(crate) fn register(&self, segment: SegmentId, members: &[ReplicaId]) -> InSyncSet {
        let set = InSyncSet { epoch: MembershipEpoch(1), members: members.to_vec(), has_out_of_sync: false };
        self.0.borrow_mut().insert(segment, set.clone());
        set
    }

    fn change(
        &self,
        segment: SegmentId,
        change: impl FnOnce(&mut Vec<ReplicaId>),
    ) -> Result<InSyncSet, MembershipError> {
        let mut sets = self.0.borrow_mut();
        let set = sets.get_mut(&segment);
        let set = set.ok_or_else(|| MembershipError::Unavailable("unknown segment".to_owned()))?;
        change(&mut set.members);
        set.epoch.advance();
        Ok(set.clone())
    }
}

impl Membership for FakeMembership {
    async fn remove(
        &self,
        segment: SegmentId,
        _: MembershipEpoch,
        replica: ReplicaId,
        _: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.change(segment, |members| members.retain(|member| *member != replica))
    }

    async fn add(
        &self,
        segment: SegmentId,
        _: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        self.change(segment, |members| members.push(replica))
    }
}
