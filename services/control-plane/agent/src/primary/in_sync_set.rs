//! Proposes the in-sync set changes that the data cores request for an open volume (PROTOCOL R2, R3, R15).
//!
//! A removal is proposed immediately, unless this node's own links are to blame (CONTROL C53). An addition is proposed
//! once every core with shards of the segment has resynced them against the same instance and on the basis of the same
//! in-sync set.
//!
//! Each commit copies and stores the record of the whole volume, so one commit per segment would take quadratic time.
//! Changes that are pending together therefore share a command (R39). Removals and additions have separate queues,
//! because host writes wait for a removal.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::command::{Command, ITEMS_MAX};
use ashlar_control::ids::{self, Instance, ReplicaId, VolumeId};
use ashlar_control::recovery;
use ashlar_control::replicas::{InSyncChange, ReplicaCommand};
use ashlar_control::state::{Outcome, Rejection};
use ashlar_control::volumes::{SEGMENTS_MAX, Segment, Volume};
use ashlar_io::{Bug, CoreId, MembershipEpoch, PrimaryEpoch, SegmentIndex};
use ashlar_replication::{InSyncSet, MembershipError, RemovalReason};
use ashlar_store::ShardIndex;
use ashlar_volume::data_core::{MemberChange, MembershipRequest, ShardRoute};
use ashlar_volume::task::CancelSignal;
use futures_util::future::join3;
use futures_util::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;

use crate::environment::{ControlError, Environment};
use crate::monitors::blocked_links::BlockedLinks;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::{check_incarnation, save_records};

/// Maximum number of queued requests, and of those that are being examined, per volume.
const REQUESTS_MAX: usize = ITEMS_MAX;

/// Maximum number of changes in each queue: enough for two replicas of every segment of the largest volume.
const QUEUED_CHANGES_MAX: usize = 2 * SEGMENTS_MAX as usize;

/// Maximum number of concurrent commands with removals, so that one that times out does not hold up the next.
const REMOVAL_COMMANDS_MAX: usize = 4;

/// How long a command with additions waits for one more. The resyncs of unchanged segments end closer together.
const ADDITION_GAP: Duration = Duration::from_millis(100);

/// How long it waits in total.
const ADDITION_DELAY_MAX: Duration = Duration::from_secs(2);

type ChangeResult = Result<InSyncSet, MembershipError>;
type Reply = oneshot::Sender<ChangeResult>;

pub(crate) fn in_sync_set_of(segment: &Segment) -> InSyncSet {
    let members = segment.in_sync().collect();
    let has_out_of_sync = segment.replicas.values().any(|replica| replica.in_sync.is_none());
    InSyncSet { epoch: segment.membership_epoch, members, has_out_of_sync }
}

fn unavailable(error: impl ToString) -> MembershipError {
    MembershipError::Unavailable(error.to_string())
}

fn respond(replies: impl IntoIterator<Item = Reply>, result: &ChangeResult) {
    for reply in replies {
        // A requester may have been canceled.
        let _ = reply.send(result.clone());
    }
}

/// What a core's resync was based on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Basis {
    /// The instance of the replica's node.
    instance: Instance,
    epoch: MembershipEpoch,
}

/// A core's request to add a replica that it has resynced.
struct Vote {
    core: CoreId,
    basis: Basis,
    reply: Reply,
}

/// The cores that have resynced a replica and are waiting for the rest.
struct Ballot {
    /// Common to all votes.
    basis: Basis,
    votes: BTreeMap<CoreId, Reply>,
}

/// Pending additions by segment and replica.
#[derive(Default)]
struct Ballots(BTreeMap<(SegmentIndex, ReplicaId), Ballot>);

impl Ballots {
    /// Adds a vote. Returns all replies once `required` cores have voted on the same basis.
    fn vote(
        &mut self,
        segment: SegmentIndex,
        replica: ReplicaId,
        vote: Vote,
        required: usize,
    ) -> Option<Vec<Reply>> {
        let Vote { core, basis, reply } = vote;
        let key = (segment, replica);
        let ballot = self.0.entry(key).or_insert_with(|| Ballot { basis, votes: BTreeMap::new() });
        let outdated = Err(unavailable("replica node restarted or in-sync set changed"));
        if ballot.basis != basis {
            ballot.basis = basis;
            respond(std::mem::take(&mut ballot.votes).into_values(), &outdated);
        }
        if let Some(earlier_vote) = ballot.votes.insert(core, reply) {
            respond([earlier_vote], &outdated);
        }
        if ballot.votes.len() < required {
            return None;
        }
        Some(self.0.remove(&key)?.votes.into_values().collect())
    }

