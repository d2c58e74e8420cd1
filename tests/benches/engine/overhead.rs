//! Engine overhead on one core: mirrored writes and verified reads compared with raw I/O.

use std::rc::Rc;

use ashlar_io::PrimaryEpoch;
use ashlar_tests::statistics::median;

use crate::Settings;
use crate::fixture::{self, Fixture, FixtureConfig, Workload};
use crate::load::{self, Point, Until};

/// Runs the benchmark and prints its table.
pub(crate) async fn run(settings: Settings) -> Result<(), String> {
    let devices = (0..2).map(|index| match settings.devices.get(index) {
        Some(path) => fixture::file(path),
        None => Ok(fixture::memory(4)),
    });
    let shape = FixtureConfig::mirror(devices.collect::<Result<_, _>>()?, settings.lanes, settings.span);
    let fixture: Rc<Fixture> = Rc::new(Fixture::open(&shape, PrimaryEpoch(1)).await?);
    fixture.fill().await?;
    for number in 0..fixture.span.blocks {
        fixture.operation(Workload::RawWrites, number).await?;
    }
    let workloads: Vec<Workload> = match settings.only {
        Some(only) => Workload::ALL.into_iter().skip(only).take(1).collect(),
        None => Workload::ALL.to_vec(),
    };
    let mut points = vec![Vec::new(); workloads.len()];
    let until = Until::Seconds(settings.seconds);
    for _ in 0..settings.rounds {
        for (work, points) in workloads.iter().zip(&mut points) {
            points.push(load::run(&fixture, *work, settings.depth, until).await?);
        }
    }
    fixture.close().await?;
    println!("Depth {}, {} lanes per device, {} MiB used:\n", settings.depth, settings.lanes, settings.span);
    println!("| workload | IOPS | user time | total CPU time | journal I/O per write and device | tables |");
    println!("|---|---|---|---|---|---|");
    for (work, points) in workloads.iter().zip(&points) {
        let median_of = |value: fn(&Point) -> f64| median(points, value);
        println!(
            "| {work} | {:.1}k | {:.2} µs | {:.2} µs | {:.4} | {:.4} |",
            median_of(Point::iops) / 1000.0,
            median_of(|point| point.user_seconds * 1e6 / point.operations),
            median_of(Point::cpu_us),
            median_of(|point| point.journal_writes / point.operations),
            median_of(|point| point.metadata / point.operations),
        );
    }
    println!();
    Ok(())
}
