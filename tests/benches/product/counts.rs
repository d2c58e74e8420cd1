//! The work that a mirrored 4 KiB write causes, compared with the baseline.
//!
//! All daemon threads and the load generator share one CPU, and the cores never poll, so that the counts depend little
//! on the machine's size and speed.

use std::process::Command;
use std::{fs, io};

use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::command::succeed;
use ashlar_tests::loop_device::LoopDevice;
use ashlar_tests::testbed::{Build, Endpoint, Pair, Server, pools};

use crate::cpu_cost::{VOLUME_MIB, memory_mirror, warm_up};
use crate::report::{Goal, iops_ratio, row};
use crate::{Settings, threads};

pub(crate) const DEVICES_PER_NODE: usize = 8;
const DEVICE_MIB: u64 = 4096;
/// Large enough for the default number of shards. Only the first [`VOLUME_MIB`] are written, which covers all shards.
const VOLUME_SIZE: &str = "4g";
pub(crate) const SHARED_CPU: &str = "0";

/// Events on the data cores of one or more nodes.
#[derive(Debug, Default)]
struct Counts {
    system_calls: f64,
    /// Voluntary context switches.
    wakeups: f64,
    journal_blocks: f64,
}

impl Counts {
    /// Returns the totals since the servers started.
    fn read(servers: &[&Server]) -> Self {
        let mut counts = Self::default();
        for server in servers {
            counts.system_calls += total(server, "ashlar_thread_syscalls_total", "");
            counts.wakeups += wakeups(server);
            counts.journal_blocks += total(server, "ashlar_device_metadata_io_total", "kind=\"journal\"");
        }
        counts
    }
}

/// Returns the sum of the series of `metric` whose labels contain `label`.
pub(crate) fn total(server: &Server, metric: &str, label: &str) -> f64 {
    server.series(metric, label).iter().sum()
}

fn wakeups(server: &Server) -> f64 {
    let mut sum = 0.0;
    for thread in threads::data_cores(server.node.pid()) {
        let status = fs::read_to_string(format!("/proc/{thread}/status")).expect("read thread status");
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        sum += count.expect("find context switches").trim().parse::<f64>().expect("parse context switches");
    }
    sum
}

/// Returns the body of the `[cores]` table, followed by buffer pools that are small enough for many cores.
pub(crate) fn cores(count: usize) -> String {
    format!("count = {count}\npin = false\nspin_us = 0\n[buffers]\nblocks = 256\ncapsules = 128\nslices = 32")
}

fn create_devices() -> io::Result<Vec<LoopDevice>> {
    (0..DEVICES_PER_NODE).map(|_| LoopDevice::sparse(DEVICE_MIB)).collect()
}

/// Returns the counts per random overwrite from one host queue.
fn measure(settings: &Settings, servers: &[&Server], volume: &Endpoint, depth: u32) -> Counts {
    volume.fill(VOLUME_MIB);
    for server in servers {
        let pid = server.node.pid().to_string();
        succeed(Command::new("taskset").args([
            "--all-tasks",
            "--cpu-list",
            "--pid",
            SHARED_CPU,
            pid.as_str(),
        ]));
    }
    let load = format!("--cpus {SHARED_CPU} --rw write --depth {depth} --length {VOLUME_MIB}m --warmup 0s");
    volume.perf(&format!("{load} --time 1s"));
    let before = Counts::read(servers);
    let writes = volume.perf(&format!("{load} --time {}s", settings.rounds * settings.seconds)).operations();
    let after = Counts::read(servers);
    Counts {
        system_calls: (after.system_calls - before.system_calls) / writes,
        wakeups: (after.wakeups - before.wakeups) / writes,
        journal_blocks: (after.journal_blocks - before.journal_blocks) / writes,
    }
}

fn local_mirror(settings: &Settings, build: &Build) -> io::Result<Counts> {
    let devices = create_devices()?;
    let server = Server::start_cluster(build, &cores(32), NO_GRAY_FAILURE_DETECTION);
    server.add_devices(&devices);
    let volume = server.create_mirror("db", VOLUME_SIZE);
    Ok(measure(settings, &[&server], &volume, 128))
}

fn two_nodes(settings: &Settings, build: &Build) -> io::Result<Counts> {
    let devices = [create_devices()?, create_devices()?];
    let tables = devices.each_ref().map(|devices| {
        let paths: Vec<_> = devices.iter().map(|device| build.format(device.path(), "")).collect();
        format!("{NO_GRAY_FAILURE_DETECTION}{}", pools(1, &paths))
    });
    let pair = Pair::start(build, &cores(48), tables, VOLUME_SIZE);
    Ok(measure(settings, &[&pair.primary, &pair.secondary], &pair.volume, 1))
}

/// Memory devices have no volatile cache, like drives with power-loss protection.
fn commits(settings: &Settings) {
    let mirrors = settings.builds().map(|build| memory_mirror(&build));
    let [old, new] = mirrors.each_ref().map(|(server, volume)| {
        warm_up(volume);
        let flushes = || total(server, "ashlar_volume_operations_total", "operation=\"flush\"");
        let before = flushes();
        let report = volume.perf("--rw commit --depth 1 --warmup 0s --time 1s");
        (flushes() - before) / report.operations()
    });
    count_row("protected drives: Flush commands per commit", new, old, 0.0);
    let [old, new] = settings.iops(mirrors.each_ref().map(|(_, volume)| volume), "--rw commit --depth 1");
    iops_ratio("protected drives: commits ÷ baseline, depth 1", &new, &old, Goal::AtLeast(1.0));
}

fn count_row(figure: &str, count: f64, baseline: f64, limit: f64) {
    row(figure, count, Goal::AtMost(limit), &format!("baseline: {baseline:.2}"));
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    commits(settings);

    let [baseline, current] = settings.builds();
    let old = local_mirror(settings, &baseline)?;
    let new = local_mirror(settings, &current)?;
    count_row("32 cores, depth 128: system calls per write", new.system_calls, old.system_calls, 1.5);
    count_row("32 cores, depth 128: wakeups per write", new.wakeups, old.wakeups, 0.7);
    count_row("32 cores, depth 128: journal blocks per write", new.journal_blocks, old.journal_blocks, 0.3);

    let old = two_nodes(settings, &baseline)?;
    let new = two_nodes(settings, &current)?;
    count_row("two nodes with 48 cores, depth 1: wakeups per write", new.wakeups, old.wakeups, 8.0);
    Ok(())
}
