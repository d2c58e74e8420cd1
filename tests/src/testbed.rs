//! Daemons under load, for benchmarks and for tests that count work.
//!
//! Everything here also works with the build that benchmarks use as their baseline. The load generator always comes
//! from the current build. All functions panic if a process fails.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;
use tempfile::TempDir;

use crate::command::{ashlar, succeed, wait_until};
use crate::node::Node;
use crate::ports::free_ports;
use crate::{built, metrics};

/// The CLI's exit code for a lost connection (docs/reference/cli.md).
const UNAVAILABLE: i32 = 6;

/// A directory that contains `ashlard` and `ashlar`.
#[derive(Debug, Clone)]
pub struct Build(pub PathBuf);

impl Build {
    /// Returns the build of this source tree.
    #[must_use]
    pub fn current() -> Self {
        static DAEMON: LazyLock<PathBuf> = LazyLock::new(|| built::binary("ashlard").expect("build ashlard"));
        Self(DAEMON.with_file_name(""))
    }

    /// Runs `ashlar device format` with `options` and returns the path.
    pub fn format(&self, device: &Path, options: &str) -> PathBuf {
        succeed(self.cli(&format!("device format {options}")).arg(device));
        device.to_owned()
    }

    /// Creates `count` device files with the given format options. They are deleted with the returned directory.
    #[must_use]
    pub fn create_files(&self, count: usize, options: &str) -> (TempDir, Vec<PathBuf>) {
        let directory = tempfile::tempdir_in(crate::target_directory()).expect("create device directory");
        let files = (0..count).map(|index| self.format(&directory.path().join(index.to_string()), options));
        let files = files.collect();
        (directory, files)
    }

    fn cli(&self, arguments: &str) -> Command {
        let mut command = Command::new(self.0.join("ashlar"));
        command.args(arguments.split_whitespace());
        command
    }
}

/// Returns configuration tables that assign `devices` round-robin to `count` pools.
#[must_use]
pub fn pools(count: usize, devices: &[impl AsRef<OsStr>]) -> String {
    let mut text = String::new();
    for pool in 0..count {
        let _ = writeln!(text, "[[pool]]\nname = \"p{pool}\"");
    }
    for (index, device) in devices.iter().enumerate() {
        let _ = writeln!(text, "[[device]]\npath = {:?}\npool = \"p{}\"", device.as_ref(), index % count);
    }
    text
}

/// A daemon with one portal and a metrics endpoint.
#[derive(Debug)]
pub struct Server {
    pub node: Node,
    build: Build,
    portal: SocketAddr,
    metrics: SocketAddr,
}

impl Server {
    /// Starts a daemon. `cores` is the body of its `[cores]` table. `tables` is appended to its configuration, which
    /// ends in the `[cluster]` table.
    #[must_use]
    pub fn start(build: &Build, cores: &str, tables: &str) -> Self {
        let ports = free_ports(3).expect("reserve ports");
        let portal = ports[0];
        let metrics = ports[1];
        let peers = ports[2];
        let name = format!("node-{}", portal.port());
        let node = Node::start_binary(build.0.join("ashlard"), &[portal, metrics], |directory| {
            format!(
                "[state]\ndirectory = {:?}\n[metrics]\nlisten = \"{metrics}\"\n[[portal]]\nlisten = \"{portal}\"\n\
                 [scrub]\nenabled = false\n[cores]\n{cores}\n\
                 [cluster]\nname = \"{name}\"\nlisten = \"{peers}\"\ninsecure = false\n{tables}",
                directory.join("state")
            )
        });
        Self { node: node.expect("start ashlard"), build: build.clone(), portal, metrics }
    }

    /// Like [`Server::start`], and creates a one-node cluster.
    #[must_use]
    pub fn start_cluster(build: &Build, cores: &str, tables: &str) -> Self {
        let server = Self::start(build, cores, tables);
        succeed(&mut server.cli("cluster init"));
        server
    }

