//! Resyncs a replica on all shards of a segment that this core owns, and adds it to the in-sync set.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, SegmentIndex, World};
use ashlar_store::ShardIndex;
use futures_util::stream::{self, StreamExt};

use super::{Segment, Volume};
use crate::in_sync_set::{FailureSink, RETRY_DELAY};
use crate::member::{Member, Role};
use crate::membership::{Membership, MembershipError, RemovalReason, ReplicaId};
use crate::peer::{Peer, PeerError};
use crate::resync::progress::Progress;
use crate::resync::{self, ResyncError};

/// Number of a segment's shards that resync concurrently. A busy device is shared in proportion to the requests that
/// they have in flight.
const CONCURRENT_RESYNCS: usize = 32;
/// Delay after the first failed resync attempt. It doubles with each further one.
const RESYNC_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RESYNC_BACKOFF_MAX: Duration = Duration::from_secs(10);

impl<W: World, P: Peer<W>, M: Membership> Volume<W, P, M> {
    /// Returns whether this core has shards of a segment, and does not know `replica` to be in sync there.
    pub fn is_out_of_sync(&self, segment: SegmentIndex, replica: ReplicaId) -> bool {
        self.segment(segment).is_some_and(|segment| !segment.members.set().contains(replica))
    }

    /// Resyncs or rebuilds a replica and adds it to the segment's in-sync set. `peers` must cover all shards that this
    /// core owns. Transient errors are retried indefinitely, so only permanent ones are returned. If the future is
    /// dropped, the replica keeps the data copied so far and stays out of sync.
    pub async fn resync(
        &self,
        segment: SegmentIndex,
        replica: ReplicaId,
        peers: Vec<(ShardIndex, Rc<P>)>,
    ) -> Result<(), ResyncError> {
        let Some(segment) = self.segment(segment) else { return Ok(()) };
        let _progress_guard = ProgressGuard { resyncing: &segment.resyncing, replica };
        let mut backoff = RESYNC_BACKOFF_MIN;
        segment.members.suspended.borrow_mut().remove(&replica);
        loop {
            if segment.members.set().contains(replica)
                || segment.members.suspended.borrow().contains(&replica)
            {
                return Ok(());
            }
            let error = match self.try_resync(segment, replica, &peers).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            // Report the replica as out of sync during the backoff, because attempts may keep failing for a long time.
            segment.resyncing.borrow_mut().remove(&replica);
            segment.members.record_resync_failure(replica, error.to_string());
            if !error.is_transient() {
                return Err(error);
            }
            tracing::debug!(%replica, %error, "resync failed; retrying");
            self.world.sleep(backoff).await;
            backoff = (backoff * 2).min(RESYNC_BACKOFF_MAX);
        }
    }

