//! One core's view of a segment's in-sync set, shared by the segment's shards on that core.
//!
//! Shards report replica failures here. Duplicate reports result in one removal request, and all shards are notified
//! once the removal is committed. Until then, I/O that needs the replica neither fails nor completes (PROTOCOL R2).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{Instant, PrimaryEpoch, World};
use ashlar_store::SegmentId;

use crate::membership::{InSyncSet, Membership, MembershipError, RemovalReason, ReplicaId};

/// Delay before a membership change or lease renewal is retried: too short for hosts to notice, but long enough to add
/// little load.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Notifications from a segment to its shards.
pub(crate) trait SetListener {
    fn apply_set(&self, set: &InSyncSet);

    /// Reports that `replica` cannot be removed because it is the last one.
    fn removal_rejected(&self, replica: ReplicaId);

    /// Reports that another primary has taken over under `epoch`.
    fn demote(&self, epoch: PrimaryEpoch);
}

/// Interface through which shards report replica failures to their segment.
pub(crate) trait FailureSink {
    /// Requests removal of a failed replica. Does nothing if its removal is already pending.
    fn report_failure(&self, replica: ReplicaId, reason: String);

    /// Returns the latest in-sync set known to this core.
    fn set(&self) -> InSyncSet;
}

/// The failure that took a replica out of sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaFailure {
    pub reason: String,
    pub detected_at: Instant,
}

/// Caches a segment's in-sync set, requests changes to it and notifies the shards.
pub(crate) struct InSyncTracker<W, M> {
    this: Weak<Self>,
    world: W,
    segment: SegmentId,
    membership: Rc<M>,
    set: RefCell<InSyncSet>,
    /// Failures of replicas that have been removed or are being removed.
    failures: RefCell<BTreeMap<ReplicaId, ReplicaFailure>>,
    pending_removals: RefCell<Vec<ReplicaId>>,
    shards: RefCell<Vec<Weak<dyn SetListener>>>,
    /// Replicas whose resync must not be retried.
    pub(crate) suspended: RefCell<BTreeSet<ReplicaId>>,
}

