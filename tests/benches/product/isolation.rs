//! Isolation on a mirror of two files: between queues, between volumes, from a rebuild, and by limits.

use std::thread;

use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::testbed::{Build, Endpoint, Server, json, pools};

use crate::Settings;
use crate::cpu_cost::{VOLUME_MIB, filled_mirror};
use crate::measure::Samples;
use crate::report::{Goal, iops_ratio, row, time_ratio};

/// Size of the second volume. Its rebuild has to outlast a measurement.
const NEIGHBOR_MIB: u64 = 512;

const READERS: &str = "--group readers:queues=6,depth=4";
/// Total queue depth of the readers.
const READER_DEPTH: f64 = 24.0;
/// The fraction of their IOPS that the readers must keep.
const READER_SHARE: f64 = 0.4;
const DEEP: &str = "--group deep:queues=1,depth=1023";

pub(crate) fn run(settings: &Settings) {
    let build = Build::current();
    let (_directory, files) = build.create_files(2, "--create 2g");
    let (server, volume) = filled_mirror(&build, &pools(2, &files));
    let neighbor = server.create_mirror("neighbor", &format!("{NEIGHBOR_MIB}m"));
    neighbor.fill(NEIGHBOR_MIB);
    deep_queue(settings, "file", Bottleneck::Device, &volume);
    heavy_writer(settings, &volume, &neighbor);
    limits(settings, &server, &neighbor);
    rebuild(settings, &server, &volume);
}

/// What bounds the IOPS of a volume.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Bottleneck {
    Cpu,
    Device,
}

/// Measures six readers of depth 4 beside one queue of depth 1023, and the best total that any scheduler could reach.
pub(crate) fn deep_queue(settings: &Settings, kind: &str, bottleneck: Bottleneck, volume: &Endpoint) {
    let (read, mut totals) =
        (|groups: &str| settings.perf(volume, &format!("--rw read {groups}")), Vec::new());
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
        Goal::AtLeast(0.9),
    );
    let (alone, maximum) = (alone.median(), maximum.median());
    match bottleneck {
        Bottleneck::Cpu => {
            let limit = READER_SHARE * alone / maximum + 1.0 - READER_SHARE;
            let details = "the readers get 0.4 of the core, and the deep queue gets the rest";
            row("limit: each load at its own CPU cost ÷ the deep queue alone", limit, Goal::None, details);
        }
        Bottleneck::Device => {
            // By Little's law, the readers keep their share up to this latency. Find the depth that has it.
            let (latency_s, mut depth) = (READER_DEPTH / (READER_SHARE * alone), READER_DEPTH / READER_SHARE);
            let single = |depth: f64| read(&format!("--depth {depth:.0}")).iops();
            (0..3).for_each(|_| depth = single(depth) * latency_s);
            let [iops] = settings.interleave(|_| single(depth));
            let details = format!("depth {depth:.0}; the readers keep 0.4 up to {:.0} µs", latency_s * 1e6);
            let name = "limit: one queue at the readers' latency ÷ the deep queue alone";
            row(name, iops.median() / maximum, Goal::None, &details);
        }
    }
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

fn rebuild(settings: &Settings, server: &Server, volume: &Endpoint) {
    let p99 = || {
        volume.perf("--cpus 1 --rw read -d 8 --warmup 500ms --time 4s").number("/total/all/latency_ns/p99")
            / 1e3
    };
    let mut rates = Vec::new();
    let [alone, during] = settings.interleave(|index| {
        succeed(&mut server.cli("volume set neighbor --replicas 1"));
        wait_until("the replica is removed and freed", || {
            let pools = json(&mut server.cli("pool list -o json"));
            let pools = pools["pools"].as_array().expect("list pools");
            pools.iter().any(|pool| pool["pool"]["provisioned_bytes"].as_u64() == Some(VOLUME_MIB << 20))
        });
        if index == 0 {
            return p99();
        }
        let during = thread::scope(|scope| {
            // On an idle device the rebuild would finish before the measurement starts.
            let (reads, during) = (server.device_operations("read"), scope.spawn(p99));
            wait_until("the host is reading", || server.device_operations("read") > reads + 1000.0);
            succeed(&mut server.cli("volume set neighbor --replicas 2"));
            during.join().expect("measure latency")
        });
        let rate: f64 = server.series("ashlar_volume_resync_bytes_per_second", "").iter().sum();
        rates.push(rate / f64::from(1 << 20));
        during
    });
    time_ratio("read p99 during another volume's rebuild ÷ before", &during, &alone, Goal::AtMost(1.2));
    row("MiB/s of that rebuild", Samples::from(rates).median(), Goal::None, "beside reads at depth 8");
}
