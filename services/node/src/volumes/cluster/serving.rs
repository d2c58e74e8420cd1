//! Serves volumes of the cluster to which this node was appointed, and holds replicas for whoever serves them
//! (PROTOCOL R1, R3).
//!
//! Every node has what the cluster decided in its own memory. A node that finds itself to be a volume's target finds
//! out where its replicas are, takes the volume over on each of them, says who is in sync, and opens.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::ids::{self, Instance, NodeId, VolumeId};
use ashlar_control::state::{State, Target, Volume};
use ashlar_control_server::ControlPlane;
use ashlar_control_server::links::{Data, Link};
use ashlar_proto::control::v1::HoldRequest;
use ashlar_proto::control::v1::holder_service_client::HolderServiceClient;
use ashlar_reactor::CoreId;
use ashlar_replication::remote::Identity;
use ashlar_replication::{Layout, ReplicaId};
use ashlar_store::{SegmentId, ShardId};
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::RwLock;
use uuid::Uuid;

use super::core::{self, Place, ReachError, Wanted};
use super::deciding::{ClusterMembership, set_of};
use super::links::{CoreAddress, Wires};
use crate::volumes::engine::{Engine, OpenVolume};
use crate::volumes::seat::Route;
use crate::volumes::{lanes, part, records};

/// How long another node may take to say where its replicas are.
const HOLD_MAX: Duration = Duration::from_millis(1_000);

/// The same for one that the leader does not hear: hosts wait meanwhile.
const HOLD_OF_LOST_MAX: Duration = Duration::from_millis(200);

/// How much later than who serves it a node may hear of a volume.
const NEWS_MAX: Duration = Duration::from_millis(500);

/// Between two looks for it.
const NEWS_PAUSE: Duration = Duration::from_millis(20);

/// The core of each shard that a node has of some replicas: by segment, replica and shard.
pub type Held = BTreeMap<(u32, ReplicaId, u32), u16>;

/// What a node has of a volume.
struct Share {
    shards: u32,
    /// Its replicas in each segment, and their pools.
    segments: Vec<Vec<(Uuid, Uuid)>>,
    /// Devices that take in nothing new.
    leaving: BTreeSet<Uuid>,
    cluster: Uuid,
}

impl Share {
    fn find(state: &State, id: VolumeId, pools: &BTreeSet<Uuid>) -> Option<Self> {
        let volume = state.volumes.get(&id)?;
        let segments = volume.segments.iter().map(|segment| {
            let replicas = segment.replicas.iter().filter(|(_, replica)| pools.contains(&replica.pool.0));
            replicas.map(|(id, replica)| (id.0, replica.pool.0)).collect()
        });
        let leaving = state.devices.iter().filter(|(_, device)| device.leaving.is_some());
        Some(Self {
            shards: volume.shards,
            segments: segments.collect(),
            leaving: leaving.map(|(id, _)| id.0).collect(),
            cluster: state.cluster,
        })
    }
}

/// A volume could not be served. Another attempt has another epoch (PROTOCOL R1).
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotServed(pub(super) String);

pub(super) fn failed(error: impl ToString) -> NotServed {
    NotServed(error.to_string())
}

/// See the module.
#[derive(Debug, Clone)]
pub struct Serving {
    pub(super) engine: Arc<Engine>,
    pub(super) plane: Arc<ControlPlane>,
    /// This node's process.
    instance: Uuid,
    wires: Wires,
    /// Nodes that the leader does not hear, and that gave no answer here either.
    silent: Arc<Mutex<BTreeSet<NodeId>>>,
    /// Shared by those who begin to hold something, so that nobody says meanwhile that nothing is held.
    pub(super) beginning: Arc<RwLock<()>>,
}

/// A volume that is served here.
#[derive(Clone)]
pub struct Serves {
    id: Uuid,
    epoch: u32,
    bytes: u64,
    deciding: ClusterMembership,
    /// The core of each shard: segment · shards + shard.
    homes: Arc<[CoreId]>,
}

impl std::fmt::Debug for Serves {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serves").field("id", &self.id).field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl Drop for Serves {
    fn drop(&mut self) {
        self.deciding.end();
    }
}

impl Serves {
    pub(super) fn id(&self) -> Uuid {
        self.id
    }

    /// The target epoch.
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// The volume's size as it was opened.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Serving {
    /// For a node that runs as this process.
    pub fn new(engine: Arc<Engine>, plane: Arc<ControlPlane>, (instance, data): (Uuid, Data)) -> Self {
        let wires = Wires::new(&plane, data);
        Self { engine, plane, instance, wires, silent: Arc::default(), beginning: Arc::default() }
    }

