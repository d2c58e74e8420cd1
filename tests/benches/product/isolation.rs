//! Isolation on a mirror of two files: between queues, between volumes, and by limits.

use std::thread;

use ashlar_tests::command::succeed;
use ashlar_tests::testbed::{Build, Endpoint, Server, pools};

use crate::Settings;
use crate::cpu_cost::filled_mirror;
use crate::report::{Goal, iops_ratio, row, time_ratio};

/// Size of the second volume.
const NEIGHBOR_MIB: u64 = 512;

const READERS: &str = "--group readers:queues=6,depth=4";
/// The fraction of their IOPS that the readers must keep.
const READER_SHARE: f64 = 0.4;
const DEEP: &str = "--group deep:queues=1,depth=1023";

pub(crate) fn run(settings: &Settings) {
    let build = Build::current();
    let (_directory, files) = build.create_files(2, "--create 2g");
    let (server, volume) = filled_mirror(&build, &pools(2, &files));
    let neighbor = server.create_mirror("neighbor", &format!("{NEIGHBOR_MIB}m"));
    neighbor.fill(NEIGHBOR_MIB);
    deep_queue(settings, "file", &volume);
    heavy_writer(settings, &volume, &neighbor);
    limits(settings, &server, &neighbor);
}

/// Measures six readers of depth 4 beside one queue of depth 1023.
pub(crate) fn deep_queue(settings: &Settings, kind: &str, volume: &Endpoint) {
    let read = |groups: &str| settings.perf(volume, &format!("--rw read {groups}"));
    let mut totals = Vec::new();
    let [alone, maximum, beside] = settings.interleave(|index| match index {
        0 => read(READERS).iops(),
        1 => read(DEEP).iops(),
        _ => {
            let report = read(&format!("{READERS} {DEEP}"));
            totals.push(report.iops());
            report.number("/groups/0/total/all/iops")
        }
    });
    iops_ratio(
        &format!("{kind} mirror: six readers beside a deep queue ÷ alone"),
        &beside,
        &alone,
        Goal::AtLeast(READER_SHARE),
    );
    iops_ratio(
        &format!("{kind} mirror: their total ÷ the deep queue alone"),
        &totals.into(),
        &maximum,
        Goal::None,
    );
}

fn heavy_writer(settings: &Settings, volume: &Endpoint, neighbor: &Endpoint) {
    let heavy = format!("--cpus 1 --rw write -s 1m -d 32 -q 8 --warmup 400ms --time {}s", settings.seconds);
    let [alone, beside] = settings.interleave(|index| {
        thread::scope(|scope| {
            if index == 1 {
                scope.spawn(|| neighbor.perf(&heavy));
            }
            settings.perf(volume, "--rw write -d 1 --rate 200").number("/total/all/latency_ns/p50") / 1e3
        })
    });
    time_ratio("median 4 KiB write beside a heavy writer ÷ alone", &beside, &alone, Goal::AtMost(10.0));
}

fn limits(settings: &Settings, server: &Server, neighbor: &Endpoint) {
    for (kind, limit, size, iops) in [("iops", "5000", "4k", 5000.0), ("bandwidth", "50m", "256k", 200.0)] {
        succeed(&mut server.cli(&format!("volume set neighbor --{kind}-limit {limit}")));
        let measured = settings.perf(neighbor, &format!("--rw read -s {size} -q 4 -d 2")).iops();
        let error = 100.0 * (measured / iops - 1.0).abs();
        row(&format!("% error of `--{kind}-limit {limit}`"), error, Goal::AtMost(5.0), "four queues");
    }
}
