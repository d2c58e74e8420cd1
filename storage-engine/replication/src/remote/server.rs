//! Serves a node's replicas to primaries: over sessions for other nodes, and by direct call for this node.
//!
//! Each core has a server. A shard is *registered* with the server of its lane's core, but its requests can enter on
//! any core: the shard's owner, or the core that has the primary's connection. A takeover gives that core a *route* to
//! the lane. The entry core checks the epoch and counts the request until the lane answers.
//!
//! Successive primaries can enter on different cores, so a takeover must fence them all (PROTOCOL R1, R6, M6). Every
//! owner core of the primary requests it. One core per volume, its *coordinator*, performs it once for all of them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::{FifoMutex, Notify};
use ashlar_io::{BLOCK_BYTES, Buffer, Bug, CoreId, Instance, Instant, NodeId, PrimaryEpoch, VolumeId, World};
use ashlar_store::format::DeviceId;
use ashlar_store::lane::{BufferSource, ReadData};
use ashlar_store::qos::{Direction, NetworkThrottle, Reservation, TrafficClass};
use ashlar_store::{ExtentIndex, ShardId, ShardIndex, Version};
use futures_util::future::{FutureExt as _, OptionFuture, join_all, try_join_all};
use uuid::Uuid;

use super::cross_core::{CrossCorePeer, LaneCaller, Registration, RegistrationId, lane_closed};
use super::fenced_peer::FencedPeer;
use super::fencing::{Fence, LeaseHolder, ProcessId, TakeoverLedger, TakeoverRecord};
use super::message::{
    Address, Change, Response, ShardKey, ShardLocation, ShardRequest, UpdateHeader, WriteCache,
};
use super::route::{DRAIN_POLL_INTERVAL, LaneRoute, Route};
use super::route_cache::RouteCache;
use crate::local::LocalPeer;
use crate::membership::ReplicaId;
use crate::peer::{DataOf, Peer, PeerError, Scope, Update, UpdateKind};
use crate::timing::{LaneTiming, LaneTimingKey};

/// Number of shards whose counters are read before yielding to host I/O.
const SHARDS_PER_YIELD: usize = 256;

/// Number of process instances tracked per node, in addition to those that a fence or connection refers to.
const INSTANCES_MAX: usize = 4;

/// Identity of a node process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Connections from other clusters are rejected.
    pub cluster: Uuid,
    pub node: NodeId,
    /// Changes on every restart.
    pub instance: Instance,
}

impl Identity {
    pub(super) fn process(self) -> ProcessId {
        ProcessId { node: self.node, instance: self.instance }
    }
}

/// A server's access to the rest of its node.
pub trait ServerNode<W: World>: TakeoverLedger + Clone {
    /// Returns the index of the server's core.
    fn core(&self) -> CoreId;

    /// Returns the number of cores, which is at least 1.
    fn core_count(&self) -> u16;

    /// Returns this core's handle to the throttle of background traffic, if the node has one (PROTOCOL Q3).
    fn network_throttle(&self) -> Option<&NetworkThrottle> {
        None
    }

    /// Queues a task for the server of `core`. Tasks for one core are first polled in order, and finish even if the
    /// returned future is dropped. Resolves to `None` if that server is not running.
    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<Self, W, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<ReplicaServer<W, Self>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static;
}

impl<W: World, N: ServerNode<W>> LaneCaller<W> for N {
    fn call_lane<T, F, Fut>(
        &self,
        core: CoreId,
        id: RegistrationId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<W, N, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<LocalPeer<W>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let call = self.call(core, move |server| OptionFuture::from(server.registered(id).map(task)));
        call.map(Option::flatten)
    }
}

