//! A volume with two replicas, each on drives of its own. Neither the network nor the CPU takes any time.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use ashlar_replication::{Layout, LocalPeer, OpenParameters, OpenSegment, Volume};
use ashlar_sim::disk::Device;
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::{ProcessSettings, SimWorld, Simulation, tiny_layout};
use ashlar_store::format::{DeviceId, Layout as DeviceLayout};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, SlabMap};
use ashlar_store::{SegmentId, ShardId, ShardIndex};
use futures_util::future::{join, join_all};
use uuid::Uuid;

use super::drive::Drive;
use super::server::Server;
use crate::membership::{FakeMembership, replica};

/// Blocks in a mebibyte.
pub(super) const MIB: u64 = 256;
pub(super) const VOLUME_BLOCKS: u64 = 2048 * MIB;
const SEGMENT: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(1)), index: SegmentIndex::FIRST };
const NEIGHBOR: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(2)), index: SegmentIndex::FIRST };

type Peer = LocalPeer<SimWorld>;
pub(super) type MirrorVolume = Volume<SimWorld, Peer, FakeMembership>;

/// A formatted drive.
#[derive(Clone)]
struct Storage {
    device: Device,
    id: DeviceId,
    layout: DeviceLayout,
}

impl Storage {
    fn format(simulation: &Simulation, drive: Drive, server: Server, index: usize) -> Self {
        let settings = drive.settings(server.drive_blocks);
        let lanes = DeviceLayout::default_lanes(settings.geometry);
        let layout = DeviceLayout::plan_for(settings.geometry, lanes).expect("plan device layout");
        let device = Device::new(simulation, &format!("disk{index}"), settings, Rc::new(|_| Zone::Data));
        let id = DeviceId(Uuid::from_u128(100 + index as u128));
        tiny_layout::write_roots(&device, &layout, id);
        Self { device, id, layout }
    }

    /// Recovers all lanes.
    async fn open(&self, world: &SimWorld) -> Vec<Lane<SimWorld>> {
        let disk = self.device.open(world).expect("device is idle");
        let slabs = SlabMap::read(world, &disk, self.id, &self.layout).await.expect("read slab headers");
        let slabs = Arc::new(slabs);
        join_all((0..self.layout.lanes()).map(async |lane| {
            let location = LaneLocation { device: self.id, layout: self.layout, lane };
            let lane =
                Lane::open(world.clone(), disk.clone(), location, Arc::clone(&slabs), LaneConfig::default());
            lane.await.expect("open lane")
        }))
        .await
    }
}

struct Node {
    storage: Vec<Storage>,
    server: Server,
    world: SimWorld,
    /// Indexed by drive.
    lanes: Vec<Vec<Lane<SimWorld>>>,
    /// Indexed by shard.
    peers: Vec<Rc<Peer>>,
}

impl Node {
    /// Starts a process that recovers the drives.
    async fn start(simulation: &Simulation, storage: Vec<Storage>, server: Server) -> Self {
        let world = simulation.start(ProcessSettings::named("node"));
        let lanes = join_all(storage.iter().map(|storage| storage.open(&world))).await;
        let mut node = Self { storage, server, world, lanes, peers: Vec::new() };
        node.peers = node.open_peers(SEGMENT).await;
        node
    }

    async fn open_peers(&self, segment: SegmentId) -> Vec<Rc<Peer>> {
        let Server { drives, lanes, .. } = self.server;
        join_all(ShardIndex::all(SHARDS_PER_SEGMENT).map(async |index| {
            let lane = &self.lanes[index.position() % drives][index.position() / drives % lanes];
            let peer = Peer::open(self.world.clone(), lane.clone(), ShardId { segment, index }).await;
            Rc::new(peer.expect("open peer"))
        }))
        .await
    }

    fn work(&self) -> DeviceWork {
        let mut work = DeviceWork::default();
        for Storage { device, .. } in &self.storage {
            let counts = device.counts()[&Zone::Data];
            work.writes += counts.writes;
            work.blocks_written += counts.blocks_written;
            work.blocks_read += counts.blocks_read;
            work.flushes += device.flushes();
        }
        work
    }
}

/// The I/O so far on the drives of one replica.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeviceWork {
    pub(super) writes: u64,
    pub(super) blocks_written: u64,
    pub(super) blocks_read: u64,
    pub(super) flushes: u64,
}

