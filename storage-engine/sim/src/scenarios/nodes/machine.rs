//! A simulated node process: serves its replica, and acts as primary when promoted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Event;
use ashlar_io::{Bug, World};
use ashlar_replication::remote::{
    Identity, NodePeer, RemotePeer, ReplicaServer, Session, TakeoverLedger, TakeoverRecord, release,
};
use ashlar_replication::{Limits, MembershipError, OpenSegment, Peer as _, PeerError, ReplicaId, Volume};
use ashlar_store::ids::ShardId;
use futures_util::future::{Either, select};
use uuid::Uuid;

use super::control_plane::{MembershipClient, NodeInstance, Requester, VolumeConfig};
use super::worker::{InFlight, Worker};
use super::{Cluster, MACHINES};
use crate::network::SimDial;
use crate::random::Random;
use crate::scenarios::replica_device::{OpenDevice, SEGMENT, SHARDS, volume_layout};
use crate::world::SimWorld;

/// Time to wait for a remote fence before treating the node as down. Longer than a lease.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(1_300);

pub(super) type Peer = NodePeer<SimWorld, SimDial>;
pub(super) type NodeVolume = Volume<SimWorld, Peer, MembershipClient>;
type Sessions = BTreeMap<usize, Rc<Session<SimWorld, SimDial>>>;

/// Node state that survives restarts: takeovers and the latest known configuration (PROTOCOL R10).
#[derive(Clone, Default)]
pub(super) struct DurableState(
    Rc<RefCell<BTreeMap<Uuid, TakeoverRecord>>>,
    Rc<RefCell<Option<VolumeConfig>>>,
);

impl DurableState {
    /// Persists `config` if it is newer. Must be called before acting on it.
    pub(super) fn save(&self, config: &VolumeConfig) {
        let mut known = self.1.borrow_mut();
        if known.as_ref().is_none_or(|known| known.revision() < config.revision()) {
            *known = Some(config.clone());
        }
    }

    pub(super) fn config(&self) -> Option<VolumeConfig> {
        self.1.borrow().clone()
    }
}

impl TakeoverLedger for DurableState {
    fn last(&self, volume: Uuid) -> Option<TakeoverRecord> {
        self.0.borrow().get(&volume).copied()
    }

    async fn record(&self, volume: Uuid, takeover: TakeoverRecord) -> Result<(), PeerError> {
        let mut last = self.0.borrow_mut();
        if last.get(&volume).is_none_or(|known| known.epoch < takeover.epoch) {
            last.insert(volume, takeover);
        }
        Ok(())
    }
}

/// A volume served by one process under one primary epoch.
pub(super) struct ServedVolume {
    pub(super) volume: NodeVolume,
    pub(super) epoch: u32,
    /// Set when the primary is demoted or the volume is deleted, to make hosts fail over.
    pub(super) stopped: Event,
    /// Number of hosts still issuing I/O.
    pub(super) hosts: Cell<u32>,
}

impl Deref for ServedVolume {
    type Target = NodeVolume;

    fn deref(&self) -> &NodeVolume {
        &self.volume
    }
}

/// A shared handle to a node process.
#[derive(Clone)]
pub(super) struct Process(Rc<Inner>);

pub(super) struct Inner {
    pub(super) cluster: Cluster,
    pub(super) machine: usize,
    pub(super) instance: Uuid,
    pub(super) world: SimWorld,
    /// Host requests in flight on this process.
    pub(super) in_flight: InFlight,
    pub(super) opened: RefCell<Option<Rc<OpenDevice>>>,
    pub(super) serving: RefCell<Option<Rc<ServedVolume>>>,
    /// Set when the last in-sync replica has failed, which requires a new takeover.
    pub(super) needs_takeover: Cell<bool>,
    /// The latest epoch under which this process attempted a takeover.
    attempted_epoch: Cell<u32>,
    /// Whether the process steps down as soon as it sees a newer configuration. Otherwise it continues until it is
    /// fenced.
    steps_down_eagerly: bool,
    /// Set to request a switchover.
    pub(super) switchover_requested: Cell<bool>,
}

