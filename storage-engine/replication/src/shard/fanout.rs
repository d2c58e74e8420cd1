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
use smallvec::SmallVec;

use super::error::ShardError;
use super::request::{Job, Request, RequestFuture, SharedJob};
use super::state::ShardState;
use crate::member::{Member, Role};
use crate::peer::{DataOf, Peer, PeerError, UpdateKind};
use crate::range_lock::RangeLock;
use crate::slots::{MEMBERS_MAX, MemberSet};
use crate::trace::Traced;

/// Backoff before each retry of a transient error, short enough that hosts do not notice.
static RETRY_BACKOFF: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(100)];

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

enum RequestState<W: World, P> {
    Waiting(RequestFuture<W, P>),
    Accepted,
    NoSpace { is_temporary: bool },
    Failed(Box<PeerError>),
    Abandoned,
}

impl<W: World, P> RequestState<W, P> {
    fn error(&self) -> Option<&PeerError> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }
}

struct ReplicaRequest<W: World, P> {
    member: Rc<Member<P>>,
    state: RequestState<W, P>,
    retries: u8,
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
    running: Option<(RangeLock, SharedJob<W>)>,
    requests: SmallVec<[ReplicaRequest<W, P>; MEMBERS_MAX]>,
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
    pub(super) fn share(&self, job: Job<DataOf<W>>) -> SharedJob<W> {
        self.group.core.requests.share(job)
    }

    #[inline(always)]
    fn request(
        &self,
        member: &Rc<Member<P>>,
        job: &SharedJob<W>,
        backoff: Option<&'static Duration>,
    ) -> RequestState<W, P> {
        let traced = job.replicated().and_then(|update| Traced::begin(&self.world, self.id, update));
        let request = Request {
            world: self.world.clone(),
            recipient: member.track_update(),
            job: Rc::clone(job),
            backoff,
            traced,
        };
        RequestState::Waiting(self.group.core.requests.start(request))
    }
}

impl<W: World, P: Peer<W>> ReplicaRequest<W, P> {
    /// Is ready once the fanout need not wait for this replica any more.
    #[inline]
    fn poll(&mut self, shard: &ShardState<W, P>, job: &SharedJob<W>, context: &mut Context<'_>) -> Poll<()> {
        while let RequestState::Waiting(future) = &mut self.state {
            let Poll::Ready(result) = future.as_mut().poll(context) else { break };
            if let RequestState::Waiting(future) = std::mem::replace(&mut self.state, RequestState::Accepted)
            {
                shard.group.core.requests.recycle(future);
            }
            match result {
                Ok(()) => return Poll::Ready(()),
                Err(error) => self.retry_or_fail(shard, job, error),
            }
        }
        match &self.state {
            RequestState::Accepted | RequestState::NoSpace { .. } | RequestState::Abandoned => {
                Poll::Ready(())
            }
            _ if self.member.role() == Role::Out || shard.demoted_by().is_some() => {
                self.abandon(shard);
                Poll::Ready(())
            }
            RequestState::Failed(_) if self.member.is_unremovable.get() => Poll::Ready(()),
            RequestState::Waiting(_) | RequestState::Failed(_) => Poll::Pending,
        }
    }

    #[cold]
    fn retry_or_fail(&mut self, shard: &ShardState<W, P>, job: &SharedJob<W>, error: PeerError) {
        let role = self.member.role();
        let backoff = RETRY_BACKOFF.get(usize::from(self.retries));
        self.state = if let PeerError::NoSpace { is_temporary, .. } = error
            && role.is_required()
        {
            RequestState::NoSpace { is_temporary }
        } else if error.is_transient() && backoff.is_some() && role != Role::Out {
            self.retries += 1;
            shard.request(&self.member, job, backoff)
        } else {
            shard.member_failed(&self.member, error.clone());
            RequestState::Failed(Box::new(error))
        };
    }

