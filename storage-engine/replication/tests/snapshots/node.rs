//! One process with the primaries of all volumes and the replica servers of both devices.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, CoreId, Instance, NodeId, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_replication::remote::{
    Identity, NodePeer, RemotePeer, ReplicaServer, ServerNode, Session, ShardLocation, TakeoverLedger,
    TakeoverRecord,
};
use ashlar_replication::{
    Ancestor, History, Layout, LocalPeer, Membership as _, OpenParameters, OpenSegment, PeerError,
    RemovalReason, Shard, ShardError, Volume,
};
use ashlar_sim::cores::CoreQueues;
use ashlar_sim::network::{Network, SimDial};
use ashlar_sim::{ProcessSettings, SimWorld};
use ashlar_store::lane::{self, BufferSource, Head, Lane, LaneConfig, LaneLocation, ReadData, SlabMap};
use ashlar_store::{Blocks, Delta, EXTENT_BLOCKS, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex};
use uuid::Uuid;

use crate::snapshots::cluster::{
    Cluster, EXTENTS, Image, Record, SHARDS, WINDOW, device_id, replica, volume_id,
};
use crate::snapshots::{Outcome, ensure};

type Server = ReplicaServer<SimWorld, Core>;
pub(crate) type TestPeer = NodePeer<SimWorld, SimDial, Core>;
pub(crate) type TestVolume = Volume<SimWorld, TestPeer, Cluster>;

/// One core of a replica server.
#[derive(Clone)]
pub(crate) struct Core {
    index: CoreId,
    queues: Rc<CoreQueues>,
    servers: Rc<RefCell<Vec<Weak<Server>>>>,
}

/// Needs no memory, because earlier primaries die with the servers.
impl TakeoverLedger for Core {
    fn last(&self, _volume: VolumeId) -> Option<TakeoverRecord> {
        None
    }

    async fn record(&self, _volume: VolumeId, _takeover: TakeoverRecord) -> Result<(), PeerError> {
        Ok(())
    }
}

impl ServerNode<SimWorld> for Core {
    fn core(&self) -> CoreId {
        self.index
    }

    fn core_count(&self) -> u16 {
        self.servers.borrow().len() as u16
    }

    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<Server>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let server = Weak::clone(&self.servers.borrow()[core.index()]);
        self.queues.call((self.index.0, core.0), async move { Some(task(server.upgrade()?).await) })
    }
}

fn identity(device: usize) -> Identity {
    Identity { cluster: Uuid::max(), node: NodeId(replica(device).0), instance: Instance(replica(device).0) }
}

pub(crate) fn shard_id(volume: usize, index: u32) -> ShardId {
    ShardId {
        segment: SegmentId { volume: volume_id(volume), index: SegmentIndex::FIRST },
        index: ShardIndex(index),
    }
}

pub(crate) fn blocks(first: usize, count: usize) -> Blocks {
    Blocks::new(first as u32, count as u32).expect("block range fits in an extent")
}

fn decode(data: ReadData<<SimWorld as World>::Buffer>) -> Outcome<Image> {
    let mut image = Image::default();
    if let ReadData::Buffer(buffer) = data {
        for (value, half) in
            image.as_flattened_mut().iter_mut().zip(buffer.as_chunks::<{ BLOCK_BYTES / 2 }>().0)
        {
            ensure!(half[1..] == half[..half.len() - 1], "read bytes that were never written");
            *value = half[0];
        }
    }
    Ok(image)
}

/// An open volume, with its epoch and the peers of each device that it has used.
struct Primary {
    volume: Rc<TestVolume>,
    epoch: PrimaryEpoch,
    peers: BTreeMap<usize, Vec<Rc<TestPeer>>>,
}

pub(crate) struct Node {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) world: SimWorld,
    pub(crate) network: Network,
    /// The device whose server is the primary's node.
    local: usize,
    /// The cores of each device's server. Requests enter on the first, and the lane is on the last.
    servers: [Vec<Rc<Server>>; 2],
    session: Rc<Session<SimWorld, SimDial>>,
    lanes: RefCell<[Option<Lane<SimWorld>>; 2]>,
    primaries: RefCell<BTreeMap<usize, Primary>>,
}