impl Deref for Process {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

/// The local replica server and the sessions to other nodes.
#[derive(Clone)]
struct Transport {
    server: Rc<ReplicaServer<SimWorld, DurableState>>,
    sessions: Rc<Sessions>,
}

impl Process {
    pub(super) fn start(cluster: &Cluster, machine: usize, world: SimWorld, random: Random) -> Self {
        let instance = Uuid::from_u64_pair(world.random(), world.random());
        let process = Self(Rc::new(Inner {
            cluster: cluster.clone(),
            machine,
            instance,
            world: world.clone(),
            in_flight: InFlight::default(),
            opened: RefCell::default(),
            serving: RefCell::default(),
            needs_takeover: Cell::default(),
            attempted_epoch: Cell::default(),
            steps_down_eagerly: world.random().is_multiple_of(2),
            switchover_requested: Cell::default(),
        }));
        let task = process.clone();
        world.spawn(async move { task.run(random).await });
        process
    }

    async fn run(self, random: Random) {
        let disk = self.cluster.disk(self.machine);
        let opened = match disk.open(&self.world).await {
            Ok(Some(opened)) => Rc::new(opened),
            Ok(None) => return self.cluster.fail("healthy device stayed busy"),
            Err(error) => return self.cluster.fail(format!("failed to open healthy device: {error}")),
        };
        let node = Uuid::from_u128(self.machine as u128);
        let identity = Identity { cluster: SEGMENT.volume, node, instance: self.instance };
        let server =
            ReplicaServer::new(self.world.clone(), self.cluster.durable_state(self.machine), identity);
        for (index, peer) in (0..).zip(&opened.peers) {
            server.register(disk.replica, ShardId { segment: SEGMENT, index }, Rc::clone(peer));
        }
        *self.opened.borrow_mut() = Some(opened);
        let listener = self.cluster.network.listen(self.machine, &self.world);
        let (serving, world) = (Rc::clone(&server), self.world.clone());
        self.world.spawn(async move {
            loop {
                let link = listener.accept().await;
                world.spawn(Rc::clone(&serving).serve(link));
            }
        });
        let session = |to| {
            let dial = self.cluster.network.dialer(self.machine, &self.world, to);
            (to, Session::new(self.world.clone(), dial, (identity, 0)))
        };
        let sessions = (0..MACHINES).filter(|machine| *machine != self.machine).map(session).collect();
        self.reconcile(Transport { server, sessions: Rc::new(sessions) }, random).await;
    }

    /// Polls the control plane and takes over, steps down or frees the replica accordingly.
    async fn reconcile(&self, transport: Transport, mut random: Random) {
        loop {
            self.world.sleep(Duration::from_micros(random.below(20_000))).await;
            if self.switchover_requested.take() {
                self.begin_switchover(&transport).await;
            }
            let Some(config) = self.cluster.control_plane.fetch(self.machine).await else { continue };
            self.cluster.durable_state(self.machine).save(&config);
            let this_node = NodeInstance { machine: self.machine, instance: self.instance };
            if config.primary != Some(this_node) {
                let previous = self.serving.borrow().clone().filter(|serving| serving.epoch < config.epoch);
                if let Some(previous) =
                    previous.filter(|serving| self.steps_down_eagerly && !serving.stopped.is_set())
                {
                    self.world.spawn(self.clone().step_down(transport.clone(), previous));
                }
                if config.to_free.contains(&self.cluster.disks[self.machine].replica) {
                    self.free(&transport, config.epoch).await;
                }
                continue;
            }
            if config.epoch <= self.attempted_epoch.get() {
                // Request a new epoch only if no other node has been promoted since.
                let is_primary = self.cluster.control_plane.config().epoch == config.epoch;
                // A restored control plane may not know that this epoch's takeover failed.
                let is_idle = self.serving.borrow().is_none();
                if (self.needs_takeover.replace(false) || is_idle) && is_primary {
                    self.cluster.control_plane.promote(this_node);
                }
                continue;
            }
            self.attempted_epoch.set(config.epoch);
            // Stop serving under the previous epoch.
            self.serving.take();
            match self.serve(&transport, &config, &mut random).await {
                Ok(()) => {}
                Err(reason) => {
                    self.cluster
                        .simulation
                        .note(format!("takeover by machine {} failed: {reason}", self.machine));
                    // Each attempt needs a new epoch (PROTOCOL R1).
                    if self.cluster.control_plane.config().epoch == config.epoch {
                        self.cluster.control_plane.promote(this_node);
                    }
                }
            }
        }
    }

