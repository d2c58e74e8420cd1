//! Rolling upgrade and rollback under verified I/O.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, NO_GRAY_FAILURE_DETECTION, configuration};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::node::{Node, NodeError};
use ashlar_tests::ports::free_ports;
use serde_json::Value;

const VOLUME: &str = "db";

/// The Git revision of the previous release, 0.3.
const PREVIOUS_RELEASE: &str = "1859df9c";

/// The oldest supported revision with snapshots. They were thick, and a revert replaced the volume's record.
const FIRST_SNAPSHOTS: &str = "c0ad2e1d";

/// Builds the daemon of a Git revision.
fn baseline_binary(revision: &str) -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts/build-baseline");
    PathBuf::from(succeed(Command::new(script).arg(revision)).trim()).join("ashlard")
}

/// Starts three nodes from `program` and creates a volume with a replica on each.
fn cluster(program: &Path) -> Cluster {
    let ports = free_ports(6).expect("reserve ports");
    let node = |index: usize| {
        let portal = ports[index];
        let peers = ports[3 + index];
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
    let program = built::binary("ashlard").expect("build ashlard");
    upgrade(cluster(&program), &program);
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn rolling_upgrade_does_not_interrupt_io_and_enables_snapshots() {
    let old =
        baseline_binary(&std::env::var("ASHLAR_BASELINE").unwrap_or_else(|_| PREVIOUS_RELEASE.to_owned()));
    let cluster = upgrade(cluster(&old), &old);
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

#[test]
#[ignore = "make test-long: builds an earlier revision"]
fn snapshots_clones_and_a_reverted_volume_survive_a_rolling_upgrade() {
    let old = baseline_binary(FIRST_SNAPSHOTS);
    let cluster = cluster(&old);
    let run = |cluster: &Cluster, line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    let overwrite = |volume: &str, range: &str| {
        run(&cluster, &format!("io verify --volume {volume} {range} --yes"));
        cluster.read(volume)
    };
    let first = overwrite(VOLUME, "--length 24m");
    cluster.snapshot("first", &[VOLUME]);
    let second = overwrite(VOLUME, "--offset 20m --length 9m");
    cluster.snapshot("second", &[VOLUME]);
    run(&cluster, "volume clone copy --snapshot second --allow-any-host");
    cluster.wait_until_healthy("copy");
    let copy = overwrite("copy", "--offset 1m --length 6m");
    run(&cluster, "volume revoke db --all");
    run(&cluster, "volume revert db first --yes");
    run(&cluster, "volume grant db --allow-any-host");
    assert!(cluster.read(VOLUME) == first, "the old version has not reverted the volume");

    let cluster = upgrade(cluster, &old);
    assert!(cluster.read("copy") == copy, "the clone has changed");
    for (snapshot, contents) in [("first", &first), ("second", &second)] {
        run(
            &cluster,
            &format!("volume clone of-{snapshot} --snapshot {snapshot} --read-only --allow-any-host"),
        );
        assert!(cluster.read(&format!("of-{snapshot}")) == *contents, "snapshot {snapshot} has changed");
    }
    run(&cluster, "volume scrub db");
    // Both records of the reverted volume have snapshots, and must get the new name.
    cluster.snapshot("third", &[VOLUME]);
    run(&cluster, "volume rename db shop");
    run(&cluster, "volume revoke shop --all");
    run(&cluster, "volume revert shop second --yes");
    run(&cluster, "volume grant shop --allow-any-host");
    assert!(cluster.read("shop") == second, "the new version has not reverted the volume");
    assert_no_divergence(&cluster);
}

/// Upgrades a cluster that runs `old` to this build, while a host writes and verifies the volume.
fn upgrade(mut cluster: Cluster, old: &Path) -> Cluster {
    let new = built::binary("ashlard").expect("build ashlard");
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
