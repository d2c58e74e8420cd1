//! Counts the device I/Os of uniformly random 4 KiB writes to a full device, in steady state (PROTOCOL S10).
//!
//! Every extent is allocated first. Counting then runs from the end of one checkpoint to the end of a later one, so it
//! covers whole journal cycles. The data is all zeroes, which the simulated device does not store. Each replica of a
//! mirror performs the same I/O.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{Buffer, Bugs, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_store::format::Layout;
use ashlar_store::format::layout::{AreaArray, Geometry};
use ashlar_store::lane::{Change, Lane, LaneConfig, LaneLocation, Origin, ShardSlot, SlabMap, Write};
use ashlar_store::{
    Blocks, Checksummer, EXTENT_BLOCKS, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex, Version,
};
use uuid::Uuid;

use crate::buffer::SimData;
use crate::disk::{Device, DeviceSettings, IoCounts, Latency};
use crate::fault_matrix::Zone;
use crate::{RunError, SimWorld, Simulation, tiny_layout};

/// Size of the device: 8 TiB.
const DEVICE_BLOCKS: u64 = 1 << 31;
/// Lanes of the device.
const LANES: u32 = 4;
/// Writes in flight per lane: queue depth 128 on the device.
const DEPTH_PER_LANE: u32 = 32;
/// Checksum cache per lane: 1 GiB for the device, an eighth of its checksums.
const CACHE_PAGES: u64 = 65_536;
/// Extents of a shard in a full segment.
const SHARD_EXTENTS: u32 = 256;

/// The part of an 8 TiB device with four lanes to simulate.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    /// Lanes to run, 1 to 4. Each gets a quarter of the space, the queue depth and the device's throughput.
    pub lanes: u32,
    /// Divides the space, the journal and the cache of each lane: 1 to 1024. A full-size lane needs 7 GiB of memory.
    pub scale: u64,
    /// Checkpoints under random writes before counting starts; at least 1.
    pub warmup_checkpoints: u64,
    /// Checkpoints to count; at least 1.
    pub checkpoints: u64,
}

/// Device I/O per write on one replica.
#[derive(Debug, Clone, Copy)]
pub struct WriteCost {
    /// Write commands, including the one for the data.
    pub writes: f64,
    /// Those of them that write the journal.
    pub journal_writes: f64,
    /// 4 KiB blocks written, including the data.
    pub blocks_written: f64,
    /// Read commands, which load uncached checksum pages for checkpoints.
    pub reads: f64,
}

struct Shard {
    lane: Lane<SimWorld>,
    segment: SegmentId,
    slot: ShardSlot,
    sequence: Cell<u64>,
    in_flight: RefCell<BTreeSet<u64>>,
}

impl Shard {
    async fn write(&self, index: u32, block: u32, data: &SimData) {
        let version = |sequence| Version { epoch: PrimaryEpoch(1), sequence };
        let extent = ExtentId { segment: self.segment, index: ExtentIndex(index) };
        let sequence = self.sequence.get() + 1;
        self.sequence.set(sequence);
        self.in_flight.borrow_mut().insert(sequence);
        let write = Write {
            change: Change { shard: self.slot, extent, version: version(sequence), origin: Origin::Shard },
            blocks: Blocks::new(block, 1).expect("block lies within the extent"),
            checksums: &[Checksummer::new(extent).checksum(block, data)],
            data,
        };
        self.lane.write(&write).await.expect("write to a healthy device");
        let mut in_flight = self.in_flight.borrow_mut();
        in_flight.remove(&sequence);
        let committed = in_flight.first().map_or(self.sequence.get(), |oldest| oldest - 1);
        self.lane.mark_committed(self.slot, version(committed));
    }
}

impl Workload {
    /// Runs the simulation.
    ///
    /// # Errors
    /// Fails if the simulation deadlocks.
    pub fn measure(self) -> Result<WriteCost, RunError> {
        let simulation = Simulation::with_limit(1, Bugs::NONE, u64::MAX);
        let cost = simulation.run(self.run(simulation.world()));
        simulation.finish();
        cost
    }

