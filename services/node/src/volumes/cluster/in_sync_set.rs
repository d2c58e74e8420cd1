//! In-sync set changes of cluster volumes, proposed by the primary and committed by the control plane (PROTOCOL R2, R3,
//! R15).
//!
//! Data cores request changes, and the control runtime submits them. A replica is added once every core with shards of
//! the segment has finished resyncing it against the same instance (PROTOCOL R3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_control::apply::{Outcome, Rejection};
use ashlar_control::command::{Command, InSyncChange as Change};
use ashlar_control::ids::{self, Instance, VolumeId};
use ashlar_control::state::{Primary, Segment, State};
use ashlar_control_server::ControlPlane;
use ashlar_reactor::{CoreId, CoresHandle};
use ashlar_replication::{InSyncSet, Membership, MembershipEpoch, MembershipError, RemovalReason, ReplicaId};
use ashlar_store::SegmentId;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use uuid::Uuid;

use super::volume_records::{qualified_revision, save_records};
use crate::state::MetadataStore;
use crate::volumes::core_state;

/// Segment index and replica ID.
type SegmentReplica = (u32, ReplicaId);

type ChangeResult = Result<InSyncSet, MembershipError>;

/// A requested change to a replica's membership.
#[derive(Debug, Clone, Copy)]
enum MemberChange {
    /// Add the replica, as served by this instance.
    Join(Instance),
    /// Remove the replica.
    Leave {
        /// Whether the replica itself reported missing data.
        is_incomplete: bool,
    },
}

/// The cores that have finished resyncing a replica and are waiting for the rest.
#[derive(Debug)]
struct Vote {
    instance: Uuid,
    /// The membership epoch on which all these votes are based (PROTOCOL R2).
    expected_epoch: MembershipEpoch,
    cores: BTreeSet<CoreId>,
    waiting: Vec<oneshot::Sender<ChangeResult>>,
}

/// [`Membership`] for one primary epoch of a cluster volume. Clones share their votes.
#[derive(Clone)]
pub(in crate::volumes) struct ClusterMembership(Arc<Inner>);

struct Inner {
    plane: Arc<ControlPlane>,
    runtime: tokio::runtime::Handle,
    cores: CoresHandle,
    metadata: MetadataStore,
    volume: Uuid,
    primary: Primary,
    /// The primary epoch. `closed` is set when the volume stops serving I/O in it.
    epoch: u32,
    closed: watch::Sender<bool>,
    /// Cores that have shards of a segment.
    voters: BTreeMap<u32, BTreeSet<CoreId>>,
    votes: Mutex<BTreeMap<SegmentReplica, Vote>>,
    /// The instance against which each core is resyncing each replica.
    resync_instances: Mutex<BTreeMap<(CoreId, SegmentReplica), Uuid>>,
}

/// Returns a segment's in-sync set as recorded by the control plane.
pub(super) fn in_sync_set_of(segment: &Segment) -> InSyncSet {
    let members = segment.in_sync().map(|replica| ReplicaId(replica.0)).collect();
    InSyncSet { epoch: MembershipEpoch(segment.membership_epoch), members }
}

fn unavailable(error: impl ToString) -> MembershipError {
    MembershipError::Unavailable(error.to_string())
}

impl ClusterMembership {
    pub(super) fn new(
        (plane, cores, metadata): (Arc<ControlPlane>, CoresHandle, MetadataStore),
        (volume, primary, epoch): (Uuid, Primary, u32),
        voters: BTreeMap<u32, BTreeSet<CoreId>>,
    ) -> Self {
        Self(Arc::new(Inner {
            plane,
            runtime: tokio::runtime::Handle::current(),
            cores,
            metadata,
            volume,
            primary,
            epoch,
            closed: watch::Sender::new(false),
            voters,
            votes: Mutex::default(),
            resync_instances: Mutex::default(),
        }))
    }

    /// Fails pending and future proposals, because this node is no longer the primary.
    pub(super) fn close(&self) {
        self.0.closed.send_replace(true);
    }

    /// Records the instance against which a core is resyncing a replica.
    pub(super) fn record_resync_instance(
        &self,
        core: Option<CoreId>,
        replica: SegmentReplica,
        instance: Uuid,
    ) {
        if let Some(core) = core {
            self.0.resync_instances.lock().insert((core, replica), instance);
        }
    }

    /// Proposes a change on the control runtime, which owns the control plane connections, and broadcasts the new set.
    async fn propose(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        request: MemberChange,
    ) -> ChangeResult {
        let inner = Arc::clone(&self.0);
        let mut closed = self.0.closed.subscribe();
        let result = self.0.runtime.spawn(async move {
            tokio::select! {
                result = inner.propose(segment, expected_epoch, replica, request) => result,
                // The sender lives as long as `inner`.
                _ = closed.wait_for(|closed| *closed) => Err(MembershipError::NotPrimary { epoch: inner.epoch + 1 }),
            }
        });
        let result = result.await.map_err(unavailable)?;
        if let Ok(set) = &result {
            self.broadcast(segment, set).await;
        }
        result
    }

    /// Sends a new in-sync set to every core.
    async fn broadcast(&self, segment: SegmentId, set: &InSyncSet) {
        for core in self.0.cores.ids() {
            let set = set.clone();
            // A core that misses the update gets the current set when its next change is rejected as stale.
            let _ = self
                .0
                .cores
                .run_on(core, move || async move { core_state::apply_in_sync_set(segment, set) })
                .await;
        }
    }
}

