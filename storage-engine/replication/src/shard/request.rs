//! The requests of a fanout, one for each replica.
//!
//! Each request is a task. A device or a connection therefore resumes it directly, and not through the futures of the
//! host's command, which is woken only once: by the last response, or by an error. A task also runs to completion if
//! the caller is dropped or stops waiting for a removed replica, as it must, because it still owns a buffer and a
//! device range (PROTOCOL R6).
//!
//! The memory of tasks and of [`Requests`] is reused, so in steady state a write allocates nothing.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use ashlar_io::trace::Stage;
use ashlar_io::{Bug, World};
use ashlar_store::lane::Origin;
use ashlar_store::{ShardId, Version};

use crate::member::{Member, Role, UpdateGuard};
use crate::peer::{DataOf, Peer, PeerError, Tracking, Update, UpdateKind};
use crate::range_lock::RangeLock;
use crate::timing::RequestKind;
use crate::trace::Traced;

/// Maximum number of idle [`Requests`] per core: two for each command of 32 full host queues, about 3 MiB.
const POOLED_MAX: usize = 8192;

/// The operation that a request performs.
#[derive(Debug)]
pub(crate) enum Job<D> {
    /// See [`Peer::apply`].
    Update(Update<D>),
    /// See [`Peer::flush`].
    Flush,
    /// See [`Peer::set_base`].
    Base(Option<Version>),
    /// See [`Peer::track_changes`].
    TrackChanges(Tracking),
    /// See [`Peer::settle`].
    Settle,
}

impl<D> Job<D> {
    /// Returns the update if it goes to all replicas and therefore consumes a sequence number (PROTOCOL S3).
    pub(super) fn replicated(&self) -> Option<&Update<D>> {
        match self {
            Job::Update(update) if update.origin.is_replicated() => Some(update),
            _ => None,
        }
    }
}

pub(super) enum RequestState {
    InFlight,
    Accepted,
    /// The replica has returned an error, which the fanout has yet to turn into a retry or one of the next two states.
    Rejected(Box<PeerError>),
    NoSpace {
        is_temporary: bool,
    },
    Failed(Box<PeerError>),
    /// The fanout no longer waits for the response.
    Abandoned,
}

impl RequestState {
    pub(super) fn failure(&self) -> Option<&PeerError> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }
}

pub(super) struct ReplicaRequest<P> {
    pub(super) member: Rc<Member<P>>,
    pub(super) state: RequestState,
    pub(super) retries: u8,
}

/// What a fanout waits for. Empty once it has ended, so that a late request keeps no lock and no other replica.
pub(super) struct Progress<P> {
    pub(super) lock: Option<RangeLock>,
    pub(super) replicas: Vec<ReplicaRequest<P>>,
    pub(super) waker: Option<Waker>,
}

/// The state that a fanout shares with the tasks of its requests.
pub(super) struct Requests<W: World, P> {
    pub(super) job: Job<DataOf<W>>,
    pub(super) progress: RefCell<Progress<P>>,
}

impl<W: World, P: Peer<W>> Requests<W, P> {
    /// Sends the job to `member`, which is at `index` in [`Progress::replicas`].
    ///
    /// Is never inlined, so that all callers use the copy in the crate that is optimized for speed.
    #[inline(never)]
    pub(super) fn send(self: &Rc<Self>, world: &W, shard: &ShardId, index: usize, member: &Rc<Member<P>>) {
        let traced = self.job.replicated().and_then(|update| Traced::begin(world, shard, update));
        let recipient = member.track_update();
        world.spawn_now(|| Rc::clone(self).run(world.clone(), index, recipient, traced));
    }

    /// Like [`Self::send`], after `backoff`. The request counts as in flight from now on.
    #[cold]
    pub(super) fn resend(
        self: &Rc<Self>,
        world: &W,
        index: usize,
        member: &Rc<Member<P>>,
        backoff: Duration,
    ) {
        let request = Rc::clone(self).run(world.clone(), index, member.track_update(), None);
        let sleeper = world.clone();
        world.spawn(async move {
            sleeper.sleep(backoff).await;
            request.await;
        });
    }

