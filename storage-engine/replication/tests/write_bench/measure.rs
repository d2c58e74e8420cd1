//! The measurements, which run one after the other on a volume that has been filled completely.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Bugs, World};
use ashlar_sim::Simulation;

use super::drive::Drive;
use super::load::{Load, Pattern};
use super::mirror::{MIB, Mirror, MirrorVolume, VOLUME_BLOCKS};
use super::server::Server;

/// Enough random writes to reach every extent.
const WARMUP_WRITES: u64 = 5_000;

/// Writes that a secondary misses, about one per 256 blocks of the volume.
const MISSED_WRITES: u64 = 2_000;

/// Writes between the last checkpoint and a power cut.
const WRITES_BEFORE_CRASH: u64 = 5_000;

/// The part of the neighbor that is written: an extent in each shard.
const NEIGHBOR_MIB: u64 = 128;

/// Time in which the lanes notice a new load, and fill their write logs.
const WARMUP: Duration = Duration::from_millis(10);

/// How many writes of a lone writer are skipped, and how many are then measured.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    warmup: u64,
    writes: u64,
}

impl Sample {
    /// For the tests, because the busy volume can write hundreds of blocks in the time of each. Beside random writes
    /// on 2 × 8 protected drives, the mean has a standard error of 1.5%.
    pub(super) const SHORT: Self = Self { warmup: 75, writes: 300 };

    /// Beside sequential writes on many consumer drives, the latency takes about 1,000 writes to settle. The mean of
    /// 300 then still has a standard error of 10%, and that of this many has 2%.
    pub(super) const LONG: Self = Self { warmup: 1_000, writes: 9_000 };
}

/// The steady state of a load.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rate {
    /// Requests per second.
    pub(super) iops: f64,
    /// Mean latency of a request.
    pub(super) latency_us: f64,
    /// Blocks written to one replica for each block that the host wrote.
    pub(super) amplification: f64,
    /// Device writes per request, for both replicas together.
    pub(super) device_writes: f64,
    /// Flushes per request, for one replica.
    pub(super) flushes: f64,
}

/// The results on one type of drive. Loads are random overwrites of 4 KiB, unless their name says otherwise.
#[derive(Debug)]
pub(super) struct Results {
    pub(super) raw_iops: f64,
    pub(super) depth_1: Rate,
    pub(super) depth_16: Rate,
    pub(super) depth_128: Rate,
    pub(super) commit_depth_1: Rate,
    pub(super) commit_depth_16: Rate,
    pub(super) sequential: Rate,
    pub(super) hot_block: Rate,
    /// Writes to 256 MiB at depth 1.
    pub(super) small_range: Rate,
    /// Depth 128 again, just before the volume is degraded. With a volatile cache, that rate settles at one of two
    /// levels, depending on whether the write log overflows, so it is compared only with a recent one.
    pub(super) healthy_depth_128: Rate,
    pub(super) degraded_depth_1: Rate,
    pub(super) degraded_depth_128: Rate,
    /// Blocks that a resync reads on the busier side, for each block that it has to copy.
    pub(super) resync_amplification: f64,
    pub(super) recovery_ms_depth_1: f64,
    pub(super) recovery_ms_depth_128: f64,
}

/// The results that depend most on the number of lanes.
#[derive(Debug)]
pub(super) struct SpreadResults {
    /// The rate that saturates the drives of one replica.
    pub(super) raw_iops: f64,
    pub(super) depth_128: Rate,
    /// Commits of 8 writes, one at a time.
    pub(super) commit: Rate,
    /// Mean latency at depth 1 beside another volume's random writes at depth 128, and its sequential ones at depth 8.
    pub(super) beside_random_us: f64,
    pub(super) beside_sequential_us: f64,
}

/// Runs `measure` on a full volume.
fn with_mirror<T>(drive: Drive, server: Server, measure: impl AsyncFnOnce(&mut Mirror) -> T) -> T {
    let simulation = Simulation::with_limit(1, Bugs::NONE, u64::MAX);
    simulation.schedule_in_order();
    let results = simulation.world().run(async {
        let mirror = &mut Mirror::create(&simulation, drive, server).await;
        let mebibytes = VOLUME_BLOCKS / MIB;
        Load::start(mirror, Pattern::Sequential, 8, mebibytes).wait_for(mebibytes).await;
        // Reach the steady state, in which every extent has been overwritten.
        Load::start(mirror, Pattern::RANDOM, 128, WARMUP_WRITES).wait_for(WARMUP_WRITES).await;
        measure(mirror).await
    });
    simulation.finish();
    results
}

pub(super) fn measure_spread(drive: Drive, server: Server, beside_sequential: Sample) -> SpreadResults {
    with_mirror(drive, server, async |mirror| {
        let neighbor = mirror.create_neighbor().await;
        Load::start_on(mirror, &neighbor, Pattern::Sequential, 8, NEIGHBOR_MIB).wait_for(NEIGHBOR_MIB).await;
        // The lanes take the space for their write logs at the first overwrite in a shallow queue.
        Load::start(mirror, Pattern::RANDOM, 1, 500).wait_for(500).await;
        SpreadResults {
            raw_iops: drive.raw_iops() * server.drives as f64,
            depth_128: rate(mirror, Pattern::RANDOM, 128, 12_000).await,
            commit: rate(mirror, Pattern::Commit { writes: 8 }, 1, 1_500).await,
            beside_random_us: latency_beside(mirror, &neighbor, Pattern::RANDOM, 128, Sample::SHORT).await,
            beside_sequential_us: latency_beside(
                mirror,
                &neighbor,
                Pattern::Sequential,
                8,
                beside_sequential,
            )
            .await,
        }
    })
}