impl Inner {
    async fn propose(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        request: MemberChange,
    ) -> ChangeResult {
        let id = ids::SegmentId { volume: VolumeId(self.volume), index: segment.index };
        let (joins, is_incomplete) = match request {
            MemberChange::Join(instance) => (Some(instance), false),
            MemberChange::Leave { is_incomplete } => (None, is_incomplete),
        };
        let replica_id = ids::ReplicaId(replica.0);
        let (epoch, primary_epoch) = (expected_epoch.0, self.epoch);
        let change = Change { segment: id, epoch, primary_epoch, replica: replica_id, joins, is_incomplete };
        let command = Command::ChangeInSyncSets { primary: self.primary, changes: vec![change] };
        let outcome = self.plane.propose(command).await.map_err(|status| unavailable(status.message()))?;
        let verdict = match outcome {
            Ok(Outcome::Items(items)) => items.into_iter().next(),
            Ok(Outcome::Done) => None,
            Err(rejection) => Some(Err(rejection)),
        };
        let local = self.primary.node;
        let current = move |state: &State| match state.volumes.get(&id.volume) {
            Some(volume) => Ok((volume.clone(), state.revision)),
            // The volume was deleted, unless control plane recovery is still in progress.
            None => Err(!state.may_be_stale(id.volume, local)),
        };
        let current = self.plane.read(current).await.map_err(|status| unavailable(status.message()))?;
        let (volume, revision) = current.map_err(|is_deleted| match is_deleted {
            true => MembershipError::NotPrimary { epoch: self.epoch + 1 },
            false => unavailable("control plane recovery is waiting for node reports"),
        })?;
        let (segment, epoch) = (volume.segments.get(id.index as usize), volume.primary_epoch);
        let set = in_sync_set_of(segment.ok_or_else(|| unavailable("segment not found"))?);
        // Persist the new set before any write completes without a removed replica. Otherwise a later recovery report
        // could list that replica as in sync (PROTOCOL R10).
        let observed = qualified_revision(&self.plane, revision);
        save_records(&self.metadata, observed, [(id.volume, volume)].into()).await.map_err(unavailable)?;
        match verdict {
            Some(Ok(_)) => Ok(set),
            Some(Err(Rejection::StaleEpoch { .. })) => Err(MembershipError::Stale(set)),
            Some(Err(Rejection::LastInSyncReplica)) => Err(MembershipError::LastMember(replica)),
            // The replica has been removed from the segment.
            Some(Err(Rejection::NotFound(_))) => Err(MembershipError::NotResynced(replica)),
            Some(Err(Rejection::NotPrimary(_))) => Err(MembershipError::NotPrimary { epoch }),
            Some(Err(other)) => Err(unavailable(other)),
            None => Err(unavailable("control plane returned no result")),
        }
    }
}

impl Membership for ClusterMembership {
    async fn remove(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        fault: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        let is_incomplete = matches!(fault, RemovalReason::Incomplete(_));
        let set =
            self.propose(segment, expected_epoch, replica, MemberChange::Leave { is_incomplete }).await?;
        tracing::debug!(%segment, %replica, epoch = set.epoch.0, reason = %fault, "replica removed from in-sync set");
        // Pending votes refer to the previous set.
        let invalidated: Vec<Vote> = {
            let mut votes = self.0.votes.lock();
            votes.extract_if(.., |(voted, _), _| *voted == segment.index).map(|(_, vote)| vote).collect()
        };
        for waiter in invalidated.into_iter().flat_map(|vote| vote.waiting) {
            // The waiter may have been canceled.
            let _ = waiter.send(Err(MembershipError::Stale(set.clone())));
        }
        Ok(set)
    }

    async fn add(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        let core = ashlar_reactor::current_core().ok_or_else(|| unavailable("not called on a data core"))?;
        let key = (segment.index, replica);
        let instance = self.0.resync_instances.lock().get(&(core, key)).copied();
        let instance = instance.ok_or_else(|| unavailable("replica has not been taken over"))?;
        let (reply, response) = oneshot::channel();
        let (completed, invalidated) = {
            let mut votes = self.0.votes.lock();
            // Votes for a different instance or membership epoch are no longer valid.
            let is_outdated = |voted: &SegmentReplica, vote: &mut Vote| {
                *voted == key && (vote.instance, vote.expected_epoch) != (instance, expected_epoch)
            };
            let invalidated = votes.extract_if(.., is_outdated).next();
            let new = || Vote { instance, expected_epoch, cores: BTreeSet::new(), waiting: Vec::new() };
            let vote = votes.entry(key).or_insert_with(new);
            vote.cores.insert(core);
            vote.waiting.push(reply);
            let voters = self.0.voters.get(&segment.index);
            let is_unanimous = voters.is_none_or(|voters| voters.is_subset(&vote.cores));
            (is_unanimous.then(|| votes.remove(&key)).flatten(), invalidated)
        };
        for waiter in invalidated.into_iter().flat_map(|(_, vote)| vote.waiting) {
            // The waiter may have been canceled.
            let _ = waiter.send(Err(unavailable("replica node restarted or in-sync set changed")));
        }
        if let Some(vote) = completed {
            let result =
                self.propose(segment, expected_epoch, replica, MemberChange::Join(Instance(instance))).await;
            for waiter in vote.waiting {
                // The waiter may have been canceled.
                let _ = waiter.send(result.clone());
            }
        }
        response.await.map_err(|_| unavailable("in-sync set change was canceled"))?
    }
}