    /// Handles a switchover request. The request may fail, so a correct primary keeps its leases until it sees the new
    /// epoch (PROTOCOL R16).
    async fn begin_switchover(&self, transport: &Transport) {
        let serving = self.serving.borrow().clone();
        if let Some(serving) = serving.filter(|_| self.world.bug(Bug::ReleaseBeforePromotion)) {
            self.release(transport, serving.epoch).await;
        }
    }

    /// Stops serving, drains host I/O, and releases the leases so that the next primary need not wait.
    async fn step_down(self, transport: Transport, serving: Rc<ServedVolume>) {
        serving.stopped.set();
        while serving.hosts.get() > 0 {
            self.world.sleep(Duration::from_millis(1)).await;
        }
        self.release(&transport, serving.epoch).await;
    }

    async fn release(&self, transport: &Transport, epoch: u32) {
        for session in transport.sessions.values() {
            // An unreachable node waits for the lease to expire instead.
            let released = release(session, SEGMENT.volume, epoch);
            select(std::pin::pin!(released), std::pin::pin!(self.world.sleep(TAKEOVER_TIMEOUT))).await;
        }
    }

    /// Frees the replica of a deleted volume, after fencing it to drain in-flight requests (PROTOCOL R6).
    async fn free(&self, transport: &Transport, epoch: u32) {
        self.serving.take();
        let Some(opened) = self.opened.borrow().clone() else { return };
        if transport.server.take_over(SEGMENT.volume, epoch).await.is_err() {
            return;
        }
        transport.server.unregister_if(|_, _, _| true);
        for peer in &opened.peers {
            if let Err(error) = peer.delete().await {
                return self
                    .cluster
                    .fail(format!("machine {} failed to free its replica: {error}", self.machine));
            }
        }
        self.cluster.control_plane.freed(self.cluster.disks[self.machine].replica);
    }

    /// Takes over a replica under `epoch`. Returns its process instance and one peer per shard.
    async fn take_over(
        &self,
        transport: &Transport,
        epoch: u32,
        replica: ReplicaId,
    ) -> Result<(Uuid, Vec<Rc<Peer>>), PeerError> {
        let machine = self.cluster.machine_of(replica);
        let Some(session) = transport.sessions.get(&machine) else {
            let local_peer = |shard| Ok(Rc::new(Peer::Local(transport.server.peer(replica, shard, epoch)?)));
            return Ok((self.instance, (0..SHARDS).map(local_peer).collect::<Result<_, PeerError>>()?));
        };
        let shards: Vec<_> = (0..SHARDS).map(|shard| (replica, shard)).collect();
        let takeover = RemotePeer::take_over(session, (SEGMENT.volume, epoch), &shards);
        let timeout = std::pin::pin!(self.world.sleep(TAKEOVER_TIMEOUT));
        let Either::Left((taken, _)) = select(std::pin::pin!(takeover), timeout).await else {
            return Err(PeerError::TimedOut);
        };
        let taken = taken?.into_iter().collect::<Result<Vec<_>, PeerError>>()?;
        let instance = taken.first().map(RemotePeer::instance).ok_or(PeerError::Detached)?;
        Ok((instance, taken.into_iter().map(|peer| Rc::new(Peer::Remote(peer))).collect()))
    }

