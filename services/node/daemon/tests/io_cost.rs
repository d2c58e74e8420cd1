//! Counts the allocations and device operations of host I/O, through NVMe/TCP on complete nodes.
//!
//! The nodes run in this process, so that the allocator can count. Pools grow whenever the load reaches a new
//! peak, and timers add device operations, so the tests assert the minimum over several rounds. `make bench` reports
//! the mean allocations.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use ashlar_initiator::{Fua, HostConfig, Payload, Session};
use ashlar_io::{BLOCK_BYTES, DiskOperation};
use ashlar_node::config::ConfigSource;
use ashlar_node::metrics::server::Source as _;
use ashlar_node::node::Node;
use ashlar_node::platform::devices;
use ashlar_nvme::ids::{HostId, Lba, Nqn, Nsid};
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CreateClusterRequest, CreateJoinTokenRequest, CreateVolumeRequest, GetVolumeRequest, JoinClusterRequest,
    Volume, VolumeHealth, VolumeSpec,
};
use ashlar_reactor::allocations::{self, CountingAllocator};
use ashlar_reactor::stages::{Direction, Size, Stage};
use ashlar_reactor::world::{AnyDevice, FileDevice};
use ashlar_reactor::{CoreId, Cores, CoresConfig};
use ashlar_store::EXTENT_BLOCKS;
use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::command::TIMEOUT;
use ashlar_tests::ports::free_port;
use futures_util::{StreamExt as _, stream};
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::{Channel, Endpoint};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const NSID: Nsid = Nsid(1);
const MEMORY: &str = "memory:1 GiB";
const EXTENTS: u64 = 32;
const ROUNDS: u64 = 24;
/// Rounds after which the search for one without allocations fails.
const ALLOCATION_ROUNDS_MAX: usize = 100;
/// Enough to fill several journal blocks and network records per round.
const REQUESTS: u64 = 256;
const DEPTH: usize = 32;

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    tokio::task::LocalSet::new().block_on(&runtime.expect("create runtime"), test);
}