    /// Rejects the votes that are based on a set older than `set`.
    fn invalidate(&mut self, segment: SegmentIndex, set: &InSyncSet) {
        let keys = (segment, ReplicaId(Uuid::nil()))..=(segment, ReplicaId(Uuid::max()));
        let outdated = self.0.extract_if(keys, |_, ballot| ballot.basis.epoch < set.epoch);
        respond(
            outdated.flat_map(|(_, ballot)| ballot.votes.into_values()),
            &Err(MembershipError::Stale(set.clone())),
        );
    }
}

/// A change that is ready to be proposed, and the requests that wait for it.
struct Proposal {
    change: InSyncChange,
    replies: Vec<Reply>,
}

/// Takes the proposals for one command out of `pending`: the first of each segment, merged with those that equal it.
/// The state machine would give a second change of a segment the rejection of the first.
fn take_batch(pending: &mut Vec<Proposal>) -> Vec<Proposal> {
    let mut batch = BTreeMap::<u32, Proposal>::new();
    for proposal in std::mem::take(pending) {
        // All requesters may have given up while it was queued.
        if proposal.replies.iter().all(Reply::is_closed) {
            continue;
        }
        let index = proposal.change.segment.index;
        match batch.get_mut(&index) {
            Some(first) if first.change == proposal.change => first.replies.extend(proposal.replies),
            Some(_) => pending.push(proposal),
            None => {
                batch.insert(index, proposal);
            }
        }
    }
    batch.into_values().collect()
}

/// Returns the result of a change that was committed or rejected. `volume` is the record afterward.
fn result_of(change: &InSyncChange, rejection: Option<Rejection>, volume: &Volume) -> ChangeResult {
    let segment = volume.segments.get(change.segment.index as usize);
    let set = in_sync_set_of(segment.ok_or_else(|| unavailable("segment not found"))?);
    match rejection {
        None => Ok(set),
        Some(Rejection::StaleEpoch { .. }) => Err(MembershipError::Stale(set)),
        Some(Rejection::LastInSyncReplica) => Err(MembershipError::LastMember(change.replica)),
        // The replica has been removed from the segment.
        Some(Rejection::NotFound(_)) => Err(MembershipError::NotResynced(change.replica)),
        Some(Rejection::NotPrimary(_)) => Err(MembershipError::NotPrimary { epoch: volume.primary_epoch }),
        Some(other) => Err(unavailable(other)),
    }
}

/// Keeps a volume's proposer running. Dropping it fails all pending and future requests.
pub(crate) struct ProposerHandle {
    requests: mpsc::Sender<MembershipRequest>,
    /// Determines which cores vote on an addition.
    route: Rc<RefCell<ShardRoute>>,
    closed: Rc<CancelSignal>,
}

impl ProposerHandle {
    /// Starts the proposer for one primary epoch of a volume.
    pub(crate) fn start<E: Environment>(
        node: &Rc<LocalNode<E>>,
        blocked_links: &Rc<BlockedLinks<E>>,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        route: ShardRoute,
    ) -> Self {
        let (requests, mut receiver) = mpsc::channel(REQUESTS_MAX);
        let closed = Rc::<CancelSignal>::default();
        let route = Rc::new(RefCell::new(route));
        let handle = Self { requests, route: Rc::clone(&route), closed: Rc::clone(&closed) };
        let (removals, queued_removals) = mpsc::channel(QUEUED_CHANGES_MAX);
        let (additions, queued_additions) = mpsc::channel(QUEUED_CHANGES_MAX);
        let proposer = Proposer {
            node: Rc::clone(node),
            blocked_links: Rc::clone(blocked_links),
            volume,
            epoch,
            route,
            ballots: RefCell::default(),
            removals,
            additions,
        };
        node.spawn(async move {
            let requests = stream::poll_fn(|context| receiver.poll_recv(context));
            let work = join3(
                requests.for_each_concurrent(REQUESTS_MAX, |request| proposer.handle(request)),
                proposer.propose_removals(queued_removals),
                proposer.propose_additions(queued_additions),
            );
            closed.run(work).await;
        });
        handle
    }

