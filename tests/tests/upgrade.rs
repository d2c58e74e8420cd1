//! Rolling upgrades, with a rollback and under verified I/O. The older side is the last release, whose CLI
//! also drives the cluster and is its host, because clients are upgraded last. The newer side is this version.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, configuration_with, device};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::node::{Node, NodeError};
use ashlar_tests::ports::free_ports;
use serde_json::Value;

const VOLUME: &str = "db";

/// Forms a cluster of three nodes, and creates a volume with a replica on each.
fn cluster(version: &Version) -> Cluster {
    let cluster = Cluster::form(NAMES[..3].iter().map(|name| version.start_node(name)).collect());
    cluster.run(&["volume", "create", VOLUME, "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy(VOLUME);
    cluster
}

/// Runs a command line whose arguments contain no spaces.
fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

fn status(cluster: &Cluster) -> Value {
    serde_json::from_str(&run(cluster, "cluster status -o json")).expect("parse JSON")
}

/// Repeats `verify` until `stop` is set. Each pass reconnects and checks the data of earlier passes.
fn write_and_check(mut verify: Command, stop: &AtomicBool) -> usize {
    let mut passes = 0;
    while !stop.load(Ordering::Relaxed) {
        let output = verify.output().expect("run command");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "pass {passes}: {report}\n{errors}");
        assert_eq!(report["check"]["wrong_blocks"], 0, "pass {passes}: {report}");
        passes += 1;
    }
    passes
}

/// Asserts that no member's state has diverged from the leader's.
fn assert_no_divergence(cluster: &Cluster) {
    let response = status(cluster);
    let members = response["members"].as_array().expect("value is an array");
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(|member| member["diverged"] != true), "{response}");
}

/// Stops a node gracefully, which switches over its volumes, and restarts it with another binary.
fn restart(node: &mut Node, program: &Path) -> Result<(), NodeError> {
    node.stop()?;
    node.set_binary(program);
    node.restart()
}

fn replace(cluster: &mut Cluster, index: usize, program: &Path) {
    // As required by docs/how-to/upgrade.md, never stop a node while a volume is degraded.
    cluster.wait_until_healthy(VOLUME);
    wait_until("no volume is degraded", || {
        cluster.run(&["replica", "list", "--degraded"]).lines().count() == 1
    });
    restart(&mut cluster.nodes[index], program).expect("the other version starts");
    cluster.wait_until_healthy(VOLUME);
    assert_no_divergence(cluster);
}

/// Stops the host thread even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The programs of one version.
struct Version {
    daemon: PathBuf,
    cli: PathBuf,
}

impl Version {
    fn current() -> Self {
        let program = |name| built::binary(name).expect("build program");
        Self { daemon: program("ashlard"), cli: program("ashlar") }
    }

    /// Builds the last release.
    fn baseline() -> Self {
        let mut build = Command::new(repository().join("ops/scripts/build-baseline"));
        built::remove_package_variables(&mut build);
        let directory = PathBuf::from(succeed(build.arg("--quick")).trim_end());
        Self { daemon: directory.join("ashlard"), cli: directory.join("ashlar") }
    }

    /// Formats a device and starts a node. Its CLI stays that of this version when its daemon is replaced.
    fn start_node(&self, name: &str) -> Node {
        let ports = free_ports(2).expect("reserve ports");
        let node = Node::start_binary(self.daemon.clone(), &ports[..1], |directory| {
            let device = device(directory);
            succeed(Command::new(&self.cli).args(["device", "format", "--create", "1g"]).arg(&device));
            configuration_with(directory, name, ports[0], ports[1], &device.display().to_string())
        });
        let mut node = node.expect("start process");
        node.set_cli(&self.cli);
        node
    }

    /// Builds a command for a node from a line whose arguments contain no spaces.
    fn command(&self, node: &Node, line: &str) -> Command {
        let mut command = Command::new(&self.cli);
        command.args(line.split(' ')).arg("--api").arg(node.directory().join("state/api.sock"));
        command
    }

    fn expect_refusal(&self, node: &Node, line: &str, expected: &str) {
        let output = self.command(node, line).output().expect("run command");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains(expected), "{line}: {errors}");
    }
}

