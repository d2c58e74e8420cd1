//! Requests to a replica whose lane is on another core of this node (PROTOCOL M4).
//!
//! Each request is one call to the lane's core. Calls start in order and cannot be canceled, which has two effects:
//!
//! - The commit watermark travels with the next call and is applied before it. It needs a call of its own only when
//!   the shard becomes idle.
//! - A modification whose caller has given up still runs. It stays counted by the fence and by the peer until the lane
//!   answers, so that takeovers and resyncs wait for it.
//!
//! A peer names one registration of a shard and holds no reference to the lane. It does not keep a failed device
//! locked, and its calls never reach a lane that has been reopened.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::{Event, Notify};
use ashlar_io::{Bug, CoreId, World};
use ashlar_store::Version;
use ashlar_store::format::DeviceId;
use futures_util::future::{FutureExt as _, select};

use super::fencing::RequestPermit;
use crate::local::LocalPeer;
use crate::peer::{Peer as _, PeerError};

/// How long a commit watermark waits for a request to carry it. Short compared with the second that a lane may take to
/// journal it (PROTOCOL S1).
const WATERMARK_DELAY: Duration = Duration::from_millis(50);

/// Identifies one registration of a shard with the server of its lane's core. Never reused on that core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RegistrationId(pub(super) u64);

/// Runs tasks on the shards that are registered on a node's cores. Every [`super::ServerNode`] implements it.
pub trait LaneCaller<W: World>: Clone + 'static {
    /// Queues `task` for the shard with registration `id` on `core`. Tasks for one core start in order, and finish even
    /// if the returned future is dropped. Resolves to `None` if the shard is no longer registered.
    fn call_lane<T, F, Fut>(
        &self,
        core: CoreId,
        id: RegistrationId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<Self, W, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<LocalPeer<W>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static;
}

/// Describes a registered shard to other cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Registration {
    /// The core that runs the lane.
    pub(super) core: CoreId,
    pub(super) id: RegistrationId,
    pub(super) device: DeviceId,
    pub(super) is_volatile: bool,
}

/// See the [module documentation](self). All users of a shard replica on one core share one peer.
pub(super) struct CrossCorePeer<W, N> {
    world: W,
    node: N,
    pub(super) registration: Registration,
    /// The newest commit watermark.
    committed: Cell<Version>,
    /// The newest watermark that a call has carried.
    sent: Cell<Version>,
    /// A watermark that the lane is known to have applied.
    delivered: Cell<Version>,
    is_timer_running: Cell<bool>,
    /// Number of unanswered modifications that no caller waits for.
    abandoned: Cell<u32>,
    abandoned_ended: Notify,
    /// Set when this core learns that the lane has failed or the shard was unregistered.
    pub(super) stopped: Event,
}

#[cold]
pub(super) fn lane_closed() -> PeerError {
    PeerError::Stopped { cause: "the replica or its device was closed".to_owned() }
}

impl<W: World, N: LaneCaller<W>> CrossCorePeer<W, N> {
    pub(super) fn new(world: W, node: N, registration: Registration) -> Rc<Self> {
        Rc::new(Self {
            world,
            node,
            registration,
            committed: Cell::new(Version::ZERO),
            sent: Cell::new(Version::ZERO),
            delivered: Cell::new(Version::ZERO),
            is_timer_running: Cell::new(false),
            abandoned: Cell::new(0),
            abandoned_ended: Notify::new(),
            stopped: Event::new(),
        })
    }

    /// Queues `request` on the lane's core. Use [`Self::modify`] for a request that changes the replica.
    pub(super) fn call<T, F, Fut>(
        &self,
        request: F,
    ) -> impl Future<Output = Result<T, PeerError>> + Unpin + use<W, N, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<LocalPeer<W>>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, PeerError>> + 'static,
    {
        let Registration { core, id, .. } = self.registration;
        let committed = self.committed.get();
        debug_assert!(self.sent.get() <= committed, "a call carries only a watermark that was set");
        let is_withheld = self.world.bug(Bug::CallOvertakesWatermark) && self.is_timer_running.get();
        let mut watermark = None;
        if !is_withheld {
            let previous = self.sent.replace(committed);
            if previous < committed {
                watermark = Some(committed);
            }
        }
        let call = self.node.call_lane(core, id, move |peer| {
            if let Some(version) = watermark {
                peer.set_committed(version);
            }
            request(peer)
        });
        call.map(|result| result.unwrap_or_else(|| Err(lane_closed())))
    }

    /// Runs `request` on the lane's core, and holds `permit` until the lane answers even if the future is dropped.
    pub(super) async fn modify<T, F, Fut>(
        self: &Rc<Self>,
        permit: RequestPermit,
        request: F,
    ) -> Result<T, PeerError>
    where
        T: Send + 'static,
        F: FnOnce(Rc<LocalPeer<W>>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, PeerError>> + 'static,
    {
        let mut guard = ModificationGuard { peer: self, pending: None };
        let (call, _) = guard.pending.insert((self.call(request), permit));
        let result = call.await;
        guard.pending = None;
        result
    }

    pub(super) fn set_committed(self: &Rc<Self>, version: Version) {
        self.committed.set(version.max(self.committed.get()));
        if self.is_timer_running.replace(true) {
            return;
        }
        let peer = Rc::clone(self);
        self.world.spawn(async move {
            peer.world.sleep(WATERMARK_DELAY).await;
            peer.is_timer_running.set(false);
            if peer.sent.get() < peer.committed.get() {
                peer.deliver_watermark().await;
            }
        });
    }

    async fn deliver_watermark(&self) {
        let committed = self.committed.get();
        debug_assert!(self.delivered.get() <= committed, "the lane has no watermark that was not set");
        if self.delivered.get() < committed {
            // A closed replica needs no watermark.
            let _closed = self.call(|_| async { Ok(()) }).await;
            self.delivered.set(committed.max(self.delivered.get()));
        }
    }

    /// Waits until the lane has applied the watermark and answered all abandoned modifications, or has stopped.
    pub(super) async fn drain(&self) {
        self.deliver_watermark().await;
        while self.abandoned.get() > 0 && !self.stopped.is_set() {
            select(pin!(self.abandoned_ended.notified()), pin!(self.stopped.wait())).await;
        }
    }
}

/// Moves an unanswered call to a background task on drop.
struct ModificationGuard<'a, W: World, N: 'static, C: Future + 'static> {
    peer: &'a Rc<CrossCorePeer<W, N>>,
    pending: Option<(C, RequestPermit)>,
}

impl<W: World, N, C: Future> Drop for ModificationGuard<'_, W, N, C> {
    fn drop(&mut self) {
        let Some((call, permit)) = self.pending.take() else { return };
        if self.peer.world.bug(Bug::ForgetAbandonedCall) {
            return;
        }
        let peer = Rc::clone(self.peer);
        peer.abandoned.update(|count| count + 1);
        self.peer.world.spawn(async move {
            call.await;
            drop(permit);
            peer.abandoned.update(|count| count - 1);
            peer.abandoned_ended.notify_all();
        });
    }
}
