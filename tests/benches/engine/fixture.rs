//! Benchmark fixture: devices, a volume on them, and single-block operations.

use std::fmt;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::{BLOCK_BYTES, Disk, NodeId, PoolId, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_reactor::world::{AnyDevice, AnyDisk, FileDevice, MemoryDisk, ReactorWorld};
use ashlar_reactor::{IoBuf, next_iteration};
use ashlar_replication::{Layout, LocalPeer, OpenParameters, OpenSegment, ReplicaId, Volume};
use ashlar_store::device::{self, ExistingData, FormatOptions, TornBlocks};
use ashlar_store::format::{DeviceId, Label};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, SlabMap};
use ashlar_store::{SegmentId, ShardId, ShardIndex};
use ashlar_tests::loop_device::{LoopDevice, RateLimit, Throttle};
use futures_util::future::{join, try_join_all};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use uuid::Uuid;

use crate::membership::FakeMembership;

const VOLUME: VolumeId = VolumeId(Uuid::from_u128(1));
const SEGMENT_BYTES: u64 = 32 << 30;
const SHARDS: u32 = 32;

/// Writes in flight while blocks are filled.
const FILLS: usize = 64;

/// A single-block operation to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Writes the same 4 KiB directly to the first two devices.
    RawWrites,
    /// Writes through the engine.
    MirroredWrites,
    /// Reads directly from one device.
    RawReads,
    /// Reads through the engine, with checksum verification.
    VerifiedReads,
}

impl Workload {
    pub(crate) const ALL: [Workload; 4] =
        [Workload::RawWrites, Workload::MirroredWrites, Workload::RawReads, Workload::VerifiedReads];
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Workload::RawWrites => "two raw writes",
            Workload::MirroredWrites => "mirrored, checksummed write",
            Workload::RawReads => "raw read",
            Workload::VerifiedReads => "verified read",
        })
    }
}

/// The working set: `blocks` blocks, spaced `stride` blocks apart.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    pub(crate) blocks: u64,
    pub(crate) stride: u64,
}

/// Parameters of a fixture.
#[derive(Debug, Clone)]
pub(crate) struct FixtureConfig {
    /// Devices, assigned to replicas round-robin.
    pub(crate) devices: Vec<AnyDevice>,
    pub(crate) replicas: usize,
    /// Lanes of each device.
    pub(crate) lanes: u32,
    /// Size of the volume.
    pub(crate) gib: u64,
    pub(crate) span: Span,
    pub(crate) config: LaneConfig,
}

impl FixtureConfig {
    /// Configures two replicas on `devices` with a working set of `mib` MiB.
    pub(crate) fn mirror(devices: Vec<AnyDevice>, lanes: u32, mib: u64) -> Self {
        let span = Span { blocks: mib * 256, stride: 1 };
        Self { devices, replicas: 2, lanes, gib: 32, span, config: LaneConfig::default() }
    }
}

/// Creates a sparse in-memory device.
pub(crate) fn memory(gib: u64) -> AnyDevice {
    AnyDevice::Memory(MemoryDisk::new(gib << 18))
}

/// Claims a file or block device, whose contents will be overwritten.
pub(crate) fn file(path: &Path) -> Result<AnyDevice, String> {
    FileDevice::claim(path).map(AnyDevice::File).map_err(error_context("claim a device"))
}

/// A `World` that can open benchmark devices.
pub(crate) trait OpenDevice: World<Buffer = IoBuf> + Default + Copy {
    /// Opens a device on the current core.
    fn open(device: &AnyDevice) -> io::Result<Self::Disk>;
}

impl OpenDevice for ReactorWorld {
    fn open(device: &AnyDevice) -> io::Result<AnyDisk> {
        device.open()
    }
}

/// One replica of one shard.
pub(crate) struct ShardReplica<W: World> {
    pub(crate) shard: ShardIndex,
    pub(crate) replica: ReplicaId,
    pub(crate) peer: Rc<LocalPeer<W>>,
}

/// The mean number of metadata writes per replica.
pub(crate) struct MetadataWrites {
    pub(crate) journal: f64,
    /// All that are not to the journal.
    pub(crate) tables: f64,
}

