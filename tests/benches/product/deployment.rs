//! Nodes with many data cores on loop devices, and what a write costs them.
//!
//! The cores share the CPUs that there are, and never poll, because polling would count as CPU time. The costs come
//! from the kernel's statistics, so they mean the same for every build.

use std::io;
use std::ops::Range;
use std::process::Stdio;
use std::thread;

use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::loop_device::LoopDevice;
use ashlar_tests::testbed::{Build, Endpoint, Pair, Server, pools};

use crate::measure::{Samples, alternate};
use crate::{Settings, threads};

/// As large as a real drive, because the number of lanes depends on the size. The devices are sparse.
const DEVICE_MIB: u64 = 1 << 20;
/// One extent in each shard of a segment.
pub(crate) const STRIPE_MIB: u64 = 128;
/// Volumes that are filled at the same time. A fill takes at least half a second, however short it is.
const FILLS_MAX: usize = 10;

/// How many threads run a node's data cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Threads {
    /// The default: as many as the load needs.
    Varying,
    /// One for each core, as on a saturated server that has a CPU for each.
    PerCore,
}

/// Returns the body of the `[cores]` table for unpinned cores that never poll, followed by buffer pools that are small
/// enough for many cores.
pub(crate) fn cores(count: usize, threads: Threads) -> String {
    let threads = match threads {
        Threads::Varying => String::new(),
        Threads::PerCore => format!("threads = {count}\n"),
    };
    let buffers = "[buffers]\nblocks = 256\ncapsules = 128\nslices = 32";
    format!("count = {count}\npin = false\nspin_us = 0\n{threads}{buffers}")
}

/// The volumes of a deployment.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Volumes {
    /// 32 GiB, mirrored on one node.
    Local,
    /// 32 GiB, with a replica on each of two nodes.
    TwoNodes,
    /// 100 local mirrors of 4 GiB.
    Hundred,
}

impl Volumes {
    /// Returns the range of a volume that is written, in MiB. Spans that are shorter than a stripe are staggered, or
    /// they would load only the lanes of the first shards.
    fn range_mib(self, volume: usize) -> Range<u64> {
        let span_mib = match self {
            Self::Local | Self::TwoNodes => 512,
            Self::Hundred => 32,
        };
        let start = volume as u64 * span_mib % STRIPE_MIB;
        start..start + span_mib
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) volumes: Volumes,
    /// Of each node, like `devices`.
    pub(crate) cores: usize,
    pub(crate) devices: usize,
    pub(crate) threads: Threads,
}

/// Random 4 KiB overwrites of each volume.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) queues: usize,
    pub(crate) depth: u32,
    /// The duration of a measurement, in multiples of `--seconds`.
    pub(crate) time_factor: u64,
}

impl Load {
    pub(crate) const fn one_queue(depth: u32) -> Self {
        Self { queues: 1, depth, time_factor: 1 }
    }
}

/// The cost of one write, on all nodes together.
#[derive(Debug)]
pub(crate) struct Cost {
    /// CPU time of all threads.
    pub(crate) cpu_us: f64,
    /// CPU time of the busiest data thread.
    pub(crate) busiest_us: f64,
    /// Voluntary context switches of the data threads.
    pub(crate) sleeps: f64,
    pub(crate) device_writes: f64,
}

/// The fields are dropped in order, so the daemons stop before their devices go.
struct Deployment {
    shape: Shape,
    /// The first is the primary.
    servers: Vec<Server>,
    volumes: Vec<Endpoint>,
    devices: Vec<LoopDevice>,
}

/// Creates sparse loop devices without a volatile cache.
pub(crate) fn create_devices(count: usize) -> io::Result<Vec<LoopDevice>> {
    let mut devices = Vec::new();
    for _ in 0..count {
        let device = LoopDevice::sparse(DEVICE_MIB)?;
        device.without_cache()?;
        devices.push(device);
    }
    Ok(devices)
}

impl Deployment {
    fn start(build: &Build, shape: Shape) -> io::Result<Self> {
        let deployment = match shape.volumes {
            Volumes::Local => Self::one_node(build, shape, 1, "32g")?,
            Volumes::TwoNodes => Self::two_nodes(build, shape, "32g")?,
            Volumes::Hundred => Self::one_node(build, shape, 100, "4g")?,
        };
        deployment.fill();
        if shape.threads == Threads::PerCore {
            for server in &deployment.servers {
                assert_eq!(
                    threads::data_threads(server.node.pid()).len(),
                    shape.cores,
                    "number of data threads"
                );
            }
        }
        Ok(deployment)
    }

    fn one_node(build: &Build, shape: Shape, volumes: usize, size: &str) -> io::Result<Self> {
        let devices = create_devices(shape.devices)?;
        let cores = cores(shape.cores, shape.threads);
        let server = Server::start_cluster(build, &cores, NO_GRAY_FAILURE_DETECTION);
        server.add_devices(&devices);
        let volumes = (0..volumes).map(|index| server.create_mirror(&format!("db{index}"), size)).collect();
        Ok(Self { shape, servers: vec![server], volumes, devices })
    }