impl<W: World, M: Membership> InSyncTracker<W, M> {
    pub(crate) fn new(world: W, segment: SegmentId, membership: Rc<M>, set: InSyncSet) -> Rc<Self> {
        Rc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            world,
            segment,
            membership,
            set: RefCell::new(set),
            failures: RefCell::default(),
            pending_removals: RefCell::default(),
            shards: RefCell::default(),
            suspended: RefCell::default(),
        })
    }

    pub(crate) fn subscribe(&self, shard: Weak<dyn SetListener>) {
        let mut shards = self.shards.borrow_mut();
        shards.retain(|shard| shard.strong_count() > 0);
        shards.push(shard);
    }

    /// Applies `set` if it is newer than the cached one.
    pub(crate) fn apply_set(&self, set: InSyncSet) {
        if set.epoch <= self.set.borrow().epoch {
            return;
        }
        self.failures.borrow_mut().retain(|replica, _| !set.contains(*replica));
        tracing::debug!(
            segment = %self.segment, epoch = %set.epoch, members = set.members.len(),
            "in-sync set changed"
        );
        *self.set.borrow_mut() = set.clone();
        self.each_shard(|shard| shard.apply_set(&set));
    }

    fn each_shard(&self, notify: impl Fn(&dyn SetListener)) {
        // Release the borrow first, because a shard may report another failure from its callback.
        let shards: Vec<_> = self.shards.borrow().iter().filter_map(Weak::upgrade).collect();
        for shard in &shards {
            notify(&**shard);
        }
    }

    /// Returns the replica failures that this core has recorded.
    pub(crate) fn failures(&self) -> BTreeMap<ReplicaId, ReplicaFailure> {
        self.failures.borrow().clone()
    }

    /// Records why the resync of an out-of-sync replica failed.
    pub(crate) fn record_resync_failure(&self, replica: ReplicaId, reason: String) {
        if !self.set.borrow().contains(replica) {
            self.failures
                .borrow_mut()
                .insert(replica, ReplicaFailure { reason, detected_at: self.world.now() });
        }
    }

    /// Removes `replica`, retrying until the change is committed.
    ///
    /// # Errors
    /// Fails only if the replica is the last member or this node is no longer the primary.
    pub(crate) async fn remove(
        &self,
        replica: ReplicaId,
        fault: RemovalReason,
    ) -> Result<(), MembershipError> {
        let detected_at = self.world.now();
        let reason = fault.to_string();
        let record_failure = |reason: String| {
            self.failures.borrow_mut().insert(replica, ReplicaFailure { reason, detected_at })
        };
        record_failure(reason.clone());
        loop {
            let expected_epoch = self.set.borrow().epoch;
            match self.membership.remove(self.segment, expected_epoch, replica, &fault).await {
                Ok(set) => {
                    record_failure(reason);
                    self.apply_set(set);
                    // The response may arrive after the replica has been resynced and added again.
                    if self.set.borrow().contains(replica) {
                        self.failures.borrow_mut().remove(&replica);
                    }
                    return Ok(());
                }
                Err(MembershipError::Stale(set)) if set.epoch > expected_epoch => {
                    let is_removed = !set.contains(replica);
                    self.apply_set(set);
                    if is_removed {
                        return Ok(());
                    }
                }
                Err(error @ MembershipError::LastMember(_)) => {
                    self.failures.borrow_mut().remove(&replica);
                    return Err(error);
                }
                Err(error @ MembershipError::NotPrimary { epoch }) => {
                    self.each_shard(|shard| shard.demote(epoch));
                    return Err(error);
                }
                Err(error) => {
                    tracing::debug!(
                        segment = %self.segment, %replica, %error,
                        "failed to remove replica from in-sync set; retrying"
                    );
                    record_failure(format!(
                        "{reason}; writes are blocked until the replica is removed from the in-sync set: {error}"
                    ));
                    self.world.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Requests the addition of `replica`, which must be fully resynced for all shards on this core.
    pub(crate) async fn add(&self, replica: ReplicaId) -> Result<(), MembershipError> {
        let expected_epoch = self.set.borrow().epoch;
        let set = self.membership.add(self.segment, expected_epoch, replica).await?;
        self.apply_set(set);
        Ok(())
    }
}

impl<W: World, M: Membership> FailureSink for InSyncTracker<W, M> {
    fn report_failure(&self, replica: ReplicaId, reason: String) {
        let Some(this) = self.this.upgrade() else { return };
        if self.pending_removals.borrow().contains(&replica) {
            return;
        }
        self.pending_removals.borrow_mut().push(replica);
        tracing::debug!(segment = %self.segment, %replica, reason, "replica failed");
        self.world.spawn(async move {
            let outcome = this.remove(replica, RemovalReason::Failed(reason)).await;
            debug_assert!(
                this.pending_removals.borrow().contains(&replica),
                "only its own task ends a removal"
            );
            this.pending_removals.borrow_mut().retain(|pending| *pending != replica);
            if let Err(MembershipError::LastMember(_)) = outcome {
                this.each_shard(|shard| shard.removal_rejected(replica));
            }
        });
    }

    fn set(&self) -> InSyncSet {
        self.set.borrow().clone()
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::MembershipEpoch;
    use futures_util::future::join;

    use super::*;
    use crate::fake::{Mirror, run, segment};

    #[test]
    fn late_response_to_a_removal_leaves_no_failure_on_a_returned_replica() {
        run(async |world| {
            let membership = Mirror::new(&world, 2).membership;
            let set = membership.set.borrow().clone();
            membership.delay.set(RETRY_DELAY);
            let tracker = InSyncTracker::new(world.clone(), segment(), membership, set.clone());
            let removal = tracker.remove(set.members[1], RemovalReason::Failed("timed out".to_owned()));
            let returned = InSyncSet { epoch: MembershipEpoch(set.epoch.0 + 2), ..set.clone() };
            let (removed, ()) = join(removal, async { tracker.apply_set(returned) }).await;
            removed.expect("remove replica");
            assert!(tracker.failures().is_empty());
        });
    }
}