    /// Builds a CLI command addressed to this server. `arguments` is split at whitespace.
    #[must_use]
    pub fn cli(&self, arguments: &str) -> Command {
        let mut command = self.build.cli(arguments);
        command.env("ASHLAR_API", self.node.directory().join("state/api.sock"));
        command
    }

    /// Adds devices with the default options.
    pub fn add_devices(&self, paths: &[impl AsRef<OsStr>]) {
        succeed(self.cli("device add --timeout 120s").args(paths));
    }

    /// Creates a volume that is mirrored on two of this server's pools.
    #[must_use]
    pub fn create_mirror(&self, name: &str, size: &str) -> Endpoint {
        self.create_volume(name, &format!("--size {size} --failure-domain device"))
    }

    /// Creates a volume with the given options, and waits until this server serves it.
    #[must_use]
    pub fn create_volume(&self, name: &str, options: &str) -> Endpoint {
        let create = format!("volume create {name} {options} --allow-any-host");
        wait_until("the pools have capacity for the volume", || {
            self.cli(&create).output().is_ok_and(|output| output.status.success())
        });
        self.endpoint(&self.wait_until_healthy(name))
    }

    /// Waits until all replicas of a volume are in sync, and returns its description.
    pub fn wait_until_healthy(&self, name: &str) -> Value {
        let mut volume = Value::Null;
        wait_until("the volume is healthy", || {
            volume = json(&mut self.cli(&format!("volume show {name} -o json")))["volumes"][0].take();
            volume["health"] == "VOLUME_HEALTH_HEALTHY"
        });
        volume
    }

    fn endpoint(&self, volume: &Value) -> Endpoint {
        let endpoint = Endpoint::new(self.portal, volume);
        endpoint.wait_until_readable();
        endpoint
    }

    /// Returns the value of each series of a metric whose labels contain `label`, ordered by labels.
    #[must_use]
    pub fn series(&self, name: &str, label: &str) -> Vec<f64> {
        let page = metrics::scrape(self.metrics).expect("scrape metrics");
        let series = page.lines().filter_map(|line| line.strip_prefix(name));
        let series: BTreeSet<_> =
            series.filter(|rest| rest.starts_with(['{', ' ']) && rest.contains(label)).collect();
        assert!(!series.is_empty(), "no series of {name} has the label {label}");
        series.iter().filter_map(|rest| rest.rsplit(' ').next()?.parse().ok()).collect()
    }

    /// Returns the number of `read`, `write` or `flush` operations that all devices have completed.
    #[must_use]
    pub fn device_operations(&self, operation: &str) -> f64 {
        self.series("ashlar_device_latency_seconds_count", &format!("operation=\"{operation}\"")).iter().sum()
    }

    /// Returns the number of `read`, `write` or `flush` commands that all volumes have completed.
    #[must_use]
    pub fn volume_operations(&self, operation: &str) -> f64 {
        self.series("ashlar_volume_operations_total", &format!("operation=\"{operation}\"")).iter().sum()
    }

    /// Returns the CPU time of the process, in seconds.
    #[must_use]
    pub fn cpu_seconds(&self) -> f64 {
        self.node.cpu_seconds().expect("read CPU time")
    }
}

/// A volume replicated on two nodes over encrypted connections.
#[derive(Debug)]
pub struct Pair {
    /// The node that serves hosts, which is also the only voter of the control plane.
    pub primary: Server,
    /// The node that only stores a replica.
    pub secondary: Server,
    /// The volume on the primary.
    pub volume: Endpoint,
}

impl Pair {
    /// Starts one node for each element of `tables` and creates the volume. See [`Server::start`].
    #[must_use]
    pub fn start(build: &Build, cores: &str, tables: [String; 2], size: &str) -> Self {
        let primary = Server::start_cluster(build, cores, &tables[0]);
        let volume =
            primary.create_volume("db", &format!("--size {size} --replicas 1 --failure-domain node"));
        let secondary = Server::start(build, cores, &tables[1]);
        let token = succeed(&mut primary.cli("cluster token"));
        succeed(secondary.cli("cluster join").arg(token.trim()));
        wait_until("the secondary has capacity for the volume", || {
            primary.cli("volume set db --replicas 2").output().is_ok_and(|output| output.status.success())
        });
        primary.wait_until_healthy("db");
        Self { primary, secondary, volume }
    }
}

