//! Rolling upgrade and rollback under verified I/O.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, NO_GRAY_FAILURE_DETECTION, configuration};
use ashlar_tests::command::succeed;
use ashlar_tests::node::{Node, NodeError};
use ashlar_tests::ports::free_ports;
use serde_json::Value;

const VOLUME: &str = "db";

/// Returns the Git revision of the last release, which is the commit that recorded its API.
fn last_release() -> String {
    let mut git = Command::new("git");
    git.current_dir(env!("CARGO_MANIFEST_DIR")).args([
        "log",
        "-1",
        "--format=%H",
        "--",
        ":/proto/released.binpb",
    ]);
    succeed(&mut git).trim().to_owned()
}

/// Builds the daemon of the revision in `ASHLAR_BASELINE`, or else of the last release.
fn baseline_binary() -> PathBuf {
    let revision = std::env::var("ASHLAR_BASELINE").unwrap_or_else(|_| last_release());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts/build-baseline");
    PathBuf::from(succeed(Command::new(script).arg(revision)).trim()).join("ashlard")
}

/// Starts three nodes from `program` and creates a volume with a replica on each.
fn cluster(program: &Path) -> Cluster {
    let ports = free_ports(6).expect("reserve ports");
    let node = |index: usize| {
        let (portal, peers) = (ports[index], ports[3 + index]);
        // Older versions may not know the key.
        let configuration = |directory: &Path| {
            configuration(directory, NAMES[index], portal, peers).replace(NO_GRAY_FAILURE_DETECTION, "")
        };
        Node::start_binary(program.to_owned(), &[portal], configuration).expect("start process")
    };
    let cluster = Cluster::form((0..3).map(node).collect());
    cluster.run(&["volume", "create", VOLUME, "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy(VOLUME);
    cluster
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
    let response: Value =
        serde_json::from_str(&cluster.run(&["cluster", "status", "-o", "json"])).expect("parse JSON");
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
    upgrade_from(&built::binary("ashlard").expect("build ashlard"));
}

#[test]
#[ignore = "make test-long: builds the last release"]
fn rolling_upgrade_does_not_interrupt_io_and_enables_snapshots() {
    let cluster = upgrade_from(&baseline_binary());
    // The volume and its devices were created by the old version.
    let before = cluster.read(VOLUME);
    cluster.snapshot("upgraded", &[VOLUME]);
    cluster.run(&["io", "verify", "--volume", VOLUME, "--length", "16m", "--yes"]);
    cluster.run(&[
        "volume",
        "clone",
        "copy",
        "--snapshot",
        "upgraded",
        "--allow-any-host",
        "--timeout",
        "2m",
    ]);
    assert!(cluster.read("copy") == before, "the snapshot has changed");
    let after = cluster.read(VOLUME);
    assert!(after != before && after[16 << 20..] == before[16 << 20..], "the volume has the wrong contents");
    assert_no_divergence(&cluster);
}

fn upgrade_from(old: &Path) -> Cluster {
    let (mut cluster, new) = (cluster(old), built::binary("ashlard").expect("build ashlard"));
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state").display().to_string();
    let verify = ["io", "verify", "--state", &state, "-o", "json", "--order", "random", "--size", "16k"];
    let response = cluster.volume(VOLUME);
    let addresses =
        response["addresses"].as_array().expect("value is an array").iter().filter_map(Value::as_str);
    let (addresses, subsystem) = (Vec::from_iter(addresses).join(","), response["subsystem_nqn"].as_str());
    let mut host = ashlar_tests::command::ashlar();
    host.args(verify).args(["--time", "10s", "--address", &addresses]);
    host.args(["--subsystem", subsystem.expect("field is set")]);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let writing = scope.spawn(|| write_and_check(host, &stop));
        let stop_guard = StopOnDrop(&stop);
        let set = |cluster: &Cluster| cluster.command(&["volume", "set", VOLUME, "--resync-limit", "1g"]);
        replace(&mut cluster, 0, &new);
        replace(&mut cluster, 1, &new);
        // Roll one node back, then forward again.
        replace(&mut cluster, 1, old);
        replace(&mut cluster, 1, &new);
        replace(&mut cluster, 2, &new);
        cluster.run(&["cluster", "finalize-upgrade"]);
        succeed(&mut set(&cluster));
        cluster.wait_until_healthy(VOLUME);
        assert_no_divergence(&cluster);
        drop(stop_guard);
        println!("{} verification passes during the upgrade", writing.join().expect("all reads verify"));
    });
    assert!(fs::metadata(&state).is_ok_and(|state| state.len() > 4096), "something was written");
    cluster
}
