//! The scaling report: random 4 KiB reads from 1 to 8 throttled devices in one pool, with one replica.
//!
//! A read of an unwritten block needs no device, so the hosts read only one written block of each shard. They read
//! each equally often, and the measurement lasts until the last read has completed. A fixed window would flatter an
//! uneven placement, because the queues take seconds to collect at the busiest device.

use std::io;
use std::ops::Range;
use std::time::Instant;

use ashlar_io::BLOCK_BYTES;
use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::command::succeed;
use ashlar_tests::loop_device::{LoopDevice, RateLimit, Throttle};
use ashlar_tests::testbed::{Build, Server};
use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use rand_xoshiro::Xoshiro256PlusPlus;

use crate::Settings;
use crate::capped::create_sized_devices;
use crate::deployment::{STRIPE_MIB, Threads, cores};
use crate::host::Host;
use crate::reference_server::CORES;
use crate::report::{Goal, row};

const DEVICES_MAX: usize = 8;
/// One device holds all volumes.
const DEVICE_MIB: u64 = 2 << 20;
/// IOPS limit of each device. It is low, so that the CPU is never the limit.
const CAP: u64 = 500;
/// The duration of a measurement with an even placement, in multiples of `--seconds`.
const TIME_FACTOR: u64 = 4;
/// The throttle admits the I/O of 100 ms at once. Work that ends in the middle of such a burst is rounded least.
const HALF_A_BURST: u64 = CAP / 20;
const QUEUES_PER_DEVICE: usize = 4;
const QUEUE_DEPTH: usize = 64;
const SEGMENT_GIB: u64 = 32;
const EXTENT_MIB: u64 = 4;
const SMALL_VOLUMES: usize = 8;

struct Workload {
    name: &'static str,
    /// Indices of the volumes that are read. The small ones come first.
    volumes: Range<usize>,
    goal: Goal,
}

const WORKLOADS: [Workload; 3] = [
    Workload {
        name: "one volume of 1 TiB",
        volumes: SMALL_VOLUMES..SMALL_VOLUMES + 1,
        goal: Goal::AtLeast(0.97),
    },
    Workload { name: "eight volumes of 32 GiB", volumes: 0..SMALL_VOLUMES, goal: Goal::AtLeast(0.97) },
    // Its 32 shards cannot be divided evenly among 3, 5, 6 or 7 devices.
    Workload { name: "one volume of 32 GiB", volumes: 0..1, goal: Goal::None },
];

struct Volume {
    host: Host,
    /// The written block of each shard.
    blocks: Vec<u64>,
}

impl Volume {
    fn create(server: &Server, name: &str, segments: u64) -> Self {
        let _ = server.create_volume(name, &format!("--size {}g --replicas 1", segments * SEGMENT_GIB));
        let mut blocks = Vec::new();
        for segment in 0..segments {
            for extent in 0..STRIPE_MIB / EXTENT_MIB {
                let bytes = ((segment * SEGMENT_GIB) << 30) + ((extent * EXTENT_MIB) << 20);
                blocks.push(bytes / BLOCK_BYTES as u64);
            }
        }
        let host = Host::new(server.wait_until_healthy(name));
        host.write(blocks.clone());
        Self { host, blocks }
    }

    /// Returns `count` blocks: all written ones in a random order, again and again.
    fn random_blocks(&self, count: usize, random: &mut Xoshiro256PlusPlus) -> Vec<u64> {
        let mut blocks = Vec::from_iter(self.blocks.iter().copied().cycle().take(count));
        for pass in blocks.chunks_mut(self.blocks.len()) {
            pass.shuffle(random);
        }
        blocks
    }
}

/// The result of one workload on one number of devices.
struct Point {
    iops: f64,
    /// The reads of the mean device ÷ those of the busiest, which limits the scaling whatever the timing.
    balance: f64,
}

fn measure(settings: &Settings, devices: &[LoopDevice], volumes: &[Volume]) -> Point {
    let reads_per_device = (CAP * TIME_FACTOR * settings.seconds - HALF_A_BURST) as usize;
    let reads_per_volume = reads_per_device * devices.len() / volumes.len();
    let queues = QUEUES_PER_DEVICE * devices.len();
    let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
    let before = Vec::from_iter(devices.iter().map(|device| device.requests()[0]));
    let mut runs = Vec::new();
    for volume in volumes {
        let blocks = volume.random_blocks(reads_per_volume, &mut random);
        let depth = queues * QUEUE_DEPTH / volumes.len();
        runs.push(volume.host.start_reading(blocks, queues.div_ceil(volumes.len()) as u16, depth));
    }
    let runs: Vec<Range<Instant>> = runs.into_iter().map(|run| run.wait().expect("run host")).collect();
    let start = runs.iter().map(|run| run.start).min().expect("a workload has a volume");
    let end = runs.iter().map(|run| run.end).max().expect("a workload has a volume");

    let reads = (reads_per_volume * volumes.len()) as f64;
    let device_reads = devices.iter().zip(before).map(|(device, before)| device.requests()[0] - before);
    let device_reads = Vec::from_iter(device_reads);
    let total: f64 = device_reads.iter().sum();
    assert!(total >= reads, "only {total} of {reads} reads reached a device");
    let busiest = device_reads.iter().copied().fold(0.0, f64::max);
    Point { iops: reads / (end - start).as_secs_f64(), balance: total / devices.len() as f64 / busiest }
}

/// Returns the result of each workload.
fn measure_pool(settings: &Settings, count: usize) -> io::Result<[Point; WORKLOADS.len()]> {
    let throttle = Throttle::new()?;
    let devices = create_sized_devices(count, DEVICE_MIB)?;
    let build = Build::current();
    let server = Server::start_cluster(&build, &cores(CORES, Threads::Varying), NO_GRAY_FAILURE_DETECTION);
    succeed(server.cli("device add --timeout 120s --pool all").args(&devices));
    let mut volumes = Vec::new();
    for index in 0..SMALL_VOLUMES {
        volumes.push(Volume::create(&server, &format!("small{index}"), 1));
    }
    volumes.push(Volume::create(&server, "large", 1024 / SEGMENT_GIB));
    throttle.set(&devices, RateLimit::Iops(CAP))?;
    Ok(WORKLOADS.map(|workload| measure(settings, &devices, &volumes[workload.volumes])))
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    let mut pools = Vec::new();
    for count in 1..=DEVICES_MAX {
        pools.push(measure_pool(settings, count)?);
    }
    for (index, workload) in WORKLOADS.iter().enumerate() {
        let one_device = pools[0][index].iops;
        let mut lowest = f64::INFINITY;
        let mut shares = Vec::new();
        let mut balances = Vec::new();
        for (pool, count) in pools.iter().zip(1_u32..) {
            let share = pool[index].iops / (f64::from(count) * one_device);
            lowest = lowest.min(share);
            shares.push(format!("{share:.2}"));
            balances.push(format!("{:.2}", pool[index].balance));
        }
        let details = format!(
            "1 to {DEVICES_MAX} devices: {}; mean ÷ busiest device: {}; one device: {one_device:.0} of {CAP} IOPS",
            shares.join(", "),
            balances.join(", ")
        );
        row(
            &format!("scaling report, {}: lowest share of linear", workload.name),
            lowest,
            workload.goal,
            &details,
        );
    }
    Ok(())
}
