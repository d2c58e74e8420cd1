//! Sends a request to several replicas in parallel and waits for all of them.
//!
//! Transient errors are retried. Persistent errors and timeouts (see `watchdog`) are reported to the segment, and the
//! wait continues until the replica responds or is removed (PROTOCOL R2, S1). If the future is dropped, a background
//! task finishes the request and holds its range lock until then.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_io::{Bug, World};
use ashlar_store::ExtentIndex;

use super::error::ShardError;
use super::request::{Job, Progress, ReplicaRequest, RequestState, Requests};
use super::state::ShardState;
use crate::member::{Member, Role};
use crate::peer::{DataOf, Peer, PeerError, UpdateKind};
use crate::range_lock::RangeLock;
use crate::slots::MemberSet;

/// Backoff before each retry of a transient error, short enough that hosts do not notice.
const RETRY_BACKOFF: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(100)];

/// The replicas that receive a request.
#[derive(Debug)]
pub(crate) enum Recipients<P> {
    /// All members that receive writes.
    All,
    /// The members in this set that receive writes.
    Some(MemberSet),
    /// A single member.
    One(Rc<Member<P>>),
}

/// How a fanout has ended, and who has its range lock.
#[must_use]
pub(super) enum FanoutOutcome {
    /// Each recipient has accepted the request, or has been removed.
    Completed(RangeLock),
    /// The request has failed, and this primary has nothing to undo.
    Failed(RangeLock, ShardError),
    /// A replicated update has failed. A background task holds the lock until the replicas match again.
    RollingBack(ShardError),
}

impl FanoutOutcome {
    /// Drops the caller's handle of the lock, without waiting for a rollback.
    pub(super) fn into_result(self) -> Result<(), ShardError> {
        match self {
            Self::Completed(_) => Ok(()),
            Self::Failed(_, error) | Self::RollingBack(error) => Err(error),
        }
    }
}

/// Future that waits for all replicas and then returns the range lock.
#[must_use = "a dropped fanout continues in the background and its result is lost"]
pub(super) struct Fanout<'a, W: World, P: Peer<W>> {
    shard: &'a Rc<ShardState<W, P>>,
    /// `None` once the fanout has completed.
    requests: Option<Rc<Requests<W, P>>>,
    /// Set once a background task owns the fanout. That task is dropped only at shutdown and must not be respawned.
    is_detached: bool,
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Sends a request that addresses no blocks, and waits for all `recipients`.
    pub(crate) async fn broadcast(
        self: &Rc<Self>,
        job: Job<DataOf<W>>,
        recipients: Recipients<P>,
    ) -> Result<(), ShardError> {
        Fanout::start(self, self.watch_lock(), self.share(job), recipients).await.into_result()
    }

    /// Moves `job` to memory that the requests to all replicas can share.
    #[inline(always)]
    pub(super) fn share(&self, job: Job<DataOf<W>>) -> Rc<Requests<W, P>> {
        self.group.core.requests.share(job)
    }
}

impl<P> Progress<P> {
    /// Returns the members whose request is in a state that satisfies `predicate`.
    fn members_with(&self, predicate: impl Fn(&RequestState) -> bool) -> MemberSet {
        let matching = self.replicas.iter().filter(|request| predicate(&request.state));
        matching.map(|request| request.member.slot).collect()
    }

    /// Returns whether a replica has accepted the request, and none has rejected it.
    #[inline]
    fn has_succeeded(&self) -> bool {
        let mut is_accepted = false;
        for request in &self.replicas {
            match request.state {
                RequestState::Accepted => is_accepted = true,
                RequestState::Rejected(_) | RequestState::NoSpace { .. } | RequestState::Failed(_) => {
                    return false;
                }
                RequestState::InFlight | RequestState::Abandoned => {}
            }
        }
        is_accepted
    }
}

