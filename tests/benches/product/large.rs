//! Costs that must not grow with the size of a volume or device. The devices are sparse and live in memory.

use std::io;
use std::process::Stdio;
use std::time::{Duration, Instant};

use ashlar_sim::write_cost::Workload;
use ashlar_tests::loop_device::LoopDevice;
use ashlar_tests::testbed::{Build, Server, pools};

use crate::Settings;
use crate::measure::ONE_CORE;
use crate::report::{Goal, row, time_ratio};

/// Holds a 4 TiB replica, metadata and the pool's reserve.
const DEVICE_MIB: u64 = 4600 << 10;
/// Random writes over the whole volume before the crash. Most of them allocate an extent.
const WRITES_BEFORE_CRASH: u64 = 200_000;
const WRITE_RATE: u64 = 20_000;

/// Duration of the full-speed overwrites that the crash interrupts. They lengthen the journals, and leave unflushed
/// writes that recovery must verify.
const OVERWRITE_TIME: Duration = Duration::from_secs(20);

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    let build = Build::current();
    let devices = [LoopDevice::sparse(DEVICE_MIB)?, LoopDevice::sparse(DEVICE_MIB)?];
    let paths = devices.each_ref().map(|device| build.format(device.path(), ""));
    let mut server = Server::start_cluster(&build, ONE_CORE, &pools(2, &paths));
    let volumes = [server.create_mirror("small", "1g"), server.create_mirror("large", "4t")];
    let [small, large] = settings.interleave(|index| {
        let report = settings.perf(&volumes[index], "--rw commit -d 1 --length 64m");
        report.number("/total/all/latency_ns/p50") / 1e3
    });
    time_ratio("write + flush latency: 4 TiB ÷ 1 GiB volume", &large, &small, Goal::AtMost(1.1));

    let seconds = WRITES_BEFORE_CRASH / WRITE_RATE;
    let writes =
        volumes[1].perf(&format!("--rw write --rate {WRITE_RATE} --warmup 0s -t {seconds}s")).operations();
    let before = server.device_operations("write");
    let mut load = volumes[1].perf_command("--rw write --length 512m --time 600s");
    let mut load = load.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    std::thread::sleep(OVERWRITE_TIME);
    let overwrites = (server.device_operations("write") - before) / 2.0;
    server.node.crash().expect("kill ashlard");
    load.kill()?;
    load.wait()?;
    let start = Instant::now();
    server.node.restart().expect("restart ashlard");
    volumes[1].wait_until_readable();
    let details = format!(
        "two devices, one core; killed under load after {:.0}k scattered and {:.0}k dense writes",
        writes / 1e3,
        overwrites / 1e3
    );
    row(
        "seconds to the first I/O after a crash, 4 TiB",
        start.elapsed().as_secs_f64(),
        Goal::AtMost(3.0),
        &details,
    );
    Ok(())
}

/// Simulates one full-size lane of the device's four. Both replicas of a mirror perform the same I/O.
pub(crate) fn amplification() {
    let workload = Workload { lanes: 1, scale: 1, warmup_checkpoints: 1, checkpoints: 1 };
    let cost = workload.measure().expect("run the simulation");
    let details = format!(
        "{:.2} blocks written, {:.2} reads; 1 GiB cache",
        2.0 * cost.blocks_written,
        2.0 * cost.reads
    );
    row("device writes per mirrored write, simulated 8 TiB", 2.0 * cost.writes, Goal::AtMost(2.2), &details);
}
