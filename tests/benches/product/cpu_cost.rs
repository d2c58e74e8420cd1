//! Workloads on one data core per node, compared with version 0.2.

use ashlar_tests::testbed::{Build, Endpoint, Pair, Server, pools, static_namespace};

use crate::measure::{ONE_CORE, interleave};
use crate::plot::Plot;
use crate::report::{Goal, iops_ratio, row, time_ratio};
use crate::{BUILD_NAMES, Settings};

/// The size of every volume, which equals that of a static namespace.
pub(crate) const VOLUME_MIB: u64 = 256;
/// Device paths must be unique, hence the different sizes.
const MEMORY_DEVICES: [&str; 2] = ["memory:2048 MiB", "memory:2052 MiB"];

pub(crate) fn filled_mirror(build: &Build, tables: &str) -> (Server, Endpoint) {
    let server = Server::start_cluster(build, ONE_CORE, tables);
    let volume = server.create_mirror("db", &format!("{VOLUME_MIB}m"));
    volume.fill(VOLUME_MIB);
    (server, volume)
}

/// Starts a node with a mirror of memory devices and a static memory namespace.
pub(crate) fn memory_mirror(build: &Build) -> (Server, Endpoint) {
    filled_mirror(build, &(pools(2, &MEMORY_DEVICES) + &static_namespace("memory")))
}

/// Overwrites a volume until its memory devices have allocated their journals and moved to huge pages.
pub(crate) fn warm_up(volume: &Endpoint) {
    volume.perf("--rw write --time 6s");
}

pub(crate) fn mirror(settings: &Settings) {
    let [(old_server, old), (new_server, new)] = settings.builds().map(|build| memory_mirror(&build));
    let (old_plain, new_plain) = (old_server.static_namespace(), new_server.static_namespace());
    warm_up(&new);
    old_plain.fill(VOLUME_MIB);
    new_plain.fill(VOLUME_MIB);
    let mut plot =
        Plot::new("Mirror of memory devices, one data core, 4 KiB", "queue depth", "thousand IOPS");
    for (rw, goal) in [("write", 0.57), ("read", 0.86)] {
        let load = |depth| format!("--rw {rw} --depth {depth}");
        let [old_plain, new_iops, new_plain, old_iops] =
            settings.iops([&old_plain, &new, &new_plain, &old], &load(128));
        iops_ratio(
            &format!("memory mirror ÷ 0.2's plain namespace: {rw}s"),
            &new_iops,
            &old_plain,
            Goal::AtLeast(goal),
        );
        iops_ratio(&format!("memory mirror ÷ plain namespace: {rw}s"), &new_iops, &new_plain, Goal::None);
        iops_ratio(&format!("memory mirror ÷ 0.2: {rw}s"), &new_iops, &old_iops, Goal::None);
        // These points are only plotted.
        let shallow = [1, 32].map(|depth| {
            (depth, interleave(1, |index| settings.perf([&old, &new][index], &load(depth)).iops()))
        });
        for (depth, iops) in shallow.into_iter().chain([(128, [old_iops, new_iops])]) {
            for (build, iops) in BUILD_NAMES.iter().zip(iops) {
                plot.add(format!("{rw}s, {build}"), depth, iops.median() / 1e3);
            }
        }
    }
    plot.save("mirror");
}

pub(crate) fn null(settings: &Settings) {
    let servers = settings.builds().map(|build| Server::start(&build, ONE_CORE, &static_namespace("null")));
    let namespaces = servers.each_ref().map(Server::static_namespace);
    for (rw, kib, depth, goal) in [
        ("write", 4, 128, 1.4),
        ("read", 128, 32, 1.6),
        ("read", 4, 128, 1.0),
        ("write", 128, 32, 1.0),
        ("read", 4, 1, 1.0),
        ("write", 4, 1, 1.0),
    ] {
        let [old, new] =
            settings.iops(namespaces.each_ref(), &format!("--rw {rw} --size {kib}k --depth {depth}"));
        iops_ratio(&format!("`null` ÷ 0.2: {kib} KiB {rw}s, depth {depth}"), &new, &old, Goal::AtLeast(goal));
    }
}

pub(crate) fn remote(settings: &Settings) {
    let pairs = settings.builds().map(|build| {
        let tables = MEMORY_DEVICES.map(|device| pools(1, &[device]));
        // Polling would count as CPU time.
        let pair =
            Pair::start(&build, "count = 1\npin = false\nspin_us = 0", tables, &format!("{VOLUME_MIB}m"));
        pair.volume.fill(VOLUME_MIB);
        warm_up(&pair.volume);
        pair
    });
    let per_operation = |pair: &Pair, load: &str, counter: fn(&Pair) -> f64| {
        let before = counter(pair);
        let report = pair.volume.perf(&format!("{load} --warmup 0s"));
        (counter(pair) - before) / report.operations()
    };
    // The secondary also reads to check its device. Most rounds fall between two checks, so the median ignores them.
    let remote_reads = |pair: &Pair| pair.secondary.device_operations("read");
    let [old, new] =
        interleave(15, |index| 100.0 * per_operation(&pairs[index], "--rw read -d 1 -t 100ms", remote_reads))
            .map(|percent| percent.median());
    row(
        "two nodes: % of reads sent over the network, depth 1",
        new,
        Goal::AtMost(0.0),
        &format!("0.2: {old:.0}"),
    );
    let cpu_us = |pair: &Pair| (pair.primary.cpu_seconds() + pair.secondary.cpu_seconds()) * 1e6;
    let load = format!("--rw write -d 128 -t {}s", settings.seconds);
    let [old, new] = settings.interleave(|index| per_operation(&pairs[index], &load, cpu_us));
    time_ratio("two nodes ÷ 0.2: total CPU per encrypted write", &new, &old, Goal::AtMost(0.6));
}