/// The replica side of the replication protocol, one per core.
pub struct ReplicaServer<W: World, N> {
    pub(super) world: W,
    node: N,
    pub(super) identity: Identity,
    started: Instant,
    /// The shards in this core's lanes.
    registered: RefCell<BTreeMap<RegistrationId, Rc<LocalPeer<W>>>>,
    next_registration: Cell<u64>,
    /// Number of calls to [`Self::remove_device`].
    removed_devices: Cell<u64>,
    /// The shard of each volume that a move has paused.
    paused: RefCell<BTreeMap<VolumeId, ShardKey>>,
    resumed: Notify,
    volumes: RefCell<BTreeMap<VolumeId, Rc<ServedVolume<W, N>>>>,
    route_cache: RouteCache<W, N>,
    /// Keyed by node and instance, so that a late handshake from a dead process cannot displace the running one's
    /// lease.
    lease_holders: RefCell<BTreeMap<ProcessId, Rc<LeaseHolder>>>,
}

/// A shard in one of this core's lanes.
struct LocalShard<W: World> {
    registration: Registration,
    /// Also in [`ReplicaServer::registered`], which is slow to search for every shard of many volumes.
    peer: Rc<LocalPeer<W>>,
}

/// One server's state for a volume.
struct ServedVolume<W: World, N> {
    fence: Rc<Fence>,
    /// The shards in this core's lanes.
    registrations: RefCell<BTreeMap<ShardKey, LocalShard<W>>>,
    /// The shards whose requests enter on this core.
    routes: RefCell<BTreeMap<ShardKey, Rc<Route<W, N>>>>,
    /// Cloned by each call that is opening routes.
    lookups: Rc<()>,
    /// Held by the coordinator during a takeover.
    takeover: FifoMutex,
    /// On the coordinator, the last epoch for which all cores were fenced.
    completed_epoch: Cell<Option<PrimaryEpoch>>,
}

impl<W: World, N: ServerNode<W>> ReplicaServer<W, N> {
    /// Creates a server with no replicas.
    pub fn new(world: W, node: N, identity: Identity) -> Rc<Self> {
        Rc::new(Self {
            started: world.now(),
            // Calls for an earlier server of this core must not match a registration.
            next_registration: Cell::new(world.random() >> 1),
            world,
            node,
            identity,
            registered: RefCell::default(),
            removed_devices: Cell::default(),
            paused: RefCell::default(),
            resumed: Notify::new(),
            volumes: RefCell::default(),
            route_cache: RouteCache::new(),
            lease_holders: RefCell::default(),
        })
    }

    /// Makes a shard in one of this core's lanes available to primaries, unless it already is.
    pub fn register(&self, replica: ReplicaId, shard: ShardId, peer: Rc<LocalPeer<W>>) {
        let volume = self.volume(shard.segment.volume);
        volume.registrations.borrow_mut().entry(ShardKey::new(replica, shard)).or_insert_with(|| {
            let id = RegistrationId(self.next_registration.get());
            self.next_registration.update(|next| next + 1);
            let device = peer.lane().device();
            let is_volatile = peer.volatile();
            let previous = self.registered.borrow_mut().insert(id, Rc::clone(&peer));
            assert!(previous.is_none(), "a registration ID is never reused");
            let registration = Registration { core: self.node.core(), id, device, is_volatile };
            LocalShard { registration, peer }
        });
    }

    /// Returns whether a shard of a replica is registered on this core.
    pub fn contains(&self, replica: ReplicaId, shard: ShardId) -> bool {
        self.registration(shard.segment.volume, ShardKey::new(replica, shard)).is_some()
    }

    fn registration(&self, volume: VolumeId, key: ShardKey) -> Option<Registration> {
        Some(self.volumes.borrow().get(&volume)?.registrations.borrow().get(&key)?.registration)
    }

    fn registered(&self, id: RegistrationId) -> Option<Rc<LocalPeer<W>>> {
        self.registered.borrow().get(&id).cloned()
    }

    /// Returns the number of extents that each replica of a volume has in this core's lanes.
    pub fn extent_counts(&self, volume: VolumeId) -> BTreeMap<ReplicaId, u64> {
        let mut counts = BTreeMap::new();
        if let Some(volume) = self.volumes.borrow().get(&volume) {
            for (key, shard) in volume.registrations.borrow().iter() {
                *counts.entry(key.replica).or_default() += shard.peer.extent_count();
            }
        }
        counts
    }

