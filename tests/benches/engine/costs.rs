//! Cost of a mirrored write: CPU time at queue depth 128 and latency at queue depth 1.

use std::rc::Rc;

use ashlar_io::PrimaryEpoch;
use ashlar_reactor::now;
use ashlar_tests::statistics::median;

use crate::Settings;
use crate::fio::{self, Job};
use crate::fixture::{self, Fixture, FixtureConfig, Span, Workload};
use crate::load::{self, Point, Until};
use crate::slow_disk::{LATENCY, SlowWorld};

/// Number of extents written in the latency benchmark.
const EXTENTS: u64 = 500;

/// One round of the CPU benchmark.
struct CpuRound {
    fio: fio::Outcome,
    raw: Point,
    mirrored: Point,
}

/// Mean write latencies in one round of the latency benchmark, in microseconds.
struct Latencies {
    raw: f64,
    mirrored: f64,
}

/// Compares CPU time with that of two raw writes issued by fio.
pub(crate) async fn cpu(settings: Settings) -> Result<(), String> {
    let devices = fixture::loop_devices(2, 2048)?;
    let disks = devices.iter().map(|device| fixture::file(device.path())).collect::<Result<_, _>>()?;
    let fixture: Rc<Fixture> =
        Rc::new(Fixture::open(&FixtureConfig::mirror(disks, 4, 128), PrimaryEpoch(1)).await?);
    fixture.fill().await?;
    let mut points = Vec::new();
    for _ in 0..settings.rounds {
        let seconds = settings.seconds;
        let fio = fio::run(&devices, Job { rw: "randwrite", kib: 4, queues: 1, depth: 128, seconds }).await?;
        let until = Until::Seconds(seconds);
        let raw = load::run(&fixture, Workload::RawWrites, 128, until).await?;
        let mirrored = load::run(&fixture, Workload::MirroredWrites, 128, until).await?;
        points.push(CpuRound { fio, raw, mirrored });
    }
    println!("CPU time at depth 128 on unthrottled memory-backed loop devices:\n");
    println!(
        "| fio, two raw writes | two raw writes from a data core | mirrored, checksummed write | ratio to fio |"
    );
    println!("|---|---|---|---|");
    println!(
        "| {:.2} µs | {:.2} µs | {:.2} µs | {:.2} |\n",
        median(&points, |point| point.fio.cpu_us * 2.0),
        median(&points, |point| point.raw.cpu_us()),
        median(&points, |point| point.mirrored.cpu_us()),
        median(&points, |point| point.mirrored.cpu_us() / (point.fio.cpu_us * 2.0)),
    );
    fixture.close().await
}

/// Returns the mean latency of serial writes, each to a different extent.
async fn latency_us(fixture: &Fixture<SlowWorld>, work: Workload) -> Result<f64, String> {
    let start_time = now();
    for number in 0..EXTENTS {
        fixture.operation(work, number).await?;
    }
    Ok((now() - start_time).as_secs_f64() * 1e6 / EXTENTS as f64)
}

/// Compares the latency of a mirrored overwrite at depth 1 with that of raw writes.
pub(crate) async fn latency(settings: Settings) -> Result<(), String> {
    let mut shape = FixtureConfig::mirror(vec![fixture::memory(20), fixture::memory(20)], 4, 0);
    shape.span = Span { blocks: EXTENTS, stride: 1024 };
    let fixture = Fixture::open(&shape, PrimaryEpoch(1)).await?;
    fixture.fill().await?;
    latency_us(&fixture, Workload::RawWrites).await?;
    let mut points = Vec::new();
    // Rounds are short and noisy, so run more of them.
    for _ in 0..settings.rounds * 5 {
        let raw = latency_us(&fixture, Workload::RawWrites).await?;
        let mirrored = latency_us(&fixture, Workload::MirroredWrites).await?;
        points.push(Latencies { raw, mirrored });
    }
    let latency_micros = LATENCY.as_micros();
    println!(
        "Mean latency at depth 1 on devices with {latency_micros} µs latency; raw writes go to both in parallel:\n"
    );
    println!("| write | latency | ratio |");
    println!("|---|---|---|");
    println!("| raw, to both devices | {:.1} µs | |", median(&points, |point| point.raw));
    println!(
        "| mirrored | {:.1} µs | {:.2} |\n",
        median(&points, |point| point.mirrored),
        median(&points, |point| point.mirrored / point.raw)
    );
    fixture.close().await
}
