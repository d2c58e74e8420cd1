//! Crashes real lanes at random points and verifies that the offline checker, an independent reader of the format,
//! finds no errors.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{Buffer, PrimaryEpoch, SegmentIndex, Tearing, VolumeId, World};
use ashlar_sim::disk::{Device, DeviceSettings, SimDisk};
use ashlar_sim::executor::Simulation;
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::process::ProcessSettings;
use ashlar_sim::world::SimWorld;
use ashlar_store::device::{self, CheckReport, Depth, Severity};
use ashlar_store::lane::{
    Change, Lane, LaneConfig, LaneError, LaneLocation, Origin, ShardSlot, SlabMap, Write,
};
use ashlar_store::{
    Blocks, Checksum, Checksummer, EXTENT_BLOCKS, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex,
    Version,
};
use uuid::Uuid;

use crate::device::format::{BLOCKS, options};
use ashlar_sim::Random;

const SEGMENT: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(5)), index: SegmentIndex::FIRST };
/// Lanes that are used, each by its own shard.
const LANES: u32 = 2;
/// Tasks that write to a lane at the same time, each to an extent of its own.
const WRITERS: u32 = 6;

/// A shard's last assigned sequence number and those still in flight.
#[derive(Debug, Default)]
struct Sequence {
    last: u64,
    in_flight: BTreeSet<u64>,
}

type Sequences = Rc<[RefCell<Sequence>; LANES as usize]>;

/// Issues random writes sequentially, occasionally zeroing blocks or freeing the extent.
async fn writer(
    world: SimWorld,
    lane: Lane<SimWorld>,
    shard: ShardSlot,
    number: u32,
    writer: u32,
    sequences: Sequences,
) -> Result<(), LaneError> {
    let extent = ExtentId { segment: SEGMENT, index: ExtentIndex(writer * LANES + number) };
    let sequence = &sequences[number as usize];
    loop {
        let first = (world.random() % u64::from(EXTENT_BLOCKS)) as u32;
        let max_count = (EXTENT_BLOCKS - first).min(8);
        let count = 1 + (world.random() % u64::from(max_count)) as u32;
        let blocks = Blocks::new(first, count).expect("valid block range");
        let mut buffer = world.buffer(count as usize).await;
        buffer.fill(world.random() as u8);
        let assigned = {
            let mut sequence = sequence.borrow_mut();
            sequence.last += 1;
            let assigned = sequence.last;
            sequence.in_flight.insert(assigned);
            assigned
        };
        let version = Version { epoch: PrimaryEpoch(1), sequence: assigned };
        let change = Change { shard, extent, version, origin: Origin::Shard };
        match world.random() % 40 {
            0 => lane.free(change).await?,
            1..=4 => lane.zero(change, blocks).await?,
            _ => {
                let checksums: Vec<Checksum> = Checksummer::new(extent).checksums(first, &buffer).collect();
                let data = buffer.freeze();
                lane.write(&Write { change, blocks, checksums: &checksums, data: &data }).await?;
            }
        }
        let committed = {
            let mut sequence = sequence.borrow_mut();
            sequence.in_flight.remove(&assigned);
            sequence.in_flight.first().map_or(sequence.last, |open| open - 1)
        };
        // Only durable changes may be committed (PROTOCOL S1).
        if !lane.is_volatile() || world.random().is_multiple_of(32) {
            lane.flush().await?;
            lane.mark_committed(shard, Version { epoch: PrimaryEpoch(1), sequence: committed });
        }
    }
}

/// Opens the device, retrying until I/O from the killed process has drained.
async fn disk(simulation: &Simulation, device: &Device, world: &SimWorld) -> SimDisk {
    loop {
        match device.open(world) {
            Ok(disk) => break disk,
            Err(_) => simulation.world().sleep(Duration::from_millis(10)).await,
        }
    }
}

