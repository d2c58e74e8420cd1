//! A cache of a server's routes, which spares each request and watermark a search of its volumes and their routes.
//!
//! It holds only routes that are in those maps. The server evicts a route when it removes or replaces it, so the cache
//! neither returns a closed route nor keeps its device open. A move changes a route in place and needs no eviction.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_io::{VolumeId, World};

use super::cross_core::LaneCaller;
use super::fenced_peer::FencedPeer;
use super::fencing::Fence;
use super::message::{Address, ShardKey};
use super::route::Route;

/// Number of cached routes per core. Shards that share a slot displace each other, which costs only the search.
const SLOTS: usize = 256;

struct Entry<W: World, N> {
    volume: VolumeId,
    key: ShardKey,
    route: Rc<Route<W, N>>,
    fence: Rc<Fence>,
}

/// See the [module documentation](self).
pub(super) struct RouteCache<W: World, N> {
    slots: RefCell<Vec<Option<Entry<W, N>>>>,
}

/// Replica IDs are random, and the shards of one replica take consecutive slots.
#[inline]
fn slot(key: ShardKey) -> usize {
    (key.replica.0.as_u128() as usize).wrapping_add(key.shard.0 as usize) % SLOTS
}

impl<W: World, N: LaneCaller<W>> RouteCache<W, N> {
    pub(super) fn new() -> Self {
        Self { slots: RefCell::new((0..SLOTS).map(|_| None).collect()) }
    }

    /// Returns a peer that is bound to the epoch of `address`, if the route is cached.
    #[inline]
    pub(super) fn peer(&self, address: Address) -> Option<FencedPeer<W, N>> {
        let slots = self.slots.borrow();
        let entry = slots[slot(address.key())].as_ref()?;
        if entry.key != address.key() || entry.volume != address.volume {
            return None;
        }
        debug_assert!(!entry.route.is_closed.get(), "a route is evicted when it is closed");
        Some(FencedPeer::new(Rc::clone(&entry.route), Rc::clone(&entry.fence), address.epoch))
    }

    pub(super) fn insert(&self, address: Address, route: &Rc<Route<W, N>>, fence: &Rc<Fence>) {
        let key = address.key();
        let entry = Entry { volume: address.volume, key, route: Rc::clone(route), fence: Rc::clone(fence) };
        self.slots.borrow_mut()[slot(key)] = Some(entry);
    }

    pub(super) fn evict(&self, key: ShardKey) {
        self.slots.borrow_mut()[slot(key)] = None;
    }
}