    /// Returns the requests that the shards in this core's lanes have served since they were registered.
    pub async fn lane_timings(&self) -> BTreeMap<LaneTimingKey, LaneTiming> {
        let mut sums = BTreeMap::new();
        let mut next = RegistrationId(0);
        loop {
            let first = next;
            for (id, peer) in self.registered.borrow().range(first..).take(SHARDS_PER_YIELD) {
                peer.add_timings(&mut sums);
                next = RegistrationId(id.0 + 1);
            }
            if next == first {
                return sums;
            }
            self.world.yield_now().await;
        }
    }

    /// Removes the registrations and routes whose replica and device match.
    fn remove_shards(&self, volume: &ServedVolume<W, N>, matches: impl Fn(ReplicaId, DeviceId) -> bool) {
        let mut registrations = volume.registrations.borrow_mut();
        for (_, removed) in
            registrations.extract_if(.., |key, shard| matches(key.replica, shard.registration.device))
        {
            let peer = self.registered.borrow_mut().remove(&removed.registration.id);
            debug_assert!(peer.is_some(), "each registration has a shard");
        }
        let mut routes = volume.routes.borrow_mut();
        for (key, route) in
            routes.extract_if(.., |key, route| matches(key.replica, route.registration.get().device))
        {
            self.route_cache.evict(key);
            route.close();
        }
    }

    /// Stops serving the shards on a device. Must be called on every core, after all of its lanes have stopped.
    pub fn remove_device(&self, device: DeviceId) {
        self.removed_devices.update(|count| count + 1);
        for volume in self.volumes.borrow().values() {
            self.remove_shards(volume, |_, id| id == device);
        }
    }

    /// Stops serving a replica. Must be called on every core.
    pub fn remove_replica(&self, volume: VolumeId, replica: ReplicaId) {
        if let Some(volume) = self.volumes.borrow().get(&volume) {
            self.remove_shards(volume, |id, _| id == replica);
        }
    }

    /// Drops the shards and fencing state of a deleted volume, but not its ledger entry. Must be called on every core.
    pub fn remove_volume(&self, volume: VolumeId) {
        if let Some(volume) = self.volumes.borrow_mut().remove(&volume) {
            self.remove_shards(&volume, |_, _| true);
        }
    }

    fn volume(&self, id: VolumeId) -> Rc<ServedVolume<W, N>> {
        let new = || {
            let fence = Fence::new(id, self.node.last(id), self.started, self.world.bug(Bug::AcceptOldEpoch));
            Rc::new(ServedVolume {
                fence,
                registrations: RefCell::default(),
                routes: RefCell::default(),
                lookups: Rc::default(),
                takeover: FifoMutex::default(),
                completed_epoch: Cell::default(),
            })
        };
        Rc::clone(self.volumes.borrow_mut().entry(id).or_insert_with(new))
    }

    pub(super) fn lease_holder(&self, process: ProcessId) -> Rc<LeaseHolder> {
        let mut lease_holders = self.lease_holders.borrow_mut();
        if let Some(known) = lease_holders.get(&process) {
            return Rc::clone(known);
        }
        let of_node = ProcessId { instance: Instance(Uuid::nil()), ..process }..=ProcessId {
            instance: Instance(Uuid::max()),
            ..process
        };
        // A fence or connection that kept an evicted holder would not see the leases granted through its replacement.
        let unused = lease_holders.range(of_node).filter(|(_, previous)| Rc::strong_count(previous) == 1);
        // Evict the instance with the oldest lease, which has long since exited.
        if unused.clone().count() >= INSTANCES_MAX
            && let Some((&oldest, _)) = unused.min_by_key(|(_, previous)| previous.lease_expiry())
        {
            lease_holders.remove(&oldest);
        }
        let new = LeaseHolder::new(process);
        lease_holders.insert(process, Rc::clone(&new));
        new
    }