    pub(crate) fn requests(&self) -> &mpsc::Sender<MembershipRequest> {
        &self.requests
    }

    pub(crate) fn set_route(&self, route: ShardRoute) {
        self.route.replace(route);
    }
}

impl Drop for ProposerHandle {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

struct Proposer<E: Environment> {
    node: Rc<LocalNode<E>>,
    blocked_links: Rc<BlockedLinks<E>>,
    volume: VolumeId,
    epoch: PrimaryEpoch,
    route: Rc<RefCell<ShardRoute>>,
    ballots: RefCell<Ballots>,
    removals: mpsc::Sender<Proposal>,
    additions: mpsc::Sender<Proposal>,
}

impl<E: Environment> Proposer<E> {
    /// Queues the change that a request asks for, once it may be proposed.
    async fn handle(
        &self,
        MembershipRequest { segment, expected_epoch, replica, change, reply }: MembershipRequest,
    ) {
        let (joins, replies) = match change {
            MemberChange::Remove(_) => (None, vec![reply]),
            MemberChange::Add(core, instance) => {
                let route = self.route.borrow().clone();
                let voters: BTreeSet<_> =
                    ShardIndex::all(route.layout.shards()).map(|shard| route.owner(segment, shard)).collect();
                let required = if self.node.bug(Bug::AddReplicaOnFirstVote) { 1 } else { voters.len() };
                let vote = Vote { core, basis: Basis { instance, epoch: expected_epoch }, reply };
                let replies = self.ballots.borrow_mut().vote(segment, replica, vote, required);
                let Some(replies) = replies else { return };
                (Some(instance), replies)
            }
        };
        let proposal = InSyncChange {
            segment: ids::SegmentId { volume: self.volume, index: segment.0 },
            epoch: expected_epoch,
            primary_epoch: self.epoch,
            replica,
            joins,
            is_incomplete: matches!(change, MemberChange::Remove(RemovalReason::Incomplete(_))),
        };
        if matches!(change, MemberChange::Remove(RemovalReason::Failed(_))) {
            self.blocked_links.wait_while_to_blame(proposal.segment, replica).await;
        }
        tracing::debug!(volume = %self.volume, %segment, %replica, ?change, "proposing in-sync set change");
        let queue = if joins.is_some() { &self.additions } else { &self.removals };
        // The receivers live as long as this task.
        let _ = queue.send(Proposal { change: proposal, replies }).await;
    }

    async fn propose_removals(&self, mut queue: mpsc::Receiver<Proposal>) {
        let batches = stream::poll_fn(|context| queue.poll_recv(context)).ready_chunks(ITEMS_MAX);
        batches.for_each_concurrent(REMOVAL_COMMANDS_MAX, |pending| self.propose_all(pending)).await;
    }

    async fn propose_additions(&self, mut queue: mpsc::Receiver<Proposal>) {
        let batch_max = ITEMS_MAX.min(self.route.borrow().layout.segments() as usize);
        while let Some(first) = queue.recv().await {
            let mut pending = vec![first];
            let gather = async {
                while pending.len() < batch_max
                    && let Some(Some(next)) = self.node.timeout(ADDITION_GAP, queue.recv()).await
                {
                    pending.push(next);
                }
            };
            self.node.timeout(ADDITION_DELAY_MAX, gather).await;
            self.propose_all(pending).await;
        }
    }

    /// Proposes at most [`ITEMS_MAX`] changes, and answers their requests.
    async fn propose_all(&self, mut pending: Vec<Proposal>) {
        loop {
            let batch = take_batch(&mut pending);
            if batch.is_empty() {
                return;
            }
            let changes = Vec::from_iter(batch.iter().map(|proposal| proposal.change));
            let results = self.commit(&changes).await.unwrap_or_else(|error| vec![Err(error); changes.len()]);
            self.broadcast_sets(&changes, &results).await;
            for (proposal, result) in batch.into_iter().zip(&results) {
                respond(proposal.replies, result);
            }
        }
    }