    /// Returns the device and its shards, which alternate between the lanes.
    async fn open(self, world: &SimWorld) -> (Device, Vec<Shard>) {
        let full = Layout::plan(DEVICE_BLOCKS, LANES).expect("plan layout").geometry();
        let journals = AreaArray { blocks: full.journals.blocks / self.scale, ..full.journals };
        let layout = Layout::check(Geometry { journals, slabs: full.slabs / self.scale, ..full })
            .expect("scale layout");
        // 200,000 I/Os per second for the whole device.
        let pace = Latency::micros(40, 0);
        let channels = 2 * self.lanes as usize;
        let settings =
            DeviceSettings { read: pace, write: pace, channels, ..DeviceSettings::durable(DEVICE_BLOCKS) };
        let zones = Rc::new(move |block| tiny_layout::zone(&layout, block));
        let device = Device::new(world.simulation(), "disk", settings, zones);
        let id = tiny_layout::device_id(&mut world.simulation().random());
        tiny_layout::write_roots(&device, &layout, id);
        let disk = device.open(world).expect("open new device");
        let slabs = Arc::new(SlabMap::read(world, &disk, id, &layout).await.expect("read slab headers"));
        let config = LaneConfig { cache_pages: (CACHE_PAGES / self.scale) as usize, ..LaneConfig::default() };
        let mut lanes = Vec::new();
        for lane in 0..self.lanes {
            let site = LaneLocation { device: id, layout, lane };
            let opened = Lane::open(world.clone(), disk.clone(), site, Arc::clone(&slabs), config).await;
            lanes.push(opened.expect("open lane"));
        }
        let per_lane = layout.slabs() / LANES * layout.extents_per_slab() / SHARD_EXTENTS;
        let mut shards = Vec::new();
        for (index, lane) in SegmentIndex::all(per_lane * self.lanes).zip(lanes.into_iter().cycle()) {
            let segment = SegmentId { volume: VolumeId(Uuid::from_u128(1)), index };
            let slot = lane.shard(ShardId { segment, index: ShardIndex(0) }).await.expect("add shard");
            shards.push(Shard { lane, segment, slot, sequence: Cell::new(0), in_flight: RefCell::default() });
        }
        (device, shards)
    }

    async fn run(self, world: SimWorld) -> WriteCost {
        let (device, shards) = self.open(&world).await;
        let lane = shards[0].lane.clone();
        let extents = shards.len() as u64 * u64::from(SHARD_EXTENTS);
        let shards = Rc::new(shards);
        let started = Rc::new(Cell::new(0));
        let mut zeroes = world.spare_buffer(1);
        zeroes.fill(0);
        let zeroes = zeroes.freeze();
        let depth = DEPTH_PER_LANE * self.lanes;
        for worker in 0..depth {
            let shards = Rc::clone(&shards);
            let started = Rc::clone(&started);
            let zeroes = zeroes.clone();
            let mut random = world.simulation().random();
            world.spawn(async move {
                loop {
                    let number = started.replace(started.get() + 1);
                    let extent = if number < extents { number } else { random.below(extents) } as usize;
                    // Each worker has its own blocks, so concurrent writes never overlap.
                    let block = random.below(u64::from(EXTENT_BLOCKS / depth)) as u32 * depth + worker;
                    shards[extent % shards.len()].write((extent / shards.len()) as u32, block, &zeroes).await;
                }
            });
        }
        let counts_after = async |checkpoints| {
            let end = lane.counters().checkpoints + checkpoints;
            while started.get() < extents || lane.counters().checkpoints < end {
                world.sleep(Duration::from_micros(100)).await;
            }
            device.counts()
        };
        counts_after(0).await;
        let before = counts_after(self.warmup_checkpoints).await;
        let after = counts_after(self.checkpoints).await;
        let writes_to = |zone| (after[&zone].writes - before[&zone].writes) as f64;
        let per_write = |count: fn(&IoCounts) -> u64| {
            let total_before: u64 = before.values().map(count).sum();
            let total_after: u64 = after.values().map(count).sum();
            (total_after - total_before) as f64 / writes_to(Zone::Data)
        };
        WriteCost {
            writes: per_write(|counts| counts.writes),
            journal_writes: writes_to(Zone::Journal) / writes_to(Zone::Data),
            blocks_written: per_write(|counts| counts.blocks_written),
            reads: per_write(|counts| counts.reads),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrored_random_write_to_a_large_device_costs_at_most_2_2_device_writes() {
        let workload = Workload { lanes: LANES, scale: 512, warmup_checkpoints: 2, checkpoints: 4 };
        let cost = workload.measure().expect("run simulation");
        println!("{cost:?}");
        assert!(2.0 * cost.writes <= 2.2 && cost.journal_writes <= 0.05 && cost.reads <= 0.02, "{cost:?}");
    }
}
