//! One request to one replica, in recycled memory.
//!
//! A request cannot be part of its caller's future: it must run to completion even if the caller is dropped or stops
//! waiting for a removed replica, because it still owns a buffer and a device range (PROTOCOL R6). It is therefore
//! boxed, and the next request is constructed in the same box. In steady state a write allocates nothing.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_io::World;
use ashlar_io::trace::Stage;
use ashlar_store::Version;
use ashlar_store::lane::Origin;
use pin_project_lite::pin_project;

use crate::member::{Role, UpdateGuard};
use crate::peer::{DataOf, Peer, PeerError, Tracking, Update, UpdateKind};
use crate::timing::RequestKind;
use crate::trace::Traced;

/// Maximum number of idle requests, and of idle jobs, per core: 32 full host queues of mirrored writes, about 10 MiB.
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

/// A job shared by the requests to all replicas.
pub(super) type SharedJob<W> = Rc<Job<DataOf<W>>>;

/// The parameters of a request.
pub(super) struct Request<W: World, P> {
    pub(super) world: W,
    /// Counts the request as in flight until it ends, even if the shard stops waiting for it.
    pub(super) recipient: UpdateGuard<P>,
    pub(super) job: SharedJob<W>,
    pub(super) backoff: Option<&'static Duration>,
    pub(super) traced: Option<Traced>,
}

impl<W: World, P: Peer<W>> Request<W, P> {
    async fn run(self) -> Result<(), PeerError> {
        if let Some(backoff) = self.backoff {
            self.world.sleep(*backoff).await;
        }
        let member = self.recipient.member();
        if member.role() == Role::Out {
            // The replica may have been reattached through a new peer and be receiving newer updates.
            return Err(PeerError::Detached);
        }
        let started = self.world.now();
        let result = match &*self.job {
            Job::Update(update) => {
                let applied = member.peer.apply(update).await;
                if update.origin == Origin::Shard && matches!(update.kind, UpdateKind::Write { .. }) {
                    member.round_trips.record(RequestKind::Write, started, self.world.now());
                }
                applied
            }
            Job::Flush => {
                let flushed = member.peer.flush().await;
                member.round_trips.record(RequestKind::Flush, started, self.world.now());
                flushed
            }
            Job::Base(base) => Box::pin(member.peer.set_base(*base)).await,
            Job::TrackChanges(tracking) => Box::pin(member.peer.track_changes(*tracking)).await,
            Job::Settle => Box::pin(member.peer.settle()).await,
        };
        if let Some(traced) = &self.traced {
            traced.end(&self.world, Stage::Replica(member.replica.0.as_u128()));
        }
        result
    }
}

/// A future that can be replaced in place by a new one.
pub(super) trait Restartable<A>: Future {
    fn restart(self: Pin<&mut Self>, argument: A);
}

pin_project! {
    /// A future and the function that returns it. Keeping both avoids naming the future's type.
    struct Slot<F, S> {
        #[pin]
        future: F,
        start: S,
    }
}

impl<F: Future, S> Future for Slot<F, S> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.project().future.poll(context)
    }
}

impl<A, F: Future, S: Fn(A) -> F> Restartable<A> for Slot<F, S> {
    fn restart(self: Pin<&mut Self>, argument: A) {
        let mut slot = self.project();
        slot.future.set((slot.start)(argument));
    }
}

/// A request, which is sent when it is first polled.
pub(super) type RequestFuture<W, P> =
    Pin<Box<dyn Restartable<Request<W, P>, Output = Result<(), PeerError>>>>;

/// The memory of finished requests and jobs. It refers to no buffer and no replica.
pub(super) struct RequestPool<W: World, P> {
    requests: RefCell<Vec<RequestFuture<W, P>>>,
    jobs: RefCell<Vec<SharedJob<W>>>,
}

impl<W: World, P> RequestPool<W, P> {
    pub(super) fn new() -> Self {
        Self { requests: RefCell::default(), jobs: RefCell::default() }
    }
}

impl<W: World, P: Peer<W>> RequestPool<W, P> {
    #[inline]
    pub(super) fn start(&self, request: Request<W, P>) -> RequestFuture<W, P> {
        let Some(mut future) = self.requests.borrow_mut().pop() else { return Self::allocate(request) };
        future.as_mut().restart(request);
        future
    }

    #[cold]
    fn allocate(request: Request<W, P>) -> RequestFuture<W, P> {
        Box::pin(Slot { future: request.run(), start: Request::<W, P>::run })
    }

    /// Keeps the memory of a request that has completed.
    #[inline]
    pub(super) fn recycle(&self, future: RequestFuture<W, P>) {
        let mut requests = self.requests.borrow_mut();
        if requests.len() < POOLED_MAX {
            requests.push(future);
        }
    }

    #[inline(always)]
    pub(super) fn share(&self, job: Job<DataOf<W>>) -> SharedJob<W> {
        let mut shared = self.jobs.borrow_mut().pop().unwrap_or_else(|| Rc::new(Job::Flush));
        *Rc::get_mut(&mut shared).expect("only unshared jobs are pooled") = job;
        shared
    }

    /// Releases a job's data and keeps its memory, unless an abandoned request still uses it.
    #[inline]
    pub(super) fn recycle_job(&self, mut shared: SharedJob<W>) {
        let Some(job) = Rc::get_mut(&mut shared) else { return };
        *job = Job::Flush;
        let mut jobs = self.jobs.borrow_mut();
        if jobs.len() < POOLED_MAX {
            jobs.push(shared);
        }
    }
}