    fn own(&self) -> Result<Identity, NotServed> {
        let cluster = self.plane.identity().ok_or_else(|| failed("the node is in no cluster"))?.cluster;
        let node = self.engine.keeper.state().map_err(failed)?.node;
        Ok(Identity { cluster, node, instance: self.instance })
    }

    /// This node as a target of volumes.
    ///
    /// # Errors
    /// It is in no cluster.
    pub fn target(&self) -> Result<Target, NotServed> {
        let own = self.own()?;
        Ok(Target { node: NodeId(own.node), instance: Instance(own.instance) })
    }

    /// Hands a connection of another node to the core that it is for.
    pub async fn connect(&self, link: Link) {
        let core = CoreId(link.core);
        if self.join().await.is_ok() && self.engine.cores.ids().any(|id| id == core) {
            // One that is stopping needs no connections.
            let _ = self.engine.cores.run_on(core, move || async move { core::serve(link) }).await;
        }
    }

    /// Every core knows which cluster the node is in.
    async fn join(&self) -> Result<(), NotServed> {
        let own = self.own()?;
        for core in self.engine.cores.ids() {
            let (keeper, wires) = (self.engine.keeper.clone(), self.wires.clone());
            let joined =
                self.engine.cores.run_on(core, move || async move { core::join(own, keeper, wires) });
            joined.await.map_err(failed)?;
        }
        Ok(())
    }

    /// Makes a place for a volume, whoever serves it.
    ///
    /// # Errors
    /// It cannot be cut into segments, or a core does not answer.
    pub async fn reserve(&self, id: Uuid, volume: &Volume) -> Result<OpenVolume, NotServed> {
        let layout = Layout::new(volume.bytes, volume.segment_bytes, volume.shards).map_err(failed)?;
        for core in self.engine.cores.ids() {
            let route = Route { layout, homes: Arc::from([]) };
            let reserved = self.engine.cores.run_on(core, move || async move { core::reserve(id, route) });
            reserved.await.map_err(failed)?;
        }
        // What the devices of other nodes are like is not known: hosts flush.
        Ok(OpenVolume { id, bytes: volume.bytes, volatile: true })
    }

    /// Gives up the place of a volume that is not served here.
    pub async fn leave(&self, id: Uuid) {
        for core in self.engine.cores.ids() {
            // One that does not answer is stopping.
            let _ = self.engine.cores.run_on(core, move || async move { part::close_volume(id) }).await;
        }
    }

