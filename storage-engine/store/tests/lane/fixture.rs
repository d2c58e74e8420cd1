//! Test fixture for lanes on a simulated disk.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_sim::disk::{Content, Device, DeviceSettings, Faults, SimDisk};
use ashlar_sim::executor::Simulation;
use ashlar_sim::fault_matrix::{Fault, Zone};
use ashlar_sim::process::ProcessSettings;
use ashlar_sim::tiny_layout;
use ashlar_sim::world::SimWorld;
use ashlar_store::format::{DeviceId, JournalBlock, Layout, Record, RootHeader, Slab, Slot};
use ashlar_store::lane::{
    Change, Lane, LaneConfig, LaneError, LaneLocation, OpenError, Origin, ShardSlot, SlabMap, Write,
};
use ashlar_store::{
    Blocks, Checksum, Checksummer, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex, Version,
};
use uuid::Uuid;

pub(crate) const DEVICE: DeviceId = DeviceId(Uuid::from_u128(77));
const SEGMENT: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(5)), index: SegmentIndex::FIRST };

/// Device size in blocks (1 GiB).
pub(crate) const DEVICE_BLOCKS: u64 = 1 << 18;

pub(crate) fn extent(index: u32) -> ExtentId {
    ExtentId { segment: SEGMENT, index: ExtentIndex(index) }
}

/// Returns `count` blocks filled with `byte`.
pub(crate) fn filled(count: u32, byte: u8) -> Vec<u8> {
    vec![byte; count as usize * BLOCK_BYTES]
}

/// Ends a block with its own CRC-32C, like the superblock of ext4. All such blocks have the same CRC.
pub(crate) fn embed_crc(block: &mut [u8]) {
    let (contents, crc) = block.split_at_mut(BLOCK_BYTES - size_of::<u32>());
    crc.copy_from_slice(&crc32c::crc32c(contents).to_le_bytes());
}

/// A simulated device and the process that uses it.
#[derive(Clone)]
pub(crate) struct Fixture {
    pub(crate) simulation: Simulation,
    pub(crate) device: Device,
    pub(crate) layout: Layout,
    world: Rc<RefCell<SimWorld>>,
    version: Rc<Cell<u64>>,
}

/// Runs a test on a formatted device.
pub(crate) fn run(test: impl AsyncFnOnce(Fixture) + 'static) {
    run_in(&Simulation::new(1), DeviceSettings::durable(DEVICE_BLOCKS), 2, test);
}

/// Like [`run`], on a sparse device.
pub(crate) fn run_sparse(test: impl AsyncFnOnce(Fixture) + 'static) {
    run_in(&Simulation::new(1), DeviceSettings::sparse(DEVICE_BLOCKS), 2, test);
}

/// Runs a test on a formatted device with `lanes` lanes.
pub(crate) fn run_in<T: 'static>(
    simulation: &Simulation,
    settings: DeviceSettings,
    lanes: u32,
    test: impl AsyncFnOnce(Fixture) -> T + 'static,
) -> T {
    let layout = Layout::plan(settings.geometry.blocks, lanes).expect("plan layout");
    let journal = layout.journal(0);
    let zone = move |block| match (journal.first..journal.first + journal.blocks).contains(&block) {
        true => Zone::Journal,
        false => Zone::Data,
    };
    let device = Device::new(simulation, "disk", settings, Rc::new(zone));
    tiny_layout::write_roots(&device, &layout, DEVICE);
    let world = simulation.start(ProcessSettings::named("store"));
    let world = Rc::new(RefCell::new(world));
    let fixture = Fixture { simulation: simulation.clone(), device, layout, world, version: Rc::default() };
    let result = simulation.run(async move { test(fixture).await }).expect("simulation completes");
    simulation.finish();
    result
}

impl Fixture {
    pub(crate) fn world(&self) -> SimWorld {
        self.world.borrow().clone()
    }

    pub(crate) async fn open(&self) -> Lane<SimWorld> {
        self.open_with(LaneConfig::default()).await
    }

    /// Opens lane 0 with `config`.
    pub(crate) async fn open_with(&self, config: LaneConfig) -> Lane<SimWorld> {
        self.open_lanes(&[0], config).await.remove(0)
    }

    pub(crate) async fn open_lanes(&self, lanes: &[u32], config: LaneConfig) -> Vec<Lane<SimWorld>> {
        self.try_open(lanes, config).await.expect("open lanes")
    }

