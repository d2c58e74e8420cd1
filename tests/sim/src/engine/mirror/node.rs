//! The mirror scenario's node process: opens the available devices and resyncs replicas that return.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_replication::{Limits, LocalPeer, OpenSegment, ReplicaId, Volume};
use ashlar_sim::random::Random;
use ashlar_sim::world::SimWorld;
use ashlar_store::lane::Lane;
use futures_util::future::{Either, select};

use super::MirrorState;
use super::membership::SimMembership;
use super::worker::Worker;
use crate::engine::replica_device::{self, Health, OpenDevice, SEGMENT, SHARDS, volume_layout};

type Peer = LocalPeer<SimWorld>;
pub(super) type MirrorVolume = Volume<SimWorld, Peer, SimMembership>;

/// Time after which a hung device is marked failed.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(4);

/// A replica that is open in this process.
pub(super) struct OpenReplica {
    pub(super) replica: ReplicaId,
    pub(super) lanes: Vec<Lane<SimWorld>>,
    pub(super) peers: Vec<Rc<Peer>>,
}

/// A node process and the state that it shares with the scenario.
#[derive(Clone)]
pub(super) struct Node(Rc<Inner>);

pub(super) struct Inner {
    pub(super) mirror: MirrorState,
    pub(super) world: SimWorld,
    /// Open replicas, by slot.
    open: RefCell<[Option<Rc<OpenReplica>>; 2]>,
    volume: RefCell<Option<Rc<MirrorVolume>>>,
    /// Set once the process has tried to open every available device.
    pub(super) lanes_open: Cell<bool>,
    /// Set to stop the workload.
    pub(super) closing: Cell<bool>,
    /// Number of times that this process has closed the volume.
    closed: Cell<u32>,
    /// For each slot, whether this process has tried to hot-add its device.
    tried: Cell<[bool; 2]>,
    /// Number of running workers.
    pub(super) workers: Cell<u32>,
    /// Notified when a worker exits, a resync ends or the volume closes.
    pub(super) changed: Notify,
    /// Start time and description of each in-flight request.
    requests: RefCell<BTreeMap<u64, (u64, String)>>,
    next: Cell<u64>,
}

impl std::ops::Deref for Node {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Node {
    pub(super) fn new(mirror: &MirrorState, world: SimWorld) -> Self {
        Self(Rc::new(Inner {
            mirror: mirror.clone(),
            world,
            open: RefCell::default(),
            volume: RefCell::default(),
            lanes_open: Cell::new(false),
            closing: Cell::new(false),
            closed: Cell::new(0),
            tried: Cell::default(),
            workers: Cell::new(0),
            changed: Notify::new(),
            requests: RefCell::default(),
            next: Cell::new(0),
        }))
    }

    pub(super) fn fail(&self, message: impl Into<String>) {
        self.world.simulation().fail(message);
    }

    /// Returns the replica in `slot` if it is open.
    pub(super) fn replica(&self, slot: usize) -> Option<Rc<OpenReplica>> {
        self.open.borrow()[slot].clone()
    }

    pub(super) fn volume(&self) -> Option<Rc<MirrorVolume>> {
        self.volume.borrow().clone()
    }

    /// Tracks a request as in flight until the guard is dropped.
    pub(super) fn track_request(&self, description: String) -> RequestGuard {
        let id = self.next.replace(self.next.get() + 1);
        self.requests.borrow_mut().insert(id, (self.world.simulation().now_ns(), description));
        RequestGuard(self.clone(), id)
    }

    /// Returns the oldest in-flight request.
    pub(super) fn oldest(&self) -> Option<(u64, String)> {
        self.requests.borrow().values().min_by_key(|(since, _)| *since).cloned()
    }

    /// Opens the available devices and the volume. On error, fails the run and returns `None`.
    pub(super) async fn start(&self) -> Option<Rc<MirrorVolume>> {
        for slot in 0..2 {
            if self.mirror.disk(slot).health == Health::Healthy {
                self.open(slot).await;
            }
        }
        self.lanes_open.set(true);
        self.open_volume().await
    }

    /// Stops the volume's background tasks and returns it for closing. The workers must have exited.
    pub(super) fn take_volume(&self) -> Option<Rc<MirrorVolume>> {
        self.closed.set(self.closed.get() + 1);
        self.changed.notify_all();
        self.volume.take()
    }

    /// Closes `volume` and reopens it on the running lanes, as a resize does. On error, fails the run and returns
    /// `None`.
    pub(super) async fn reopen(&self, volume: Rc<MirrorVolume>) -> Option<Rc<MirrorVolume>> {
        match select(pin!(self.close_and_open(volume)), pin!(self.monitor_devices())).await {
            Either::Left((volume, _)) => volume,
            Either::Right(((), _)) => None,
        }
    }

    /// Fails hung devices, like the real node's device monitor.
    async fn monitor_devices(&self) {
        loop {
            self.world.sleep(DEVICE_TIMEOUT).await;
            for slot in (0..2).filter(|slot| self.mirror.disk(*slot).health == Health::Hung) {
                let open = self.replica(slot);
                open.iter().flat_map(|open| &open.lanes).for_each(|lane| lane.stop("device timed out"));
            }
        }
    }

