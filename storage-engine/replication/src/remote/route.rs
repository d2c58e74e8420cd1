//! A core's route to the lane of a shard replica, which a shard move pauses and redirects (PROTOCOL V1).
//!
//! A request borrows the [`LaneRoute`] until the lane has answered, so the borrow count is the number of requests in
//! flight.

use std::cell::{Cell, Ref, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{PrimaryEpoch, World};
use ashlar_store::Version;
use futures_util::future::{Either, select};

use super::cross_core::{CrossCorePeer, LaneCaller, Registration};
use crate::local::LocalPeer;
use crate::peer::Peer as _;

/// Interval for checking whether the requests of a paused route have finished.
pub(super) const DRAIN_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// How a core reaches a lane.
#[derive(Clone)]
pub(super) enum LaneRoute<W: World, N> {
    SameCore(Rc<LocalPeer<W>>),
    CrossCore(Rc<CrossCorePeer<W, N>>),
}

/// See the [module documentation](self). All users of a shard replica on one core share one route.
pub(super) struct Route<W: World, N> {
    lane: RefCell<LaneRoute<W, N>>,
    pub(super) registration: Cell<Registration>,
    pub(super) is_paused: Cell<bool>,
    /// The shard is no longer registered. It may have been deleted, and its slot in the lane reused.
    pub(super) is_closed: Cell<bool>,
    /// The shard has moved to a volatile cache that its primary does not know about, so every update is flushed.
    pub(super) is_write_through: Cell<bool>,
    /// The newest primary epoch that has opened the route.
    epoch: Cell<PrimaryEpoch>,
    /// The newest commit watermark that arrived during a pause.
    committed: Cell<Version>,
    resumed: Notify,
}

impl<W: World, N: LaneCaller<W>> Route<W, N> {
    pub(super) fn new(lane: LaneRoute<W, N>, registration: Registration) -> Rc<Self> {
        Rc::new(Self {
            lane: RefCell::new(lane),
            registration: Cell::new(registration),
            is_paused: Cell::new(false),
            is_closed: Cell::new(false),
            is_write_through: Cell::new(false),
            epoch: Cell::default(),
            committed: Cell::new(Version::ZERO),
            resumed: Notify::new(),
        })
    }

    /// Records that the primary of `epoch` uses the route. A new primary learns the current type of write cache.
    pub(super) fn open(&self, epoch: PrimaryEpoch) {
        if epoch > self.epoch.get() {
            self.epoch.set(epoch);
            self.is_write_through.set(false);
        }
    }

    /// Returns the current lane. Holding the result delays a move.
    #[inline]
    pub(super) fn lane(&self) -> Ref<'_, LaneRoute<W, N>> {
        self.lane.borrow()
    }

    pub(super) fn cross_core(&self) -> Option<Rc<CrossCorePeer<W, N>>> {
        if let LaneRoute::CrossCore(peer) = &*self.lane() { Some(Rc::clone(peer)) } else { None }
    }

    #[inline]
    pub(super) fn is_volatile(&self) -> bool {
        self.registration.get().is_volatile && !self.is_write_through.get()
    }

    #[inline(always)]
    pub(super) fn set_committed(&self, version: Version) {
        if self.is_closed.get() {
            return;
        }
        if self.is_paused.get() {
            self.committed.set(version.max(self.committed.get()));
        }
        match &*self.lane() {
            LaneRoute::SameCore(peer) => peer.set_committed(version),
            LaneRoute::CrossCore(peer) => peer.set_committed(version),
        }
    }

    pub(super) async fn wait_until_resumed(&self) {
        while self.is_paused.get() {
            self.resumed.notified().await;
        }
    }

    /// Waits until a paused route has no request in flight, or is resumed.
    pub(super) async fn drain(&self, world: &W) {
        while self.is_paused.get() && self.lane.try_borrow_mut().is_err() {
            world.sleep(DRAIN_POLL_INTERVAL).await;
        }
        if let Some(peer) = self.cross_core() {
            peer.drain().await;
        }
    }

    /// Switches a paused and drained route to another lane.
    pub(super) fn redirect(&self, lane: LaneRoute<W, N>, registration: Registration) {
        debug_assert!(self.is_paused.get(), "no request enters a route while it is redirected");
        // Stays set across further moves, because the primary may still assume a durable cache.
        let is_trusted = !self.is_volatile();
        self.is_write_through.set(is_trusted && registration.is_volatile);
        self.registration.set(registration);
        self.lane.replace(lane);
        self.set_committed(self.committed.get());
    }

    pub(super) fn resume(&self) {
        self.is_paused.set(false);
        self.resumed.notify_all();
    }

    /// Reports to the route's users that its shard is no longer registered.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        if let Some(peer) = self.cross_core() {
            peer.stopped.set();
        }
        self.resume();
    }

    /// Waits until the lane that currently stores the shard has stopped.
    pub(super) async fn stopped(&self) {
        loop {
            let lane = LaneRoute::clone(&self.lane());
            let stopped = async {
                match lane {
                    LaneRoute::SameCore(peer) => {
                        let _cause = peer.lane().failure().await;
                    }
                    LaneRoute::CrossCore(peer) => peer.stopped.wait().await,
                }
            };
            if let Either::Left(_) = select(pin!(stopped), pin!(self.resumed.notified())).await {
                return;
            }
        }
    }
}