    async fn serve(
        &self,
        transport: &Transport,
        config: &VolumeConfig,
        random: &mut Random,
    ) -> Result<(), String> {
        let epoch = config.epoch;
        let text = |error: PeerError| error.to_string();
        transport.server.take_over(SEGMENT.volume, epoch).await.map_err(text)?;
        let mut fenced = BTreeMap::new();
        let mut shards: Vec<Vec<(ReplicaId, Rc<Peer>)>> = (0..SHARDS).map(|_| Vec::new()).collect();
        for replica in config.members.keys().copied() {
            let machine = self.cluster.machine_of(replica);
            if !self.cluster.network.is_connected(self.machine, machine) && random.coin() {
                // Model a control plane that already knows the node is unreachable, so there is no timeout.
                continue;
            }
            match self.take_over(transport, epoch, replica).await {
                Ok((instance, taken)) => {
                    fenced.insert(replica, instance);
                    shards.iter_mut().zip(taken).for_each(|(peers, peer)| peers.push((replica, peer)));
                }
                Err(error @ PeerError::Fenced { .. }) => return Err(error.to_string()),
                Err(error) => self.cluster.simulation.note(format!("{replica} is unavailable: {error}")),
            }
        }
        let requester =
            Requester { epoch, primary: NodeInstance { machine: self.machine, instance: self.instance } };
        let (instances, durable_state) =
            (Rc::new(RefCell::new(fenced.clone())), self.cluster.durable_state(self.machine));
        let client = Rc::new(MembershipClient {
            control_plane: Rc::clone(&self.cluster.control_plane),
            durable_state,
            requester,
            instances,
        });
        let set = client.begin(&fenced).await.map_err(|error: MembershipError| error.to_string())?;
        shards.iter_mut().for_each(|peers| peers.retain(|(replica, _)| set.contains(*replica)));
        let segment = OpenSegment { index: 0, set, shards: (0..).zip(shards).collect() };
        let (volume, options) = ((SEGMENT.volume, volume_layout()), (epoch, Limits::default()));
        let opened = Volume::open(self.world.clone(), volume, options, &client, vec![segment]).await;
        let volume = opened.map_err(|error| error.to_string())?;
        let set = client.opened().await.map_err(|error| error.to_string())?;
        volume.apply_set(0, set);
        self.cluster.simulation.note(format!("machine {} is serving under epoch {epoch}", self.machine));
        let serving = Rc::new(ServedVolume { volume, epoch, stopped: Event::new(), hosts: Cell::default() });
        *self.serving.borrow_mut() = Some(Rc::clone(&serving));
        // The flag referred to an earlier epoch.
        self.needs_takeover.set(false);
        for _ in 0..random.between(1, 6) {
            self.world.spawn(Worker::new(self, &serving, random.fork()).work());
        }
        for replica in self.cluster.replicas() {
            let (task, transport, client) = (self.clone(), transport.clone(), Rc::clone(&client));
            let (serving, random) = (Rc::clone(&serving), random.fork());
            self.world
                .spawn(async move { task.resync_loop(transport, serving, client, replica, random).await });
        }
        Ok(())
    }

    /// Resyncs `replica` whenever it is out of sync.
    async fn resync_loop(
        self,
        transport: Transport,
        serving: Rc<ServedVolume>,
        client: Rc<MembershipClient>,
        replica: ReplicaId,
        mut random: Random,
    ) {
        let epoch = client.requester.epoch;
        let is_demoted = || {
            (0..SHARDS).any(|shard| serving.shard(0, shard).is_some_and(|shard| shard.demoted_by().is_some()))
        };
        while !serving.stopped.is_set() && !is_demoted() {
            self.world.sleep(Duration::from_micros(random.below(50_000))).await;
            if self.cluster.control_plane.config().members.contains_key(&replica) {
                continue;
            }
            if let Ok((instance, peers)) = self.take_over(&transport, epoch, replica).await {
                client.instances.borrow_mut().insert(replica, instance);
                let resync = std::pin::pin!(serving.resync(0, replica, (0..).zip(peers).collect()));
                if let Either::Left((outcome, _)) = select(resync, serving.stopped.wait()).await {
                    self.cluster.simulation.note(format!("resync of {replica} finished: {outcome:?}"));
                }
            }
        }
        if !serving.stopped.is_set() {
            self.step_down(transport, serving).await;
        }
    }
}
