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

use ashlar_io::trace::Stage;
use ashlar_io::{Bug, World};
use ashlar_store::Version;

use crate::member::{MEMBERS_MAX, Member, Role};
use crate::peer::{DataOf, Peer, PeerError, Update, UpdateKind};
use crate::range_lock::{MemberBits, RangeLock};
use crate::shard::{ShardError, ShardState};
use crate::trace::Traced;

/// Backoff before each retry of a transient error, short enough that hosts do not notice.
const RETRY_BACKOFF: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(100)];

/// The request sent to each replica.
#[derive(Debug)]
pub(crate) enum Job<D> {
    /// See [`Peer::apply`].
    Update(Rc<Update<D>>),
    /// See [`Peer::flush`].
    Flush,
    /// See [`Peer::set_single`].
    Single(bool),
    /// See [`Peer::set_base`].
    Base(Option<Version>),
}

impl<D> Clone for Job<D> {
    fn clone(&self) -> Self {
        match self {
            Job::Update(update) => Job::Update(Rc::clone(update)),
            Job::Flush => Job::Flush,
            Job::Single(single) => Job::Single(*single),
            Job::Base(base) => Job::Base(*base),
        }
    }
}

/// The replicas that receive a request.
#[derive(Debug)]
pub(crate) enum Recipients<P> {
    /// All members that receive writes.
    All,
    /// The members in this mask that receive writes.
    Some(MemberBits),
    /// A single member.
    One(Rc<Member<P>>),
}

type RequestFuture = Pin<Box<dyn Future<Output = Result<(), PeerError>>>>;

enum RequestState {
    Waiting(RequestFuture),
    Accepted,
    NoSpace,
    Failed(PeerError),
    Abandoned,
}

struct ReplicaRequest<P> {
    member: Rc<Member<P>>,
    attempts: usize,
    state: RequestState,
}

enum Outcome {
    Accepted,
    /// The members in this mask are out of space.
    NoSpace(MemberBits),
    Failed(PeerError),
}

/// Future that waits for all replicas and then returns the range lock.
#[must_use = "a dropped fanout continues in the background and its result is lost"]
pub(crate) struct Fanout<W: World, P: Peer<W>>(Option<FanoutState<W, P>>);

struct FanoutState<W: World, P: Peer<W>> {
    shard: Rc<ShardState<W, P>>,
    lock: RangeLock,
    job: Job<DataOf<W>>,
    /// Set if the job is a replicated update that consumes a sequence number.
    version: Option<Version>,
    requests: [Option<ReplicaRequest<P>>; MEMBERS_MAX],
    /// Set once a background task owns the fanout. That task is dropped only at shutdown and must not be respawned.
    is_detached: bool,
}

impl<W: World, P: Peer<W>> Fanout<W, P> {
    /// Creates the replica requests and starts their timeout. They are driven by polling the returned future.
    pub(crate) fn start(
        shard: &Rc<ShardState<W, P>>,
        lock: RangeLock,
        job: Job<DataOf<W>>,
        recipients: Recipients<P>,
        version: Option<Version>,
    ) -> Self {
        let mut requests = [const { None }; MEMBERS_MAX];
        let mut send = |index: usize, member: &Rc<Member<P>>| {
            let state = RequestState::Waiting(send_job(shard, member, &job, None));
            requests[index] = Some(ReplicaRequest { member: Rc::clone(member), attempts: 0, state });
        };
        match recipients {
            Recipients::One(member) => send(0, &member),
            Recipients::All | Recipients::Some(_) => {
                let bits = if let Recipients::Some(bits) = recipients { bits } else { MemberBits::MAX };
                let members = shard.members.borrow();
                let is_recipient =
                    |member: &Rc<Member<P>>| member.role.get().receives_writes() && member.bit & bits != 0;
                for (index, member) in members.iter().enumerate().filter(|(_, member)| is_recipient(member)) {
                    send(index, member);
                }
            }
        }
        lock.start_wait(shard.world.now());
        shard.start_watchdog();
        Self(Some(FanoutState { shard: Rc::clone(shard), lock, job, version, requests, is_detached: false }))
    }
}

