//! Measures how storage work spreads over 32 data cores and 8 devices.
//!
//! Each core has an unpinned thread that never polls, and one rate-limited host queue supplies the load. Work is
//! counted per thread, so the result does not depend on the number of CPUs.

use crate::cluster::NO_GRAY_FAILURE_DETECTION;
use crate::testbed::{Build, Endpoint, Pair, Server, pools};

const CORES: &str =
    "count = 32\nthreads = 32\npin = false\nspin_us = 0\n[buffers]\nblocks = 256\ncapsules = 16\nslices = 32";
const DEVICES: usize = 8;
const DEVICE_OPTIONS: &str = "--create 4g --sparse";
/// Enough extents for every shard to have the same number.
const VOLUME_SIZE: &str = "4g";
/// Writes before the measurement, which allocate nearly all extents.
const WARMUP_WRITES: f64 = 4000.0;
/// Writes per measurement: enough for random offsets to load all shards about equally.
const WRITES: f64 = 6000.0;

/// Work per write on each data core, in descending order.
#[derive(Debug)]
pub struct Spread {
    /// Submissions to the kernel that writes cause: device I/O, network I/O and wakeups of other cores.
    pub work: Vec<f64>,
    /// Number of devices that hold data.
    pub devices: usize,
    /// Number of leading cores that serve a host queue as well as a lane, and are excluded from comparisons.
    host_cores: usize,
}

impl Spread {
    /// Measures one node that mirrors a volume on devices that were added with the default options.
    #[must_use]
    pub fn of_mirror(build: &Build) -> Self {
        let (_directory, files) = build.create_files(DEVICES, DEVICE_OPTIONS);
        let server = Server::start_cluster(build, CORES, NO_GRAY_FAILURE_DETECTION);
        server.add_devices(&files);
        let work = measure(&server, &server.create_mirror("db", VOLUME_SIZE));
        Self { work, devices: used_devices(&server), host_cores: 1 }
    }

    /// Measures a node that only stores a replica for a primary on another node.
    #[must_use]
    pub fn of_secondary(build: &Build) -> Self {
        let (_directory, files) = build.create_files(2 * DEVICES, DEVICE_OPTIONS);
        let tables = [&files[..DEVICES], &files[DEVICES..]]
            .map(|files| NO_GRAY_FAILURE_DETECTION.to_owned() + &pools(1, files));
        let pair = Pair::start(build, CORES, tables, VOLUME_SIZE);
        let work = measure(&pair.secondary, &pair.volume);
        Self { work, devices: used_devices(&pair.secondary), host_cores: 0 }
    }

    /// Returns the number of cores with at least a quarter of the work of the busiest storage core.
    #[must_use]
    pub fn working_cores(&self) -> usize {
        self.work.iter().filter(|&&work| work > self.work[self.host_cores] / 4.0).count()
    }

    /// Returns the work of the busiest storage core divided by the mean of the working storage cores.
    #[must_use]
    pub fn peak_to_mean(&self) -> f64 {
        let storage = &self.work[self.host_cores..self.working_cores()];
        storage[0] * storage.len() as f64 / storage.iter().sum::<f64>()
    }
}

fn used_devices(server: &Server) -> usize {
    server.series("ashlar_device_space_bytes", "\"used\"").iter().filter(|bytes| **bytes > 0.0).count()
}

fn submissions(server: &Server) -> Vec<f64> {
    server.series("ashlar_thread_submissions_total", "")
}

/// Returns the submissions of each core while `action` runs.
fn submissions_during(server: &Server, action: impl FnOnce()) -> Vec<f64> {
    let before = submissions(server);
    action();
    submissions(server).iter().zip(before).map(|(after, before)| after - before).collect()
}

fn measure(server: &Server, volume: &Endpoint) -> Vec<f64> {
    write_at_least(server, volume, WARMUP_WRITES);
    let run = write_at_least(server, volume, WRITES);
    // Monitors call every core at fixed intervals. Per write, that would be the more the slower the machine is.
    let background = submissions_during(server, || {
        volume.try_perf(&format!("--rw read -d 1 --rate 1 --warmup 0s -t {}s", run.seconds));
    });
    let cores = run.submissions.iter().zip(background);
    let mut work: Vec<_> = cores.map(|(all, background)| (all - background).max(0.0) / run.writes).collect();
    work.sort_by(|a, b| b.total_cmp(a));
    work
}

/// One connection's load.
struct Run {
    seconds: u64,
    writes: f64,
    /// By core.
    submissions: Vec<f64>,
}

/// Repeats the load for longer until a single run, and hence a single connection, completes `minimum` writes.
fn write_at_least(server: &Server, volume: &Endpoint, minimum: f64) -> Run {
    const RATE: f64 = 3000.0;
    const ATTEMPTS_MAX: u32 = 6;
    let shortest_s = (1.25 * minimum / RATE).ceil() as u64;
    for attempt in 0..ATTEMPTS_MAX {
        let seconds = shortest_s << attempt;
        let load = format!("--rw write -d 32 --rate {RATE} --warmup 0s -t {seconds}s");
        let mut writes = 0.0;
        let submissions = submissions_during(server, || {
            writes = volume.try_perf(&load).map_or(0.0, |report| report.operations());
        });
        if writes >= minimum {
            return Run { seconds, writes, submissions };
        }
    }
    panic!("complete enough writes")
}
