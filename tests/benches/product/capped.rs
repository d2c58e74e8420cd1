//! Mirrors on loop devices that are throttled far below what the CPU can drive, so that the devices are the limit.

use std::io;

use ashlar_tests::loop_device::{LoopDevice, RateLimit, Throttle};
use ashlar_tests::testbed::{Build, Endpoint, Server, pools};

use crate::measure::{ONE_CORE, interleave};
use crate::report::{Goal, iops_ratio};
use crate::{Settings, fio};

/// IOPS limit of each device.
const CAP: u64 = 8000;
const DEVICE_MIB: u64 = 40 << 10;
/// The written part of the volume, to which reads are confined.
const FILLED_MIB: u64 = 512;
/// The throttle admits I/O in bursts of about 100 ms, so measurements are longer by this factor. They vary
/// little, so there are fewer of them.
const TIME_FACTOR: u64 = 8;

/// A 32 GiB volume, with the daemon and devices in the order in which they must be dropped.
struct Mirror {
    volume: Endpoint,
    _server: Server,
    _devices: Vec<LoopDevice>,
}

fn create_devices(count: usize) -> io::Result<Vec<LoopDevice>> {
    let create = |_| {
        let device = LoopDevice::sparse(DEVICE_MIB)?;
        device.without_cache()?;
        // A request that finds the queue full is resubmitted, and the throttle would count it twice.
        device.with_deep_queue()?;
        Ok(device)
    };
    (0..count).map(create).collect()
}

impl Mirror {
    fn start(count: usize, throttle: &Throttle) -> io::Result<Self> {
        let (build, devices) = (Build::current(), create_devices(count)?);
        let paths: Vec<_> = devices.iter().map(|device| build.format(device.path(), "")).collect();
        let server = Server::start_cluster(&build, ONE_CORE, &pools(2, &paths));
        let volume = server.create_mirror("db", "32g");
        volume.fill(FILLED_MIB);
        // Allocates the remaining extents.
        volume.perf("--rw write --rate 30000 --warmup 0s --time 3s");
        throttle.set(&devices, RateLimit::Iops(CAP))?;
        Ok(Self { volume, _server: server, _devices: devices })
    }
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    let seconds = TIME_FACTOR * settings.seconds;
    let iops =
        |mirror: &Mirror, load: &str| mirror.volume.perf(&format!("{load} --warmup 1s -t {seconds}s")).iops();
    let throttle = Throttle::new()?;
    let (two, raw) = (Mirror::start(2, &throttle)?, create_devices(1)?);
    throttle.set(&raw, RateLimit::Iops(CAP))?;
    // Depth 128 saturates the device, so one baseline serves both workloads.
    let job =
        format!("--rw=randwrite --iodepth=128 --size=128m --time_based --ramp_time=1 --runtime={seconds}");
    let [deep, raw, shallow] = interleave(settings.rounds.div_ceil(2), |index| match index {
        0 => iops(&two, "--rw write --queues 32"),
        1 => fio::iops(&[raw[0].path().to_owned()], &job),
        _ => iops(&two, "--rw write --queues 1"),
    });
    iops_ratio("throttled mirror ÷ fio: writes over 32 GiB, 32 queues", &deep, &raw, Goal::AtLeast(0.98));
    iops_ratio("throttled mirror ÷ fio: writes over 32 GiB, 1 queue", &shallow, &raw, Goal::AtLeast(0.95));

    let eight = Mirror::start(8, &throttle)?;
    for rw in ["read", "write"] {
        // Both mirrors get four queues per device.
        let load = |queues| format!("--rw {rw} --queues {queues} --length {FILLED_MIB}m");
        let [two, eight] = interleave(settings.rounds.div_ceil(5), |index| match index {
            0 => 4.0 * iops(&two, &load(8)),
            _ => iops(&eight, &load(32)),
        });
        iops_ratio(
            &format!("8 throttled devices ÷ 4 times 2 devices: {rw}s"),
            &eight,
            &two,
            Goal::AtLeast(0.98),
        );
    }
    Ok(())
}