    /// Opens the device once the previous process has no more I/O in flight.
    pub(crate) async fn open_disk(&self) -> SimDisk {
        loop {
            match self.device.open(&self.world()) {
                Ok(disk) => return disk,
                Err(_) => self.simulation.world().sleep(Duration::from_millis(10)).await,
            }
        }
    }

    pub(crate) async fn try_open(
        &self,
        lanes: &[u32],
        config: LaneConfig,
    ) -> Result<Vec<Lane<SimWorld>>, OpenError> {
        let world = self.world();
        let disk = self.open_disk().await;
        let slabs = SlabMap::read(&world, &disk, DEVICE, &self.layout).await.expect("read slab headers");
        let slabs = Arc::new(slabs);
        let mut open = Vec::new();
        for &lane in lanes {
            let site = LaneLocation { device: DEVICE, layout: self.layout, lane };
            open.push(Lane::open(world.clone(), disk.clone(), site, Arc::clone(&slabs), config).await?);
        }
        Ok(open)
    }

    /// Kills the process at once and starts another.
    pub(crate) async fn kill(&self, lane: impl Sized) {
        self.simulation.kill(self.world().process());
        drop(lane);
        *self.world.borrow_mut() = self.simulation.start(ProcessSettings::named("store"));
    }

    /// Cuts the power of the process and the device, and starts another process.
    pub(crate) fn lose_power(&self) {
        self.simulation.power_loss(&[self.world().process()], std::slice::from_ref(&self.device));
        *self.world.borrow_mut() = self.simulation.start(ProcessSettings::named("store"));
    }

    pub(crate) async fn shard(&self, lane: &Lane<SimWorld>) -> ShardSlot {
        lane.shard(ShardId { segment: SEGMENT, index: ShardIndex(0) }).await.expect("add shard")
    }

    pub(crate) fn change(&self, shard: ShardSlot, extent: ExtentId) -> Change {
        self.version.set(self.version.get() + 1);
        let version = Version { epoch: PrimaryEpoch(1), sequence: self.version.get() };
        Change { shard, extent, version, origin: Origin::Shard }
    }

    pub(crate) async fn write(
        &self,
        lane: &Lane<SimWorld>,
        shard: ShardSlot,
        extent: ExtentId,
        blocks: Blocks,
        byte: u8,
    ) -> Result<Version, LaneError> {
        self.write_bytes(lane, shard, extent, blocks, &filled(blocks.count(), byte)).await
    }

    pub(crate) async fn write_bytes(
        &self,
        lane: &Lane<SimWorld>,
        shard: ShardSlot,
        extent: ExtentId,
        blocks: Blocks,
        bytes: &[u8],
    ) -> Result<Version, LaneError> {
        let mut buffer = self.world().buffer(blocks.count() as usize).await;
        buffer.copy_from_slice(bytes);
        let checksums: Vec<Checksum> = Checksummer::new(extent).checksums(blocks.first(), &buffer).collect();
        let change = self.change(shard, extent);
        let data = buffer.freeze();
        lane.write(&Write { change, blocks, checksums: &checksums, data: &data }).await?;
        Ok(change.version)
    }

    pub(crate) async fn zero(
        &self,
        lane: &Lane<SimWorld>,
        shard: ShardSlot,
        extent: ExtentId,
        blocks: Blocks,
    ) -> Result<(), LaneError> {
        lane.zero(self.change(shard, extent), blocks).await
    }

    pub(crate) async fn free(
        &self,
        lane: &Lane<SimWorld>,
        shard: ShardSlot,
        extent: ExtentId,
    ) -> Result<(), LaneError> {
        lane.free(self.change(shard, extent)).await
    }

    /// Allocates all free extents to the shard, after those that it has, with committed writes of ones to block 0.
    pub(crate) async fn fill(&self, lane: &Lane<SimWorld>, shard: ShardSlot) {
        let block = Blocks::new(0, 1).expect("valid block range");
        while lane.space().free > 0 {
            let next = extent(lane.extent_count(shard) as u32);
            let version = self.write(lane, shard, next, block, 1).await.expect("write to new extent");
            lane.mark_committed(shard, version);
        }
    }

    /// Requests a checkpoint and waits until one has ended.
    pub(crate) async fn checkpoint(&self, lane: &Lane<SimWorld>) {
        let before = lane.counters().checkpoints;
        lane.request_checkpoint();
        self.sleep_until(|| lane.counters().checkpoints > before).await;
    }