impl<'a, W: World, P: Peer<W>> Fanout<'a, W, P> {
    /// Sends the requests. Each has reached its lane or connection on return, so they arrive in the order of the calls.
    #[inline]
    pub(super) fn start(
        shard: &'a Rc<ShardState<W, P>>,
        lock: RangeLock,
        requests: Rc<Requests<W, P>>,
        recipients: Recipients<P>,
    ) -> Self {
        if let Job::Update(update) = &requests.job
            && let Some(blocks) = update.kind.blocks()
        {
            assert!(
                shard.is_exclusive(&lock, update.extent, blocks),
                "an update is sent only under an exclusive lock on its blocks"
            );
        }
        requests.progress.borrow_mut().lock = Some(lock);
        let send = |member: &Rc<Member<P>>| {
            let index = requests.progress.borrow().replicas.len();
            let request =
                ReplicaRequest { member: Rc::clone(member), state: RequestState::InFlight, retries: 0 };
            requests.progress.borrow_mut().replicas.push(request);
            requests.send(&shard.world, &shard.id, index, member);
        };
        let selected = match recipients {
            Recipients::All => MemberSet::ALL,
            Recipients::Some(members) => members,
            Recipients::One(member) => {
                send(&member);
                MemberSet::EMPTY
            }
        };
        for member in shard.members.current().iter() {
            if member.role().receives_writes() && selected.contains(member.slot) {
                send(member);
            }
        }
        Self { shard, requests: Some(requests), is_detached: false }
    }

    /// Handles errors and removed members, and returns the members that the fanout must still wait for.
    #[inline]
    fn pending(&self, requests: &Rc<Requests<W, P>>, progress: &mut Progress<P>) -> MemberSet {
        let mut pending = MemberSet::EMPTY;
        for (index, request) in progress.replicas.iter_mut().enumerate() {
            if let RequestState::Rejected(error) = &request.state {
                let error = PeerError::clone(error);
                self.retry_or_fail(requests, index, request, error);
            }
            match request.state {
                RequestState::Accepted | RequestState::NoSpace { .. } | RequestState::Abandoned => {}
                // The task finishes the request, because it still owns its buffer and device range.
                _ if request.member.role() == Role::Out || self.shard.demoted_by().is_some() => {
                    request.state = RequestState::Abandoned;
                }
                RequestState::Failed(_) if request.member.is_unremovable.get() => {}
                _ => pending |= request.member.slot.into(),
            }
        }
        pending
    }

    #[cold]
    fn retry_or_fail(
        &self,
        requests: &Rc<Requests<W, P>>,
        index: usize,
        request: &mut ReplicaRequest<P>,
        error: PeerError,
    ) {
        let role = request.member.role();
        request.state = if let PeerError::NoSpace { is_temporary, .. } = error
            && role.is_required()
        {
            RequestState::NoSpace { is_temporary }
        } else if let Some(backoff) = RETRY_BACKOFF.get(usize::from(request.retries))
            && error.is_transient()
            && role != Role::Out
        {
            request.retries += 1;
            requests.resend(&self.shard.world, index, &request.member, *backoff);
            RequestState::InFlight
        } else {
            self.shard.member_failed(&request.member, error.clone());
            RequestState::Failed(Box::new(error))
        };
    }

    /// Returns whether each in-sync or joining replica has accepted the request.
    fn is_accepted_by_required(&self, progress: &Progress<P>) -> bool {
        let accepted = progress.members_with(|state| matches!(state, RequestState::Accepted));
        let members = self.shard.members.current();
        members.iter().all(|member| !member.role().is_required() || accepted.contains(member.slot))
    }

    /// Attributes the time of a finished write or flush to the replicas for which it has waited last (CONTROL C19).
    #[cold]
    fn record_delays(&self, lock: &RangeLock, job: &Job<DataOf<W>>, progress: &Progress<P>) {
        let shard = self.shard;
        let is_awaited_flush = matches!(job, Job::Flush) && !shard.flush.is_in_background();
        if job.replicated().is_none() && !is_awaited_flush {
            return;
        }
        for ReplicaRequest { member, .. } in &progress.replicas {
            if let Some(since) = lock.waiting_since(member.slot) {
                shard.group.write_delays.record(member.replica, shard.world.now().since(since));
            }
        }
    }