    async fn close_and_open(&self, volume: Rc<MirrorVolume>) -> Option<Rc<MirrorVolume>> {
        while Rc::strong_count(&volume) > 1 {
            self.world.sleep(Duration::from_millis(1)).await;
        }
        volume.drained(async |peer| drop(peer.lane().failure().await)).await;
        drop(volume);
        for slot in 0..2 {
            let Some(open) = self.replica(slot).filter(|open| open.is_healthy()) else { continue };
            match replica_device::peers(&self.world, &open.lanes).await {
                Ok(peers) => {
                    let open = OpenReplica { replica: open.replica, lanes: open.lanes.clone(), peers };
                    self.open.borrow_mut()[slot] = Some(Rc::new(open));
                }
                // The lane stopped after the check above.
                Err(reason) => self.world.simulation().note(format!("slot {slot} is unavailable: {reason}")),
            }
        }
        self.open_volume().await
    }

    /// Starts the resync tasks and the workload.
    pub(super) fn serve(&self, volume: &Rc<MirrorVolume>, random: &mut Random) {
        for slot in 0..2 {
            self.world.spawn(self.clone().resync_loop(slot, random.fork()));
        }
        let workers = random.between(1, 10) as u32;
        self.workers.set(workers);
        for _ in 0..workers {
            self.world.spawn(Worker::new(self, volume, random.fork()).work());
        }
    }

    async fn open_volume(&self) -> Option<Rc<MirrorVolume>> {
        let shard_peers = |shard: u32| {
            let open = self.open.borrow();
            let peers = open.iter().flatten().filter(|open| open.is_healthy());
            (shard, peers.map(|open| (open.replica, Rc::clone(&open.peers[shard as usize]))).collect())
        };
        let shards: Vec<(u32, Vec<_>)> = (0..SHARDS).map(shard_peers).collect();
        let segment = OpenSegment { index: 0, set: self.mirror.membership.set(), shards };
        let layout = volume_layout();
        // The survivor has been serving alone, or the absent replica has lost records with its cache.
        let is_incomplete = segment.shards.iter().any(|(_, peers)| peers.len() < 2);
        if !self.mirror.both_in_sync() || is_incomplete && self.mirror.profile.volatile {
            self.mirror.has_lost_evidence.set(true);
        }
        let options = (self.mirror.next_epoch(), Limits::default());
        let membership = Rc::new(self.mirror.membership.clone());
        let world = self.world.clone();
        match Volume::open(
            world,
            Rc::default(),
            (SEGMENT.volume, layout),
            options,
            &membership,
            vec![segment],
        )
        .await
        {
            Ok(volume) => {
                self.world.simulation().note("the volume is open");
                let volume = Rc::new(volume);
                *self.volume.borrow_mut() = Some(Rc::clone(&volume));
                Some(volume)
            }
            Err(error) => {
                self.fail(format!("failed to open volume: {error}"));
                None
            }
        }
    }

    /// Opens the device in `slot`. A faulty device may fail to open and is then treated as missing.
    async fn open(&self, slot: usize) {
        let disk = self.mirror.disk(slot);
        match disk.open(&self.world).await {
            Ok(Some(OpenDevice { lanes, peers })) => {
                let open = OpenReplica { replica: disk.replica, lanes, peers };
                self.mirror.disk_mut(slot).open_failures = 0;
                self.open.borrow_mut()[slot] = Some(Rc::new(open));
            }
            Ok(None) => self.world.simulation().note(format!("slot {slot} is busy; treating it as missing")),
            Err(reason) if disk.faulty => {
                self.world.simulation().note(format!("failed to open slot {slot}: {reason}"));
                self.mirror.disk_mut(slot).open_failures += 1;
            }
            Err(reason) if self.mirror.disk(slot).failures > disk.failures => {
                self.world.simulation().note(format!("slot {slot} failed while opening: {reason}"));
            }
            Err(reason) => self.fail(format!("failed to open healthy slot {slot}: {reason}")),
        }
    }

    /// Waits until the close count differs from `closed`.
    async fn wait_closed(&self, closed: u32) {
        while self.closed.get() == closed {
            self.changed.notified().await;
        }
    }

    /// Resyncs the replica in `slot` whenever it is available and out of sync.
    pub(super) async fn resync_loop(self, slot: usize, mut random: Random) {
        let closed = self.closed.get();
        while self.closed.get() == closed {
            self.world.sleep(Duration::from_micros(random.below(20_000))).await;
            let disk = self.mirror.disk(slot);
            if self.mirror.membership.contains(disk.replica) || disk.health != Health::Healthy {
                continue;
            }
            let mut tried = self.tried.get();
            if self.replica(slot).is_none() && !tried[slot] {
                tried[slot] = true;
                self.tried.set(tried);
                self.open(slot).await;
                continue;
            }
            let (Some(open), Some(volume)) = (self.replica(slot), self.volume()) else { continue };
            if !open.is_healthy() {
                continue;
            }
            let peers = (0..).zip(open.peers.iter().map(Rc::clone)).collect();
            let resync = pin!(volume.resync(0, open.replica, peers));
            let Either::Left((outcome, _)) = select(resync, pin!(self.wait_closed(closed))).await else {
                return;
            };
            self.world.simulation().note(format!("resync of slot {slot} finished: {outcome:?}"));
            self.changed.notify_all();
        }
    }
}

impl OpenReplica {
    /// Returns whether all lanes are running.
    fn is_healthy(&self) -> bool {
        self.lanes.iter().all(|lane| lane.stopped().is_none())
    }
}

/// Guard returned by [`Node::track_request`].
pub(super) struct RequestGuard(Node, u64);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.requests.borrow_mut().remove(&self.1);
    }
}