impl Node {
    /// Starts a process without opening anything.
    pub(crate) fn new(cluster: &Rc<Cluster>, local: usize, cores: u16) -> Rc<Self> {
        let world = cluster.simulation.start(ProcessSettings::named("node"));
        let servers = [0, 1].map(|device| {
            let core =
                Core { index: CoreId::FIRST, queues: CoreQueues::new(world.clone()), servers: Rc::default() };
            let server = |index| Server::new(world.clone(), Core { index, ..core.clone() }, identity(device));
            let servers = Vec::from_iter(CoreId::all(cores).map(server));
            core.servers.replace(servers.iter().map(Rc::downgrade).collect());
            servers
        });
        let network = Network::new(&cluster.simulation);
        let listener = network.listen(1, &world);
        let remote = Rc::clone(&servers[1 - local][0]);
        let spawner = world.clone();
        world.spawn(async move {
            loop {
                spawner.spawn(Rc::clone(&remote).serve(listener.accept().await));
            }
        });
        let session =
            Session::new(world.clone(), network.dialer(0, &world, 1), identity(local), CoreId::FIRST);
        let cluster = Rc::clone(cluster);
        let lanes = RefCell::default();
        let primaries = RefCell::default();
        Rc::new(Self { cluster, world, network, local, servers, session, lanes, primaries })
    }

    /// Starts a process whose local device is the first, and opens everything.
    pub(crate) async fn start(cluster: &Rc<Cluster>) -> Outcome<Rc<Self>> {
        let node = Self::new(cluster, 0, 2);
        node.open_all(&[0, 1]).await?;
        Ok(node)
    }

    pub(crate) async fn open_all(&self, devices: &[usize]) -> Outcome {
        for &device in devices {
            self.open_device(device).await?;
        }
        for volume in self.cluster.volumes() {
            self.open_volume(volume).await?;
        }
        Ok(())
    }

    pub(crate) fn lose_power(&self) {
        let devices = self.cluster.devices.each_ref().map(|(device, _)| device.clone());
        self.cluster.simulation.power_loss(&[self.world.process()], &devices);
    }

    pub(crate) async fn sleep_ms(&self, milliseconds: u64) {
        self.world.sleep(Duration::from_millis(milliseconds)).await;
    }

    pub(crate) async fn open_device(&self, index: usize) -> Outcome {
        let (device, layout) = &self.cluster.devices[index];
        let disk = loop {
            match device.open(&self.world) {
                Ok(disk) => break disk,
                Err(_) => self.sleep_ms(500).await,
            }
        };
        let slabs = Arc::new(SlabMap::read(&self.world, &disk, device_id(index), layout).await?);
        let location = LaneLocation { device: device_id(index), layout: *layout, lane: 0 };
        let lane = Lane::open(self.world.clone(), disk, location, slabs, LaneConfig::default()).await?;
        self.lanes.borrow_mut()[index] = Some(lane);
        Ok(())
    }

    /// Returns the lane of a device that is open and has not failed.
    pub(crate) fn lane(&self, device: usize) -> Option<Lane<SimWorld>> {
        let (drive, _) = &self.cluster.devices[device];
        if drive.is_healthy() { self.lanes.borrow()[device].clone() } else { None }
    }

    /// Creates or opens the shards of a volume on a device, and returns their peers.
    async fn connect(&self, volume: usize, epoch: PrimaryEpoch, device: usize) -> Outcome<Vec<Rc<TestPeer>>> {
        let lane = self.lane(device).ok_or("device is not open")?;
        let servers = &self.servers[device];
        let core = servers.len() - 1;
        let mut locations = Vec::new();
        for shard in 0..SHARDS {
            let extents = ShardIndex(shard).extents(EXTENTS, SHARDS);
            lane.limit_damaged_extents(shard_id(volume, shard), extents);
            let peer = LocalPeer::open(self.world.clone(), lane.clone(), shard_id(volume, shard)).await?;
            servers[core].register(replica(device), shard_id(volume, shard), Rc::new(peer));
            locations.push(ShardLocation {
                replica: replica(device),
                shard: ShardIndex(shard),
                core: CoreId(core as u16),
            });
        }
        let id = volume_id(volume);
        let peers: Result<Vec<_>, _> = if device == self.local {
            servers[0].take_over(id, epoch).await?;
            let peers = servers[0].open_routes(id, epoch, &locations).await;
            peers.into_iter().map(|peer| peer.map(NodePeer::Local)).collect()
        } else {
            let peers = RemotePeer::take_over(&self.session, id, epoch, &locations).await?;
            peers.into_iter().map(|peer| peer.map(NodePeer::Remote)).collect()
        };
        Ok(peers?.into_iter().map(Rc::new).collect())
    }