    /// Gives all cores the in-sync sets that `results` reveal.
    async fn broadcast_sets(&self, changes: &[InSyncChange], results: &[ChangeResult]) {
        let mut sets = Vec::new();
        for (change, result) in changes.iter().zip(results) {
            let segment = SegmentIndex(change.segment.index);
            tracing::debug!(volume = %self.volume, %segment, ?result, "proposed in-sync set change");
            if let Ok(set) | Err(MembershipError::Stale(set)) = result {
                self.ballots.borrow_mut().invalidate(segment, set);
                sets.push((segment, set.clone()));
            }
        }
        if sets.is_empty() {
            return;
        }
        let id = self.volume;
        let sets = Arc::new(sets);
        let broadcast = self.node.engine().on_all_cores(move |core| async move {
            let Some(volume) = core.volume(id) else { return };
            for (segment, set) in sets.iter() {
                volume.apply_set(*segment, set.clone());
            }
        });
        // Fails only at shutdown.
        let _ = broadcast.await;
    }

    /// Returns the result of each change, or an error that applies to all.
    async fn commit(&self, changes: &[InSyncChange]) -> Result<Vec<ChangeResult>, MembershipError> {
        let identity = self.node.env().identity().ok_or_else(|| unavailable(ControlError::NotInCluster))?;
        let command = Command::Replica(ReplicaCommand::ChangeInSyncSets {
            primary: self.node.as_primary(),
            changes: changes.to_vec(),
        });
        let rejections: Vec<_> = match self.node.env().propose(command).await.map_err(unavailable)? {
            Ok(Outcome::Items(items)) if items.len() == changes.len() => {
                items.into_iter().map(Result::err).collect()
            }
            Ok(_) => return Err(unavailable("the control plane did not answer each change")),
            Err(rejection) => vec![Some(rejection); changes.len()],
        };
        let versioned = self.node.env().read().await.map_err(unavailable)?;
        let Some(volume) = versioned.state.volumes.get(&self.volume) else {
            if recovery::may_be_stale(&versioned.state, self.volume, self.node.id()) {
                return Err(unavailable("control plane recovery is waiting for node reports"));
            }
            // The volume was deleted.
            return Err(MembershipError::NotPrimary { epoch: self.epoch.next() });
        };
        // Persist the new sets before any write completes without a removed replica. Otherwise a later recovery report
        // could list that replica as in sync (PROTOCOL R10).
        save_records(&self.node, &versioned, [self.volume]).await.map_err(unavailable)?;
        // A restore between the commit and the read has undone the changes.
        check_incarnation(&self.node, identity.incarnation).map_err(unavailable)?;
        // The read may already show a successor's sets, which this primary must not adopt.
        if volume.primary_epoch > self.epoch {
            return Err(MembershipError::NotPrimary { epoch: volume.primary_epoch });
        }
        Ok(changes
            .iter()
            .zip(rejections)
            .map(|(change, rejection)| result_of(change, rejection, volume))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Casts one of two required votes. Returns whether it completed the ballot, and the voter's end of the reply.
    fn vote(
        ballots: &mut Ballots,
        core: u16,
        instance: u128,
        epoch: u64,
    ) -> (bool, oneshot::Receiver<ChangeResult>) {
        let (reply, response) = oneshot::channel();
        let basis = Basis { instance: Instance(Uuid::from_u128(instance)), epoch: MembershipEpoch(epoch) };
        let replies = ballots.vote(
            SegmentIndex::FIRST,
            ReplicaId(Uuid::nil()),
            Vote { core: CoreId(core), basis, reply },
            2,
        );
        (replies.is_some(), response)
    }

    #[test]
    fn replica_is_added_after_all_cores_vote_on_the_same_basis() {
        let mut ballots = Ballots::default();
        let votes = [(0, 1, 5), (0, 1, 5), (1, 2, 5), (0, 2, 6), (1, 2, 6)];
        let completed = votes.map(|(core, instance, epoch)| vote(&mut ballots, core, instance, epoch).0);
        assert_eq!(completed, [false, false, false, false, true]);
    }

    #[test]
    fn newer_set_invalidates_pending_votes() {
        let mut ballots = Ballots::default();
        let (_, mut response) = vote(&mut ballots, 0, 1, 5);
        let set =
            InSyncSet { epoch: MembershipEpoch(6), members: Default::default(), has_out_of_sync: false };
        ballots.invalidate(SegmentIndex::FIRST, &set);
        assert_eq!(response.try_recv(), Ok(Err(MembershipError::Stale(set))));
        assert!(!vote(&mut ballots, 1, 1, 5).0);
    }
}
