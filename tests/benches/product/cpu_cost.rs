//! Workloads on one data core.

use ashlar_tests::testbed::{Build, Endpoint, Server, pools};

use crate::Settings;
use crate::measure::ONE_CORE;
use crate::report::{Goal, row};

/// The size of every volume.
pub(crate) const VOLUME_MIB: u64 = 256;
/// Device paths must be unique, hence the different sizes.
pub(crate) const MEMORY_DEVICES: [&str; 2] = ["memory:2048 MiB", "memory:2052 MiB"];

pub(crate) fn filled_mirror(build: &Build, tables: &str) -> (Server, Endpoint) {
    let server = Server::start_cluster(build, ONE_CORE, tables);
    let volume = server.create_mirror("db", &format!("{VOLUME_MIB}m"));
    volume.fill(VOLUME_MIB);
    (server, volume)
}

/// Starts a node with a mirror of memory devices.
pub(crate) fn memory_mirror(build: &Build) -> (Server, Endpoint) {
    filled_mirror(build, &pools(2, &MEMORY_DEVICES))
}

/// Overwrites a volume until its memory devices have allocated their journals and moved to huge pages.
pub(crate) fn warm_up(volume: &Endpoint) {
    volume.perf("--rw write --time 6s");
}

pub(crate) fn run(settings: &Settings) {
    let (_server, volume) = memory_mirror(&Build::current());
    warm_up(&volume);
    for rw in ["read", "write"] {
        let [iops] = settings.iops([&volume], &format!("--rw {rw} --depth 128"));
        row(
            &format!("memory mirror: thousand {rw}s per second, depth 128"),
            iops.median() / 1e3,
            Goal::None,
            "",
        );
        let report = settings.perf(&volume, &format!("--rw {rw} --depth 1"));
        let latency_us = |percentile| report.number(&format!("/total/all/latency_ns/{percentile}")) / 1e3;
        let details = format!("p99 {:.0} µs", latency_us("p99"));
        row(&format!("memory mirror: median µs per {rw}, depth 1"), latency_us("p50"), Goal::None, &details);
    }
}
