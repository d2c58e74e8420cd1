//! A small simulated device, and the simulation that the storage targets run in.

use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, Bugs, NodeId, PoolId, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_replication::peer::{DataOf, UpdateKind};
use ashlar_replication::{LocalPeer, Peer, PeerError, Update};
use ashlar_sim::disk::{Content, Device, DeviceSettings, SimDisk};
use ashlar_sim::tiny_layout::{write_roots, zone};
use ashlar_sim::{SimWorld, Simulation};
use ashlar_store::format::layout::{AreaArray, Geometry, MIN_DEVICE_BLOCKS};
use ashlar_store::format::{DeviceId, Label, Layout, Superblock};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, Origin, SlabMap};
use ashlar_store::{Blocks, Checksummer, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex, Version};
use uuid::Uuid;

pub(crate) const SEGMENT: SegmentId =
    SegmentId { volume: VolumeId(Uuid::from_u128(5)), index: SegmentIndex::FIRST };
pub(crate) const SHARD: ShardId = ShardId { segment: SEGMENT, index: ShardIndex(0) };

/// Polls after which a run counts as a livelock. Scanning the whole device takes a tenth of this.
const STEPS_MAX: u64 = 500_000;

/// Runs `main` in a new simulation. Panics on a deadlock or livelock.
pub(crate) fn simulate<T: 'static>(main: impl AsyncFnOnce(Simulation) -> T + 'static) -> T {
    let simulation = Simulation::with_limit(1, Bugs::NONE, STEPS_MAX);
    let argument = simulation.clone();
    let result = simulation.run(async move { main(argument).await });
    simulation.finish();
    result.unwrap_or_else(|error| panic!("{error}"))
}

/// Returns a superblock with one lane, a short journal and six extents, so that all of them fill up.
pub(crate) fn superblock() -> Superblock {
    let geometry = Geometry {
        device_blocks: MIN_DEVICE_BLOCKS,
        extents_per_slab: 2,
        lanes: 1,
        catalog: AreaArray { first: 2, blocks: 3 },
        roots: AreaArray { first: 14, blocks: 3 },
        journals: AreaArray { first: 26, blocks: 64 },
        slabs_first: 90,
        slabs: 3,
    };
    Superblock {
        generation: 1,
        device: DeviceId(Uuid::from_u128(77)),
        node: NodeId(Uuid::from_u128(2)),
        pool: PoolId(Uuid::from_u128(3)),
        layout: Layout::check(geometry).expect("geometry is valid"),
        formatted_at: 0,
        non_atomic_writes: false,
        label: Label::default(),
    }
}

pub(crate) fn blank(simulation: &Simulation) -> Device {
    let layout = superblock().layout;
    let settings = DeviceSettings::volatile(layout.device_blocks());
    Device::new(simulation, "disk", settings, Rc::new(move |block| zone(&layout, block)))
}

pub(crate) fn formatted(simulation: &Simulation) -> Device {
    let device = blank(simulation);
    let superblock = superblock();
    for (address, generation) in superblock.layout.superblocks().into_iter().zip([2, 1, 2, 1]) {
        let mut block = vec![0; BLOCK_BYTES];
        Superblock { generation, ..superblock.clone() }.encode(&mut block, address);
        device.poke(address, Content::new(block));
    }
    write_roots(&device, &superblock.layout, superblock.device);
    device
}

/// Opens the device once the I/O of a killed process has ended.
pub(crate) async fn open_disk(world: &SimWorld, device: &Device) -> SimDisk {
    loop {
        match device.open(world) {
            Ok(disk) => return disk,
            Err(_) => world.sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Recovers the first lane and opens [`SHARD`] in it.
pub(crate) async fn open_shard(
    world: &SimWorld,
    disk: &SimDisk,
    superblock: &Superblock,
) -> Result<LocalPeer<SimWorld>, Box<dyn Error>> {
    let Superblock { device, layout, non_atomic_writes, .. } = *superblock;
    let slabs = Arc::new(SlabMap::read(world, disk, device, &layout).await?);
    let config = LaneConfig { cache_pages: 2, non_atomic_writes, ..LaneConfig::default() };
    let location = LaneLocation { device, layout, lane: 0 };
    let lane = Lane::open(world.clone(), disk.clone(), location, slabs, config).await?;
    Ok(LocalPeer::open(world.clone(), lane, SHARD).await?)
}

pub(crate) fn blocks(first: u32, count: u32) -> Blocks {
    Blocks::new(first, count).expect("blocks fit in an extent")
}

/// Returns a write of blocks that are filled with `byte`.
pub(crate) fn write(world: &SimWorld, extent: u32, blocks: Blocks, byte: u8) -> UpdateKind<DataOf<SimWorld>> {
    let mut buffer = world.spare_buffer(blocks.count() as usize);
    buffer.fill(byte);
    let checksummer = Checksummer::new(ExtentId { segment: SEGMENT, index: ExtentIndex(extent) });
    let checksums = checksummer.checksums(blocks.first(), &buffer).collect();
    UpdateKind::Write { blocks, checksums, data: buffer.freeze() }
}

/// Applies an update as the primary of epoch 1 would.
pub(crate) async fn apply(
    peer: &LocalPeer<SimWorld>,
    sequence: u64,
    extent: u32,
    kind: UpdateKind<DataOf<SimWorld>>,
) -> Result<(), PeerError> {
    let version = Version { epoch: PrimaryEpoch(1), sequence };
    peer.apply(&Update { extent: ExtentIndex(extent), delta: None, version, origin: Origin::Shard, kind })
        .await
}