    /// Determines the error, and starts a rollback if the job is a replicated update.
    #[cold]
    fn fail(&self, lock: RangeLock, requests: &Rc<Requests<W, P>>, progress: &Progress<P>) -> FanoutOutcome {
        let shard = self.shard;
        let job = &requests.job;
        if let Err(demoted) = shard.check_primary() {
            // Fail even if some replicas accepted the update, because the others may never do so. A demoted primary
            // serves no reads, so the new primary can resolve the update instead of a rollback here.
            return FanoutOutcome::Failed(lock, demoted);
        }
        let mut without_space = progress.members_with(|state| matches!(state, RequestState::NoSpace { .. }));
        let error = if !without_space.is_empty() {
            let extent = if let Job::Update(update) = job { update.extent } else { ExtentIndex(0) };
            let permanently_full =
                progress.members_with(|state| matches!(state, RequestState::NoSpace { is_temporary: false }));
            ShardError::NoSpace { shard: shard.id, extent, is_temporary: permanently_full.is_empty() }
        } else {
            // Like `NoSpace`, `Full` means that the update had no effect on that replica.
            without_space =
                progress.members_with(|state| matches!(state.failure(), Some(PeerError::Full { .. })));
            let cause = progress.replicas.iter().rev().find_map(|request| request.state.failure());
            ShardError::Failed { shard: shard.id, cause: cause.cloned().unwrap_or(PeerError::Detached) }
        };
        let Some(update) = job.replicated() else { return FanoutOutcome::Failed(lock, error) };
        if without_space.is_empty() {
            // Resyncing replicas may have accepted an update that the last in-sync replica rejected. Restart their
            // resync before the watermark passes the update. Joining replicas are kept, because they may be about
            // to replace the failed one.
            for ReplicaRequest { member, state, .. } in &progress.replicas {
                match (state, member.role()) {
                    (RequestState::Accepted, Role::Attached) => {
                        shard.member_failed(member, PeerError::Detached)
                    }
                    (RequestState::Accepted, Role::Joining) => {
                        member.is_ahead.set(!shard.world.bug(Bug::ReadAfterLastReplicaFails))
                    }
                    _ => {}
                }
            }
        }
        if matches!(update.kind, UpdateKind::Empty) {
            // A failed no-op needs no rollback, because the replicas have not diverged.
            shard.abandon(update.version);
            return FanoutOutcome::Failed(lock, error);
        }
        let accepted = progress.members_with(|state| matches!(state, RequestState::Accepted));
        shard.world.spawn(Rc::clone(shard).roll_back(lock, Rc::clone(requests), accepted, without_space));
        FanoutOutcome::RollingBack(error)
    }

    /// Returns the outcome, once no replica is pending.
    #[inline]
    fn end(&self, requests: &Rc<Requests<W, P>>, progress: &mut Progress<P>) -> FanoutOutcome {
        let shard = self.shard;
        let job = &requests.job;
        let lock = progress.lock.take().expect("a fanout ends once");
        if shard.group.write_delays.is_active() {
            self.record_delays(&lock, job, progress);
        }
        lock.clear_pending();
        if matches!(job, Job::Update(update) if !update.origin.is_replicated()) {
            shard.record_repair();
        }
        if !progress.has_succeeded() || shard.demoted_by().is_some() {
            return self.fail(lock, requests, progress);
        }
        if let Some(update) = job.replicated() {
            // A no-op goes only to the replicas that lack its version.
            debug_assert!(
                matches!(update.kind, UpdateKind::Empty) || self.is_accepted_by_required(progress),
                "an update completes only after all in-sync and joining replicas have accepted it"
            );
            shard.lost.remove_updated(update);
            shard.finish(update.version);
        }
        FanoutOutcome::Completed(lock)
    }

    /// Lets a background task wait for the requests.
    #[cold]
    fn detach(&mut self) {
        let shard = Rc::clone(self.shard);
        let requests = self.requests.take();
        self.shard.world.spawn(async move {
            let _outcome = Fanout { shard: &shard, requests, is_detached: true }.await;
        });
    }
}

impl<W: World, P: Peer<W>> Future for Fanout<'_, W, P> {
    type Output = FanoutOutcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<FanoutOutcome> {
        let shard = self.shard;
        let Some(requests) = &self.requests else { return Poll::Pending };
        let mut progress = requests.progress.borrow_mut();
        let pending = self.pending(requests, &mut progress);
        let is_early = shard.world.bug(Bug::AcknowledgeBeforeAll) && progress.has_succeeded();
        if !pending.is_empty() && !is_early {
            progress.waker = Some(context.waker().clone());
            let lock = progress.lock.as_ref().expect("a running fanout has its lock");
            shard.group.watch(lock, pending, context);
            // A later replica's error may have demoted the shard before the waker was registered.
            if shard.demoted_by().is_some() {
                context.waker().wake_by_ref();
            }
            return Poll::Pending;
        }
        let outcome = self.end(requests, &mut progress);
        progress.replicas.clear();
        progress.waker = None;
        drop(progress);
        if let Some(requests) = self.requests.take() {
            shard.group.core.requests.recycle(requests);
        }
        Poll::Ready(outcome)
    }
}

impl<W: World, P: Peer<W>> Drop for Fanout<'_, W, P> {
    #[inline]
    fn drop(&mut self) {
        if self.requests.is_some() && !self.is_detached {
            self.detach();
        }
    }
}