    fn two_nodes(build: &Build, shape: Shape, size: &str) -> io::Result<Self> {
        let devices = create_devices(2 * shape.devices)?;
        let paths = Vec::from_iter(devices.iter().map(|device| build.format(device.path(), "")));
        let tables = [&paths[..shape.devices], &paths[shape.devices..]]
            .map(|paths| format!("{NO_GRAY_FAILURE_DETECTION}{}", pools(1, paths)));
        let pair = Pair::start(build, &cores(shape.cores, shape.threads), tables, size);
        Ok(Self { shape, servers: vec![pair.primary, pair.secondary], volumes: vec![pair.volume], devices })
    }

    fn fill(&self) {
        let volumes = Vec::from_iter(self.volumes.iter().enumerate());
        for batch in volumes.chunks(FILLS_MAX) {
            thread::scope(|scope| {
                for &(index, volume) in batch {
                    scope.spawn(move || volume.fill_range(self.shape.volumes.range_mib(index)));
                }
            });
        }
    }

    fn write(&self, load: Load, milliseconds: u64) {
        let mut hosts = Vec::new();
        for (index, volume) in self.volumes.iter().enumerate() {
            let range = self.shape.volumes.range_mib(index);
            let arguments = format!(
                "--rw write --depth {} --queues {} --offset {}m --length {}m --warmup 0s --time {milliseconds}ms \
                 --timeout 60s",
                load.depth,
                load.queues,
                range.start,
                range.end - range.start
            );
            hosts.push(
                volume.perf_command(&arguments).stdout(Stdio::null()).spawn().expect("start ashlar perf"),
            );
        }
        let statuses =
            Vec::from_iter(hosts.into_iter().map(|mut host| host.wait().expect("wait for ashlar perf")));
        assert!(statuses.iter().all(|status| status.success()), "a host has failed");
    }

    fn cpu_seconds(&self) -> f64 {
        self.servers.iter().map(Server::cpu_seconds).sum()
    }

    fn device_writes(&self) -> f64 {
        self.devices.iter().map(|device| device.requests()[1]).sum()
    }

    fn measure(&self, load: Load, seconds: u64) -> Cost {
        /// The time in which a sudden load gets its threads.
        const RAMP_UP_MS: u64 = 500;
        if self.shape.threads == Threads::Varying {
            self.write(load, RAMP_UP_MS);
        }
        let pids = Vec::from_iter(self.servers.iter().map(|server| server.node.pid()));
        // The scrapes come first and last, so that their cost is not counted.
        let writes_before = self.servers[0].volume_operations("write");
        let device_writes_before = self.device_writes();
        let cpu_seconds_before = self.cpu_seconds();
        let usage = threads::usage_during(&pids, || self.write(load, 1000 * load.time_factor * seconds));
        let cpu_seconds = self.cpu_seconds() - cpu_seconds_before;
        let device_writes = self.device_writes() - device_writes_before;
        let writes = self.servers[0].volume_operations("write") - writes_before;
        assert!(device_writes >= 2.0 * writes, "a volume became degraded");
        Cost {
            cpu_us: 1e6 * cpu_seconds / writes,
            busiest_us: 1e6 * usage.iter().map(|thread| thread.cpu_seconds).fold(0.0, f64::max) / writes,
            sleeps: usage.iter().map(|thread| thread.sleeps).sum::<f64>() / writes,
            device_writes: device_writes / writes,
        }
    }
}

/// The same deployment of the baseline and of the current build.
pub(crate) struct Comparison<'a> {
    settings: &'a Settings,
    deployments: [Deployment; 2],
}

/// The costs of the baseline and of the current build, in each round.
pub(crate) struct Costs([Vec<Cost>; 2]);

impl Costs {
    pub(crate) fn samples(&self, figure: impl Fn(&Cost) -> f64) -> [Samples; 2] {
        self.0.each_ref().map(|costs| Samples::of(costs, &figure))
    }
}

impl<'a> Comparison<'a> {
    pub(crate) fn start(settings: &'a Settings, shape: Shape) -> io::Result<Self> {
        let [baseline, current] = settings.builds();
        // The current build starts first, so that it has returned the threads of its fill when it is measured.
        let current = Deployment::start(&current, shape)?;
        let baseline = Deployment::start(&baseline, shape)?;
        Ok(Self { settings, deployments: [baseline, current] })
    }

    pub(crate) fn measure(&self, load: Load) -> Costs {
        // The first pass over a journal also pays for the memory behind the loop device.
        for deployment in &self.deployments {
            deployment.write(load, 1000 * load.time_factor);
        }
        let Settings { rounds, seconds, .. } = *self.settings;
        Costs(alternate(rounds, |index| self.deployments[index].measure(load, seconds)))
    }
}