fn send_job<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
    job: &Job<DataOf<W>>,
    backoff: Option<Duration>,
) -> RequestFuture {
    let guard = member.track_update();
    let recipient = Rc::clone(member);
    let job = job.clone();
    let (world, shard, replica) = (shard.world.clone(), shard.id, member.replica.0.as_u128());
    Box::pin(async move {
        // Count the update as in flight until this future ends, even if the shard stops waiting for it.
        let _guard = guard;
        if let Some(backoff) = backoff {
            world.sleep(backoff).await;
        }
        if recipient.role.get() == Role::Out {
            // The replica may have been reattached through a new peer and be receiving newer updates.
            return Err(PeerError::Detached);
        }
        let peer = Rc::clone(&recipient.peer);
        match job {
            Job::Update(update) => {
                let traced = Traced::begin(&world, shard, &update);
                let applied = peer.apply(&update).await;
                if let Some(traced) = traced {
                    traced.end(&world, Stage::Replica(replica));
                }
                applied
            }
            Job::Flush => peer.flush().await,
            Job::Single(single) => peer.set_single(single).await,
            Job::Base(base) => peer.set_base(base).await,
        }
    })
}

impl<P> ReplicaRequest<P> {
    /// Polls the request. Returns the member's bit if the fanout must keep waiting for it, or 0.
    fn poll<W: World>(
        &mut self,
        shard_and_job: (&Rc<ShardState<W, P>>, &Job<DataOf<W>>),
        context: &mut Context<'_>,
    ) -> MemberBits
    where
        P: Peer<W>,
    {
        let (shard, job) = shard_and_job;
        while let RequestState::Waiting(future) = &mut self.state {
            let Poll::Ready(result) = future.as_mut().poll(context) else { break };
            self.state = match result {
                Ok(()) => RequestState::Accepted,
                Err(PeerError::NoSpace { .. }) if self.member.role.get().is_required() => {
                    RequestState::NoSpace
                }
                Err(error)
                    if error.is_transient()
                        && self.attempts < RETRY_BACKOFF.len()
                        && self.member.role.get() != Role::Out =>
                {
                    let backoff = RETRY_BACKOFF[self.attempts];
                    self.attempts += 1;
                    RequestState::Waiting(send_job(shard, &self.member, job, Some(backoff)))
                }
                Err(error) => {
                    shard.member_failed(&self.member, error.clone());
                    RequestState::Failed(error)
                }
            };
        }
        let is_abandoned = self.member.role.get() == Role::Out || shard.demoted_by.get().is_some();
        match &self.state {
            RequestState::Waiting(_) | RequestState::Failed(_) if is_abandoned => {
                self.abandon(shard);
                0
            }
            RequestState::Failed(_) if self.member.is_unremovable.get() => 0,
            RequestState::Waiting(_) | RequestState::Failed(_) => self.member.bit,
            RequestState::Accepted | RequestState::NoSpace | RequestState::Abandoned => 0,
        }
    }

    /// Stops waiting for the request. It finishes in the background, because it still owns its buffer and device range.
    fn abandon<W: World>(&mut self, shard: &ShardState<W, P>) {
        if let RequestState::Waiting(future) = std::mem::replace(&mut self.state, RequestState::Abandoned) {
            shard.world.spawn(async move {
                let _late = future.await;
            });
        }
    }
}

