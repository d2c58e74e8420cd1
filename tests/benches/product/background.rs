//! Background I/O beside hosts, on throttled loop devices.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::loop_device::{LoopDevice, RateLimit, Throttle};
use ashlar_tests::statistics::median;
use ashlar_tests::testbed::{Build, Endpoint, PerfReport, Server, json};

use crate::Settings;
use crate::capped::{TIME_FACTOR, create_devices};
use crate::measure::{Samples, interleave};
use crate::report::{Goal, row};

/// Bandwidth limit of each device, which is 12,288 small requests per second.
const BANDWIDTH_CAP: RateLimit = RateLimit::Bytes(48 << 20);
/// Low enough that the device also limits a rebuild, whose requests are large.
const IOPS_CAP: RateLimit = RateLimit::Iops(1000);
/// Written size of the volume for each second of a measurement, so that no job ends early.
const MIB_PER_SECOND: u64 = 80;

/// Uses a tenth of the device.
const LIGHT: &str = "--rw read --depth 4 --rate 1200";
const SATURATING: &str = "--rw read --depth 128";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Job {
    Rebuild,
    Move,
    Scrub,
    Reclamation,
}

/// A node with a filled volume of one replica, and a blank second device.
struct Fixture {
    volume: Endpoint,
    server: Server,
    devices: Vec<LoopDevice>,
}

impl Fixture {
    fn new(job: Job, mib: u64, throttle: &Throttle, cap: RateLimit) -> io::Result<Self> {
        let devices = create_devices(2)?;
        let server = Server::start_cluster(&Build::current(), "", "");
        server.add_devices(&devices[..1]);
        let volume = server.create_volume("db", &format!("--size {mib}m --replicas 1"));
        volume.fill(mib);
        if job == Job::Reclamation {
            succeed(&mut server.cli("snapshot create db@old"));
            volume.fill(mib);
        }
        if job == Job::Rebuild {
            server.add_devices(&devices[1..]);
        }
        throttle.set(&devices, cap)?;
        Ok(Self { volume, server, devices })
    }

    /// Starts a job, and returns once it makes progress.
    fn start(&self, job: Job) {
        let command = match job {
            Job::Rebuild => "volume set db --replicas 2".to_owned(),
            Job::Scrub => "volume scrub db --no-wait".to_owned(),
            Job::Reclamation => "snapshot delete old --yes".to_owned(),
            Job::Move => {
                let old = json(&mut self.server.cli("device list -o json"))["devices"][0]["uid"].take();
                let old = old.as_str().expect("the device has an ID");
                format!("device replace --no-wait {old} {}", self.devices[1].path().display())
            }
        };
        succeed(&mut self.server.cli(&command));
        let before = self.progress(job);
        wait_until("the job is running", || self.progress(job) > before + f64::from(4 << 20));
    }

    /// Returns a count of bytes that only the job increases, because hosts only read.
    fn progress(&self, job: Job) -> f64 {
        match job {
            Job::Scrub => self.server.series("ashlar_volume_scrub_verified_bytes_total", "").iter().sum(),
            // The source's writes only zero what has moved.
            Job::Move => written_bytes(&self.devices[1]),
            _ => self.devices.iter().map(written_bytes).sum(),
        }
    }

    /// Returns the MiB/s of a running job while `load` runs, and its result.
    fn measure<T>(&self, job: Job, load: impl FnOnce() -> T) -> (f64, T) {
        let before = self.progress(job);
        let started = Instant::now();
        let result = load();
        let bytes_per_s = (self.progress(job) - before) / started.elapsed().as_secs_f64();
        (bytes_per_s / f64::from(1 << 20), result)
    }
}

fn written_bytes(device: &LoopDevice) -> f64 {
    let [_, written] = device.transferred_bytes();
    written
}

/// A job's rate beside a load, and that load before and during the job.
struct Outcome {
    mib_per_s: f64,
    hosts: [PerfReport; 2],
}

/// Measures `job` on an idle node and beside `load`. Returns its MiB/s when idle, and the outcomes under load.
fn compare(
    settings: &Settings,
    throttle: &Throttle,
    cap: RateLimit,
    job: Job,
    load: &str,
) -> (Samples, Vec<Outcome>) {
    let seconds = TIME_FACTOR * settings.seconds;
    let mut outcomes = Vec::new();
    let [idle, _] = interleave(settings.rounds.div_ceil(2), |index| {
        let fixture = Fixture::new(job, seconds * MIB_PER_SECOND, throttle, cap).expect("set up devices");
        if index == 0 {
            fixture.start(job);
            let (mib_per_s, ()) = fixture.measure(job, || thread::sleep(Duration::from_secs(seconds / 2)));
            return mib_per_s;
        }
        let before = fixture.volume.perf(&format!("{load} --warmup 500ms --time 2s"));
        let (mib_per_s, during) = thread::scope(|scope| {
            let hosts = scope.spawn(|| fixture.volume.perf(&format!("{load} --warmup 1s --time {seconds}s")));
            // The job starts when the load has warmed up.
            thread::sleep(Duration::from_secs(1));
            fixture.start(job);
            fixture.measure(job, || hosts.join().expect("run the load"))
        });
        outcomes.push(Outcome { mib_per_s, hosts: [before, during] });
        mib_per_s
    });
    (idle, outcomes)
}

/// Returns the median of a number in the hosts' reports, before and during the job.
fn medians(outcomes: &[Outcome], pointer: &str) -> [f64; 2] {
    [0, 1].map(|index| median(outcomes, |outcome| outcome.hosts[index].number(pointer)))
}

fn rate_row(figure: &str, idle: &Samples, outcomes: &[Outcome], goal: f64) {
    let rate = median(outcomes, |outcome| outcome.mib_per_s);
    row(
        figure,
        rate / idle.median(),
        Goal::AtLeast(goal),
        &format!("{rate:.0} ÷ {:.0} MiB/s", idle.median()),
    );
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    let throttle = Throttle::new()?;
    for job in [Job::Rebuild, Job::Move, Job::Scrub, Job::Reclamation] {
        let name = format!("{job:?}").to_lowercase();
        let (idle, outcomes) = compare(settings, &throttle, BANDWIDTH_CAP, job, LIGHT);
        rate_row(&format!("{name} beside a 10% load ÷ idle"), &idle, &outcomes, 0.6);
        let latencies_us = |percentile: &str| {
            medians(&outcomes, &format!("/total/all/latency_ns/{percentile}")).map(|ns| ns / 1e3)
        };
        let [p50_before, p50] = latencies_us("p50");
        let [p99_before, p99] = latencies_us("p99");
        let details = format!("{p50:.0} ÷ {p50_before:.0} µs; p99 {p99:.0} ÷ {p99_before:.0} µs");
        row("that load's median latency ÷ before", p50 / p50_before, Goal::AtMost(2.0), &details);
    }
    for (limit, cap) in [("bandwidth", BANDWIDTH_CAP), ("IOPS", IOPS_CAP)] {
        let (idle, outcomes) = compare(settings, &throttle, cap, Job::Rebuild, SATURATING);
        rate_row(&format!("rebuild beside a load at the {limit} limit ÷ idle"), &idle, &outcomes, 0.2);
        let [before, during] = medians(&outcomes, "/total/all/iops");
        let details = format!("{during:.0} ÷ {before:.0}");
        row("that load's IOPS ÷ before", during / before, Goal::AtLeast(0.7), &details);
    }
    Ok(())
}