#[test]
#[ignore = "make test-long: builds the last release, and restarts nodes under I/O"]
fn rolling_upgrade_and_rollback_do_not_interrupt_io() {
    let old = Version::baseline();
    let new = Version::current();
    let mut cluster = cluster(&old);
    run(&cluster, "io verify --volume db --length 16m --yes");
    let before = cluster.read(VOLUME);
    cluster.snapshot("before", &[VOLUME]);
    with_verified_io(&mut cluster, &old, |cluster| {
        roll(cluster, &new.daemon, "first", |cluster| finalization_is_refused(cluster, &new));
        roll(cluster, &old.daemon, "back", |_| {});
        roll(cluster, &new.daemon, "again", |_| {});
        finalize(cluster, &new);
        old_version_is_refused(cluster, &old, &new);
    });
    run(&cluster, "volume clone db@before copy --allow-any-host --timeout 2m");
    assert!(cluster.read("copy") == before, "the snapshot has changed");
    assert_no_divergence(&cluster);
    for node in &cluster.nodes {
        assert!(!node.log().contains("malformed replication request"), "{}", node.log());
    }
}

/// Installs `program` on each node in turn. While the versions are mixed, runs `check`, and has each node take a
/// snapshot as the primary, so that the next process finds what this one has stored.
fn roll(cluster: &mut Cluster, program: &Path, name: &str, check: impl Fn(&Cluster)) {
    for index in 0..cluster.nodes.len() {
        replace(cluster, index, program);
        let node = status(cluster)["members"][index]["node"].take();
        let node = node.as_str().expect("member has a node");
        run(cluster, &format!("volume move db {node} --timeout 2m"));
        cluster.snapshot(&format!("{name}-{index}"), &[VOLUME]);
        if index + 1 < cluster.nodes.len() {
            check(cluster);
        }
    }
}

/// The first node runs the new version, and the last one does not.
fn finalization_is_refused(cluster: &Cluster, new: &Version) {
    new.expect_refusal(&cluster.nodes[0], "cluster finalize-upgrade", "upgrade it");
}

fn finalize(cluster: &Cluster, new: &Version) {
    let level = || status(cluster)["feature_level"].as_u64().expect("cluster has a level");
    let old_level = level();
    succeed(&mut new.command(&cluster.nodes[0], "cluster finalize-upgrade"));
    assert_eq!(level(), old_level + 1);
}

/// A rollback after the finalization names the remedy, and costs nothing.
fn old_version_is_refused(cluster: &mut Cluster, old: &Version, new: &Version) {
    let node = &mut cluster.nodes[2];
    let is_running = restart(node, &old.daemon).is_ok();
    wait_until("the old version refuses", || node.log().contains("install that version on this node"));
    if is_running {
        node.stop().expect("the old version stops");
    }
    node.set_binary(&new.daemon);
    node.restart().expect("the new version starts");
    cluster.wait_until_healthy(VOLUME);
    assert_no_divergence(cluster);
}

/// Runs `steps` while a host with the CLI of `version` writes and verifies the volume.
fn with_verified_io(cluster: &mut Cluster, version: &Version, steps: impl FnOnce(&mut Cluster)) {
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state").display().to_string();
    let verify = ["io", "verify", "--state", &state, "-o", "json", "--order", "random", "--size", "16k"];
    let response = cluster.volume(VOLUME);
    let addresses =
        response["addresses"].as_array().expect("value is an array").iter().filter_map(Value::as_str);
    let addresses = Vec::from_iter(addresses).join(",");
    let subsystem = response["subsystem_nqn"].as_str();
    let mut host = Command::new(&version.cli);
    host.args(verify).args(["--time", "10s", "--address", &addresses]);
    host.args(["--subsystem", subsystem.expect("field is set")]);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let writing = scope.spawn(|| write_and_check(host, &stop));
        let stop_guard = StopOnDrop(&stop);
        steps(cluster);
        drop(stop_guard);
        println!("{} verification passes during the upgrade", writing.join().expect("all reads verify"));
    });
    assert!(fs::metadata(&state).is_ok_and(|state| state.len() > 4096), "something was written");
}