    /// Stops waiting for the request. It finishes in the background, because it still owns its buffer and device range.
    #[cold]
    fn abandon(&mut self, shard: &ShardState<W, P>) {
        if let RequestState::Waiting(future) = std::mem::replace(&mut self.state, RequestState::Abandoned) {
            shard.world.spawn(async move {
                let _late = future.await;
            });
        }
    }
}

impl<'a, W: World, P: Peer<W>> Fanout<'a, W, P> {
    /// Creates the replica requests. They are sent when the returned future is first polled.
    #[inline(always)]
    pub(super) fn start(
        shard: &'a Rc<ShardState<W, P>>,
        lock: RangeLock,
        job: SharedJob<W>,
        recipients: Recipients<P>,
    ) -> Self {
        if let Job::Update(update) = &*job
            && let Some(blocks) = update.kind.blocks()
        {
            assert!(
                shard.is_exclusive(&lock, update.extent, blocks),
                "an update is sent only under an exclusive lock on its blocks"
            );
        }
        let mut requests = SmallVec::new();
        let mut add = |member| {
            requests.push(ReplicaRequest { state: shard.request(&member, &job, None), member, retries: 0 });
        };
        let selected = match recipients {
            Recipients::All => MemberSet::ALL,
            Recipients::Some(members) => members,
            Recipients::One(member) => {
                add(member);
                MemberSet::EMPTY
            }
        };
        for member in shard.members.current().iter() {
            if member.role().receives_writes() && selected.contains(member.slot) {
                add(Rc::clone(member));
            }
        }
        Self { shard, running: Some((lock, job)), requests, is_detached: false }
    }

    /// Returns the members whose request is in a state that satisfies `predicate`.
    fn members_with(&self, predicate: impl Fn(&RequestState<W, P>) -> bool) -> MemberSet {
        let matching = self.requests.iter().filter(|request| predicate(&request.state));
        matching.map(|request| request.member.slot).collect()
    }

    /// Returns whether a replica has accepted the request, and none has rejected it.
    #[inline]
    fn has_succeeded(&self) -> bool {
        let mut is_accepted = false;
        for request in &self.requests {
            match request.state {
                RequestState::Accepted => is_accepted = true,
                RequestState::NoSpace { .. } | RequestState::Failed(_) => return false,
                RequestState::Waiting(_) | RequestState::Abandoned => {}
            }
        }
        is_accepted
    }

    /// Returns whether each in-sync or joining replica has accepted the request.
    fn is_accepted_by_required(&self) -> bool {
        let accepted = self.members_with(|state| matches!(state, RequestState::Accepted));
        let members = self.shard.members.current();
        members.iter().all(|member| !member.role().is_required() || accepted.contains(member.slot))
    }

    /// Attributes the time of a finished write or flush to the replicas for which it has waited last (CONTROL C19).
    #[cold]
    fn record_delays(&self, lock: &RangeLock, job: &SharedJob<W>) {
        let shard = self.shard;
        let is_awaited_flush = matches!(**job, Job::Flush) && !shard.flush.is_in_background();
        if job.replicated().is_none() && !is_awaited_flush {
            return;
        }
        for ReplicaRequest { member, .. } in &self.requests {
            if let Some(since) = lock.waiting_since(member.slot) {
                shard.group.write_delays.record(member.replica, shard.world.now().since(since));
            }
        }
    }