    /// Takes over a volume for this node. On return, all other primaries are fenced on all of its cores.
    ///
    /// # Errors
    /// Fails if another primary has a newer epoch, the takeover cannot be persisted, or the node is shutting down.
    pub async fn take_over(&self, volume: VolumeId, epoch: PrimaryEpoch) -> Result<(), PeerError> {
        self.take_over_for(self.identity.process(), volume, epoch).await
    }

    /// Like [`Self::take_over`], for a primary on any node.
    pub(super) async fn take_over_for(
        &self,
        primary: ProcessId,
        volume: VolumeId,
        epoch: PrimaryEpoch,
    ) -> Result<(), PeerError> {
        let coordinator = if self.world.bug(Bug::FenceEntryCoreOnly) {
            self.node.core()
        } else {
            CoreId((volume.0.as_u128() % u128::from(self.node.core_count())) as u16)
        };
        let call = self.node.call(coordinator, move |server| async move {
            server.coordinate_takeover(primary, volume, epoch).await
        });
        call.await.ok_or(PeerError::Detached)?
    }

    async fn coordinate_takeover(
        &self,
        primary: ProcessId,
        id: VolumeId,
        epoch: PrimaryEpoch,
    ) -> Result<(), PeerError> {
        let volume = self.volume(id);
        // Advance before locking, so that an older takeover that holds the lock fails.
        volume.fence.advance(&self.world, epoch, &self.lease_holder(primary))?;
        let _guard = volume.takeover.lock().await;
        if volume.completed_epoch.get() != Some(epoch) {
            let fence = move |server: Rc<Self>| async move {
                server
                    .volume(id)
                    .fence
                    .take_over(&server.world, epoch, &server.lease_holder(primary))
                    .await?;
                server.drain(id..=id).await;
                Ok(())
            };
            let cores = CoreId::all(self.node.core_count())
                .filter(|core| *core == self.node.core() || !self.world.bug(Bug::FenceEntryCoreOnly));
            let calls = cores.map(|core| self.node.call(core, fence));
            try_join_all(calls.map(async |call| call.await.ok_or(PeerError::Detached)?)).await?;
            // Record last. After a restart, the ledger must name the primary that may still hold a lease (R13).
            self.node.record(id, TakeoverRecord { epoch, node: primary.node }).await?;
            let previous = volume.completed_epoch.replace(Some(epoch));
            debug_assert!(previous < Some(epoch), "takeovers complete in the order of their epochs");
        }
        volume.fence.check(epoch)
    }

    /// Ends a primary's lease on a volume on all cores.
    pub(super) fn release(&self, lease_holder: &LeaseHolder, volume: VolumeId, epoch: PrimaryEpoch) {
        let primary = lease_holder.process;
        let release = move |server: &Self| {
            let lease_holder = server.lease_holder(primary);
            match server.volumes.borrow().get(&volume) {
                Some(served) => served.fence.release(&lease_holder, epoch),
                // The volume was deleted first.
                None => lease_holder.release_volume(volume, epoch),
            }
        };
        if release(self) {
            for core in CoreId::all(self.node.core_count()) {
                // The task runs even though its result is dropped.
                drop(self.node.call(core, move |server| async move { release(&server) }));
            }
        }
    }

    /// Waits until the lanes on other cores have received this core's commit watermarks for `volumes`, and have
    /// answered its abandoned requests or stopped.
    pub async fn drain(&self, volumes: impl RangeBounds<VolumeId>) {
        let mut peers = Vec::new();
        for (_, volume) in self.volumes.borrow().range(volumes) {
            peers.extend(volume.routes.borrow().values().filter_map(|route| route.cross_core()));
        }
        join_all(peers.iter().map(|peer| peer.drain())).await;
    }