    /// Opens a volume under a new epoch, which aborts its pending snapshots.
    pub(crate) async fn open_volume(&self, index: usize) -> Outcome {
        self.cluster.epoch.update(|epoch| epoch.next());
        let epoch = self.cluster.epoch.get();
        let mut peers = BTreeMap::new();
        let ready = self.cluster.record(index).ready;
        self.cluster.record_mut(index).history.snapshots.retain(|layer| ready.contains_key(layer));
        for device in (0..2).filter(|device| self.lane(*device).is_some()) {
            peers.insert(device, self.connect(index, epoch, device).await?);
        }
        let of_shard = |shard: ShardIndex| {
            peers.iter().map(|(device, all)| (replica(*device), Rc::clone(&all[shard.position()]))).collect()
        };
        let Record { history, ancestors, set, .. } = self.cluster.record(index);
        let segment = OpenSegment {
            index: SegmentIndex::FIRST,
            set,
            shards: ShardIndex::all(SHARDS).map(|shard| (shard, of_shard(shard))).collect(),
        };
        let bytes = u64::from(EXTENTS * EXTENT_BLOCKS) * BLOCK_BYTES as u64;
        let layout = Layout::new(bytes, bytes, SHARDS)?;
        let spec = OpenParameters {
            id: volume_id(index),
            layout,
            epoch,
            history,
            ancestry: [(SegmentIndex::FIRST, ancestors)].into(),
        };
        let volume = Volume::open(self.world.clone(), Rc::default(), spec, &self.cluster, vec![segment]);
        let volume = Rc::new(volume.await?);
        self.primaries.borrow_mut().insert(index, Primary { volume, epoch, peers });
        Ok(())
    }

    /// Returns the indices of the open volumes.
    pub(crate) fn volumes(&self) -> Vec<usize> {
        self.primaries.borrow().keys().copied().collect()
    }

    pub(crate) fn volume(&self, index: usize) -> Rc<TestVolume> {
        Rc::clone(&self.primaries.borrow()[&index].volume)
    }

    pub(crate) fn shard(&self, volume: usize, extent: u32) -> Shard<SimWorld, TestPeer> {
        self.volume(volume)
            .shard(SegmentIndex::FIRST, ShardIndex(extent % SHARDS))
            .expect("shard is open")
            .clone()
    }

    pub(crate) async fn peers(&self, volume: usize, device: usize) -> Outcome<Vec<Rc<TestPeer>>> {
        let (epoch, known) = {
            let primary = &self.primaries.borrow()[&volume];
            (primary.epoch, primary.peers.get(&device).cloned())
        };
        let peers = match known {
            Some(peers) => peers,
            None => self.connect(volume, epoch, device).await?,
        };
        self.primaries
            .borrow_mut()
            .get_mut(&volume)
            .ok_or("volume is not open")?
            .peers
            .insert(device, peers.clone());
        Ok(peers)
    }

    /// Removes a replica from the in-sync set and stops writing to it.
    pub(crate) async fn suspend(&self, volume: usize, device: usize) -> Outcome {
        let epoch = self.cluster.record(volume).set.epoch;
        let reason = RemovalReason::Failed("test".to_owned());
        let set = self.cluster.remove(shard_id(volume, 0).segment, epoch, replica(device), &reason).await?;
        self.volume(volume).apply_set(SegmentIndex::FIRST, set);
        self.volume(volume).suspend(SegmentIndex::FIRST, replica(device), "test");
        Ok(())
    }

    pub(crate) async fn resync(&self, volume: usize, device: usize) -> Outcome {
        let peers = (0..).map(ShardIndex).zip(self.peers(volume, device).await?).collect();
        Ok(self.volume(volume).resync(SegmentIndex::FIRST, replica(device), peers).await?)
    }

    pub(crate) fn filled(&self, blocks: Blocks, value: u8) -> <<SimWorld as World>::Buffer as Buffer>::Data {
        let mut buffer = self.world.spare_buffer(blocks.count() as usize);
        buffer.fill(value);
        buffer.freeze()
    }

    pub(crate) async fn write(
        &self,
        volume: usize,
        extent: u32,
        blocks: Blocks,
        value: u8,
    ) -> Result<(), ShardError> {
        self.shard(volume, extent)
            .write(ExtentIndex(extent), blocks, self.filled(blocks, value))
            .await
            .map(drop)
    }

