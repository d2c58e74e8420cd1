//! Test fixture: a volume mirrored on two simulated disks, and a model of its expected content.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{Buffer, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_replication::{Layout, LocalPeer, OpenParameters, OpenSegment, ReplicaId, Volume};
use ashlar_sim::disk::{Device, DeviceSettings};
use ashlar_sim::executor::Simulation;
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::process::ProcessSettings;
use ashlar_sim::random::Random;
use ashlar_sim::tiny_layout;
use ashlar_sim::world::SimWorld;
use ashlar_store::format::{DeviceId, Layout as DeviceLayout, Slab, Slot};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, ReadData, SlabMap};
use ashlar_store::{Blocks, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex};
use uuid::Uuid;

use crate::membership::FakeMembership;
pub(crate) use crate::membership::replica;

const SEGMENT: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(5)), index: SegmentIndex::FIRST };
/// Device size in blocks (1 GiB).
const DEVICE_BLOCKS: u64 = 1 << 18;
const SHARDS: u32 = 2;
/// Number of extents that the workload uses.
pub(crate) const EXTENTS: u32 = 4;
/// Number of blocks that the workload uses in each extent.
pub(crate) const BLOCKS: u32 = 64;

type Peer = LocalPeer<SimWorld>;
pub(crate) type MirrorVolume = Volume<SimWorld, Peer, FakeMembership>;

/// The fill bytes that each block may contain, oldest first. An acknowledged write leaves exactly one.
pub(crate) type Model = Rc<RefCell<BTreeMap<(u32, u32), Vec<u8>>>>;

/// The simulated node and its devices.
#[derive(Clone)]
pub(crate) struct Fixture {
    pub(crate) simulation: Simulation,
    pub(crate) devices: Vec<Device>,
    layout: DeviceLayout,
    pub(crate) world: Rc<RefCell<SimWorld>>,
    membership: FakeMembership,
    epoch: Rc<Cell<PrimaryEpoch>>,
    pub(crate) model: Model,
}

/// An open volume with its peers, by shard and replica.
#[derive(Clone)]
pub(crate) struct OpenVolume {
    pub(crate) volume: Rc<MirrorVolume>,
    pub(crate) peers: Vec<(ShardIndex, usize, Rc<Peer>)>,
}

/// Runs a test on two formatted devices.
pub(crate) fn run(seed: u64, settings: DeviceSettings, test: impl AsyncFnOnce(Fixture) + 'static) {
    if let Err(failure) = try_run(seed, settings, test) {
        panic!("seed {seed}: {failure}");
    }
}

/// Like [`run`], with injected bugs. Returns the failure of the simulation, if any.
pub(crate) fn try_run(
    seed: u64,
    settings: DeviceSettings,
    test: impl AsyncFnOnce(Fixture) + 'static,
) -> Result<(), String> {
    let simulation = Simulation::new(seed);
    let layout = DeviceLayout::plan(DEVICE_BLOCKS, 1).expect("plan device layout");
    let devices: Vec<Device> = (0..2)
        .map(|index| {
            let name = format!("disk{index}");
            let device = Device::new(&simulation, &name, settings.clone(), Rc::new(|_| Zone::Data));
            tiny_layout::write_roots(&device, &layout, id(index));
            device
        })
        .collect();
    let world = Rc::new(RefCell::new(simulation.start(ProcessSettings::named("node"))));
    let fixture = Fixture {
        simulation: simulation.clone(),
        devices,
        layout,
        world,
        membership: FakeMembership::new(),
        epoch: Rc::default(),
        model: Rc::default(),
    };
    let outcome = simulation.run(async move { test(fixture).await });
    outcome.map_err(|stop| format!("{stop:?}\n{}", simulation.trace_tail(40)))
}

fn id(index: usize) -> DeviceId {
    DeviceId(Uuid::from_u128(100 + index as u128))
}

impl Fixture {
    pub(crate) fn members(&self) -> Vec<ReplicaId> {
        self.membership.set().members
    }