/// An open volume with its devices and lanes.
pub(crate) struct Fixture<W: World = ReactorWorld> {
    disks: Vec<W::Disk>,
    pub(crate) lanes: Vec<Lane<W>>,
    pub(crate) volume: Volume<W, LocalPeer<W>, FakeMembership>,
    /// Ordered by segment, shard and replica.
    pub(crate) peers: Vec<ShardReplica<W>>,
    pub(crate) span: Span,
    replicas: usize,
}

/// Returns a function that prefixes an error with the failed operation.
pub(crate) fn error_context<E: fmt::Display>(operation: &str) -> impl Fn(E) -> String + '_ {
    move |error| format!("{operation}: {error}")
}

async fn format<W: OpenDevice>(disk: &W::Disk, lanes: u32) -> Result<(), String> {
    let options = FormatOptions {
        // A new ID invalidates metadata left by an earlier run.
        device: DeviceId(Uuid::new_v4()),
        node: NodeId(Uuid::from_u128(7)),
        pool: PoolId(Uuid::from_u128(8)),
        lanes,
        label: Label::new("bench").ok_or("invalid label")?,
        formatted_at: 1,
        torn: TornBlocks::Assume,
        existing: ExistingData::Overwrite { signatures: Vec::new() },
    };
    device::format(&W::default(), disk, &options).await.map(drop).map_err(error_context("format a device"))
}

async fn open_lanes<W: OpenDevice>(disk: &W::Disk, config: LaneConfig) -> Result<Vec<Lane<W>>, String> {
    let world = W::default();
    let superblock = device::open(&world, disk).await.map_err(error_context("open a device"))?.superblock;
    let device = superblock.device;
    let layout = superblock.layout;
    let slabs =
        SlabMap::read(&world, disk, device, &layout).await.map_err(error_context("read the slab map"))?;
    let slabs = Arc::new(slabs);
    let opening = (0..layout.lanes()).map(|lane| {
        let site = LaneLocation { device, layout, lane };
        Lane::open(world, disk.clone(), site, Arc::clone(&slabs), config)
    });
    try_join_all(opening).await.map_err(error_context("open a lane"))
}

impl<W: OpenDevice> Fixture<W> {
    /// Opens the volume at `epoch`. Epoch 1 formats the devices first.
    pub(crate) async fn open(shape: &FixtureConfig, epoch: PrimaryEpoch) -> Result<Self, String> {
        let disks: Result<Vec<_>, _> = shape.devices.iter().map(W::open).collect();
        let disks = disks.map_err(error_context("open a device"))?;
        let mut lanes = Vec::new();
        for disk in &disks {
            if epoch == PrimaryEpoch(1) {
                format::<W>(disk, shape.lanes).await?;
            }
            lanes.push(open_lanes::<W>(disk, shape.config).await?);
        }
        let layout = Layout::new(shape.gib << 30, SEGMENT_BYTES, SHARDS)
            .map_err(error_context("compute the layout"))?;
        let replicas: Vec<_> =
            (1..=shape.replicas).map(|id| ReplicaId(Uuid::from_u128(id as u128))).collect();
        let membership = Rc::new(FakeMembership::default());
        let mut peers = Vec::new();
        let mut open = Vec::new();
        for index in SegmentIndex::all(layout.segments()) {
            let segment = SegmentId { volume: VOLUME, index };
            let mut shards = Vec::new();
            for shard in ShardIndex::all(SHARDS) {
                let id = ShardId { segment, index: shard };
                let mut shard_peers = Vec::new();
                for (number, replica) in replicas.iter().enumerate() {
                    let devices: Vec<_> = lanes.iter().skip(number).step_by(replicas.len()).collect();
                    let at = shard.position();
                    let lane = &devices[at % devices.len()][at / devices.len() % shape.lanes as usize];
                    let peer = LocalPeer::open(W::default(), lane.clone(), id)
                        .await
                        .map_err(error_context("open a replica"))?;
                    let peer = Rc::new(peer);
                    peers.push(ShardReplica { shard, replica: *replica, peer: Rc::clone(&peer) });
                    shard_peers.push((*replica, peer));
                }
                shards.push((shard, shard_peers));
            }
            open.push(OpenSegment { index, set: membership.register(segment, &replicas), shards });
        }
        let spec = OpenParameters::plain(VOLUME, layout, epoch);
        let volume = Volume::open(W::default(), Rc::default(), spec, &membership, open).await;
        let volume = volume.map_err(error_context("open the volume"))?;
        let lanes = lanes.into_iter().flatten().collect();
        Ok(Self { disks, lanes, volume, peers, span: shape.span, replicas: shape.replicas })
    }