    /// Determines the error, and starts a rollback if the job is a replicated update.
    #[cold]
    fn fail(&self, lock: RangeLock, job: SharedJob<W>) -> FanoutOutcome {
        let shard = self.shard;
        if let Err(demoted) = shard.check_primary() {
            // Fail even if some replicas accepted the update, because the others may never do so. A demoted primary
            // serves no reads, so the new primary can resolve the update instead of a rollback here.
            return FanoutOutcome::Failed(lock, demoted);
        }
        let mut without_space = self.members_with(|state| matches!(state, RequestState::NoSpace { .. }));
        let error = if !without_space.is_empty() {
            let extent = if let Job::Update(update) = &*job { update.extent } else { ExtentIndex(0) };
            let permanently_full =
                self.members_with(|state| matches!(state, RequestState::NoSpace { is_temporary: false }));
            ShardError::NoSpace { shard: shard.id, extent, is_temporary: permanently_full.is_empty() }
        } else {
            // Like `NoSpace`, `Full` means that the update had no effect on that replica.
            without_space = self.members_with(|state| matches!(state.error(), Some(PeerError::Full { .. })));
            let cause = self.requests.iter().rev().find_map(|request| request.state.error());
            ShardError::Failed { shard: shard.id, cause: cause.cloned().unwrap_or(PeerError::Detached) }
        };
        let Some(update) = job.replicated() else { return FanoutOutcome::Failed(lock, error) };
        if without_space.is_empty() {
            // Resyncing replicas may have accepted an update that the last in-sync replica rejected. Restart their
            // resync before the watermark passes the update. Joining replicas are kept, because they may be about
            // to replace the failed one.
            for ReplicaRequest { member, state, .. } in &self.requests {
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
        let accepted = self.members_with(|state| matches!(state, RequestState::Accepted));
        shard.world.spawn(Rc::clone(shard).roll_back(lock, job, accepted, without_space));
        FanoutOutcome::RollingBack(error)
    }

    /// Moves the requests to a background task.
    #[cold]
    fn detach(&mut self) {
        let shard = Rc::clone(self.shard);
        let running = self.running.take();
        let requests = std::mem::take(&mut self.requests);
        self.shard.world.spawn(async move {
            let _outcome = Fanout { shard: &shard, running, requests, is_detached: true }.await;
        });
    }
}

impl<W: World, P: Peer<W>> Future for Fanout<'_, W, P> {
    type Output = FanoutOutcome;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<FanoutOutcome> {
        let this = self.get_mut();
        let shard = this.shard;
        let Some((lock, job)) = &this.running else { return Poll::Pending };
        let mut pending = MemberSet::EMPTY;
        for request in &mut this.requests {
            if request.poll(shard, job, context).is_pending() {
                pending |= request.member.slot.into();
            }
        }
        if shard.world.bug(Bug::AcknowledgeBeforeAll) && this.has_succeeded() {
            for request in &mut this.requests {
                if matches!(request.state, RequestState::Waiting(_)) {
                    request.abandon(shard);
                }
            }
        } else if !pending.is_empty() {
            shard.group.watch(lock, pending, context);
            // A later replica's error may have demoted the shard before the waker was registered.
            if shard.demoted_by().is_some() {
                context.waker().wake_by_ref();
            }
            return Poll::Pending;
        }
        let Some((lock, job)) = this.running.take() else { return Poll::Pending };
        if shard.group.write_delays.is_active() {
            this.record_delays(&lock, &job);
        }
        lock.clear_pending();
        if matches!(&*job, Job::Update(update) if !update.origin.is_replicated()) {
            shard.record_repair();
        }
        if !this.has_succeeded() || shard.demoted_by().is_some() {
            return Poll::Ready(this.fail(lock, job));
        }
        if let Some(update) = job.replicated() {
            // A no-op goes only to the replicas that lack its version.
            debug_assert!(
                matches!(update.kind, UpdateKind::Empty) || this.is_accepted_by_required(),
                "an update completes only after all in-sync and joining replicas have accepted it"
            );
            shard.lost.remove_updated(update);
            shard.finish(update.version);
        }
        shard.group.core.requests.recycle_job(job);
        Poll::Ready(FanoutOutcome::Completed(lock))
    }
}

impl<W: World, P: Peer<W>> Drop for Fanout<'_, W, P> {
    #[inline]
    fn drop(&mut self) {
        if self.running.is_some() && !self.is_detached {
            self.detach();
        }
    }
}
