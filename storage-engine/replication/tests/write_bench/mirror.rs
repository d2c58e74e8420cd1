//! A volume on two nodes, each with one drive and one lane. Neither the network nor the CPU takes any time.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use ashlar_replication::{Layout, LocalPeer, OpenSegment, Volume, VolumeSpec};
use ashlar_sim::disk::{Device, IoCounts};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::{ProcessSettings, SimWorld, Simulation, tiny_layout};
use ashlar_store::format::{DeviceId, Layout as DeviceLayout};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, SlabMap};
use ashlar_store::{SegmentId, ShardId, ShardIndex};
use futures_util::future::{join, join_all};
use uuid::Uuid;

use super::drive::Drive;
use crate::membership::{FakeMembership, replica};

/// Blocks in a mebibyte.
pub(super) const MIB: u64 = 256;
pub(super) const VOLUME_BLOCKS: u64 = 2048 * MIB;
const SEGMENT: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(1)), index: SegmentIndex::FIRST };

type Peer = LocalPeer<SimWorld>;
pub(super) type MirrorVolume = Volume<SimWorld, Peer, FakeMembership>;

/// A formatted drive.
#[derive(Clone)]
struct Storage {
    device: Device,
    location: LaneLocation,
}

impl Storage {
    fn format(simulation: &Simulation, drive: Drive, index: u128) -> Self {
        let settings = drive.settings();
        let layout = DeviceLayout::plan_for(settings.geometry, 1).expect("plan device layout");
        let device = Device::new(simulation, &format!("disk{index}"), settings, Rc::new(|_| Zone::Data));
        let id = DeviceId(Uuid::from_u128(100 + index));
        tiny_layout::write_roots(&device, &layout, id);
        Self { device, location: LaneLocation { device: id, layout, lane: 0 } }
    }

    /// Starts a process that recovers the lane.
    async fn start(&self, simulation: &Simulation) -> Node {
        let world = simulation.start(ProcessSettings::named("node"));
        let disk = self.device.open(&world).expect("device is idle");
        let LaneLocation { device, layout, .. } = self.location;
        let slabs = SlabMap::read(&world, &disk, device, &layout).await.expect("read slab headers");
        let lane = Lane::open(world.clone(), disk, self.location, Arc::new(slabs), LaneConfig::default());
        let lane = lane.await.expect("open lane");
        let peers = join_all(ShardIndex::all(SHARDS_PER_SEGMENT).map(async |index| {
            let peer = Peer::open(world.clone(), lane.clone(), ShardId { segment: SEGMENT, index }).await;
            Rc::new(peer.expect("open peer"))
        }))
        .await;
        Node { storage: self.clone(), world, lane, peers }
    }
}

struct Node {
    storage: Storage,
    world: SimWorld,
    lane: Lane<SimWorld>,
    /// Indexed by shard.
    peers: Vec<Rc<Peer>>,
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
    pub(super) async fn create(simulation: &Simulation, drive: Drive) -> Self {
        let storage = [0, 1].map(|index| Storage::format(simulation, drive, index));
        Self::open(simulation, storage, Rc::new(FakeMembership::new()), PrimaryEpoch(1)).await
    }

    async fn open(
        simulation: &Simulation,
        storage: [Storage; 2],
        membership: Rc<FakeMembership>,
        epoch: PrimaryEpoch,
    ) -> Self {
        let nodes: [Node; 2] = join(storage[0].start(simulation), storage[1].start(simulation)).await.into();
        let shards = ShardIndex::all(SHARDS_PER_SEGMENT).map(|shard| {
            let peer = |index: usize| (replica(index), Rc::clone(&nodes[index].peers[shard.position()]));
            (shard, vec![peer(0), peer(1)])
        });
        let segment = OpenSegment { index: SEGMENT.index, set: membership.set(), shards: shards.collect() };
        let layout = Layout::new(VOLUME_BLOCKS * BLOCK_BYTES as u64, SEGMENT_BYTES, SHARDS_PER_SEGMENT);
        let spec = VolumeSpec::plain(SEGMENT.volume, layout.expect("valid layout"), epoch);
        let volume = Volume::open(nodes[0].world.clone(), Rc::default(), spec, &membership, vec![segment]);
        let volume = Rc::new(volume.await.expect("open volume"));
        Self { simulation: simulation.clone(), volume, nodes, membership, epoch }
    }

    pub(super) fn primary(&self) -> &SimWorld {
        &self.nodes[0].world
    }

    pub(super) fn in_sync_replicas(&self) -> usize {
        self.membership.set().members.len()
    }

    /// Returns the I/O so far on the drives of the primary and the secondary.
    pub(super) fn counts(&self) -> [IoCounts; 2] {
        self.nodes.each_ref().map(|node| node.storage.device.counts()[&Zone::Data])
    }

    /// Flushes the volume, empties the journals and lets background work finish.
    pub(super) async fn settle(&self) {
        self.volume.flush().await.expect("flush volume");
        for node in &self.nodes {
            node.lane.request_checkpoint();
        }
        self.simulation.world().sleep(Duration::from_secs(2)).await;
    }

    /// Stops the secondary's lane like a crash in which the submitted I/O completes.
    pub(super) fn stop_secondary(&self) {
        self.nodes[1].lane.stop("the process was killed");
    }

    /// Replaces the process of a stopped secondary, whose drive must be idle.
    pub(super) async fn restart_secondary(&mut self) {
        self.simulation.kill(self.nodes[1].world.process());
        self.nodes[1] = self.nodes[1].storage.start(&self.simulation).await;
    }

    pub(super) async fn resync_secondary(&self) {
        let peers = ShardIndex::all(SHARDS_PER_SEGMENT).zip(self.nodes[1].peers.clone());
        self.volume.resync(SEGMENT.index, replica(1), peers.collect()).await.expect("resync secondary");
    }

    /// Cuts the power of both nodes, and reopens the volume.
    pub(super) async fn power_cycle(&mut self) {
        let processes = self.nodes.each_ref().map(|node| node.world.process());
        let storage = self.nodes.each_ref().map(|node| node.storage.clone());
        self.simulation.power_loss(&processes, &storage.each_ref().map(|storage| storage.device.clone()));
        *self = Self::open(&self.simulation, storage, Rc::clone(&self.membership), self.epoch.next()).await;
    }
}