    /// Writes every block of the span, so that measurements exclude first-write allocation.
    pub(crate) async fn fill(&self) -> Result<(), String> {
        let fills = (0..self.span.blocks).map(|block| self.operation(Workload::MirroredWrites, block));
        stream::iter(fills).buffer_unordered(FILLS).try_collect().await
    }

    /// Performs `work` on one block of the span. Raw I/O uses the second half of each device.
    pub(crate) async fn operation(&self, work: Workload, number: u64) -> Result<(), String> {
        let block = number * self.span.stride;
        let piece = || {
            let mut pieces = self.volume.layout().pieces(block * BLOCK_BYTES as u64, BLOCK_BYTES as u64);
            pieces.next().ok_or("a block is one piece")
        };
        let raw = |disk: &W::Disk| disk.geometry().blocks / 2 + number;
        match work {
            Workload::RawWrites => {
                let [first, second, ..] = &self.disks[..] else {
                    return Err("two devices are needed".into());
                };
                let data = filled(number).await.freeze();
                let writes =
                    join(first.write(raw(first), data.clone()), second.write(raw(second), data.clone()));
                let (first, second) = writes.await;
                // Memory completes immediately, but a real device completes in a later iteration. Hold the buffer until
                // then, so that the baseline also has one buffer per in-flight write and the same CPU cache pressure.
                next_iteration().await;
                drop(data);
                first.and(second).map_err(error_context("a raw write"))
            }
            Workload::MirroredWrites => {
                let data = filled(number).await.freeze();
                self.volume.write(&piece()?, data).await.map(drop).map_err(error_context("a write"))
            }
            Workload::RawReads => {
                let disk = &self.disks[number as usize % self.disks.len()];
                let buffer = ReactorWorld.buffer(1).await;
                let (result, _) = disk.read(raw(disk), buffer).await;
                result.map_err(error_context("a raw read"))
            }
            Workload::VerifiedReads => {
                self.volume.read(&piece()?).await.map(drop).map_err(error_context("a read"))
            }
        }
    }

    /// Returns the totals since the lanes were opened.
    pub(crate) fn metadata_writes(&self) -> MetadataWrites {
        let mut journal = 0;
        let mut tables = 0;
        for counters in self.lanes.iter().map(Lane::counters) {
            journal += counters.journal_writes;
            tables += counters.metadata_writes;
        }
        MetadataWrites {
            journal: journal as f64 / self.replicas as f64,
            tables: tables as f64 / self.replicas as f64,
        }
    }

    /// Shuts down cleanly. Dropping the fixture without this call simulates a crash.
    pub(crate) async fn close(&self) -> Result<(), String> {
        try_join_all(self.lanes.iter().map(Lane::close))
            .await
            .map(drop)
            .map_err(error_context("close a lane"))
    }
}

/// Returns a block tagged with `number`.
async fn filled(number: u64) -> IoBuf {
    let mut buffer = ReactorWorld.buffer(1).await;
    buffer[..8].copy_from_slice(&number.to_le_bytes());
    buffer
}

/// Creates unthrottled loop devices without a volatile write cache.
pub(crate) fn loop_devices(count: usize, mib: u64) -> Result<Vec<LoopDevice>, String> {
    let device = || {
        let device = LoopDevice::sparse(mib)?;
        device.without_cache()?;
        Ok(device)
    };
    (0..count).map(|_| device()).collect::<io::Result<_>>().map_err(error_context("set loop devices up"))
}

/// Throttles the devices until the returned guard is dropped.
pub(crate) fn throttled(devices: &[LoopDevice], cap: RateLimit) -> Result<Throttle, String> {
    let throttle = Throttle::new().map_err(error_context("create the blkio cgroup"))?;
    devices
        .iter()
        .try_for_each(LoopDevice::with_deep_queue)
        .map_err(error_context("raise the queue depth"))?;
    throttle.set(devices, cap).map_err(error_context("throttle devices"))?;
    Ok(throttle)
}