/// Opens a volume of one segment. `peers` are those of the primary and the secondary, indexed by shard.
async fn open_volume(
    world: &SimWorld,
    segment: SegmentId,
    peers: [&[Rc<Peer>]; 2],
    membership: &Rc<FakeMembership>,
    epoch: PrimaryEpoch,
) -> Rc<MirrorVolume> {
    let shards = ShardIndex::all(SHARDS_PER_SEGMENT).map(|shard| {
        let peer = |index: usize| (replica(index), Rc::clone(&peers[index][shard.position()]));
        (shard, vec![peer(0), peer(1)])
    });
    let opened = OpenSegment { index: segment.index, set: membership.set(), shards: shards.collect() };
    let layout = Layout::new(VOLUME_BLOCKS * BLOCK_BYTES as u64, SEGMENT_BYTES, SHARDS_PER_SEGMENT);
    let spec = OpenParameters::plain(segment.volume, layout.expect("valid layout"), epoch);
    let volume = Volume::open(world.clone(), Rc::default(), spec, membership, vec![opened]);
    Rc::new(volume.await.expect("open volume"))
}

pub(super) struct Mirror {
    pub(super) simulation: Simulation,
    pub(super) volume: Rc<MirrorVolume>,
    /// The primary and the secondary.
    nodes: [Node; 2],
    membership: Rc<FakeMembership>,
    epoch: PrimaryEpoch,
}

impl Mirror {
    /// Creates an empty volume.
    pub(super) async fn create(simulation: &Simulation, drive: Drive, server: Server) -> Self {
        let storage = [0, server.drives].map(|first| {
            Vec::from_iter(
                (first..first + server.drives).map(|index| Storage::format(simulation, drive, server, index)),
            )
        });
        Self::open(simulation, storage, server, Rc::new(FakeMembership::new()), PrimaryEpoch(1)).await
    }

    async fn open(
        simulation: &Simulation,
        storage: [Vec<Storage>; 2],
        server: Server,
        membership: Rc<FakeMembership>,
        epoch: PrimaryEpoch,
    ) -> Self {
        let [primary, secondary] = storage.map(|storage| Node::start(simulation, storage, server));
        let nodes: [Node; 2] = join(primary, secondary).await.into();
        let peers = nodes.each_ref().map(|node| node.peers.as_slice());
        let volume = open_volume(&nodes[0].world, SEGMENT, peers, &membership, epoch).await;
        Self { simulation: simulation.clone(), volume, nodes, membership, epoch }
    }

    /// Creates another empty volume in the same lanes.
    pub(super) async fn create_neighbor(&self) -> Rc<MirrorVolume> {
        let primary = self.nodes[0].open_peers(NEIGHBOR).await;
        let secondary = self.nodes[1].open_peers(NEIGHBOR).await;
        let membership = Rc::new(FakeMembership::new());
        open_volume(self.primary(), NEIGHBOR, [&primary, &secondary], &membership, PrimaryEpoch(1)).await
    }

    pub(super) fn primary(&self) -> &SimWorld {
        &self.nodes[0].world
    }

    pub(super) fn in_sync_replicas(&self) -> usize {
        self.membership.set().members.len()
    }

    /// Returns the I/O so far on the drives of the primary and the secondary.
    pub(super) fn work(&self) -> [DeviceWork; 2] {
        self.nodes.each_ref().map(Node::work)
    }

    /// Flushes the volume, empties the journals and lets background work finish.
    pub(super) async fn settle(&self) {
        self.volume.flush().await.expect("flush volume");
        for lane in self.nodes.iter().flat_map(|node| &node.lanes).flatten() {
            lane.request_checkpoint();
        }
        self.simulation.world().sleep(Duration::from_secs(2)).await;
    }

    /// Stops the secondary's lanes like a crash in which the submitted I/O completes.
    pub(super) fn stop_secondary(&self) {
        for lane in self.nodes[1].lanes.iter().flatten() {
            lane.stop("the process was killed");
        }
    }

    /// Replaces the process of a stopped secondary, whose drives must be idle.
    pub(super) async fn restart_secondary(&mut self) {
        self.simulation.kill(self.nodes[1].world.process());
        self.nodes[1] =
            Node::start(&self.simulation, self.nodes[1].storage.clone(), self.nodes[1].server).await;
    }

    pub(super) async fn resync_secondary(&self) {
        let peers = ShardIndex::all(SHARDS_PER_SEGMENT).zip(self.nodes[1].peers.clone());
        self.volume.resync(SEGMENT.index, replica(1), peers.collect()).await.expect("resync secondary");
    }

    /// Cuts the power of both nodes, and reopens the volume.
    pub(super) async fn power_cycle(&mut self) {
        let processes = self.nodes.each_ref().map(|node| node.world.process());
        let storage = self.nodes.each_ref().map(|node| node.storage.clone());
        let devices = Vec::from_iter(storage.iter().flatten().map(|storage| storage.device.clone()));
        self.simulation.power_loss(&processes, &devices);
        let membership = Rc::clone(&self.membership);
        *self =
            Self::open(&self.simulation, storage, self.nodes[0].server, membership, self.epoch.next()).await;
    }
}
