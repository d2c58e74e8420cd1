//! Disaster recovery of the control plane, from a surviving member or a backup (CONTROL C13).

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, node};
use ashlar_tests::command::wait_until;
use ashlar_tests::ports::free_ports;
use serde_json::Value;

use crate::cluster::administration::devices;
use crate::cluster::cli_checks::assert_bundle_contains;
use crate::cluster::fixture::{Fixture, NAMES, wait_for_writes};

/// Runs `ashlard control recover` on a node. Returns its output, which is the error if it failed.
fn recover(fixture: &mut Fixture, index: usize, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(built::binary("ashlard").expect("build binary"));
    command.args(["control", "recover", "--config"]).arg(fixture.node(index).directory().join("ashlar.toml"));
    let output = command.args(args).output().expect("run command");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn status(fixture: &Fixture) -> Value {
    serde_json::from_str(&fixture.run(&["cluster", "status", "-o", "json"])).expect("parse JSON")
}

/// Searches a device, including its copy of the node state, for `text`.
fn device_contains(device: &Path, text: &str) -> bool {
    let file = std::fs::File::open(device).expect("open device");
    let mut reader = std::io::BufReader::new(file);
    let mut before = Vec::new();
    loop {
        let mut chunk = vec![0; 1 << 20];
        let read = std::io::Read::read(&mut reader, &mut chunk).expect("read device");
        if read == 0 {
            return false;
        }
        before.extend_from_slice(&chunk[..read]);
        if before.windows(text.len()).any(|window| window == text.as_bytes()) {
            return true;
        }
        // Keep an overlap, because the text may span two chunks.
        before.drain(..before.len() - text.len().min(before.len()));
    }
}

/// Entries may have been committed with acknowledgments that the node has forgotten; its vote could overwrite them.
#[test]
fn node_with_rolled_back_state_stops_participating() {
    let mut fixture = Fixture::start("3", &["--allow-any-host"]);
    fixture.node(0).stop().expect("stop node");
    let directory = fixture.node(0).directory().to_owned();
    let copy = |from: &str, to: &str| {
        let mut copy = Command::new("cp");
        let output =
            copy.arg("-a").arg(directory.join(from)).arg(directory.join(to)).output().expect("run command");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    copy("state", "older");
    fixture.node(0).restart().expect("start process");
    fixture.wait_until_healthy();
    fixture.run(&["volume", "create", "later", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    let later = fixture.run(&["volume", "show", "later", "-o", "json"]);
    let later: Value = serde_json::from_str(&later).expect("parse JSON");
    let id = later["volumes"][0]["uid"].as_str().expect("field is set").to_owned();
    wait_until("the volume is recorded on the device", || device_contains(&directory.join("device"), &id));
    fixture.node(0).crash().expect("kill node");
    std::fs::remove_dir_all(directory.join("state")).expect("remove state directory");
    copy("older", "state");
    // The detection must persist across restarts.
    for _ in 0..2 {
        fixture.node(0).restart().expect("start process");
        // The node learns of the rollback from its peers.
        wait_until("the node reports its stale state", || {
            let output = fixture.command(&["cluster", "status"]).output().expect("run command");
            output.status.code() == Some(5)
                && String::from_utf8_lossy(&output.stderr).contains("rolled back to an older copy")
        });
        fixture.node(0).stop().expect("stop node");
    }
    assert!(fixture.run_on(1, &["volume", "list"]).contains("later"));
}

#[test]
#[ignore = "make test-long: make test has interrupted_recovery_completes_when_rerun"]
fn cluster_recovers_from_one_of_three_members() {
    let mut fixture = Fixture::start("3", &["--allow-any-host"]);
    let state = fixture.node(0).directory().join("written");
    let verify =
        ["io", "verify", "--volume", "db", "--state", state.to_str().expect("valid UTF-8"), "--phase"];
    fixture.run(&[&verify[..], &["write", "--order", "random", "--length", "16m"]].concat());
    for lost in [1, 2] {
        fixture.node(lost).crash().expect("kill node");
    }
    let bundle = fixture.node(0).directory().join("bundle");
    let bundle = bundle.to_str().expect("valid UTF-8");
    let config = fixture.node(0).directory().join("ashlar.toml");
    let config = config.to_str().expect("valid UTF-8");
    let args = ["support-bundle", bundle, "--config", config, "--timeout", "3s", "-o", "json"];
    assert_bundle_contains(
        &fixture.run(&args),
        &["cluster.json", "volumes.json", "devices.json", "ashlard.toml"],
    );
    let text = recover(&mut fixture, 0, &["--yes"]).expect_err("recovery must fail while the node runs");
    assert!(text.contains("in use"), "{text}");
    fixture.node(0).stop().expect("stop node");
    let text = recover(&mut fixture, 0, &[]).expect("preview the recovery");
    assert!(text.contains("Node a of cluster") && text.contains("Nothing was changed"), "{text}");
    recover(&mut fixture, 0, &["--yes"]).expect("recover the cluster");
    fixture.node(0).restart().expect("start process");
    wait_until("only the other two nodes are pending", || {
        let response = status(&fixture);
        response["pending_nodes"] == serde_json::json!(["b", "c"]) && response["members"][0]["node"] == "a"
    });
    assert_eq!(status(&fixture)["members"].as_array().map(Vec::len), Some(1));
    assert!(fixture.expect_failure(&["cluster", "check"], 1).contains("incident"));
    // "Not found" would wrongly tell the caller that the volume or host can no longer do I/O.
    let host = "nqn.2026-01.io.x:host";
    assert!(fixture.expect_failure(&["volume", "revoke", "db", host], 6).contains("cannot be changed yet"));
    assert!(
        fixture.expect_failure(&["volume", "show", "other"], 6).contains("cannot look up volume other yet")
    );
    for lost in ["b", "c"] {
        fixture.run(&["node", "mark-lost", lost]);
    }
    assert!(fixture.expect_failure(&["volume", "show", "other"], 3).contains("volume other not found"));
    // The output explains how to remove the lost nodes.
    let removal_hint = "`ashlar node remove b`";
    let check = fixture.command(&["cluster", "check"]).output().expect("run command").stdout;
    assert!(String::from_utf8_lossy(&check).contains(removal_hint));
    assert!(
        fixture.expect_failure(&["device", "remove", &devices(&fixture, "b")[0]], 5).contains(removal_hint)
    );
    let stderr = fixture.expect_failure(&["cluster", "remove", "2"], 3);
    assert!(stderr.contains("have left it: b, c"), "{stderr}");
    assert!(fixture.run(&["pool", "list"]).contains("node unreachable"));
    wait_until("the surviving node is the primary", || fixture.primary() == 0);
    fixture.run(&[&verify[..], &["check", "--length", "16m"]].concat());
    assert!(fixture.run(&["events", "-n", "1000"]).contains("recovered from one node"));
    // The lost nodes return. Their old membership is void, so they must join as new members.
    for index in [1, 2] {
        fixture.node(index).restart().expect("start process");
    }
    assert_eq!(
        status(&fixture)["members"].as_array().map(Vec::len),
        Some(1),
        "old members must not rejoin automatically"
    );
    for index in [1, 2] {
        fixture.rejoin(index);
    }
    fixture.wait_until_healthy();
    fixture.run(&[&verify[..], &["check", "--length", "16m"]].concat());
}

#[test]
#[ignore = "make test-long: make test has cluster_is_restored_after_losing_all_state"]
fn a_backup_is_restored_under_live_io() {
    let fixture = Fixture::start("2", &["--allow-any-host"]);
    let directory = tempfile::tempdir().expect("create temp directory");
    let backup = directory.path().join("backup").display().to_string();
    let state = directory.path().join("state").display().to_string();
    let unrelated = directory.path().join("backup.new");
    std::fs::write(&unrelated, "unrelated").expect("write file");
    fixture.run(&["cluster", "backup", &backup]);
    assert_eq!(std::fs::read_to_string(&unrelated).expect("read the unrelated file"), "unrelated");
    let mode = std::fs::metadata(&backup).expect("stat backup").permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "the backup contains the cluster's keys");
    // Make changes that are missing from the backup.
    let replicas = fixture.replica_nodes();
    let other = replicas
        .iter()
        .copied()
        .find(|index| *index != fixture.primary())
        .expect("find the other replica node");
    fixture.run(&["volume", "move", "db", NAMES[other]]);
    fixture.run(&["volume", "create", "later", "--size", "64m", "--replicas", "2", "--allow-any-host"]);
    wait_until("both volumes are available", || fixture.primary() == other && fixture.is_healthy("later"));
    let epoch = fixture.volume()["primary_epoch"].as_u64().expect("value is a number");
    let write = ["io", "verify", "--volume", "db", "--order", "random", "--size", "16k", "--time", "20s"];
    let mut writer = fixture.command(&[&write[..], &["--state", &state, "-o", "json"]].concat());
    let writer = writer.stdout(Stdio::piped()).spawn().expect("start process");
    wait_for_writes(Path::new(&state));
    let restore = ["cluster", "restore", &backup, "--leave-current"];
    assert!(fixture.expect_failure(&restore, 5).contains("the control plane is still running"));
    fixture.run(&[&restore[..], &["--force-new-cluster"]].concat());
    // A running node cannot be marked lost: it may serve volumes that are missing from the backup.
    assert!(fixture.expect_failure(&["node", "mark-lost", "b"], 5).contains("still accepts connections"));
    for index in [1, 2] {
        fixture.rejoin(index);
    }
    wait_until("all nodes have reported their state", || status(&fixture)["pending_volumes"] == 0);
    let output = writer.wait_with_output().expect("wait for process");
    let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON");
    assert!(output.status.success(), "{report}");
    println!("longest pause while a backup was restored: {} s", report["longest_pause_seconds"]);
    fixture.wait_until_healthy();
    assert!(
        fixture.volume()["primary_epoch"].as_u64() >= Some(epoch),
        "the primary epoch decreased: {}",
        fixture.volume()
    );
    wait_until("the volume created after the backup is healthy", || fixture.is_healthy("later"));
    assert!(fixture.run(&["events", "-n", "1000"]).contains("restored from a backup"));
    fixture.run(&["volume", "create", "new", "--size", "64m", "--allow-any-host"]);
    // A corrupt backup is rejected.
    let damaged = std::fs::read_to_string(&backup).expect("valid UTF-8").replace("\"db\"", "\"dc\"");
    std::fs::write(&backup, damaged).expect("write file");
    assert!(fixture.expect_failure(&["cluster", "restore", &backup], 2).contains("backup is corrupt"));
}

#[test]
#[ignore = "make test-long: forms two clusters"]
fn nodes_replicate_to_each_other_after_changing_clusters() {
    let ports = free_ports(2).expect("reserve ports");
    let mut former = Cluster::start(2);
    let create = ["volume", "create", "db", "--size", "64m", "--replicas", "2", "--allow-any-host"];
    former.run(&create);
    former.wait_until_healthy("db");
    former.run(&["volume", "delete", "db", "--yes", "--purge"]);
    former.run(&["cluster", "remove", "2"]);
    let mut next = Cluster::form(vec![node(2, ports[0], ports[1])]);
    for node in former.nodes.drain(..).rev() {
        next.nodes.push(node);
        next.join(next.nodes.len() - 1, &["--leave-current"]);
    }
    next.run(&["node", "cordon", NAMES[2]]);
    wait_until("both nodes offer capacity", || {
        next.command(&create).output().expect("run command").status.success()
    });
    next.wait_until_healthy("db");
}

#[test]
#[ignore = "make test-long: forms two clusters"]
fn another_cluster_neither_adopts_nor_deletes_foreign_replicas() {
    let create = |name, replicas| {
        ["volume", "create", name, "--size", "64m", "--replicas", replicas, "--allow-any-host"]
    };
    let mut former = Cluster::start(2);
    former.run(&["node", "cordon", NAMES[0]]);
    former.run(&create("precious", "1"));
    former.wait_until_healthy("precious");
    let directory = tempfile::tempdir().expect("create temp directory");
    let seen = directory.path().join("seen").display().to_string();
    let verify = |phase| ["io", "verify", "--volume", "precious", "--state", &seen, "--phase", phase];
    former.run(&verify("write"));
    former.nodes[1].crash().expect("kill node");
    wait_until("the dead node can be removed", || {
        let output = former.command(&["cluster", "remove", "2"]).output().expect("run command");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success() || text.contains("volume precious is unavailable"), "{text}");
        output.status.success()
    });
    // Restore the second cluster from a backup, so that it adopts unknown volumes from its nodes.
    let ports = free_ports(2).expect("reserve ports");
    let mut next = Cluster::form(vec![node(2, ports[0], ports[1])]);
    let backup = directory.path().join("backup").display().to_string();
    next.run(&["cluster", "backup", &backup]);
    next.run(&["cluster", "restore", &backup, "--leave-current", "--force-new-cluster"]);
    next.nodes.push(former.nodes.remove(1));
    next.nodes[1].restart().expect("start process");
    next.join(1, &["--leave-current"]);
    wait_until("both nodes offer capacity", || {
        next.command(&create("other", "2")).output().expect("run command").status.success()
    });
    next.wait_until_healthy("other");
    assert!(!next.run(&["volume", "list"]).contains("precious"));
    former.nodes.push(next.nodes.remove(1));
    former.join(1, &["--leave-current"]);
    former.wait_until_healthy("precious");
    former.run(&verify("check"));
}