    /// Ends what is open of a volume; requests go elsewhere.
    pub async fn close(&self, serves: &Serves) {
        serves.deciding.end();
        let id = serves.id;
        let closing = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                if let Some(seat) = part::seat(id) {
                    seat.go_away();
                }
                part::suspend(id).await;
            })
        });
        // As above.
        join_all(closing.collect::<Vec<_>>()).await;
        // A release by one core counts for the whole node: none may serve still (PROTOCOL R13).
        self.go(id, serves.epoch).await;
    }

    /// Holds everything that this node has of a volume, and says which core has what.
    ///
    /// # Errors
    /// There is no such volume, or the node's state or a core fails.
    pub async fn hold(&self, id: Uuid) -> Result<Held, NotServed> {
        self.join().await?;
        // From before the look at what the cluster wants.
        let _begins = self.beginning.read().await;
        let Share { shards, segments, leaving, cluster } = self.share(id).await?;
        self.enter(cluster).await?;
        let mut map = self.engine.map.lock().await;
        let mut present = map.present();
        present.values_mut().for_each(|devices| devices.retain(|device| !leaving.contains(device)));
        let held =
            self.engine.keeper.change(move |state| records::hold(state, id, &segments, &present)).await;
        let held = held.map_err(failed)?;
        let (mut cores, mut by_core) = (Held::new(), BTreeMap::<CoreId, Vec<_>>::new());
        for (index, segment) in (0..).zip(&held) {
            for shard in 0..shards {
                let shard = ShardId { segment: SegmentId { volume: id, index }, index: shard };
                for (replica, lane) in map.place(shard, segment) {
                    let core = lanes::home(lane.1, self.engine.cores.count());
                    cores.insert((index, replica, shard.index), core.0);
                    by_core.entry(core).or_default().push((replica, shard, lane));
                }
            }
        }
        for (core, shards) in by_core {
            let held = self.engine.cores.run_on(core, move || async move {
                core::hold(shards).await.map_err(|error| error.to_string())
            });
            held.await.map_err(failed)?.map_err(NotServed)?;
        }
        Ok(cores)
    }

    /// What this node has of a volume. Who asks may have heard of the volume a moment sooner.
    async fn share(&self, id: Uuid) -> Result<Share, NotServed> {
        let pools: BTreeSet<Uuid> = self.engine.pools().values().copied().collect();
        let until = tokio::time::Instant::now() + NEWS_MAX;
        loop {
            let pools = pools.clone();
            let share = self.plane.look(move |state: &State| Share::find(state, VolumeId(id), &pools));
            match share.await.map_err(|status| failed(status.message()))? {
                Some(share) => return Ok(share),
                None if tokio::time::Instant::now() >= until => {
                    return Err(failed("there is no such volume"));
                }
                None => tokio::time::sleep(NEWS_PAUSE).await,
            }
        }
    }

    /// Where the shards of a volume's replicas are. What is not reached is left out.
    async fn find(
        &self,
        id: Uuid,
        volume: &Volume,
    ) -> Result<BTreeMap<(u32, ReplicaId, u32), Place>, NotServed> {
        let own = self.own()?.node;
        let pools: BTreeSet<_> =
            volume.segments.iter().flat_map(|one| one.replicas.values()).map(|one| one.pool).collect();
        let nodes = self.plane.look(move |state: &State| {
            let mut nodes = BTreeMap::new();
            for node in pools.iter().filter_map(|pool| state.node_of(*pool)).filter(|node| node.0 != own) {
                nodes.extend(state.address(node).map(|address| (node, (address, state.is_lost(node)))));
            }
            nodes
        });
        let nodes = nodes.await.map_err(|status| failed(status.message()))?;
        let here = self.hold(id).await?;
        let mut places: BTreeMap<_, _> =
            here.into_iter().map(|(key, core)| (key, Place::Here(CoreId(core)))).collect();
        let asked = nodes.into_iter().map(|(node, (address, is_lost))| async move {
            if !is_lost {
                self.silent().remove(&node);
                return self.ask(id, address).await;
            }
            if self.silent().contains(&node) {
                // A thousand volumes need not find that out one by one.
                return None;
            }
            let answer = tokio::time::timeout(HOLD_OF_LOST_MAX, self.ask(id, address)).await.ok().flatten();
            if answer.is_none() {
                self.silent().insert(node);
            }
            answer
        });
        for (address, cores) in join_all(asked).await.into_iter().flatten() {
            places.extend(
                cores.into_iter().map(|(key, core)| (key, Place::There(CoreAddress { address, core }))),
            );
        }
        Ok(places)
    }

    fn silent(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.silent.lock()
    }

    /// Nodes that have replicas of what this node serves, and answer.
    ///
    /// # Errors
    /// The node is in no cluster.
    pub async fn companions(&self) -> Result<BTreeSet<NodeId>, NotServed> {
        let target = self.target()?;
        let nodes = self.plane.look(move |state: &State| {
            let mut nodes = BTreeMap::new();
            for (id, volume) in state.volumes.iter().filter(|(_, volume)| volume.target == Some(target)) {
                let pools = volume.segments.iter().flat_map(|one| one.replicas.values()).map(|one| one.pool);
                for node in pools.filter_map(|pool| state.node_of(pool)).filter(|node| *node != target.node) {
                    nodes.extend(state.address(node).map(|address| (node, (id.0, address))));
                }
            }
            nodes
        });
        let nodes = nodes.await.map_err(|status| failed(status.message()))?;
        let asked = nodes
            .into_iter()
            .map(|(node, (volume, address))| async move { self.ask(volume, address).await.map(|_| node) });
        Ok(join_all(asked).await.into_iter().flatten().collect())
    }

    /// Has another node hold what it has of a volume.
    pub(super) async fn ask(&self, id: Uuid, node: String) -> Option<(SocketAddr, Held)> {
        let asked = async {
            let address = tokio::net::lookup_host(&node).await.ok()?.next()?;
            let channel = self.plane.channel(&node)?;
            let request = self.plane.passed_on(HoldRequest { volume: id.to_string() });
            let answer = HolderServiceClient::new(channel).hold(request).await.ok()?.into_inner();
            let shard = |held: ashlar_proto::control::v1::HeldShard| {
                let replica = ReplicaId(Uuid::parse_str(&held.replica).ok()?);
                Some(((held.segment, replica, held.shard), u16::try_from(held.core).ok()?))
            };
            Some((address, answer.shards.into_iter().filter_map(shard).collect()))
        };
        tokio::time::timeout(HOLD_MAX, asked).await.ok().flatten()
    }

    /// Opens a volume as its target, under the epoch for which this node was appointed.
    ///
    /// # Errors
    /// Some segment has no replica that is in sync and reached, or somebody else is the target by now.
    pub async fn open(&self, id: Uuid, volume: &Volume) -> Result<Serves, NotServed> {
        let opened = self.try_open(id, volume).await;
        if opened.is_err() {
            // Nobody waits for what was promised, and nothing holds a device.
            self.go(id, volume.target_epoch).await;
        }
        opened
    }

    async fn go(&self, id: Uuid, epoch: u32) {
        let each =
            self.engine.cores.ids().map(|core| {
                self.engine.cores.run_on(core, move || async move { core::leave(id, epoch).await })
            });
        // One that does not answer is stopping.
        join_all(each.collect::<Vec<_>>()).await;
    }

    async fn try_open(&self, id: Uuid, volume: &Volume) -> Result<Serves, NotServed> {
        let layout = Layout::new(volume.bytes, volume.segment_bytes, volume.shards).map_err(failed)?;
        let places = self.find(id, volume).await?;
        let (mut wanted, mut homes) = (BTreeMap::<CoreId, Vec<Wanted>>::new(), Vec::new());
        let mut voters: BTreeMap<u32, BTreeSet<CoreId>> = BTreeMap::new();
        for (index, segment) in (0..).zip(&volume.segments) {
            for shard in 0..volume.shards {
                let of_shard = |replica: &ids::ReplicaId| (index, ReplicaId(replica.0), shard);
                // The core that has a replica of this node, if there is one.
                let own = segment.replicas.keys().find_map(|replica| match places.get(&of_shard(replica)) {
                    Some(Place::Here(core)) => Some(*core),
                    _ => None,
                });
                let core = own.unwrap_or_else(|| lanes::home(shard, self.engine.cores.count()));
                let in_sync = segment
                    .in_sync()
                    .filter_map(|replica| Some((ReplicaId(replica.0), *places.get(&of_shard(&replica))?)));
                let shard = Wanted { segment: index, shard, replicas: in_sync.collect() };
                wanted.entry(core).or_default().push(shard);
                voters.entry(index).or_default().insert(core);
                homes.push(core);
            }
        }
        let epoch = volume.target_epoch;
        let reached = wanted
            .into_iter()
            .map(|(core, shards)| self.engine.cores.run_on(core, move || core::reach(id, epoch, shards)));
        let mut found: BTreeMap<(u32, ReplicaId), Option<Uuid>> = BTreeMap::new();
        for there in join_all(reached.collect::<Vec<_>>()).await {
            for (replica, process) in there.map_err(failed)?.map_err(failed)? {
                let known = found.entry(replica).or_insert(process);
                if *known != process {
                    *known = None;
                }
            }
        }
        let reached = found
            .into_iter()
            .filter_map(|((segment, replica), process)| {
                Some(((segment, ids::ReplicaId(replica.0)), Instance(process?)))
            })
            .collect();
        let begun = self.begin(id, epoch, &reached).await?;
        let deciding = ClusterMembership::new(
            (Arc::clone(&self.plane), self.engine.cores.clone(), self.engine.keeper.clone()),
            (id, self.target()?, epoch),
            voters,
        );
        // From here on: if this is given up in the middle, its drop ends what waits for decisions.
        let serves = Serves { id, epoch, bytes: volume.bytes, deciding, homes: homes.into() };
        let opening = self.engine.cores.ids().map(|core| {
            let (deciding, sets) = (serves.deciding.clone(), begun.sets.clone());
            let route = Route { layout, homes: Arc::clone(&serves.homes) };
            self.engine.cores.run_on(core, move || async move {
                core::open(id, route, epoch, deciding, sets).await.map_err(|error| error.to_string())
            })
        });
        let opened = join_all(opening.collect::<Vec<_>>()).await;
        let failure = opened.into_iter().find_map(|opened| match opened {
            Ok(opened) => opened.err(),
            Err(error) => Some(error.to_string()),
        });
        let settled = match failure {
            Some(why) => Err(NotServed(why)),
            None => self.settle(id, epoch, &reached, begun).await,
        };
        if let Err(why) = settled {
            self.close(&serves).await;
            return Err(why);
        }
        tracing::info!(volume = %volume.name, %id, epoch, "volume of the cluster opened");
        Ok(serves)
    }

    /// Whether a volume that was opened is open still: its last device may have gone, or others serve it by now, also
    /// if this node's member of the control plane has yet to hear of that.
    pub async fn is_open(&self, serves: &Serves) -> bool {
        let id = serves.id;
        let each = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                part::volume(id).is_some_and(|opened| !opened.volume.is_deposed())
            })
        });
        // One that does not answer is stopping.
        join_all(each.collect::<Vec<_>>()).await.into_iter().all(|open| open.unwrap_or(true))
    }

    /// Lets replicas go that the cluster took from the volume between `before` and `now`: nobody waits for them any
    /// more.
    pub async fn dismiss_removed(&self, serves: &Serves, before: &Volume, now: &Volume) {
        let mut removed = Vec::new();
        for (index, (before, now)) in (0..).zip(before.segments.iter().zip(&now.segments)) {
            let gone = before.replicas.keys().filter(|replica| !now.replicas.contains_key(replica));
            removed.extend(gone.map(|replica| (index, ReplicaId(replica.0), set_of(now))));
        }
        if removed.is_empty() {
            return;
        }
        let id = serves.id;
        let each = self.engine.cores.ids().map(|core| {
            let removed = removed.clone();
            self.engine.cores.run_on(core, move || async move { core::dismiss_removed(id, removed).await })
        });
        // A core that does not answer notices when the replica does not either.
        join_all(each.collect::<Vec<_>>()).await;
    }

    /// Keeps to what the cluster says of how fast copies are brought into step: each core to its share.
    pub async fn limit_catch_up(&self, serves: &Serves, volume: &Volume) {
        let (id, cores) = (serves.id, self.engine.cores.ids().count().max(1) as u64);
        let limit = volume.catch_up_limit.map(|limit| (limit.get() / cores).max(1));
        let each = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                if let Some(opened) = part::volume(id) {
                    opened.volume.throttle().set_limit(limit);
                }
            })
        });
        // One that does not answer is stopping.
        join_all(each.collect::<Vec<_>>()).await;
    }

    /// Replicas have said that another target serves the volume.
    pub async fn is_deposed(&self, serves: &Serves) -> bool {
        let id = serves.id;
        let each = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                part::volume(id).is_some_and(|opened| opened.volume.is_deposed())
            })
        });
        // One that does not answer is stopping.
        join_all(each.collect::<Vec<_>>()).await.into_iter().any(|deposed| deposed.unwrap_or(false))
    }

    /// Volumes that were open here, and whose last device has gone, or that others serve by now.
    ///
    /// # Errors
    /// A core does not answer: it is stopping.
    pub async fn suspended(&self) -> Result<BTreeSet<Uuid>, NotServed> {
        let each = self
            .engine
            .cores
            .ids()
            .map(|core| self.engine.cores.run_on(core, move || async move { part::suspended_volumes() }));
        let each: Result<Vec<_>, _> = join_all(each.collect::<Vec<_>>()).await.into_iter().collect();
        Ok(each.map_err(failed)?.into_iter().flatten().collect())
    }

    /// Brings back replicas that are out of sync, as far as they are reached. False if the volume must be opened anew
    /// first: one is on another core of this node than the one that has its segment.
    ///
    /// # Errors
    /// Somebody else is the target by now, or a core does not answer.
    pub async fn bring_back(&self, serves: &Serves, volume: &Volume) -> Result<bool, NotServed> {
        let (id, epoch) = (serves.id, serves.epoch);
        let places = self.find(id, volume).await?;
        for (index, segment) in (0..).zip(&volume.segments) {
            for (replica, _) in segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_none()) {
                let replica = ReplicaId(replica.0);
                let mut by_core: BTreeMap<CoreId, Vec<(u32, Place)>> = BTreeMap::new();
                for shard in 0..volume.shards {
                    let home = serves.homes.get((index * volume.shards + shard) as usize);
                    let place = places.get(&(index, replica, shard));
                    if let (Some(home), Some(Place::Here(core))) = (home, place)
                        && home != core
                    {
                        return Ok(false);
                    }
                    if let (Some(home), Some(place)) = (home, place) {
                        by_core.entry(*home).or_default().push((shard, *place));
                    }
                }
                // All of it, or nothing (PROTOCOL R4).
                if by_core.values().map(Vec::len).sum::<usize>() != volume.shards as usize {
                    continue;
                }
                for (core, places) in by_core {
                    let (deciding, set) = (serves.deciding.clone(), set_of(segment));
                    let begun = self.engine.cores.run_on(core, move || {
                        core::bring_back((id, epoch), ((index, set), replica), places, deciding)
                    });
                    match begun.await.map_err(failed)? {
                        Ok(()) => {}
                        Err(ReachError::Deposed(epoch)) => return Err(failed(ReachError::Deposed(epoch))),
                        Err(error) => {
                            tracing::debug!(volume = %id, %replica, %error, "a replica is not reached");
                        }
                    }
                }
            }
        }
        Ok(true)
    }
}