    /// Routes this core's requests for `shards` to their lanes, and returns a peer for the primary of `epoch` for each.
    /// A shard yields an error unless it is registered in a working lane.
    pub async fn open_routes(
        &self,
        id: VolumeId,
        epoch: PrimaryEpoch,
        shards: &[ShardLocation],
    ) -> Vec<Result<FencedPeer<W, N>, PeerError>> {
        while self.paused.borrow().contains_key(&id) {
            self.resumed.notified().await;
        }
        let _lookup = Rc::clone(&self.volume(id).lookups);
        let registrations = loop {
            let removed_devices = self.removed_devices.get();
            let registrations = self.look_up(id, shards).await;
            // A route that is added after its device was removed would never be closed.
            if self.removed_devices.get() == removed_devices {
                break registrations;
            }
        };
        let volume = self.volume(id);
        let peers = shards.iter().zip(registrations).map(|(location, found)| {
            let route = found.and_then(|registration| self.add_route(&volume, location.key(), registration));
            let route = route.ok_or_else(|| shard_not_found(location.replica, location.shard))?;
            route.open(epoch);
            Ok(FencedPeer::new(route, Rc::clone(&volume.fence), epoch))
        });
        peers.collect()
    }

    /// Finds the registration of each of `shards` in a working lane, with one call per core.
    async fn look_up(&self, volume: VolumeId, shards: &[ShardLocation]) -> Vec<Option<Registration>> {
        let mut by_core = BTreeMap::<CoreId, Vec<_>>::new();
        for (position, location) in shards.iter().enumerate() {
            by_core.entry(location.core).or_default().push((position, location.key()));
        }
        // The locations may come from the network.
        by_core.retain(|core, _| core.0 < self.node.core_count());
        let mut missing = Vec::from_iter(by_core.values().flatten().copied());
        let mut found = vec![None; shards.len()];
        self.ask_cores(volume, by_core, &mut found).await;
        // A shard may have moved since it was located.
        missing.retain(|(position, _)| found[*position].is_none());
        if !missing.is_empty() {
            let everywhere =
                CoreId::all(self.node.core_count()).map(|core| (core, missing.clone())).collect();
            self.ask_cores(volume, everywhere, &mut found).await;
        }
        found
    }

    /// Asks each core for some shards, and stores those that it has at their positions in `found`.
    async fn ask_cores(
        &self,
        volume: VolumeId,
        requests: BTreeMap<CoreId, Vec<(usize, ShardKey)>>,
        found: &mut [Option<Registration>],
    ) {
        let calls = requests.into_iter().map(|(core, keys)| {
            self.node.call(core, move |server| async move { server.working_registrations(volume, keys) })
        });
        for (position, registration) in join_all(calls).await.into_iter().flatten().flatten() {
            found[position].get_or_insert(registration);
        }
    }

    /// Returns the registrations of those shards that are in a working lane of this core, each with its position.
    fn working_registrations(
        &self,
        id: VolumeId,
        keys: Vec<(usize, ShardKey)>,
    ) -> Vec<(usize, Registration)> {
        let Some(volume) = self.volumes.borrow().get(&id).cloned() else { return Vec::new() };
        let registrations = volume.registrations.borrow();
        let mut working = Vec::new();
        for (position, key) in keys {
            if let Some(shard) = registrations.get(&key)
                && shard.peer.lane().stopped().is_none()
            {
                working.push((position, shard.registration));
            }
        }
        working
    }

    fn add_route(
        &self,
        volume: &ServedVolume<W, N>,
        key: ShardKey,
        registration: Registration,
    ) -> Option<Rc<Route<W, N>>> {
        let mut routes = volume.routes.borrow_mut();
        // Keep the route, which tracks the requests of its earlier users.
        if let Some(route) = routes.get(&key)
            && route.registration.get() == registration
        {
            return Some(Rc::clone(route));
        }
        let route = Route::new(self.lane_route(registration)?, registration);
        if let Some(replaced) = routes.insert(key, Rc::clone(&route)) {
            self.route_cache.evict(key);
            replaced.close();
        }
        Some(route)
    }