async fn eventually<T>(description: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = attempt().await {
            return value;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Heap allocations on the data cores.
#[derive(Default)]
struct Allocations {
    /// Those of management requests.
    management: u64,
    /// All others.
    io: u64,
}

struct Server {
    node: Node,
    portal: SocketAddr,
    api: Channel,
    _directory: TempDir,
}

impl Server {
    /// Starts a node with one pool per device.
    async fn start(name: &str, cores: u16, devices: &[impl AsRef<Path>]) -> Self {
        let directory = tempfile::tempdir().expect("create directory");
        let port = free_port().expect("reserve port");
        let state = directory.path().join("state");
        let file = directory.path().join("ashlard.toml");
        let mut text = format!(
            "[cores]\ncount = {cores}\npin = false\n[buffers]\nblocks = 512\ncapsules = 32\nslices = 32\n\
             [log]\nlevel = 'error'\n[metrics]\nenabled = false\n[scrub]\nenabled = false\n\
             [state]\ndirectory = {state:?}\n[[portal]]\nlisten = '127.0.0.1:0'\n\
             [cluster]\nname = '{name}'\nlisten = '{port}'\ninsecure = false\n{NO_GRAY_FAILURE_DETECTION}"
        );
        for (pool, path) in devices.iter().map(AsRef::as_ref).enumerate() {
            text += &format!("[[pool]]\nname = 'p{pool}'\n[[device]]\npath = {path:?}\npool = 'p{pool}'\n");
        }
        std::fs::write(&file, text).expect("write configuration");
        let source = ConfigSource::File(file);
        let config = source.load().expect("load configuration");
        let level = ashlar_node::log::start(config.log, None, None);
        let (node, addresses) =
            Node::start(&source, &config, level, Default::default()).await.expect("start node");
        let socket = Endpoint::from_shared(format!("unix:{}", state.join(ashlar_proto::SOCKET).display()));
        let api = socket.expect("valid address").connect().await.expect("connect to API");
        Self { node, portal: addresses.portals[0], api, _directory: directory }
    }

    async fn create_mirror(&self, failure_domain: &str) -> Volume {
        let mut client = VolumeServiceClient::new(self.api.clone());
        let request = CreateVolumeRequest {
            display_name: "db".to_owned(),
            size_bytes: EXTENTS * u64::from(EXTENT_BLOCKS) * BLOCK_BYTES as u64,
            spec: Some(VolumeSpec {
                replica_count: 2,
                failure_domain: failure_domain.to_owned(),
                ..VolumeSpec::default()
            }),
            allow_any_host: true,
            ..Default::default()
        };
        eventually("the pools are registered", async || client.create_volume(request.clone()).await.ok())
            .await;
        let request = GetVolumeRequest { name: "volumes/db".to_owned(), ..Default::default() };
        let healthy = async || {
            let volume = client.get_volume(request.clone()).await.ok()?.into_inner().volume;
            volume.filter(|volume| volume.health() == VolumeHealth::Healthy)
        };
        eventually("the volume is healthy", healthy).await
    }

    async fn device_operations(&self, operation: DiskOperation) -> u64 {
        let snapshot = async || {
            let devices = self.node.observer().snapshot().await.devices;
            if devices.is_empty() { None } else { Some(devices) }
        };
        let devices = eventually("the devices report their counters", snapshot).await;
        let counts = devices.iter().flat_map(|device| &device.operations);
        counts.filter(|counts| counts.operation == operation).flat_map(|counts| counts.latency.buckets).sum()
    }
}

#[derive(Debug, Clone, Copy)]
enum Command {
    Read,
    Write,
    /// A write of 128 KiB.
    LargeWrite,
    Flush,
    /// A write followed by a Flush.
    Commit,
}

#[derive(Debug, Clone, Copy)]
struct Load {
    command: Command,
    /// Number of times to send the command.
    count: u64,
    /// Queue depth.
    depth: usize,
}

/// One round of an allocation test. Each write at depth 1 takes a journal block, and a lane of a memory device
/// writes 128 blocks between two checkpoints, so every round includes checkpoints of all lanes in use.
const ALLOCATION_ROUND: [Load; 6] = [
    Load { command: Command::Write, count: 512, depth: 1 },
    Load { command: Command::Write, count: REQUESTS, depth: DEPTH },
    Load { command: Command::LargeWrite, count: 4, depth: 1 },
    Load { command: Command::Flush, count: 1, depth: 1 },
    Load { command: Command::Commit, count: 16, depth: 4 },
    Load { command: Command::Read, count: 64, depth: DEPTH },
];

/// Runs loads on one I/O queue and reports whether each succeeded. Consecutive commands go to different shards.
///
/// The host reconnects like Linux, because a core that stalls for 250 ms closes its connections (PROTOCOL R9). That can
/// only increase the counts of one round.
async fn host(
    portal: SocketAddr,
    subsystem: Nqn,
    mut loads: mpsc::Receiver<(Load, oneshot::Sender<bool>)>,
) -> Option<()> {
    let config = HostConfig::new(Nqn::parse("nqn.2026-01.io.x:host").ok()?, HostId([7; 16]));
    let session = Session::open(&[portal], subsystem, NSID, config, TIMEOUT).await.ok()?;
    while let Some((Load { command, count, depth }, done)) = loads.recv().await {
        let send = async |index: u64| {
            let lba = Lba(index % EXTENTS * u64::from(EXTENT_BLOCKS) + index / EXTENTS);
            let write = || session.write(lba, Payload::copy_of(&[1; BLOCK_BYTES]), Fua::No);
            let result = match command {
                Command::Read => session.read(lba, BLOCK_BYTES as u32).await.map(drop),
                Command::Write => write().await,
                Command::LargeWrite => {
                    session.write(lba, Payload::copy_of(&[1; 32 * BLOCK_BYTES]), Fua::No).await
                }
                Command::Flush => session.flush().await,
                Command::Commit => write().await.and(session.flush().await),
            };
            result.inspect_err(|error| eprintln!("{command:?} failed: {error}")).is_ok()
        };
        let results = stream::iter(0..count).map(send).buffer_unordered(depth);
        done.send(results.fold(true, async |all, is_ok| all && is_ok).await).ok()?;
    }
    session.close().await.ok()
}

/// A cluster with a mirrored volume and a connected host.
struct Testbed {
    /// The primary comes first.
    servers: Vec<Server>,
    loads: mpsc::Sender<(Load, oneshot::Sender<bool>)>,
    host_core: Cores,
}

impl Testbed {
    /// Starts one node with two devices, or two nodes with one.
    async fn start(cores: u16, devices: &[impl AsRef<Path>]) -> Self {
        let mut servers = vec![Server::start("a", cores, devices).await];
        let local = |server: &Server| LocalClusterServiceClient::new(server.api.clone());
        local(&servers[0]).create_cluster(CreateClusterRequest::default()).await.expect("create cluster");
        if devices.len() == 1 {
            servers.push(Server::start("b", cores, devices).await);
            let mut cluster = ClusterServiceClient::new(servers[0].api.clone());
            let token =
                cluster.create_join_token(CreateJoinTokenRequest::default()).await.expect("create token");
            let request = JoinClusterRequest { token: token.into_inner().token, ..Default::default() };
            local(&servers[1]).join_cluster(request).await.expect("join cluster");
        }
        let volume = servers[0].create_mirror(if servers.len() == 1 { "device" } else { "node" }).await;
        if volume.primary_node == "b" {
            servers.reverse();
        }
        let host_core = Cores::start(&CoresConfig::unpinned(1)).expect("start core");
        let connect = async || {
            let portal = servers[0].portal;
            let subsystem = Nqn::parse(&volume.subsystem_nqn).expect("valid NQN");
            let (loads, receiver) = mpsc::channel(1);
            let (done, result) = oneshot::channel();
            drop(host_core.handle().run_on(CoreId(0), move || host(portal, subsystem, receiver)));
            let load = Load { command: Command::Write, count: REQUESTS, depth: DEPTH };
            loads.send((load, done)).await.ok()?;
            result.await.ok()?.then_some(loads)
        };
        let loads = eventually("the volume is writable", connect).await;
        Self { servers, loads, host_core }
    }

    async fn run(&self, load: Load) {
        let (done, result) = oneshot::channel();
        self.loads.send((load, done)).await.expect("host is running");
        assert_eq!(result.await, Ok(true), "{load:?} failed");
    }

    /// Returns by how much `counter` increases in each of several rounds of `load`.
    async fn count(&self, load: Load, counter: impl AsyncFn() -> u64) -> Vec<u64> {
        let mut counts = Vec::new();
        for _ in 0..ROUNDS {
            let before = counter().await;
            self.run(load).await;
            counts.push(counter().await - before);
        }
        counts
    }

    /// Returns the allocations on the data cores of all nodes.
    async fn allocations(&self) -> Allocations {
        let mut sums = Allocations::default();
        for cores in self.servers.iter().map(|server| server.node.cores()) {
            for core in cores.ids() {
                let counts =
                    cores.run_on(core, async || (allocations::management_count(), allocations::count()));
                let (management, all) = counts.await.expect("run on core");
                sums.management += management;
                sums.io += all - management;
            }
        }
        sums
    }

    /// Runs [`ALLOCATION_ROUND`] several times and returns the increase of [`Self::allocations`].
    async fn count_allocations(&self, rounds: u64) -> Allocations {
        let before = self.allocations().await;
        for load in (0..rounds).flat_map(|_| ALLOCATION_ROUND) {
            self.run(load).await;
        }
        let after = self.allocations().await;
        Allocations { management: after.management - before.management, io: after.io - before.io }
    }

    async fn assert_allocation_free(&self, case: &str) {
        let mut counts = Vec::new();
        while counts.last() != Some(&0) {
            assert!(counts.len() < ALLOCATION_ROUNDS_MAX, "every round of {case} I/O allocated: {counts:?}");
            counts.push(self.count_allocations(1).await.io);
        }
        println!("allocations in the first rounds: {counts:?}");
        if std::env::var_os("ASHLAR_BENCH").is_some() {
            self.count_allocations(ROUNDS).await;
            let start = Instant::now();
            let Allocations { management, io } = self.count_allocations(ROUNDS).await;
            let writes = ALLOCATION_ROUND
                .iter()
                .filter(|load| !matches!(load.command, Command::Read | Command::Flush));
            let writes: u64 = writes.map(|load| ROUNDS * load.count).sum();
            let mean = (1e3 * io as f64 / writes as f64).round() / 1e3;
            println!(
                "| allocations per {case} write | {mean} | 0 | {} | {io} in {writes} writes with checkpoints; \
                 management requests add {:.0} per second |",
                if mean == 0.0 { "met" } else { "**missed**" },
                management as f64 / start.elapsed().as_secs_f64(),
            );
        }
    }

    async fn stop(self) {
        drop(self.loads);
        self.host_core.stop(TIMEOUT).expect("stop host");
        let stops = self.servers.into_iter().map(|server| server.node.stop());
        futures_util::future::try_join_all(stops).await.expect("stop nodes");
    }
}

#[test]
fn local_io_does_not_allocate() {
    run(async {
        let testbed = Testbed::start(1, &[MEMORY; 2]).await;
        testbed.assert_allocation_free("local").await;
        testbed.stop().await;
    });
}

#[test]
fn cross_core_io_does_not_allocate() {
    run(async {
        // With a core for each lane, the replicas of a shard are on different cores too.
        let testbed = Testbed::start(8, &[MEMORY; 2]).await;
        testbed.assert_allocation_free("cross-core").await;
        let stages = testbed.servers[0].node.cores().stages();
        let crossings: u64 = stages.get(Stage::CrossCore, Direction::Write, Size::Block).buckets.iter().sum();
        assert!(crossings > 4 * REQUESTS, "only {crossings} writes crossed cores");
        testbed.stop().await;
    });
}

#[test]
fn two_node_io_does_not_allocate_and_reads_locally() {
    run(async {
        let testbed = Testbed::start(1, &[MEMORY]).await;
        testbed.assert_allocation_free("two-node").await;
        for (server, expected) in testbed.servers.iter().zip([EXTENTS, 0]) {
            let reads = async || server.device_operations(DiskOperation::Read).await;
            let counts =
                testbed.count(Load { command: Command::Read, count: EXTENTS, depth: 1 }, reads).await;
            assert_eq!(counts.iter().min(), Some(&expected), "{counts:?}");
        }
        testbed.stop().await;
    });
}

#[test]
fn commit_flushes_each_device_once_and_a_clean_flush_none() {
    run(async {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create directory");
        let formatter = Cores::start(&CoresConfig::unpinned(1)).expect("start core");
        let paths = ["a", "b"].map(|name| directory.path().join(name));
        for path in &paths {
            std::fs::File::create(path).and_then(|file| file.set_len(1 << 30)).expect("create file");
            let device = AnyDevice::File(FileDevice::claim(path).expect("lock device"));
            devices::format_unowned(&formatter.handle(), device).await.expect("format device");
        }
        formatter.stop(TIMEOUT).expect("stop core");
        let testbed = Testbed::start(4, &paths).await;
        let flushes = async || testbed.servers[0].device_operations(DiskOperation::Flush).await;
        for (command, expected) in [(Command::Commit, 2), (Command::Flush, 0)] {
            let counts = testbed.count(Load { command, count: 4, depth: 1 }, flushes).await;
            assert_eq!(counts.iter().min(), Some(&(4 * expected)), "{command:?}: {counts:?}");
        }
        let flush_all_shards = async || {
            testbed.run(Load { command: Command::Write, count: EXTENTS, depth: DEPTH }).await;
            let before = testbed.allocations().await.io;
            testbed.run(Load { command: Command::Flush, count: 1, depth: 1 }).await;
            testbed.allocations().await.io - before
        };
        let counts: Vec<_> = stream::iter(0..ROUNDS).then(|_| flush_all_shards()).collect().await;
        assert!(counts.contains(&0), "every flush of several shards allocated: {counts:?}");
        testbed.stop().await;
    });
}
