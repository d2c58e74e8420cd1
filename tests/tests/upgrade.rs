//! Upgrades from the previous release: rolling, with a rollback and under verified I/O, and after a full stop.
//!
//! `ops/scripts/build-baseline` provides the binaries of that release, and says how to select others.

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

/// The binaries of one version.
struct Version {
    daemon: PathBuf,
    cli: PathBuf,
}

impl Version {
    fn current() -> Self {
        let daemon = built::binary("ashlard").expect("build binary");
        let cli = built::binary("ashlar").expect("build binary");
        Self { daemon, cli }
    }

    fn previous() -> Self {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts/build-baseline");
        let directory = PathBuf::from(succeed(&mut Command::new(script)).trim());
        Self { daemon: directory.join("ashlard"), cli: directory.join("ashlar") }
    }
}

/// Formats and starts three nodes with `version`, and creates a volume with a replica on each. All nodes read the
/// keyring in `shared`, which need not exist.
fn cluster(version: &Version, shared: &Path) -> Cluster {
    let ports = free_ports(6).expect("reserve ports");
    let keyring = shared.join("keyring");
    let node = |index: usize| {
        let portal = ports[index];
        let configuration = |directory: &Path| {
            let device = device(directory).display().to_string();
            succeed(Command::new(&version.cli).args(["device", "format", "--create", "1g", &device]));
            let text = configuration_with(directory, NAMES[index], portal, ports[3 + index], &device);
            format!("{text}[encryption]\nkeyring = {keyring:?}\n")
        };
        Node::start_binary(version.daemon.clone(), &[portal], configuration).expect("start process")
    };
    let cluster = Cluster::form((0..3).map(node).collect());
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

/// Writes a new pattern to a part of a volume, and returns the contents of all of it.
fn overwrite(cluster: &Cluster, volume: &str, range: &str) -> Vec<u8> {
    cluster.wait_until_healthy(volume);
    run(cluster, &format!("io verify --volume {volume} {range} --yes"));
    cluster.read(volume)
}

fn revert(cluster: &Cluster, volume: &str, snapshot: &str) {
    run(cluster, &format!("volume revoke {volume} --all"));
    run(cluster, &format!("volume revert {volume} {snapshot} --yes"));
    run(cluster, &format!("volume grant {volume} --allow-any-host"));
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

#[test]
#[ignore = "make test-long: make test has graceful_shutdown_switches_volumes_over"]
fn rolling_restart_does_not_interrupt_io() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let current = Version::current();
    upgrade(cluster(&current, shared.path()), &current.daemon);
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn rolling_upgrade_and_rollback_do_not_interrupt_io() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let previous = Version::previous();
    let cluster = cluster(&previous, shared.path());
    let before = overwrite(&cluster, VOLUME, "--length 16m");
    cluster.snapshot("before", &[VOLUME]);
    let cluster = upgrade(cluster, &previous.daemon);
    run(&cluster, "volume clone copy --snapshot before --allow-any-host --timeout 2m");
    assert!(cluster.read("copy") == before, "the snapshot has changed");
    assert_no_divergence(&cluster);
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn cluster_of_the_previous_release_starts_with_its_data() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let previous = Version::previous();
    let mut cluster = cluster(&previous, shared.path());

    let first = overwrite(&cluster, VOLUME, "--length 24m");
    cluster.snapshot("first", &[VOLUME]);
    let second = overwrite(&cluster, VOLUME, "--offset 20m --length 9m");
    cluster.snapshot("second", &[VOLUME]);
    run(&cluster, "volume clone copy --snapshot second --allow-any-host");
    let copy = overwrite(&cluster, "copy", "--offset 1m --length 6m");

    let target = shared.path().join("backups");
    fs::create_dir(&target).expect("create directory");
    run(&cluster, &format!("backup target add local {}", target.display()));
    run(&cluster, "backup create saved db");
    revert(&cluster, VOLUME, "first");
    assert!(cluster.read(VOLUME) == first, "the previous release has not reverted the volume");

    let key =
        succeed(Command::new(&previous.cli).args(["key", "generate"]).arg(shared.path().join("keyring")));
    wait_until("all nodes have the master key", || {
        cluster.command(&["key", "activate", key.trim()]).output().is_ok_and(|output| output.status.success())
    });
    run(&cluster, "volume create vault --size 16m --encrypted --allow-any-host");
    let vault = overwrite(&cluster, "vault", "--length 5m");
    let old_level = status(&cluster)["feature_level"].as_u64().expect("field is set");

    let current = Version::current();
    for node in &mut cluster.nodes {
        node.stop().expect("the previous release stops cleanly");
    }
    for node in &mut cluster.nodes {
        node.set_binary(&current.daemon);
        node.restart().expect("this version starts");
    }

    let volumes = [(VOLUME, &first), ("copy", &copy), ("vault", &vault)];
    for (volume, contents) in volumes {
        assert!(cluster.read(volume) == *contents, "volume {volume} has changed");
    }
    assert_eq!(cluster.volume("vault")["encrypted"], true);
    for (snapshot, contents) in [("first", &first), ("second", &second)] {
        run(
            &cluster,
            &format!("volume clone of-{snapshot} --snapshot {snapshot} --read-only --allow-any-host"),
        );
        assert!(cluster.read(&format!("of-{snapshot}")) == *contents, "snapshot {snapshot} has changed");
    }
    run(&cluster, "backup restore db@saved restored --allow-any-host");
    assert!(cluster.read("restored") == second, "the backup has other contents");

    assert_eq!(status(&cluster)["feature_level"], old_level, "only the operator raises the level");
    run(&cluster, "cluster finalize-upgrade");
    let finalized = status(&cluster);
    assert_eq!(finalized["feature_level"], old_level + 1);
    assert_eq!(finalized["feature_level"], finalized["max_feature_level"]);

    for (volume, _) in volumes {
        run(&cluster, &format!("volume scrub {volume}"));
    }
    revert(&cluster, VOLUME, "second");
    assert!(cluster.read(VOLUME) == second, "this version has not reverted the volume");
    assert_no_divergence(&cluster);
}

/// Upgrades a cluster that runs `old` to this build, while a host writes and verifies the volume.
fn upgrade(mut cluster: Cluster, old: &Path) -> Cluster {
    let new = Version::current().daemon;
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state").display().to_string();
    let verify = ["io", "verify", "--state", &state, "-o", "json", "--order", "random", "--size", "16k"];
    let response = cluster.volume(VOLUME);
    let addresses =
        response["addresses"].as_array().expect("value is an array").iter().filter_map(Value::as_str);
    let addresses = Vec::from_iter(addresses).join(",");
    let subsystem = response["subsystem_nqn"].as_str();
    let mut host = ashlar_tests::command::ashlar();
    host.args(verify).args(["--time", "10s", "--address", &addresses]);
    host.args(["--subsystem", subsystem.expect("field is set")]);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let writing = scope.spawn(|| write_and_check(host, &stop));
        let stop_guard = StopOnDrop(&stop);
        replace(&mut cluster, 0, &new);
        replace(&mut cluster, 1, &new);
        // Roll one node back, then forward again.
        replace(&mut cluster, 1, old);
        replace(&mut cluster, 1, &new);
        replace(&mut cluster, 2, &new);
        cluster.run(&["cluster", "finalize-upgrade"]);
        cluster.run(&["volume", "set", VOLUME, "--resync-limit", "1g"]);
        cluster.wait_until_healthy(VOLUME);
        assert_no_divergence(&cluster);
        drop(stop_guard);
        println!("{} verification passes during the upgrade", writing.join().expect("all reads verify"));
    });
    assert!(fs::metadata(&state).is_ok_and(|state| state.len() > 4096), "something was written");
    cluster
}
