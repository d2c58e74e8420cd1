//! The saturated write rate of a server with 48 cores and 8 drives, simulated on a smaller machine.
//!
//! The daemon runs 48 data cores, which share the CPUs that there are. If each had its own, the busiest one would set
//! the pace, so the rate is the number of writes divided by that core's CPU time. The drives' IOPS cap the result. This
//! includes the placement and the costs of the real code, but neither NUMA nor contention for cache lines. Cores still
//! sleep between batches, which saturated ones would not, so the ratios mean more than the rates.

use std::io;
use std::ops::Range;
use std::process::Stdio;

use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::loop_device::LoopDevice;
use ashlar_tests::testbed::{Build, Endpoint, Server};

use crate::counts::{DEVICES_PER_NODE, cores, total};
use crate::report::{Goal, iops_ratio};
use crate::{Settings, threads};

const CORES: usize = 48;
const DEVICE_IOPS: f64 = 730_000.0;
/// Large enough for 16 lanes.
const DEVICE_MIB: u64 = 1 << 20;
const QUEUE_DEPTH: u32 = 128;
/// One extent in each shard of a segment.
const STRIPE_MIB: u64 = 128;

/// The volumes of a measurement, and their hosts.
struct Workload {
    name: &'static str,
    volumes: usize,
    size: &'static str,
    /// The length of the range of each volume that is written.
    span_mib: u64,
    queues_per_volume: usize,
}

impl Workload {
    /// Returns the range that is written, in MiB. Spans that are shorter than a stripe are staggered, or they would
    /// load only the lanes of the first shards.
    fn range_mib(&self, volume: usize) -> Range<u64> {
        let start = volume as u64 * self.span_mib % STRIPE_MIB;
        start..start + self.span_mib
    }
}

const WORKLOADS: [Workload; 3] = [
    Workload { name: "one volume of 1 TiB", volumes: 1, size: "1t", span_mib: 512, queues_per_volume: CORES },
    Workload {
        name: "one volume of 32 GiB",
        volumes: 1,
        size: "32g",
        span_mib: 512,
        queues_per_volume: CORES,
    },
    Workload { name: "100 volumes", volumes: 100, size: "4g", span_mib: 32, queues_per_volume: 1 },
];

/// The fields are dropped in order, so the daemon stops before its devices go.
struct ReferenceServer {
    server: Server,
    volumes: Vec<Endpoint>,
    _devices: Vec<LoopDevice>,
}

impl ReferenceServer {
    fn start(build: &Build, workload: &Workload) -> io::Result<Self> {
        let mut devices = Vec::new();
        for _ in 0..DEVICES_PER_NODE {
            let device = LoopDevice::sparse(DEVICE_MIB)?;
            device.without_cache()?;
            devices.push(device);
        }
        let server = Server::start_cluster(build, &cores(CORES), NO_GRAY_FAILURE_DETECTION);
        server.add_devices(&Vec::from_iter(devices.iter().map(LoopDevice::path)));
        let mut volumes = Vec::new();
        for index in 0..workload.volumes {
            let volume = server.create_mirror(&format!("db{index}"), workload.size);
            volume.fill_range(workload.range_mib(index));
            volumes.push(volume);
        }
        Ok(Self { server, volumes, _devices: devices })
    }

    /// Returns the CPU time of each data core, in seconds.
    fn core_seconds(&self) -> Vec<f64> {
        let seconds = |thread| threads::cpu_seconds(thread).expect("read CPU time");
        threads::data_cores(self.server.node.pid()).into_iter().map(seconds).collect()
    }

    fn writes(&self) -> f64 {
        total(&self.server, "ashlar_volume_operations_total", "operation=\"write\"")
    }

    fn load(&self, workload: &Workload, seconds: u64) {
        let mut hosts = Vec::new();
        for (index, volume) in self.volumes.iter().enumerate() {
            let load = format!(
                "--rw write --depth {QUEUE_DEPTH} --queues {} --offset {}m --length {}m --warmup 0s --time {seconds}s \
                 --timeout 60s",
                workload.queues_per_volume,
                workload.range_mib(index).start,
                workload.span_mib
            );
            hosts.push(volume.perf_command(&load).stdout(Stdio::null()).spawn().expect("start ashlar perf"));
        }
        let statuses =
            Vec::from_iter(hosts.into_iter().map(|mut host| host.wait().expect("wait for ashlar perf")));
        assert!(statuses.iter().all(|status| status.success()), "a host has failed");
    }

    fn saturated_iops(&self, workload: &Workload, seconds: u64) -> f64 {
        let writes_before = self.writes();
        let device_writes_before = self.server.device_operations("write");
        let seconds_before = self.core_seconds();
        self.load(workload, seconds);
        let spent = self.core_seconds().into_iter().zip(seconds_before).map(|(after, before)| after - before);
        let busiest_core_seconds = spent.fold(0.0, f64::max);
        let device_writes = self.server.device_operations("write") - device_writes_before;
        let device_seconds = device_writes / (DEVICES_PER_NODE as f64 * DEVICE_IOPS);
        (self.writes() - writes_before) / busiest_core_seconds.max(device_seconds)
    }
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    // Long enough that connecting thousands of queue entries is a small part of it.
    let seconds = 4 * settings.seconds;
    let [baseline, current] = settings.builds();
    for workload in &WORKLOADS {
        let servers =
            [ReferenceServer::start(&baseline, workload)?, ReferenceServer::start(&current, workload)?];
        let [old, new] = settings.interleave(|index| servers[index].saturated_iops(workload, seconds));
        let figure = format!("reference server, {}: saturated writes ÷ baseline", workload.name);
        iops_ratio(&figure, &new, &old, Goal::AtLeast(1.0));
    }
    Ok(())
}