/// Opens the lanes of a device.
async fn open(world: &SimWorld, disk: &SimDisk, sequences: &Sequences) -> Vec<(Lane<SimWorld>, ShardSlot)> {
    let found = device::open(world, disk).await.expect("open formatted device");
    let id = found.superblock.device;
    let layout = found.superblock.layout;
    let slabs = Arc::new(SlabMap::read(world, disk, id, &layout).await.expect("read slab headers"));
    let mut lanes = Vec::new();
    for lane in 0..LANES {
        let site = LaneLocation { device: id, layout, lane };
        let slabs = Arc::clone(&slabs);
        let opened = Lane::open(world.clone(), disk.clone(), site, slabs, LaneConfig::default()).await;
        let opened = opened.expect("open lane");
        let shard = ShardId { segment: SEGMENT, index: ShardIndex(lane) };
        let shard = opened.shard(shard).await.expect("add shard");
        // There is no replication in this test, so treat interrupted changes as committed.
        let mut sequence = sequences[lane as usize].borrow_mut();
        sequence.in_flight.clear();
        opened.mark_committed(shard, Version { epoch: PrimaryEpoch(1), sequence: sequence.last });
        drop(sequence);
        lanes.push((opened, shard));
    }
    lanes
}

async fn check(simulation: &Simulation, device: &Device) -> CheckReport {
    let world = simulation.start(ProcessSettings::named("check"));
    let disk = disk(simulation, device, &world).await;
    let report = device::check(&world, &disk, Depth::Data, |_| ()).await.expect("open device");
    simulation.kill(world.process());
    report
}

/// Crashes the lanes repeatedly. Returns the check report after each crash and after a final clean shutdown.
fn run_with_crashes(seed: u64, settings: DeviceSettings) -> (Vec<CheckReport>, CheckReport) {
    let simulation = Simulation::new(seed);
    let device = Device::new(&simulation, "disk", settings, Rc::new(|_| Zone::Data));
    let sequences = Sequences::default();
    let mut coin = Random::new(seed);
    let outer = simulation.clone();
    let run = async move {
        let world = simulation.start(ProcessSettings::named("format"));
        let opened = disk(&simulation, &device, &world).await;
        device::format(&world, &opened, &options(7)).await.expect("format empty disk");
        simulation.kill(world.process());
        let mut reports = Vec::new();
        for _ in 0..4 {
            let world = simulation.start(ProcessSettings::named("store"));
            let opened = disk(&simulation, &device, &world).await;
            for (number, (lane, shard)) in (0..).zip(open(&world, &opened, &sequences).await) {
                for task in 0..WRITERS {
                    let writer =
                        writer(world.clone(), lane.clone(), shard, number, task, Rc::clone(&sequences));
                    world.spawn(async move { writer.await.expect("writer succeeds") });
                }
            }
            let delay_ms = 3 + simulation.world().random() % 60;
            simulation.world().sleep(Duration::from_millis(delay_ms)).await;
            match coin.coin() {
                true => simulation.kill(world.process()),
                false => simulation.power_loss(&[world.process()], std::slice::from_ref(&device)),
            }
            reports.push(check(&simulation, &device).await);
        }
        let world = simulation.start(ProcessSettings::named("store"));
        let opened = disk(&simulation, &device, &world).await;
        for (lane, _) in open(&world, &opened, &sequences).await {
            lane.close().await.expect("close lane");
        }
        simulation.kill(world.process());
        let last = check(&simulation, &device).await;
        (reports, last)
    };
    outer.run(run).expect("simulation completes")
}

#[test]
fn check_finds_no_errors_after_random_crashes() {
    let mut verified = 0;
    let mut tearing = DeviceSettings::volatile(BLOCKS);
    tearing.geometry.tearing = Tearing::Torn;
    for (seed, settings) in
        (1..).zip([DeviceSettings::durable(BLOCKS), DeviceSettings::volatile(BLOCKS), tearing])
    {
        let (reports, last) = run_with_crashes(seed, settings);
        for report in &reports {
            let errors = report.findings.iter().filter(|finding| finding.severity == Severity::Error);
            let errors: Vec<_> = errors.map(ToString::to_string).collect();
            assert!(errors.is_empty(), "seed {seed}: {errors:?}");
            assert!(report.counts.journal_blocks > 0 && report.counts.extents > 0, "{:?}", report.counts);
            verified += report.counts.data_blocks;
        }
        assert_eq!(last.findings, [], "seed {seed}");
    }
    assert!(verified > 1000, "{verified} blocks were verified");
}