    fn lane_route(&self, registration: Registration) -> Option<LaneRoute<W, N>> {
        if registration.core == self.node.core() {
            return self.registered(registration.id).map(LaneRoute::SameCore);
        }
        Some(LaneRoute::CrossCore(CrossCorePeer::new(self.world.clone(), self.node.clone(), registration)))
    }

    fn paused_route(&self, volume: VolumeId) -> Option<Rc<Route<W, N>>> {
        let key = *self.paused.borrow().get(&volume)?;
        self.volumes.borrow().get(&volume)?.routes.borrow().get(&key).cloned()
    }

    /// Holds this core's requests to `shards` until [`Self::resume`], and waits for those in flight (PROTOCOL V1). Only
    /// one shard of a volume can be paused at a time.
    pub async fn pause(&self, shards: &[(ReplicaId, ShardId)]) {
        let keys =
            shards.iter().map(|(replica, shard)| (shard.segment.volume, ShardKey::new(*replica, *shard)));
        self.paused.borrow_mut().extend(keys);
        let drains = shards.iter().map(async |(_, shard)| {
            // A route that is being opened would escape the pause.
            let volume = self.volumes.borrow().get(&shard.segment.volume).cloned();
            while volume.as_ref().is_some_and(|volume| Rc::strong_count(&volume.lookups) > 1) {
                self.world.sleep(DRAIN_POLL_INTERVAL).await;
            }
            if let Some(route) = self.paused_route(shard.segment.volume) {
                route.is_paused.set(true);
                route.drain(&self.world).await;
            }
        });
        join_all(drains).await;
    }

    /// Ends a pause.
    pub fn resume(&self) {
        for route in self.paused.borrow().keys().filter_map(|id| self.paused_route(*id)) {
            route.resume();
        }
        self.paused.take();
        self.resumed.notify_all();
    }

    /// Removes the registration of a paused shard, but keeps its routes. Returns whether it was registered.
    pub fn unregister(&self, replica: ReplicaId, shard: ShardId) -> bool {
        let Some(volume) = self.volumes.borrow().get(&shard.segment.volume).cloned() else { return false };
        let key = ShardKey::new(replica, shard);
        let Some(removed) = volume.registrations.borrow_mut().remove(&key) else { return false };
        self.registered.borrow_mut().remove(&removed.registration.id).is_some()
    }

    /// Redirects the routes of all cores to a shard that is now registered on this one. The shard must be paused
    /// everywhere. Fails if a server is not running, or the shard is no longer registered.
    pub async fn redirect(&self, replica: ReplicaId, shard: ShardId) -> Result<(), PeerError> {
        let registration = self.registration(shard.segment.volume, ShardKey::new(replica, shard));
        let registration = registration.ok_or_else(lane_closed)?;
        let redirect = move |server: Rc<Self>| async move {
            if let Some(route) = server.paused_route(shard.segment.volume) {
                route.redirect(server.lane_route(registration).ok_or_else(lane_closed)?, registration);
                if server.world.bug(Bug::MoveHidesVolatileCache) {
                    route.is_write_through.set(false);
                }
            }
            Ok::<(), PeerError>(())
        };
        let calls = CoreId::all(self.node.core_count()).map(|core| self.node.call(core, redirect));
        for response in join_all(calls).await {
            response.ok_or(PeerError::Detached)??;
        }
        Ok(())
    }

    /// Returns the shard that a message addresses. Fails if no takeover has opened its route on this core.
    #[inline]
    pub(super) fn peer(&self, address: Address) -> Result<FencedPeer<W, N>, PeerError> {
        match self.route_cache.peer(address) {
            Some(peer) => Ok(peer),
            None => self.find_peer(address),
        }
    }