/// An exported namespace.
#[derive(Debug, Clone)]
pub struct Endpoint {
    portal: SocketAddr,
    subsystem: String,
    options: String,
}

impl Endpoint {
    /// Returns the namespace at `portal` of the volume with this JSON description.
    #[must_use]
    pub fn new(portal: SocketAddr, volume: &Value) -> Self {
        let subsystem = volume["subsystem_nqn"].as_str().expect("volume has an NQN").to_owned();
        Self { portal, subsystem, options: String::new() }
    }

    /// Returns the same namespace with connection options for `ashlar perf`, separated by spaces.
    #[must_use]
    pub fn with_options(&self, options: String) -> Self {
        Self { options, ..self.clone() }
    }

    /// Builds an `ashlar perf` command that prints JSON. `arguments` is split at whitespace.
    #[must_use]
    pub fn perf_command(&self, arguments: &str) -> Command {
        let mut command = ashlar();
        command.args(["perf", "--yes", "-o", "json", "-a", &self.portal.to_string(), "-n", &self.subsystem]);
        command.args(self.options.split_whitespace()).args(arguments.split_whitespace());
        command
    }

    /// Runs `ashlar perf`.
    pub fn perf(&self, arguments: &str) -> PerfReport {
        PerfReport(json(&mut self.perf_command(arguments)))
    }

    /// Like [`Self::perf`], but returns `None` if the connection is lost, as it is after a core stall (PROTOCOL R9).
    pub(crate) fn try_perf(&self, arguments: &str) -> Option<PerfReport> {
        let output = self.perf_command(arguments).output().expect("run ashlar perf");
        if output.status.code() == Some(UNAVAILABLE) {
            eprintln!("{}", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        assert!(output.status.success(), "{output:?}");
        Some(PerfReport(serde_json::from_slice(&output.stdout).expect("parse JSON")))
    }

    /// Waits until a read succeeds.
    pub fn wait_until_readable(&self) {
        let mut read = self.perf_command("--rw read --depth 1 --warmup 0s --time 1ms");
        wait_until("the namespace is readable", || read.output().is_ok_and(|output| output.status.success()));
    }

    /// Writes the first `mib` MiB, so that reads reach the devices and writes need no allocation.
    pub fn fill(&self, mib: u64) {
        self.fill_range(0..mib);
    }

    /// Like [`Self::fill`], for any range in MiB.
    pub fn fill_range(&self, mib: Range<u64>) {
        const WRITE_KIB: u64 = 128;
        let mut kib = mib.start << 10;
        while kib < mib.end << 10 {
            let report = self.perf(&format!(
                "--rw write --pattern sequential --size {WRITE_KIB}k --depth 8 --warmup 0s --time 500ms \
                 --offset {kib}k --length {}k",
                (mib.end << 10) - kib
            ));
            kib += report.operations() as u64 * WRITE_KIB;
        }
    }
}

/// The output of `ashlar perf`.
#[derive(Debug)]
pub struct PerfReport(Value);

impl PerfReport {
    /// Returns the number at a JSON pointer.
    #[must_use]
    pub fn number(&self, pointer: &str) -> f64 {
        self.0
            .pointer(pointer)
            .and_then(Value::as_f64)
            .unwrap_or_else(|| panic!("no {pointer} in {}", self.0))
    }

    /// Returns the operations per second.
    #[must_use]
    pub fn iops(&self) -> f64 {
        self.number("/total/all/iops")
    }

    /// Returns the number of operations, excluding the warm-up.
    #[must_use]
    pub fn operations(&self) -> f64 {
        (self.iops() * self.number("/seconds")).round()
    }
}

/// Runs a command and parses its output.
pub fn json(command: &mut Command) -> Value {
    serde_json::from_str(&succeed(command)).expect("parse JSON")
}
