//! Confirms the requests to give up replicas, once the others have proven to be complete (PROTOCOL R41).

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_control::Command;
use ashlar_control::command::ITEMS_MAX;
use ashlar_control::replicas::{RemovalRef, RemovedPart, ReplicaCommand};
use ashlar_control::volumes::{Segment, Volume};
use ashlar_io::SegmentIndex;
use ashlar_replication::volume::PlannedRemoval;
use ashlar_store::ShardIndex;
use tokio::sync::Semaphore;

use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::primary::in_sync_set::in_sync_set_of;
use crate::replicas::locator::{Locations, ReplicaLocator};
use crate::session::{Activity, Session};

/// Maximum number of segments that a node verifies at once. More would only delay the first removals.
const SEGMENTS_MAX: usize = 4;

/// What the volumes of a node share in order to verify removals.
pub(crate) struct RemovalVerifier<E: Environment> {
    locator: Rc<ReplicaLocator<E>>,
    permits: Semaphore,
}

impl<E: Environment> RemovalVerifier<E> {
    pub(crate) fn new(locator: &Rc<ReplicaLocator<E>>) -> Self {
        Self { locator: Rc::clone(locator), permits: Semaphore::new(SEGMENTS_MAX) }
    }
}

/// Returns the segment of a request that is still pending in the same membership epoch.
fn segment_if_pending<'a>(volume: &'a Volume, request: &RemovalRef) -> Option<&'a Segment> {
    let segment = volume.segments.get(request.segment.index as usize)?;
    let removal = segment.removal(request.replica, &request.part)?;
    (segment.membership_epoch == request.epoch && !segment.is_verified(removal)).then_some(segment)
}

/// Returns whether each in-sync replica that remains is complete in `locations`, in the process that has its writes.
fn has_answered(volume: &Volume, segment: &Segment, request: &RemovalRef, locations: &Locations) -> bool {
    let index = SegmentIndex(request.segment.index);
    segment.replicas.iter().filter(|(id, _)| **id != request.replica).all(|(id, replica)| {
        let Some(instance) = replica.in_sync else { return true };
        locations.nodes.values().any(|node| node.instance == instance)
            && (locations.shard_count(index, *id) == volume.shards || locations.unwritten.contains_key(id))
    })
}

/// Works through the requests of one volume.
pub(super) struct Removals<'a, E: Environment> {
    session: &'a Session<'a, E>,
    verifier: &'a RemovalVerifier<E>,
}

impl<'a, E: Environment> Removals<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>, verifier: &'a RemovalVerifier<E>) -> Self {
        Self { session, verifier }
    }

    fn is_pending(&self, request: &RemovalRef) -> bool {
        segment_if_pending(&self.session.history().committed(), request).is_some()
    }

    /// Has the data cores read and repair the remaining replicas. Returns whether the segment is written.
    async fn verify(&self, request: &RemovalRef) -> Result<bool, AgentError> {
        let _permit = self.verifier.permits.acquire().await.expect("the semaphore is never closed");
        let volume = self.session.history().committed();
        let Some(segment) = segment_if_pending(&volume, request) else { return Err(AgentError::Superseded) };
        let removal = PlannedRemoval {
            segment: SegmentIndex(request.segment.index),
            set: in_sync_set_of(segment),
            replica: request.replica,
            shards: match &request.part {
                RemovedPart::Replica => ShardIndex::all(volume.shards).collect(),
                RemovedPart::Shards(shards) => {
                    ShardIndex::all(volume.shards).filter(|shard| shards.contains(&shard.0)).collect()
                }
            },
        };
        let mut is_written = false;
        for outcome in
            self.session.on_shards(async move |shards| shards.verify_removal(&removal).await).await?
        {
            is_written |= outcome?;
        }
        Ok(is_written)
    }

    /// Confirms the `verified` requests whose remaining replicas answer now. Fails if any other is still pending.
    async fn confirm(&self, mut verified: Vec<RemovalRef>) -> Result<(), AgentError> {
        let volume = self.session.history().committed();
        verified.retain(|request| segment_if_pending(&volume, request).is_some());
        if verified.is_empty() {
            return Ok(());
        }
        let mut pools = BTreeSet::new();
        for request in &verified {
            let replicas = segment_if_pending(&volume, request).into_iter().flat_map(|found| &found.replicas);
            let remaining =
                replicas.filter(|(id, replica)| **id != request.replica && replica.in_sync.is_some());
            pools.extend(remaining.map(|(_, replica)| replica.pool));
        }
        // The data cores know nothing of an unwritten segment, and may have finished with another long ago.
        let scope =
            OpenScope::Segments(verified.iter().map(|item| SegmentIndex(item.segment.index)).collect());
        let locations = self.verifier.locator.locate_in_pools(self.session.id(), &pools, &scope).await?;
        let (removals, silent): (Vec<_>, Vec<_>) = verified.into_iter().partition(|request| {
            segment_if_pending(&volume, request)
                .is_some_and(|segment| has_answered(&volume, segment, request, &locations))
        });
        if let Some(first) = removals.first().cloned() {
            let command = ReplicaCommand::ConfirmRemovals { proposer: self.session.proposer(), removals };
            self.session.node().commit(Command::Replica(command)).await?;
            self.session.wait_for_effect(|_| !self.is_pending(&first)).await;
        }
        match silent.into_iter().find(|request| self.is_pending(request)) {
            Some(request) => Err(AgentError::RemainingReplicaSilent(SegmentIndex(request.segment.index))),
            None => Ok(()),
        }
    }
}

impl<E: Environment> Activity for Removals<'_, E> {
    type Work = Vec<RemovalRef>;

    async fn due(&self) -> Vec<RemovalRef> {
        let id = self.session.id();
        let requests = self.session.history().wait_for(|history| {
            let requests = Vec::from_iter(history.committed().unverified_removals(id));
            (!requests.is_empty()).then_some(requests)
        });
        requests.await
    }

    /// One segment's failure does not hold up the others. Unwritten segments share a confirmation.
    async fn perform(&self, requests: Vec<RemovalRef>) -> Result<(), AgentError> {
        let mut outcome = Ok(());
        let mut verified = Vec::new();
        for request in requests {
            match self.verify(&request).await {
                Ok(is_written) => {
                    verified.push(request);
                    if is_written || verified.len() == ITEMS_MAX {
                        outcome = outcome.and(self.confirm(std::mem::take(&mut verified)).await);
                    }
                }
                Err(error) if self.is_pending(&request) => outcome = outcome.and(Err(error)),
                Err(_) => {}
            }
        }
        outcome.and(self.confirm(verified).await)
    }
}
