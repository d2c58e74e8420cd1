//! Rolling upgrades, with a rollback and under verified I/O. Both sides run this build.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::built;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::node::{Node, NodeError};
use serde_json::Value;

const VOLUME: &str = "db";

/// Forms a cluster of three nodes, and creates a volume with a replica on each.
fn cluster() -> Cluster {
    let cluster = Cluster::start(3);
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

#[test]
#[ignore = "make test-long: restarts nodes five times under I/O"]
fn rolling_upgrade_and_rollback_do_not_interrupt_io() {
    let cluster = cluster();
    run(&cluster, "io verify --volume db --length 16m --yes");
    let before = cluster.read(VOLUME);
    cluster.snapshot("before", &[VOLUME]);
    let daemon = built::binary("ashlard").expect("build binary");
    let cluster = upgrade(cluster, &daemon, &daemon);
    run(&cluster, "volume clone db@before copy --allow-any-host --timeout 2m");
    assert!(cluster.read("copy") == before, "the snapshot has changed");
    assert_no_divergence(&cluster);
}

/// Upgrades a cluster from the daemon `old` to `new`, while a host writes and verifies the volume.
fn upgrade(mut cluster: Cluster, old: &Path, new: &Path) -> Cluster {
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
        replace(&mut cluster, 0, new);
        replace(&mut cluster, 1, new);
        // Roll one node back, then forward again.
        replace(&mut cluster, 1, old);
        replace(&mut cluster, 1, new);
        replace(&mut cluster, 2, new);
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