impl<W: World, P: Peer<W>> FanoutState<W, P> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Outcome> {
        let mut pending: MemberBits = 0;
        for request in self.requests.iter_mut().flatten() {
            pending |= request.poll((&self.shard, &self.job), context);
        }
        let accepted =
            || self.requests.iter().flatten().any(|request| matches!(request.state, RequestState::Accepted));
        if pending != 0 && self.shard.world.bug(Bug::AcknowledgeBeforeAll) && accepted() {
            let shard = Rc::clone(&self.shard);
            self.requests.iter_mut().flatten().for_each(|request| {
                if matches!(request.state, RequestState::Waiting(_)) {
                    request.abandon(&shard);
                }
            });
            pending = 0;
        }
        if pending != 0 {
            self.lock.set_pending(pending, context);
            return Poll::Pending;
        }
        self.lock.clear_pending();
        if let Some(epoch) = self.shard.demoted_by.get() {
            // Fail even if some replicas accepted the update, because the others may never do so.
            return Poll::Ready(Outcome::Failed(PeerError::Fenced { epoch }));
        }
        let mut without_space: MemberBits = 0;
        let mut failed = None;
        let mut accepted = false;
        for request in self.requests.iter().flatten() {
            match &request.state {
                RequestState::Accepted => accepted = true,
                RequestState::NoSpace => without_space |= request.member.bit,
                RequestState::Failed(error) => failed = Some(error.clone()),
                RequestState::Waiting(_) | RequestState::Abandoned => {}
            }
        }
        Poll::Ready(match failed {
            _ if without_space != 0 => Outcome::NoSpace(without_space),
            Some(error) => Outcome::Failed(error),
            None if accepted => Outcome::Accepted,
            None => Outcome::Failed(PeerError::Detached),
        })
    }

    /// Completes the request, or starts a rollback if a replicated update failed.
    fn finish(self, outcome: Outcome) -> (Option<RangeLock>, Result<(), ShardError>) {
        let Self { shard, lock, job, version, requests, .. } = self;
        let id = shard.id;
        let is_full = |request: &&ReplicaRequest<P>| {
            matches!(request.state, RequestState::Failed(PeerError::Full { .. }))
        };
        let without_space = match outcome {
            Outcome::NoSpace(bits) => bits,
            // Like `NoSpace`, `Full` means that the update had no effect on that replica.
            Outcome::Failed(_) => {
                requests.iter().flatten().filter(is_full).fold(0, |bits, request| bits | request.member.bit)
            }
            Outcome::Accepted => 0,
        };
        let cause = match outcome {
            Outcome::Accepted => {
                if let Some(version) = version {
                    shard.finish(version);
                }
                return (Some(lock), Ok(()));
            }
            Outcome::NoSpace(_) => None,
            Outcome::Failed(cause) => Some(cause),
        };
        if let Err(demoted) = shard.check_primary() {
            // A demoted primary serves no reads, so the new primary can resolve the update instead of a rollback here.
            return (Some(lock), Err(demoted));
        }
        if without_space == 0 && version.is_some() {
            // Resyncing replicas may have accepted an update that the last in-sync replica rejected. Restart their
            // resync before the watermark passes the update. Joining replicas are kept, because they may be needed
            // soon.
            let is_ahead = |request: &&ReplicaRequest<P>| {
                matches!(request.state, RequestState::Accepted) && request.member.role.get() == Role::Attached
            };
            for request in requests.iter().flatten().filter(is_ahead) {
                shard.member_failed(&request.member, PeerError::Detached);
            }
        }
        let error = |extent| match cause {
            Some(cause) => ShardError::Failed { shard: id, cause },
            None => ShardError::NoSpace { shard: id, extent },
        };
        let Job::Update(update) = job else { return (Some(lock), Err(error(0))) };
        let error = error(update.extent);
        let Some(version) = version else { return (Some(lock), Err(error)) };
        shard.record_rollback();
        if matches!(update.kind, UpdateKind::Empty) {
            // A failed no-op needs no rollback, because the replicas have not diverged.
            shard.finish(version);
            return (Some(lock), Err(error));
        }
        let task = Rc::clone(&shard).roll_back(lock, update, version, without_space);
        shard.world.spawn(task);
        (None, Err(error))
    }
}

impl<W: World, P: Peer<W>> Future for Fanout<W, P> {
    /// The lock is `None` after a failed update, because the rollback task holds it until the replicas match again.
    type Output = (Option<RangeLock>, Result<(), ShardError>);

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let Some(state) = &mut this.0 else { return Poll::Pending };
        let Poll::Ready(outcome) = state.poll(context) else { return Poll::Pending };
        match this.0.take() {
            Some(state) => Poll::Ready(state.finish(outcome)),
            None => Poll::Pending,
        }
    }
}

impl<W: World, P: Peer<W>> Drop for Fanout<W, P> {
    fn drop(&mut self) {
        let Some(mut state) = self.0.take().filter(|state| !state.is_detached) else { return };
        state.is_detached = true;
        let world = state.shard.world.clone();
        let detached = Fanout(Some(state));
        world.spawn(async move {
            let (_lock, _outcome) = detached.await;
        });
    }
}