    pub(crate) async fn lane(&self, index: usize) -> Lane<SimWorld> {
        let world = self.world.borrow().clone();
        let disk = loop {
            match self.devices[index].open(&world) {
                Ok(disk) => break disk,
                Err(_) => self.simulation.world().sleep(Duration::from_millis(10)).await,
            }
        };
        let slabs = SlabMap::read(&world, &disk, id(index), &self.layout).await.expect("read slab headers");
        let site = LaneLocation { device: id(index), layout: self.layout, lane: 0 };
        Lane::open(world, disk, site, Arc::new(slabs), LaneConfig::default()).await.expect("open lane")
    }

    /// Opens the volume on these devices.
    pub(crate) async fn open(&self, available: &[usize]) -> OpenVolume {
        let mut lanes = Vec::new();
        for &index in available {
            lanes.push((index, self.lane(index).await));
        }
        self.open_on(&lanes).await
    }

    /// Opens a new peer for `shard` on `lane`.
    pub(crate) async fn peer(&self, lane: &Lane<SimWorld>, shard: ShardIndex) -> Peer {
        let world = self.world.borrow().clone();
        let id = ShardId { segment: SEGMENT, index: shard };
        lane.limit_damaged_extents(id, shard.extents(16, SHARDS));
        Peer::open(world, lane.clone(), id).await.expect("open peer")
    }

    /// Corrupts both copies of the table page of the `slab`th extent that a device has allocated.
    pub(crate) fn lose_table_page(&self, index: usize, slab: u32) {
        let slab = self.layout.slab(Slab(slab));
        for slot in Slot::BOTH {
            tiny_layout::corrupt_copies(&self.devices[index], &self.layout, slab.table_page(0, slot));
        }
    }

    /// Opens the volume on lanes that are already open and may have served I/O.
    pub(crate) async fn open_on(&self, lanes: &[(usize, Lane<SimWorld>)]) -> OpenVolume {
        let world = self.world.borrow().clone();
        let mut peers = Vec::new();
        for (index, lane) in lanes {
            let index = *index;
            for shard in ShardIndex::all(SHARDS) {
                peers.push((shard, index, Rc::new(self.peer(lane, shard).await)));
            }
        }
        let shard_peers = |shard| {
            let peers = peers.iter().filter(|(peer_shard, ..)| *peer_shard == shard);
            (shard, peers.map(|(_, index, peer)| (replica(*index), Rc::clone(peer))).collect())
        };
        let set = self.membership.set();
        let open = OpenSegment {
            index: SegmentIndex::FIRST,
            set,
            shards: ShardIndex::all(SHARDS).map(shard_peers).collect(),
        };
        self.epoch.set(self.epoch.get().next());
        let layout = Layout::new(64 << 20, 64 << 20, SHARDS).expect("valid layout");
        let spec = OpenParameters::plain(SEGMENT.volume, layout, self.epoch.get());
        let membership = Rc::new(self.membership.clone());
        let volume = Volume::open(world, Rc::default(), spec, &membership, vec![open]).await;
        OpenVolume { volume: Rc::new(volume.expect("open volume")), peers }
    }

    /// Starts a new node process.
    pub(crate) fn restart(&self) {
        *self.world.borrow_mut() = self.simulation.start(ProcessSettings::named("node"));
    }

    /// Spawns workers that issue random I/O to disjoint blocks until their process dies.
    pub(crate) fn spawn_workers(&self, open: &OpenVolume, workers: u32, random: &mut Random) {
        for worker in 0..workers {
            let fixture = self.clone();
            let open = open.clone();
            let mut random = Random::new(random.bits());
            let world = self.world.borrow().clone();
            self.world.borrow().spawn(async move {
                loop {
                    fixture.random_io(&world, &open, worker, workers, &mut random).await;
                }
            });
        }
    }

    /// Issues 100 random operations sequentially.
    pub(crate) async fn write_some(&self, open: &OpenVolume, random: &mut Random) {
        let world = self.world.borrow().clone();
        for _ in 0..100 {
            self.random_io(&world, open, 0, 1, random).await;
        }
    }

