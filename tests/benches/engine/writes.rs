//! Mirrored write throughput on saturated devices, relative to raw writes.

use std::rc::Rc;

use ashlar_io::PrimaryEpoch;
use ashlar_tests::loop_device::RateLimit;
use ashlar_tests::statistics::median;

use crate::Settings;
use crate::fio::{self, Job};
use crate::fixture::{self, Fixture, FixtureConfig, Workload};
use crate::load::{self, Point, Until};
use crate::slow_disk::{LATENCY, PARALLELISM, SlowWorld};

/// Lane counts per device to compare.
const LANES: [u32; 3] = [2, 4, 16];
/// Working set size.
const MIB: u64 = 64;
/// Depth of each queue.
const DEPTH: usize = 128;

fn print_header() {
    println!(
        "| lanes per device | in flight | raw | mirrored | ratio | journal per write | tables and pages |"
    );
    println!("|---|---|---|---|---|---|---|");
}

/// Prints one row from pairs of raw IOPS and mirrored measurements.
fn row(lanes: u32, queues: usize, points: &[(f64, Point)]) {
    println!(
        "| {lanes} | {queues} × {DEPTH} | {:.0} | {:.0} | {:.3} | {:.4} | {:.4} |",
        median(points, |(raw, _)| *raw),
        median(points, |(_, point)| point.iops()),
        median(points, |(raw, point)| point.iops() / raw),
        median(points, |(_, point)| point.journal_writes / point.operations),
        median(points, |(_, point)| point.metadata / point.operations),
    );
}

/// Measures throttled loop devices against fio on the slower device.
pub(crate) async fn throttled(settings: Settings) -> Result<(), String> {
    println!(
        "Random 4 KiB writes, two loop devices capped to {} I/Os per second, raw by fio:\n",
        settings.cap
    );
    print_header();
    for lanes in LANES {
        let devices = fixture::loop_devices(2, 2048)?;
        let disks = devices.iter().map(|device| fixture::file(device.path())).collect::<Result<_, _>>()?;
        let fixture: Rc<Fixture> =
            Rc::new(Fixture::open(&FixtureConfig::mirror(disks, lanes, MIB), PrimaryEpoch(1)).await?);
        fixture.fill().await?;
        let throttle = fixture::throttled(&devices, RateLimit::Iops(settings.cap))?;
        for queues in [1, 32] {
            let mut points = Vec::new();
            // Run longer to amortize the ramp-up and drain of thousands of in-flight writes.
            let seconds = if queues == 1 { settings.seconds } else { settings.seconds * 4 };
            for _ in 0..settings.rounds {
                let job = Job { rw: "randwrite", kib: 4, queues, depth: DEPTH, seconds };
                let raw = fio::run(&devices, job).await?.iops;
                let until = Until::Seconds(seconds);
                let mirrored = load::run(&fixture, Workload::MirroredWrites, queues * DEPTH, until).await?;
                points.push((raw, mirrored));
            }
            row(lanes, queues, &points);
        }
        drop(throttle);
        fixture.close().await?;
    }
    println!();
    Ok(())
}

/// Measures devices with a constant service time. Throttled loop devices complete I/O in bursts instead.
pub(crate) async fn paced(settings: Settings) -> Result<(), String> {
    let pace = LATENCY.as_micros() as usize / PARALLELISM;
    println!("Random 4 KiB writes, two memory devices that complete an I/O every {pace} µs:\n");
    print_header();
    for lanes in LANES {
        let shape = FixtureConfig::mirror(vec![fixture::memory(4), fixture::memory(4)], lanes, MIB);
        let fixture = Rc::new(Fixture::<SlowWorld>::open(&shape, PrimaryEpoch(1)).await?);
        fixture.fill().await?;
        let mut points = Vec::new();
        for _ in 0..settings.rounds {
            let until = Until::Seconds(settings.seconds);
            let raw = load::run(&fixture, Workload::RawWrites, DEPTH, until).await?.iops();
            points.push((raw, load::run(&fixture, Workload::MirroredWrites, DEPTH, until).await?));
        }
        row(lanes, 1, &points);
        fixture.close().await?;
    }
    println!();
    Ok(())
}