    pub(crate) async fn read(&self, volume: usize, extent: u32) -> Outcome<Image> {
        decode(self.shard(volume, extent).read(ExtentIndex(extent), blocks(0, WINDOW)).await?)
    }

    /// Changes the history of a volume, and passes it to the primary.
    pub(crate) fn change_history(&self, volume: usize, change: impl FnOnce(&mut History)) {
        change(&mut self.cluster.record_mut(volume).history);
        let history = self.cluster.record(volume).history;
        self.cluster.simulation.note(format!("volume {volume}: {history:?}"));
        self.volume(volume).set_history(&history);
    }

    /// Records a pending snapshot.
    pub(crate) fn begin_snapshot(&self, volume: usize) -> Layer {
        let layer = self.cluster.raise_head(volume);
        self.change_history(volume, |history| {
            history.snapshots.insert(layer);
        });
        layer
    }

    /// Takes a snapshot and records it as ready.
    pub(crate) async fn snapshot(&self, volume: usize) -> Outcome<Layer> {
        let layer = self.begin_snapshot(volume);
        let primary = self.volume(volume);
        primary.hold(layer)?;
        primary.switch(layer)?;
        primary.seal(layer).await?;
        let content = self.stored(volume, layer).await?;
        self.cluster.record_mut(volume).ready.insert(layer, content);
        Ok(layer)
    }

    /// Deletes or aborts a snapshot.
    pub(crate) fn delete(&self, volume: usize, layer: Layer) {
        self.cluster.record_mut(volume).ready.remove(&layer);
        self.change_history(volume, |history| {
            history.snapshots.remove(&layer);
        });
    }

    /// Records a clone that is in sync where its parent is, and returns its index.
    pub(crate) fn add_clone(&self, parent: usize, layer: Layer) -> usize {
        let Record { mut ancestors, set, .. } = self.cluster.record(parent);
        ancestors.insert(0, Ancestor { volume: volume_id(parent), layer });
        let record = Record { history: History::default(), ancestors, ready: BTreeMap::new(), set };
        self.cluster.records.borrow_mut().push(record);
        self.cluster.volumes().end - 1
    }

    pub(crate) async fn flatten(&self, volume: usize) -> Outcome {
        self.volume(volume).flatten().await?;
        self.cluster.raise_head(volume);
        self.cluster.record_mut(volume).ancestors.clear();
        self.change_history(volume, |_| {});
        Ok(self.volume(volume).drop_ancestors().await?)
    }

    /// Reads a view directly from the lanes of the working in-sync replicas, and checks that they agree.
    pub(crate) async fn stored(&self, volume: usize, layer: Layer) -> Outcome<Vec<Image>> {
        let ancestors = self.cluster.record(volume).ancestors;
        let mut found = Vec::new();
        for device in (0..2).filter(|device| self.cluster.is_in_sync(volume, *device)) {
            let Some(lane) = self.lane(device) else { continue };
            let mut images = Vec::new();
            for extent in 0..EXTENTS {
                let shard = shard_id(volume, extent % SHARDS);
                let in_lane = |&Ancestor { volume, layer }| lane::Ancestor {
                    shard: shard_id(volume.0.as_u128() as usize, shard.index.0),
                    layer,
                };
                let ancestors = Vec::from_iter(ancestors.iter().map(in_lane));
                let view = lane::View { shard, delta: Delta::through(layer), ancestors: &ancestors };
                images.push(decode(
                    lane.read_view(view, ExtentIndex(extent), blocks(0, WINDOW), BufferSource::Spare).await?,
                )?);
            }
            found.push(images);
        }
        ensure!(
            found.first() == found.last(),
            "replicas of layer {layer} of volume {volume} differ: {found:?}"
        );
        Ok(found.pop().ok_or("no replica is in sync")?)
    }

    /// Returns the head as [`Self::stored`] does. No write may be in flight.
    pub(crate) async fn stored_head(&self, volume: usize) -> Outcome<Vec<Image>> {
        let Head::Live(head) = self.cluster.record(volume).history.head else { return Err("no head".into()) };
        self.stored(volume, head).await
    }

    /// Checks that no ready snapshot has changed on any in-sync replica.
    pub(crate) async fn check_snapshots(&self) -> Outcome {
        for volume in self.volumes() {
            for (layer, expected) in self.cluster.record(volume).ready {
                let found = self.stored(volume, layer).await?;
                ensure!(
                    found == expected,
                    "snapshot {layer} of volume {volume} changed from {expected:?} to {found:?}"
                );
            }
        }
        Ok(())
    }
}
