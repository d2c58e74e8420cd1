//! What a small server must not lose for the sake of a large one, against the baseline or any other build.

use std::hint::spin_loop;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, thread};

use ashlar_tests::loop_device::LoopDevice;
use ashlar_tests::testbed::{Build, Endpoint, PerfReport, Server};

use crate::Settings;
use crate::deployment::{Comparison, Load, Shape, Threads, Volumes, create_devices};
use crate::measure::{Samples, alternate};
use crate::report::{Goal, iops_ratio, time_ratio};

const DEPTHS: [u32; 3] = [1, 16, 128];
/// The part of each volume that is used.
const SPAN_MIB: u64 = 256;
const RATE_GOAL: Goal = Goal::AtLeast(0.9);
const P99_GOAL: Goal = Goal::AtMost(1.1);
/// Root of the cgroup v1 hierarchy with the CPU controller.
const CPU_CGROUPS: &str = "/sys/fs/cgroup/cpu";

/// A cgroup with a quota of one CPU. It is removed on drop.
struct CpuQuota {
    /// The cgroup of this process.
    parent: PathBuf,
    group: PathBuf,
}

impl CpuQuota {
    fn new() -> io::Result<Self> {
        let cgroups = fs::read_to_string("/proc/self/cgroup")?;
        let own = cgroups.lines().find_map(cpu_cgroup);
        let own = own.ok_or_else(|| io::Error::other("the CPU controller of cgroup v1 is not mounted"))?;
        let parent = Path::new(CPU_CGROUPS).join(own.trim_start_matches('/'));
        let group = parent.join(format!("ashlar-bench-{}", std::process::id()));
        fs::create_dir(&group)?;
        let quota = Self { parent, group };
        fs::write(quota.group.join("cpu.cfs_quota_us"), fs::read(quota.group.join("cpu.cfs_period_us"))?)?;
        Ok(quota)
    }

    /// Starts a daemon in the cgroup. It must be there from the start, which is when it counts its CPUs.
    fn start(&self, build: &Build) -> io::Result<Server> {
        let pid = std::process::id().to_string();
        fs::write(self.group.join("cgroup.procs"), &pid)?;
        let server = Server::start_cluster(build, "", "");
        fs::write(self.parent.join("cgroup.procs"), &pid)?;
        Ok(server)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        // Best effort: a leftover empty cgroup is harmless.
        let _ = fs::write(self.parent.join("cgroup.procs"), std::process::id().to_string());
        let _ = fs::remove_dir(&self.group);
    }
}

/// Returns the path in a line of `/proc/self/cgroup`, such as `2:cpu,cpuacct:/a`, if it is for the CPU controller.
fn cpu_cgroup(line: &str) -> Option<&str> {
    let (_, rest) = line.split_once(':')?;
    let (controllers, path) = rest.split_once(':')?;
    controllers.split(',').any(|controller| controller == "cpu").then_some(path)
}

/// A spinning thread for each CPU, until dropped.
struct BusyCpus {
    is_stopped: Arc<AtomicBool>,
}

impl BusyCpus {
    fn start() -> io::Result<Self> {
        let is_stopped = Arc::new(AtomicBool::new(false));
        for _ in 0..thread::available_parallelism()?.get() {
            let is_stopped = Arc::clone(&is_stopped);
            thread::spawn(move || {
                while !is_stopped.load(Ordering::Relaxed) {
                    spin_loop();
                }
            });
        }
        Ok(Self { is_stopped })
    }
}