    #[inline(never)]
    fn find_peer(&self, address: Address) -> Result<FencedPeer<W, N>, PeerError> {
        if let Some(volume) = self.volumes.borrow().get(&address.volume)
            && let Some(route) = volume.routes.borrow().get(&address.key())
        {
            self.route_cache.insert(address, route, &volume.fence);
            return Ok(FencedPeer::new(Rc::clone(route), Rc::clone(&volume.fence), address.epoch));
        }
        Err(shard_not_found(address.replica, address.shard))
    }

    pub(super) async fn handle_takeover(
        &self,
        primary: ProcessId,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        shards: Vec<ShardLocation>,
    ) -> Response {
        if let Err(error) = self.take_over_for(primary, volume, epoch).await {
            return Response::Failed { error };
        }
        let peers = self.open_routes(volume, epoch, &shards).await;
        let cache =
            |peer: FencedPeer<W, N>| if peer.volatile() { WriteCache::Volatile } else { WriteCache::Durable };
        let shards = peers.into_iter().map(|peer| peer.ok().map(cache)).collect();
        Response::TakenOver { instance: self.identity.instance, shards }
    }

    /// Advances the commit watermark of a shard, unless the shard is unknown or the sender is fenced.
    pub(super) fn set_committed(&self, address: Address, version: Version) {
        if let Ok(peer) = self.peer(address) {
            peer.set_committed(version);
        }
    }

    #[inline]
    pub(super) fn record_traffic(&self, direction: Direction, class: TrafficClass, bytes: usize) {
        if let Some(throttle) = self.node.network_throttle() {
            throttle.record(direction, class, bytes);
        }
    }

    pub(super) fn handle_probe(&self, previous_delay_us: Option<u32>) -> Response {
        let Some(throttle) = self.node.network_throttle() else {
            return Response::Probed { is_limiting: false };
        };
        if let Some(delay_us) = previous_delay_us {
            throttle.record_probe(Duration::from_micros(delay_us.into()), self.world.now());
        }
        Response::Probed { is_limiting: throttle.is_limiting() }
    }

    /// Returns the response to a read.
    fn read_response(&self, data: ReadData<W::Buffer>, class: TrafficClass) -> (Response, Option<DataOf<W>>) {
        let ReadData::Buffer(buffer) = data else { return (Response::Zeroes, None) };
        self.record_traffic(Direction::Sent, class, buffer.len());
        (Response::Bytes, Some(buffer.freeze()))
    }

