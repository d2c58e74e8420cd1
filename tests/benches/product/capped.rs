//! A mirror on loop devices that are throttled far below what the CPU can drive, so that the devices are the limit.

use std::io;

use ashlar_tests::loop_device::{LoopDevice, RateLimit, Throttle};
use ashlar_tests::testbed::{Build, Server};

use crate::measure::interleave;
use crate::report::{Goal, iops_ratio};
use crate::{Settings, fio};

/// IOPS limit of each device.
const CAP: u64 = 4000;
const DEVICES: usize = 8;
const DEVICE_MIB: u64 = 40 << 10;
/// The throttle admits I/O in bursts of about 100 ms, so measurements are longer by this factor. They vary
/// little, so there are fewer of them.
pub(crate) const TIME_FACTOR: u64 = 8;

/// Creates sparse loop devices that behave like data center drives.
pub(crate) fn create_devices(count: usize) -> io::Result<Vec<LoopDevice>> {
    create_sized_devices(count, DEVICE_MIB)
}

/// Like [`create_devices`], with the given size.
pub(crate) fn create_sized_devices(count: usize, mib: u64) -> io::Result<Vec<LoopDevice>> {
    let create = |_| {
        let device = LoopDevice::sparse(mib)?;
        device.without_cache()?;
        // A request that finds the queue full is resubmitted, and the throttle would count it twice.
        device.with_deep_queue()?;
        Ok(device)
    };
    (0..count).map(create).collect()
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    let seconds = TIME_FACTOR * settings.seconds;
    let throttle = Throttle::new()?;
    let devices = create_devices(DEVICES)?;
    let raw = create_devices(DEVICES)?;
    let server = Server::start_cluster(&Build::current(), "", "");
    server.add_devices(&devices);
    let volume = server.create_mirror("db", "32g");
    // Allocates the extents.
    volume.perf("--rw write --rate 30000 --warmup 0s --time 3s");
    throttle.set(&devices, RateLimit::Iops(CAP))?;
    throttle.set(&raw, RateLimit::Iops(CAP))?;
    let raw = Vec::from_iter(raw.iter().map(|device| device.path().to_owned()));
    let job =
        format!("--rw=randwrite --iodepth=128 --size=128m --time_based --ramp_time=1 --runtime={seconds}");
    let [mirror, raw] = interleave(settings.rounds.div_ceil(2), |index| match index {
        0 => volume.perf(&format!("--rw write --queues 32 --warmup 1s -t {seconds}s")).iops(),
        _ => fio::iops(&raw, &job) / 2.0,
    });
    iops_ratio(
        "mirrored writes ÷ half of fio's: 8 throttled devices, 32 queues",
        &mirror,
        &raw,
        Goal::AtLeast(0.95),
    );
    Ok(())
}