    async fn try_resync(
        &self,
        segment: &Segment<W, P, M>,
        replica: ReplicaId,
        peers: &[(ShardIndex, Rc<P>)],
    ) -> Result<(), ResyncError> {
        let shards = peers.iter().filter_map(|(index, _)| segment.shards.get(index));
        let allocated_bytes = shards.map(|shard| shard.0.present.bytes()).sum();
        let progress = Rc::new(Progress::new(self.world.now(), peers.len() as u64, allocated_bytes));
        segment.resyncing.borrow_mut().insert(replica, Rc::clone(&progress));
        let mut joining = Vec::new();
        let mut has_stale_peer = false;
        for (index, peer) in peers {
            let Some(shard) = segment.shards.get(index) else { continue };
            let attach = || {
                // The replica may have been detached during a drain. Nothing would detach it again.
                if segment.members.suspended.borrow().contains(&replica) {
                    return Err(ResyncError::Replica(PeerError::Detached));
                }
                shard.0.add_member(replica, Rc::clone(peer), Role::Out).ok_or(ResyncError::TooManyReplicas)
            };
            let member = match shard.0.members.get(replica) {
                Some(member) if Rc::ptr_eq(&member.peer, peer) => member,
                // The replica was reopened. An update through the old peer could still overwrite a copy (PROTOCOL R6).
                Some(previous) if previous.role() == Role::Out => {
                    previous.drained().await;
                    attach()?
                }
                // This shard kept writing through the old peer after other shards lost the replica. Detach all old
                // peers, then retry.
                Some(previous) => {
                    shard.0.member_failed(&previous, PeerError::Detached);
                    has_stale_peer = true;
                    continue;
                }
                None => attach()?,
            };
            joining.push((Rc::clone(&shard.0), member));
        }
        if has_stale_peer {
            return Err(ResyncError::Replica(PeerError::Detached));
        }
        if self.world.bug(Bug::AddWhileResyncing) {
            let _early = segment.members.add(replica).await;
        }
        let steps = joining.iter().map(|(shard, member)| {
            let progress = &progress;
            async move {
                if member.role() == Role::Joining {
                    // This shard finished in an earlier attempt, which failed on another shard.
                    progress.skip_shard(shard.present.bytes());
                    return Ok(());
                }
                let _guard = ReturningGuard(member);
                resync::resync(shard, member, progress).await
            }
        });
        let mut steps = stream::iter(steps).buffer_unordered(CONCURRENT_RESYNCS);
        while let Some(outcome) = steps.next().await {
            outcome?;
        }
        drop(steps);
        debug_assert!(
            joining.iter().all(|(_, member)| member.role() != Role::Returning),
            "no shard is still querying the replica when its addition is requested"
        );
        let is_resynced = || joining.iter().all(|(_, member)| member.role().is_required());
        self.add(segment, replica, is_resynced).await?;
        for (shard, member) in &joining {
            resync::unfreeze_base(shard, member).await?;
        }
        Ok(())
    }

    async fn add(
        &self,
        segment: &Segment<W, P, M>,
        replica: ReplicaId,
        is_resynced: impl Fn() -> bool,
    ) -> Result<(), ResyncError> {
        loop {
            // The addition uses the current epoch. If the replica fails after this check, its removal uses the same
            // epoch, so only one of the two can commit (PROTOCOL R2).
            if !is_resynced() {
                return Err(ResyncError::Replica(PeerError::Detached));
            }
            let expected_epoch = segment.members.set().epoch;
            match segment.members.add(replica).await {
                Ok(()) => return Ok(()),
                // The set has changed. It may already contain the replica if an earlier response was lost.
                Err(MembershipError::Stale(set)) if set.epoch > expected_epoch => {
                    segment.members.apply_set(set);
                    if segment.members.set().contains(replica) {
                        return Ok(());
                    }
                }
                // The outcome is unknown, but the compare-and-set makes a retry safe. Meanwhile writes keep waiting for
                // the replica, in case it is already a member.
                Err(MembershipError::Unavailable(cause)) => {
                    tracing::debug!(%replica, cause, "failed to add replica to in-sync set; retrying");
                    self.world.sleep(RETRY_DELAY).await;
                }
                Err(error) => {
                    // The addition could still commit, so cancel it explicitly (PROTOCOL R2).
                    let _never_last =
                        segment.members.remove(replica, RemovalReason::Incomplete(error.to_string())).await;
                    return Err(ResyncError::Membership(error));
                }
            }
        }
    }
}

/// Removes a replica's resync progress entry on drop.
struct ProgressGuard<'a> {
    resyncing: &'a RefCell<BTreeMap<ReplicaId, Rc<Progress>>>,
    replica: ReplicaId,
}

impl Drop for ProgressGuard<'_> {
    fn drop(&mut self) {
        self.resyncing.borrow_mut().remove(&self.replica);
    }
}

/// Makes a member's slot reusable if its resync fails before it is attached, or is canceled by another shard's failure.
struct ReturningGuard<'a, P>(&'a Member<P>);

impl<P> Drop for ReturningGuard<'_, P> {
    fn drop(&mut self) {
        if self.0.role() == Role::Returning {
            self.0.set_role(Role::Out);
        }
    }
}