    /// Executes a request to a shard other than an update. Returns the response and its payload.
    pub(super) async fn handle_shard_request(
        &self,
        address: Address,
        scope: Scope,
        request: ShardRequest,
    ) -> Result<(Response, Option<DataOf<W>>), PeerError> {
        let peer = self.peer(address)?;
        if let Some(extent) = request.extent() {
            check_extent(extent)?;
        }
        let response = match request {
            ShardRequest::Report => Response::Report { report: Box::new(peer.report().await?) },
            ShardRequest::Read { blocks, .. }
            | ShardRequest::ReadInternal { blocks, .. }
            | ShardRequest::ReadUnverified { blocks, .. }
                if blocks.count() as usize > W::MAX_BUFFER_BLOCKS =>
            {
                let cause = format!("read of {} blocks exceeds the size of a message", blocks.count());
                return Err(PeerError::Stopped { cause });
            }
            // Use spare memory, so that the primary does not time out while local hosts hold the buffer pool.
            // `REQUESTS_MAX` bounds the usage.
            ShardRequest::Read { extent, blocks } => {
                let data = peer.read(scope, extent, blocks, BufferSource::Spare).await?;
                return Ok(self.read_response(data, TrafficClass::Hosts));
            }
            ShardRequest::ReadInternal { extent, blocks } => {
                let data = peer.read_internal(scope, extent, blocks).await?;
                return Ok(self.read_response(data, TrafficClass::Background));
            }
            ShardRequest::ReserveNetwork { direction, bytes, urgency } => {
                let reservation = match self.node.network_throttle() {
                    Some(throttle) => throttle.reserve(direction, bytes, urgency, self.world.now()),
                    None => Reservation::IMMEDIATE,
                };
                Response::Reserved { reservation }
            }
            ShardRequest::ReserveBackground { bytes, urgency } => {
                Response::Reserved { reservation: peer.reserve_background(bytes, urgency).await? }
            }
            ShardRequest::ReadUnverified { extent, blocks } => {
                let (buffer, sums) = peer.read_unverified(scope, extent, blocks).await?;
                return Ok((Response::Unverified { sums }, Some(buffer.freeze())));
            }
            ShardRequest::Checksums { extent } => {
                Response::Checksums { sums: peer.checksums(scope, extent).await? }
            }
            ShardRequest::Digest { extent, blocks } => {
                Response::Digest { digest: peer.digest(scope, extent, blocks).await? }
            }
            ShardRequest::SetBase { base } => {
                peer.set_base(base).await?;
                Response::Done
            }
            ShardRequest::Flush => {
                peer.flush().await?;
                Response::Done
            }
            ShardRequest::Delete => {
                peer.delete().await?;
                Response::Done
            }
            ShardRequest::Inventory => {
                Response::Inventory { inventory: Box::new(peer.inventory(scope).await?) }
            }
            ShardRequest::Settle => {
                peer.settle().await?;
                Response::Done
            }
            ShardRequest::Reclaim { retention, from } => {
                Response::Reclaimed { step: peer.reclaim(retention, from).await? }
            }
            ShardRequest::TrackChanges { tracking } => {
                peer.track_changes(tracking).await?;
                Response::Done
            }
            ShardRequest::ChangedBlocks { extent } => {
                Response::ChangedBlocks { changes: peer.changed_blocks(extent).await?.map(Box::new) }
            }
            ShardRequest::ScrubMetadata => {
                Response::MetadataScrubbed { corrupt: peer.scrub_metadata().await? }
            }
            ShardRequest::Footprint { head } => {
                Response::Footprint { footprint: peer.footprint(head).await? }
            }
            ShardRequest::Usage { retention } => Response::Usage { usage: peer.usage(retention).await? },
        };
        Ok((response, None))
    }
}

/// Returns the error for an unregistered shard, which must never be mistaken for an empty one (PROTOCOL R4).
pub(super) fn shard_not_found(replica: ReplicaId, shard: ShardIndex) -> PeerError {
    PeerError::Stopped { cause: format!("shard {shard} of replica {replica} was not found on its node") }
}

/// Rejects the index of a pack. Without a delta, the lane would treat a pack like any other extent.
#[inline]
fn check_extent(extent: ExtentIndex) -> Result<(), PeerError> {
    if extent.is_pack() {
        return Err(PeerError::Stopped { cause: format!("extent {extent} is outside every segment") });
    }
    Ok(())
}

/// Combines a wire update with its payload, checking that data length and checksum count match the block count.
#[inline]
pub(super) fn checked_update<W: World>(
    header: UpdateHeader,
    data: Option<W::Buffer>,
) -> Result<Update<DataOf<W>>, PeerError> {
    let UpdateHeader { extent, delta, version, origin, change } = header;
    check_extent(extent)?;
    let kind = match (change, data) {
        (Change::Write { blocks, checksums }, Some(data))
            if data.len() == blocks.count() as usize * BLOCK_BYTES
                && checksums.len() == blocks.count() as usize =>
        {
            UpdateKind::Write { blocks, checksums, data: data.freeze() }
        }
        (Change::Zero { blocks }, None) => UpdateKind::Zero(blocks),
        (Change::Erase { blocks }, None) => UpdateKind::Erase(blocks),
        (Change::Free, None) => UpdateKind::Free,
        (Change::Empty, None) => UpdateKind::Empty,
        (change, _) => {
            return Err(PeerError::Stopped { cause: format!("payload does not match update {change:?}") });
        }
    };
    Ok(Update { extent, delta, version, origin, kind })
}
