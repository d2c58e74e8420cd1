//! Scaling of verified reads with the number of saturated devices, relative to fio on one device.

use std::rc::Rc;

use ashlar_io::PrimaryEpoch;
use ashlar_store::lane::LaneConfig;
use ashlar_tests::loop_device::RateLimit;
use ashlar_tests::statistics::median;

use crate::Settings;
use crate::fio::{self, Job};
use crate::fixture::{self, Fixture, FixtureConfig, Span, Workload};
use crate::load::{self, Until};

/// Device count, and whether checksum pages fit in the cache.
const POINTS: [(usize, bool); 5] = [(1, true), (2, true), (4, true), (8, true), (2, false)];

/// Runs the benchmark and prints its table.
pub(crate) async fn run(settings: Settings) -> Result<(), String> {
    // Halve the limit so that one core can saturate eight devices.
    let cap = settings.cap / 2;
    println!("Random 4 KiB reads, depth 128 per device, each capped to {cap} I/Os per second:\n");
    println!("| devices | replicas | checksums | fio, one device | verified reads | times one device |");
    println!("|---|---|---|---|---|---|");
    for (count, cached) in POINTS {
        let devices = fixture::loop_devices(count, 8192)?;
        let disks = devices.iter().map(|device| fixture::file(device.path())).collect::<Result<_, _>>()?;
        let mut shape = FixtureConfig::mirror(disks, 4, 0);
        shape.replicas = count.min(2);
        // Touch a few blocks in many extents, so that nearly every uncached read must load a checksum page.
        shape.span = Span { blocks: 16384, stride: 64 };
        if !cached {
            shape.config = LaneConfig { cache_pages: 4, ..LaneConfig::default() };
        }
        let fixture: Rc<Fixture> = Rc::new(Fixture::open(&shape, PrimaryEpoch(1)).await?);
        fixture.fill().await?;
        let throttle = fixture::throttled(&devices, RateLimit::Iops(cap))?;
        let mut points = Vec::new();
        for _ in 0..settings.rounds {
            let job = Job { rw: "randread", kib: 4, queues: 1, depth: 128, seconds: settings.seconds };
            let fio = fio::run(&devices[..1], job).await?;
            let until = Until::Seconds(settings.seconds);
            points.push((fio, load::run(&fixture, Workload::VerifiedReads, count * 128, until).await?));
        }
        println!(
            "| {count} | {} | {} | {:.0} | {:.0} | {:.2} |",
            shape.replicas,
            if cached { "in memory" } else { "on the devices" },
            median(&points, |(fio, _)| fio.iops),
            median(&points, |(_, point)| point.iops()),
            median(&points, |(fio, point)| point.iops() / fio.iops),
        );
        drop(throttle);
        fixture.close().await?;
    }
    println!();
    Ok(())
}