impl Drop for BusyCpus {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// A node with default settings, and two mirrors on the same two devices. The daemon is dropped before its devices.
struct DefaultNode {
    _server: Server,
    volume: Endpoint,
    neighbor: Endpoint,
    _devices: Vec<LoopDevice>,
}

impl DefaultNode {
    fn start(build: &Build, quota: Option<&CpuQuota>) -> io::Result<Self> {
        let devices = create_devices(2)?;
        let server = match quota {
            Some(quota) => quota.start(build)?,
            None => Server::start_cluster(build, "", ""),
        };
        server.add_devices(&devices);
        let [volume, neighbor] = ["db", "neighbor"].map(|name| server.create_mirror(name, "32g"));
        volume.fill(SPAN_MIB);
        neighbor.fill(SPAN_MIB);
        Ok(Self { _server: server, volume, neighbor, _devices: devices })
    }
}

/// The warm-up is the time in which a sudden load gets its threads.
fn perf(settings: &Settings, volume: &Endpoint, rw: &str, depth: u32) -> PerfReport {
    let seconds = settings.seconds;
    volume.perf(&format!("--rw {rw} --depth {depth} --length {SPAN_MIB}m --warmup 500ms --time {seconds}s"))
}

/// Prints the rate and the p99 of the current build's reports, which come second, as ratios to the baseline's.
fn print_rows(name: &str, reports: &[Vec<PerfReport>; 2]) {
    let [old, new] = reports.each_ref().map(|reports| Samples::of(reports, PerfReport::iops));
    iops_ratio(&format!("{name}: rate ÷ baseline"), &new, &old, RATE_GOAL);
    let p99_us = |report: &PerfReport| report.number("/total/all/latency_ns/p99") / 1e3;
    let [old, new] = reports.each_ref().map(|reports| Samples::of(reports, p99_us));
    time_ratio(&format!("{name}: p99 ÷ baseline"), &new, &old, P99_GOAL);
}

fn compare(settings: &Settings, condition: &str, nodes: &[DefaultNode; 2]) {
    for depth in DEPTHS {
        let reports =
            alternate(settings.rounds, |index| perf(settings, &nodes[index].volume, "write", depth));
        print_rows(&format!("{condition}, writes at depth {depth}"), &reports);
    }
    let mut writes = [Vec::new(), Vec::new()];
    let reads = alternate(settings.rounds, |index| {
        thread::scope(|scope| {
            scope.spawn(|| writes[index].push(perf(settings, &nodes[index].neighbor, "write", 128)));
            perf(settings, &nodes[index].volume, "read", 1)
        })
    });
    print_rows(&format!("{condition}, a light reader beside a heavy writer"), &reads);
    print_rows(&format!("{condition}, that writer"), &writes);
}

fn start_nodes(settings: &Settings, quota: Option<&CpuQuota>) -> io::Result<[DefaultNode; 2]> {
    let [baseline, current] = settings.builds();
    Ok([DefaultNode::start(&baseline, quota)?, DefaultNode::start(&current, quota)?])
}

fn alone(settings: &Settings, name: &str) -> io::Result<()> {
    compare(settings, name, &start_nodes(settings, None)?);
    Ok(())
}

fn under_a_quota(settings: &Settings, name: &str) -> io::Result<()> {
    let quota = CpuQuota::new()?;
    let nodes = start_nodes(settings, Some(&quota))?;
    compare(settings, name, &nodes);
    Ok(())
}

fn on_busy_cpus(settings: &Settings, name: &str) -> io::Result<()> {
    let nodes = start_nodes(settings, None)?;
    let _busy = BusyCpus::start()?;
    compare(settings, name, &nodes);
    Ok(())
}

fn cpu_time(settings: &Settings, name: &str) -> io::Result<()> {
    let shape = Shape { volumes: Volumes::TwoNodes, cores: 4, devices: 1, threads: Threads::Varying };
    let comparison = Comparison::start(settings, shape)?;
    for depth in DEPTHS {
        let [old, new] = comparison.measure(Load::one_queue(depth)).samples(|cost| cost.cpu_us);
        time_ratio(&format!("{name}, depth {depth}: CPU time ÷ baseline"), &new, &old, Goal::AtMost(1.05));
    }
    Ok(())
}

/// Measures, and prints rows that start with the given name.
type Case = fn(&Settings, &str) -> io::Result<()>;

const CASES: [(&str, Case); 4] = [
    ("two nodes with 4 cores and one device", cpu_time),
    ("default settings", alone),
    ("busy CPUs", on_busy_cpus),
    ("quota of one CPU", under_a_quota),
];

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    for (name, case) in CASES {
        if name.contains(&settings.only) {
            case(settings, name)?;
        }
    }
    Ok(())
}