/// Returns the mean latency in µs of writes at depth 1 to `neighbor`, while the mirror's own volume has a load.
async fn latency_beside(
    mirror: &Mirror,
    neighbor: &Rc<MirrorVolume>,
    pattern: Pattern,
    depth: u64,
    sample: Sample,
) -> f64 {
    mirror.settle().await;
    let busy = Load::start(mirror, pattern, depth, u64::MAX);
    let lone = Load::start_on(mirror, neighbor, Pattern::Random { blocks: NEIGHBOR_MIB * MIB }, 1, u64::MAX);
    mirror.primary().sleep(WARMUP).await;
    let warmup = lone.completed() + sample.warmup;
    lone.wait_for(warmup).await;
    let start_ns = mirror.simulation.now_ns();
    lone.wait_for(warmup + sample.writes).await;
    let elapsed_ns = mirror.simulation.now_ns() - start_ns;
    lone.stop().await;
    busy.stop().await;
    elapsed_ns as f64 / 1e3 / sample.writes as f64
}

pub(super) fn measure(drive: Drive, server: Server) -> Results {
    with_mirror(drive, server, async |mirror| {
        // The last measurements leave the volume degraded, so the order matters.
        Results {
            raw_iops: drive.raw_iops(),
            depth_1: rate(mirror, Pattern::RANDOM, 1, 4_000).await,
            depth_16: rate(mirror, Pattern::RANDOM, 16, 6_000).await,
            depth_128: rate(mirror, Pattern::RANDOM, 128, 12_000).await,
            commit_depth_1: rate(mirror, Pattern::Commit { writes: 1 }, 1, 1_000).await,
            commit_depth_16: rate(mirror, Pattern::Commit { writes: 1 }, 16, 2_000).await,
            sequential: rate(mirror, Pattern::Sequential, 8, 256).await,
            hot_block: rate(mirror, Pattern::Random { blocks: 1 }, 1, 2_000).await,
            small_range: rate(mirror, Pattern::Random { blocks: 256 * MIB }, 1, 4_000).await,
            resync_amplification: resync_amplification(mirror).await,
            recovery_ms_depth_1: recovery_ms(mirror, 1).await,
            recovery_ms_depth_128: recovery_ms(mirror, 128).await,
            healthy_depth_128: rate(mirror, Pattern::RANDOM, 128, 12_000).await,
            degraded_depth_1: degraded_rate(mirror, 1, 4_000).await,
            degraded_depth_128: degraded_rate(mirror, 128, 12_000).await,
        }
    })
}

/// Measures `requests` in the middle of a load. The warm-up fills the write log, so that it cannot hide any work.
async fn rate(mirror: &Mirror, pattern: Pattern, depth: u64, requests: u64) -> Rate {
    mirror.settle().await;
    let load = Load::start(mirror, pattern, depth, u64::MAX);
    mirror.primary().sleep(WARMUP).await;
    let warmup = (load.completed() + 1).max(requests / 4);
    load.wait_for(warmup).await;
    let start_ns = mirror.simulation.now_ns();
    let before = mirror.work();
    load.wait_for(warmup + requests).await;
    let seconds = (mirror.simulation.now_ns() - start_ns) as f64 / 1e9;
    let after = mirror.work();
    load.stop().await;
    let written = after[0].blocks_written - before[0].blocks_written;
    let writes = after[0].writes + after[1].writes - before[0].writes - before[1].writes;
    let iops = requests as f64 / seconds;
    Rate {
        iops,
        latency_us: depth as f64 / iops * 1e6,
        amplification: written as f64 / (requests * pattern.request_blocks()) as f64,
        device_writes: writes as f64 / requests as f64,
        flushes: (after[0].flushes - before[0].flushes) as f64 / requests as f64,
    }
}

async fn degraded_rate(mirror: &Mirror, depth: u64, requests: u64) -> Rate {
    mirror.stop_secondary();
    let rate = rate(mirror, Pattern::RANDOM, depth, requests).await;
    assert_eq!(mirror.in_sync_replicas(), 1);
    rate
}

/// Kills the secondary under load, and resyncs it from a primary that has stayed up.
async fn resync_amplification(mirror: &mut Mirror) -> f64 {
    mirror.settle().await;
    let load = Load::start(mirror, Pattern::RANDOM, 16, 2 * MISSED_WRITES);
    load.wait_for(MISSED_WRITES).await;
    mirror.stop_secondary();
    load.wait_for(2 * MISSED_WRITES).await;
    mirror.settle().await;
    mirror.restart_secondary().await;
    let before = mirror.work();
    mirror.resync_secondary().await;
    let after = mirror.work();
    let copied = mirror.volume.counts().copied;
    assert!(copied.abs_diff(MISSED_WRITES) < MISSED_WRITES / 10, "copied {copied} blocks");
    let read = |node: usize| after[node].blocks_read - before[node].blocks_read;
    read(0).max(read(1)) as f64 / copied as f64
}

/// Cuts the power of both nodes under load, and returns the time until a read completes.
async fn recovery_ms(mirror: &mut Mirror, depth: u64) -> f64 {
    mirror.settle().await;
    Load::start(mirror, Pattern::RANDOM, depth, u64::MAX).wait_for(WRITES_BEFORE_CRASH).await;
    let start_ns = mirror.simulation.now_ns();
    mirror.power_cycle().await;
    let piece = mirror.volume.layout().single_piece(0, BLOCK_BYTES as u64).expect("a block is one piece");
    mirror.volume.read(&piece).await.expect("read first block");
    assert_eq!(mirror.in_sync_replicas(), 2);
    (mirror.simulation.now_ns() - start_ns) as f64 / 1e6
}