    /// Returns the task of a request. An `async fn` would store the arguments twice.
    #[inline(always)]
    #[expect(clippy::manual_async_fn, reason = "see above")]
    fn run(
        self: Rc<Self>,
        world: W,
        index: usize,
        recipient: UpdateGuard<P>,
        traced: Option<Traced>,
    ) -> impl Future<Output = ()> {
        async move {
            let member = recipient.member();
            let started = world.now();
            let result = match &self.job {
                // The replica may have been reattached through a new peer and be receiving newer updates.
                _ if member.role() == Role::Out => Err(PeerError::Detached),
                Job::Update(update) => {
                    let applied = member.peer.apply(update).await;
                    if update.origin == Origin::Shard && matches!(update.kind, UpdateKind::Write { .. }) {
                        member.round_trips.record(RequestKind::Write, started, world.now());
                    }
                    applied
                }
                Job::Flush => {
                    let flushed = member.peer.flush().await;
                    member.round_trips.record(RequestKind::Flush, started, world.now());
                    flushed
                }
                Job::Base(base) => Box::pin(member.peer.set_base(*base)).await,
                Job::TrackChanges(tracking) => Box::pin(member.peer.track_changes(*tracking)).await,
                Job::Settle => Box::pin(member.peer.settle()).await,
            };
            if let Some(traced) = &traced {
                traced.end(&world, Stage::Replica(member.replica.0.as_u128()));
            }
            self.finish(&world, index, result);
        }
    }

    /// Records the response of the replica at `index`, and wakes the fanout if it has something to do.
    #[inline]
    fn finish(&self, world: &W, index: usize, result: Result<(), PeerError>) {
        let Progress { lock: Some(lock), replicas, waker } = &mut *self.progress.borrow_mut() else { return };
        let is_in_flight = |request: &ReplicaRequest<P>| matches!(request.state, RequestState::InFlight);
        if !is_in_flight(&replicas[index]) {
            return;
        }
        if let Err(error) = result {
            replicas[index].state = RequestState::Rejected(Box::new(error));
        } else {
            replicas[index].state = RequestState::Accepted;
            if replicas.iter().any(is_in_flight) && !world.bug(Bug::AcknowledgeBeforeAll) {
                // A timeout must be blamed only on the others.
                lock.remove_pending(replicas[index].member.slot);
                return;
            }
        }
        if let Some(waker) = waker.take() {
            waker.wake();
        }
    }
}

/// The memory of finished fanouts. It refers to no buffer and no replica.
pub(super) struct RequestPool<W: World, P>(RefCell<Vec<Rc<Requests<W, P>>>>);

impl<W: World, P> RequestPool<W, P> {
    pub(super) fn new() -> Self {
        Self(RefCell::default())
    }

    /// Moves `job` to memory that the requests to all replicas can share.
    #[inline(always)]
    pub(super) fn share(&self, job: Job<DataOf<W>>) -> Rc<Requests<W, P>> {
        let mut requests = self.0.borrow_mut().pop().unwrap_or_else(Self::allocate);
        Rc::get_mut(&mut requests).expect("only unshared requests are pooled").job = job;
        requests
    }

    #[cold]
    fn allocate() -> Rc<Requests<W, P>> {
        let progress = Progress { lock: None, replicas: Vec::new(), waker: None };
        Rc::new(Requests { job: Job::Flush, progress: RefCell::new(progress) })
    }

    /// Releases the job's data and keeps the memory, unless an abandoned request still uses it.
    #[inline]
    pub(super) fn recycle(&self, mut requests: Rc<Requests<W, P>>) {
        let Some(unshared) = Rc::get_mut(&mut requests) else { return };
        unshared.job = Job::Flush;
        let mut pool = self.0.borrow_mut();
        if pool.len() < POOLED_MAX {
            pool.push(requests);
        }
    }
}
