//! Rolling upgrade and rollback under verified I/O.
//!
//! `ASHLAR_BASELINE` names the Git revision to upgrade from. Without it, this is a rolling restart of one build.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::succeed;
use ashlar_tests::node::{Node, NodeError};
use ashlar_tests::ports::free_ports;
use serde_json::Value;

const VOLUME: &str = "db";

/// Returns the daemon to upgrade from.
fn before() -> PathBuf {
    let Some(revision) = std::env::var_os("ASHLAR_BASELINE") else {
        return built::program("ashlard").expect("build ashlard");
    };
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts/build-baseline");
    PathBuf::from(succeed(Command::new(script).arg(revision)).trim()).join("ashlard")
}

/// Three nodes of a version, with a volume that each has a copy of.
fn cluster(program: &Path) -> Cluster {
    let ports = free_ports(6).expect("ports");
    let node = |index: usize| {
        let (portal, peers) = (ports[index], ports[3 + index]);
        let configuration = |folder: &Path| configuration(folder, NAMES[index], portal, peers);
        Node::start_as(program.to_owned(), &[portal], configuration).expect("it starts")
    };
    let cluster = Cluster::form((0..3).map(node).collect());
    cluster.done(&["volume", "create", VOLUME, "--size", "64m", "--copies", "3", "--allow-any-host"]);
    cluster.wait_until_healthy(VOLUME);
    cluster
}

/// Writes and checks until `is_over`. Each turn connects anew, to whatever versions there are, and finds what the turns
/// before have written.
fn write_and_check(mut verify: Command, is_over: &AtomicBool) -> usize {
    let mut turns = 0;
    while !is_over.load(Ordering::Relaxed) {
        let output = verify.output().expect("it runs");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "turn {turns}: {report}\n{errors}");
        assert_eq!(report["check"]["wrong_blocks"], 0, "turn {turns}: {report}");
        turns += 1;
    }
    turns
}

/// No member knows something else than the leader.
fn agree(cluster: &Cluster) {
    let told: Value =
        serde_json::from_str(&cluster.done(&["cluster", "status", "-o", "json"])).expect("it is JSON");
    let members = told["members"].as_array().expect("they are listed");
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(|member| member["differs"] != true), "{told}");
}

/// Stops a node, which hands over what it serves, and starts it in another version.
fn restart(node: &mut Node, program: &Path) -> Result<(), NodeError> {
    node.stop()?;
    node.set_program(program);
    node.start_again()
}

fn replace(cluster: &mut Cluster, index: usize, program: &Path) {
    // As docs/upgrade.md says: never while a copy is missing.
    cluster.wait_until_healthy(VOLUME);
    restart(&mut cluster.nodes[index], program).expect("the other version starts");
    cluster.wait_until_healthy(VOLUME);
    agree(cluster);
}

/// Lets the host end, however the test does.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn nodes_are_upgraded_one_by_one_and_hosts_do_not_notice() {
    let (old, new) = (before(), built::program("ashlard").expect("it builds"));
    let mut cluster = cluster(&old);
    let folder = tempfile::tempdir().expect("a folder");
    let state = folder.path().join("state").display().to_string();
    let verify = ["io", "verify", "--state", &state, "-o", "json", "--order", "random", "--size", "16k"];
    let told = cluster.volume(VOLUME);
    let addresses = told["addresses"].as_array().expect("they are listed").iter().filter_map(Value::as_str);
    let (addresses, subsystem) = (Vec::from_iter(addresses).join(","), told["subsystem_nqn"].as_str());
    let mut host = ashlar_tests::command::ashlar();
    host.args(verify).args(["--time", "10s", "--address", &addresses]);
    host.args(["--subsystem", subsystem.expect("it has one")]);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let writing = scope.spawn(|| write_and_check(host, &is_over));
        let over = Over(&is_over);
        let set = |cluster: &Cluster| cluster.command(&["volume", "set", VOLUME, "--catch-up-limit", "1g"]);
        replace(&mut cluster, 0, &new);
        replace(&mut cluster, 1, &new);
        // Second thoughts.
        replace(&mut cluster, 1, &old);
        replace(&mut cluster, 1, &new);
        replace(&mut cluster, 2, &new);
        cluster.done(&["cluster", "finalize-upgrade"]);
        succeed(&mut set(&cluster));
        cluster.wait_until_healthy(VOLUME);
        agree(&cluster);
        drop(over);
        println!("{} turns of a host during the upgrade", writing.join().expect("no read was wrong"));
    });
    assert!(fs::metadata(&state).is_ok_and(|state| state.len() > 4096), "something was written");
}