    async fn random_io(
        &self,
        world: &SimWorld,
        open: &OpenVolume,
        worker: u32,
        workers: u32,
        random: &mut Random,
    ) {
        let extent = random.below(u64::from(EXTENTS)) as u32;
        let block = random.below(u64::from(BLOCKS / workers)) as u32 * workers + worker;
        let range = Blocks::new(block, 1).expect("block range fits in an extent");
        let shard = open
            .volume
            .shard(SegmentIndex::FIRST, ShardIndex(extent % SHARDS))
            .expect("shard is open")
            .clone();
        let value = (1 + random.below(250)) as u8;
        match random.below(10) {
            0..=5 => {
                let mut buffer = world.buffer(1).await;
                buffer.fill(value);
                self.record_start(extent, block, value);
                shard.write(ExtentIndex(extent), range, buffer.freeze()).await.expect("write blocks");
                self.record_ack(extent, block, value);
            }
            6 => {
                self.record_start(extent, block, 0);
                shard.clear(ExtentIndex(extent), range).await.expect("clear blocks");
                self.record_ack(extent, block, 0);
            }
            _ => {
                let data = shard.read(ExtentIndex(extent), range).await.expect("read blocks");
                self.check_read(extent, block, fill_byte(data));
            }
        }
    }

    fn record_start(&self, extent: u32, block: u32, value: u8) {
        self.model.borrow_mut().entry((extent, block)).or_insert_with(|| vec![0]).push(value);
    }

    fn record_ack(&self, extent: u32, block: u32, value: u8) {
        self.model.borrow_mut().insert((extent, block), vec![value]);
    }

    /// Checks a read result against the model and makes it the only allowed value.
    fn check_read(&self, extent: u32, block: u32, found: u8) {
        let mut model = self.model.borrow_mut();
        let allowed = model.entry((extent, block)).or_insert_with(|| vec![0]);
        assert!(
            allowed.contains(&found),
            "block {block} of extent {extent}: read {found}, expected one of {allowed:?}"
        );
        *allowed = vec![found];
    }

    /// Checks every block of every in-sync replica against the model.
    pub(crate) async fn check(&self, open: &OpenVolume) {
        for extent in 0..EXTENTS {
            let shard =
                open.volume.shard(SegmentIndex::FIRST, ShardIndex(extent % SHARDS)).expect("shard is open");
            shard.quiesce().await;
            for block in 0..BLOCKS {
                let range = Blocks::new(block, 1).expect("block range fits in an extent");
                self.check_read(
                    extent,
                    block,
                    fill_byte(shard.read(ExtentIndex(extent), range).await.expect("read blocks")),
                );
            }
            let members = self.members();
            for (peer_shard, index, peer) in &open.peers {
                if *peer_shard != ShardIndex(extent % SHARDS) || !members.contains(&replica(*index)) {
                    continue;
                }
                let id = ExtentId { segment: SEGMENT, index: ExtentIndex(extent) };
                for block in 0..BLOCKS {
                    let range = Blocks::new(block, 1).expect("block range fits in an extent");
                    let found =
                        fill_byte(peer.lane().read(id, range).await.expect("read block from replica"));
                    let expected = self.model.borrow()[&(extent, block)].clone();
                    assert_eq!(vec![found], expected, "replica {index}, block {block} of {extent}");
                }
            }
        }
    }

    /// Resyncs a replica, opening its lane if necessary.
    pub(crate) async fn resync(&self, open: &OpenVolume, index: usize) -> OpenVolume {
        let mut peers = open.peers.clone();
        if peers.iter().all(|(_, device, _)| *device != index) {
            let lane = self.lane(index).await;
            for shard in ShardIndex::all(SHARDS) {
                peers.push((shard, index, Rc::new(self.peer(&lane, shard).await)));
            }
        }
        let available = peers.iter().filter(|(_, device, _)| *device == index);
        let available = available.map(|(shard, _, peer)| (*shard, Rc::clone(peer))).collect();
        open.volume.resync(SegmentIndex::FIRST, replica(index), available).await.expect("resync replica");
        OpenVolume { volume: Rc::clone(&open.volume), peers }
    }
}

pub(crate) fn fill_byte<B: std::ops::Deref<Target = [u8]>>(data: ReadData<B>) -> u8 {
    match data {
        ReadData::Zeroes => 0,
        ReadData::Buffer(buffer) => {
            assert!(buffer.iter().all(|byte| *byte == buffer[0]), "block is torn");
            buffer[0]
        }
    }
}