    pub(crate) async fn sleep_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.world().sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns the number of device reads so far.
    pub(crate) fn reads(&self) -> u64 {
        self.device.counts().values().map(|count| count.reads).sum()
    }

    /// Corrupts both copies of a metadata block.
    pub(crate) fn lose(&self, address: u64) {
        tiny_layout::corrupt_copies(&self.device, &self.layout, address);
    }

    /// Corrupts both copies of the header of the first slab that the lane acquired.
    pub(crate) fn corrupt_slab_header(&self) {
        self.lose(self.layout.slab(Slab(0)).header(Slot::of(1)));
    }

    /// Makes redundant blocks of lane 0 unreadable: the older root, the spare slab header and some unused journal
    /// blocks.
    pub(crate) fn add_bad_metadata_sectors(&self) {
        let journal = self.layout.journal(0);
        let blocks = (journal.first..journal.first + journal.blocks)
            .map(|address| (self.device.peek(address), address));
        let unused = blocks
            .filter(|(content, address)| *content == Content::ZERO && address % 2 == 0)
            .map(|(_, address)| address);
        let header = self.layout.slab(Slab(0)).header(Slot::Even);
        let root = Slot::BOTH.map(|slot| self.layout.root(0, slot).first);
        let older =
            root.into_iter().min_by_key(|address| self.root_generation(*address)).expect("two root slots");
        let addresses: Vec<_> = unused.chain([header, older]).collect();
        for address in addresses {
            self.device.make_unreadable(address);
        }
    }

    fn root_generation(&self, address: u64) -> Option<u64> {
        let slot = Slot::BOTH.into_iter().find(|slot| self.layout.root(0, *slot).first == address)?;
        let bytes = self.device.peek(address).bytes()?.to_vec();
        RootHeader::decode(&bytes, &self.layout, DEVICE, 0, slot).ok().map(|header| header.generation)
    }

    /// Returns the address and contents of every slab header.
    pub(crate) fn slab_headers(&self) -> Vec<(u64, Content)> {
        let slabs = (0..self.layout.slabs()).map(|slab| self.layout.slab(Slab(slab)));
        let addresses = slabs.flat_map(|slab| Slot::BOTH.map(|slot| slab.header(slot)));
        let copies = addresses.flat_map(|address| self.layout.copies(address));
        copies.map(|address| (address, self.device.peek(address))).collect()
    }

    /// Returns whether the journal of lane 0 contains a slab release record.
    pub(crate) fn has_released(&self) -> bool {
        let area = self.layout.journal(0);
        (area.first..area.first + area.blocks).any(|address| {
            let content = self.device.peek(address);
            let Some(bytes) = content.bytes() else { return false };
            let Ok(block) = JournalBlock::open(bytes, &self.layout, DEVICE, 0, address) else { return false };
            block.records().any(|(_, record)| matches!(record, Record::SlabReleased { .. }))
        })
    }

    /// Delays the next journal block of lane 0 by failing its first write attempt.
    pub(crate) fn delay_journal(&self) {
        self.device.set_faults(Faults::NONE.then(Zone::Journal, Fault::WriteErrorOnce));
    }

    /// Fails the next `writes` writes outside the journal.
    pub(crate) fn delay_data(&self, writes: usize) {
        let faults =
            (0..writes).fold(Faults::NONE, |faults, _| faults.then(Zone::Data, Fault::WriteErrorOnce));
        self.device.set_faults(faults);
    }

    /// Simulates a lost write of the newest journal block of lane 0.
    pub(crate) fn lose_journal_end(&self) {
        let area = self.layout.journal(0);
        let sequence = |address: &u64| {
            let bytes = self.device.peek(*address).bytes()?.to_vec();
            let block = JournalBlock::open(&bytes, &self.layout, DEVICE, 0, *address).ok()?;
            Some(block.header.sequence)
        };
        let newest =
            (area.first..area.first + area.blocks).max_by_key(sequence).expect("journal is not empty");
        self.device.overwrite(newest, Content::ZERO);
    }

    /// Returns the addresses of all blocks that contain `bytes`.
    pub(crate) fn find(&self, bytes: &[u8]) -> Vec<u64> {
        (0..DEVICE_BLOCKS).filter(|block| self.device.peek(*block).bytes() == Some(bytes)).collect()
    }
}
