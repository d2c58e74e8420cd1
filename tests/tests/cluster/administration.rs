//! Administration of volumes, nodes, devices and credentials through the CLI.

use std::fs;

use ashlar_tests::cluster::device;
use ashlar_tests::command::{ashlar, succeed, wait_until};
use serde_json::Value;

use crate::cluster::cli_checks;
use crate::cluster::fixture::{Fixture, NAMES};

const HOST: &str = "nqn.2014-08.org.example:host";

/// Checks the list, show and status commands.
fn check_listings(fixture: &Fixture) {
    let primary = NAMES[fixture.primary()];
    for (args, expected) in [
        (&["volume", "list"][..], primary),
        (&["pool", "list"], "a/fast"),
        (&["pool", "show", &format!("{primary}/fast")], "db"),
        (&["node", "show", primary], "in sync"),
        (&["events", "-n", "1000"], "volume db was created"),
        (&["volume", "list", "-o", "yaml"], "\nvolumes:\n- "),
    ] {
        let text = fixture.run(args);
        assert!(text.contains(expected), "{args:?}: {text}");
    }
    for (index, name) in NAMES[..3].iter().enumerate() {
        let status = fixture.run_on(index, &["cluster", "status"]);
        let here: Vec<&str> = status.lines().filter(|line| line.contains("this node")).collect();
        assert!(
            here.len() == 1 && here[0].contains(&format!(" {name} ")),
            "status from node {name}: {status}"
        );
    }
    let check = || fixture.command(&["cluster", "check"]).output().expect("run command");
    wait_until("cluster check passes", || check().status.success());
    fixture.expect_failure(&["node", "show", "missing"], 3);
    fixture.expect_failure(&["pool", "show", "missing/fast"], 3);
}

#[test]
fn cli_manages_the_volume_lifecycle() {
    let mut fixture = Fixture::start("2", &["--host", "nqn.2014-08.org.example:first"]);
    check_listings(&fixture);
    cli_checks::check_host_activity(&fixture, "nqn.2014-08.org.example:first");
    cli_checks::check_capacity_queries(&fixture);
    cli_checks::check_support_bundle(&fixture);
    let connect = fixture.run(&["volume", "connect", "db"]);
    assert_eq!(
        connect.lines().filter(|line| line.starts_with("nvme connect -t tcp -a 127.0.0.1 -s ")).count(),
        2
    );
    assert_eq!(fixture.run(&["volume", "resize", "db", "500m"]), "volume db resized to 500 MiB\n");
    let document = |args: &[&str]| -> Value {
        serde_json::from_str(&fixture.run(&[args, &["-o", "json"]].concat())).expect("parse JSON")
    };
    assert_eq!(document(&["volume", "resize", "db", "+12m"])["size_bytes"], 512 << 20);
    assert!(document(&["node", "cordon", NAMES[0]])["message"].is_string());
    fixture.run(&["node", "uncordon", NAMES[0]]);
    assert!(fixture.expect_failure(&["volume", "resize", "db", "64m"], 2).contains("cannot shrink"));
    assert!(fixture.run(&["volume", "grant", "db", HOST]).contains(HOST));
    assert!(fixture.expect_failure(&["volume", "grant", "db", "me"], 2).contains("host_nqn"));
    assert!(!fixture.run(&["volume", "revoke", "db", HOST]).contains(HOST));
    assert!(fixture.expect_failure(&["volume", "revoke", "db", HOST], 3).contains("does not have access"));
    let only = fixture.run(&["volume", "grant", "db", HOST, "--only"]);
    assert_eq!(only, format!("volume db updated; allowed hosts: {HOST}\n"));
    let primary = fixture.primary();
    let volume = fixture.volume();
    let has_replica = |name: &str| {
        let mut replicas = volume["replicas"].as_array().into_iter().flatten();
        replicas.any(|replica| replica["pool"].as_str().is_some_and(|pool| pool.starts_with(name)))
    };
    let (with, without): (Vec<usize>, Vec<usize>) =
        (0..3).filter(|index| *index != primary).partition(|index| has_replica(NAMES[*index]));
    fixture.run(&["volume", "move", "db", NAMES[without[0]]]);
    fixture.wait_until_healthy();
    assert_eq!(fixture.primary(), without[0], "a primary needs no replica");
    fixture.run(&["volume", "move", "db", NAMES[with[0]]]);
    wait_until("the primary has moved", || fixture.primary() == with[0]);
    fixture.expect_failure(&["volume", "move", "db", "missing"], 3);
    let drained = NAMES[with[0]];
    let kept = NAMES[primary];
    assert!(fixture.run(&["node", "drain", drained]).contains("drained ("));
    assert!(fixture.run(&["node", "list"]).contains("drained"));
    assert!(fixture.expect_failure(&["node", "drain", kept], 5).contains("need 2 nodes"));
    assert!(fixture.expect_failure(&["volume", "move", "db", drained], 5).contains("uncordon"));
    fixture.run(&["node", "uncordon", drained]);
    check_credential_roles(&fixture);
    cli_checks::check_adding_replica(&fixture);
    assert!(fixture.expect_failure(&["volume", "delete", "db"], 2).contains("all data will be lost"));
    fixture.run(&["volume", "delete", "db", "--yes", "--purge"]);
    fixture.expect_failure(&["volume", "show", "db"], 3);
    assert!(
        fixture
            .expect_failure(&["volume", "create", "huge", "--size", "8388607t", "--host", HOST], 2)
            .contains("exceeds the maximum")
    );
    check_last_replica_protection(&mut fixture);
}

/// A live node that stores a volume's only replica cannot be removed.
fn check_last_replica_protection(fixture: &mut Fixture) {
    let created = fixture.run(&["volume", "create", "single", "--size", "64m", "--replicas", "1"]);
    assert!(created.contains("no host can connect yet"), "{created}");
    wait_until("the volume is healthy", || fixture.is_healthy("single"));
    let run_json = |args: &[&str]| -> Value { serde_json::from_str(&fixture.run(args)).expect("parse JSON") };
    let volume = run_json(&["volume", "show", "single", "-o", "json"]);
    let cluster = run_json(&["cluster", "status", "-o", "json"]);
    // Returns the member ID and the node name of the first member whose name matches.
    let member = |predicate: &dyn Fn(&Value) -> bool| {
        let members = cluster["members"].as_array().into_iter().flatten();
        let found = members.into_iter().find(|member| predicate(&member["node"])).expect("find member");
        (found["id"].to_string().trim_matches('"').to_owned(), found["node"].clone())
    };
    let primary = &volume["volumes"][0]["primary_node"];
    let (primary_member, _) = member(&|node| node == primary);
    assert!(
        fixture
            .expect_failure(&["cluster", "remove", &primary_member], 5)
            .contains("replica of volume single")
    );
    // Any other node can be removed, even through its own API.
    let (_, name) = member(&|node| node != primary);
    let index = NAMES.iter().position(|known| name == *known).expect("known node name");
    let removal = fixture.node(index).cli(&["cluster", "remove", NAMES[index]]).output();
    let removal = removal.expect("run command");
    let stderr = String::from_utf8_lossy(&removal.stderr);
    assert!(removal.status.success() && stderr.contains("tolerates no failure"), "{stderr}");
    assert!(String::from_utf8_lossy(&removal.stdout).contains(" removed"));
    let primary_index = NAMES.iter().position(|known| primary == *known).expect("known node name");
    assert!(!fixture.run_on(primary_index, &["node", "list"]).contains(&format!("\n {} ", NAMES[index])));
}

/// Checks role-based authorization over the network API.
fn check_credential_roles(fixture: &Fixture) {
    let temp_dir = tempfile::tempdir().expect("create temp directory");
    let [viewer, admin] = ["viewer", "admin"].map(|role| {
        let file = temp_dir.path().join(role).to_str().expect("valid UTF-8").to_owned();
        fixture.run(&["credential", "create", role, &file, "--role", role]);
        file
    });
    fixture.expect_failure(&["credential", "create", "viewer", &viewer], 4);
    assert!(fixture.run(&["credential", "list"]).contains("viewer"));
    let run_as = |file: &str, args: &[&str]| {
        let output = ashlar().args(args).args(["--api", file]).output().expect("run command");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let exit_code = |file: &str, args: &[&str]| {
        let (code, _) = run_as(file, args);
        code
    };
    assert_eq!(exit_code(&viewer, &["volume", "show", "db"]), Some(0));
    cli_checks::check_contexts(&viewer);
    let resize = ["volume", "resize", "db", "600m"];
    let (code, stderr) = run_as(&viewer, &resize);
    assert!(code == Some(5) && stderr.contains("role viewer"), "{stderr}");
    assert_eq!(exit_code(&admin, &resize), Some(0));
    assert_eq!(exit_code(&admin, &["credential", "delete", "viewer"]), Some(0));
    let (code, stderr) = run_as(&viewer, &["volume", "list"]);
    assert!(code == Some(5) && stderr.contains("deleted"), "{stderr}");
}

/// Returns the IDs of a node's devices.
pub(crate) fn devices(fixture: &Fixture, node: &str) -> Vec<String> {
    let response: Value =
        serde_json::from_str(&fixture.run(&["device", "list", "-o", "json"])).expect("parse JSON");
    let all = response["devices"].as_array().into_iter().flatten();
    let own = all.filter(|device| device["node"] == node);
    own.filter_map(|device| Some(device["uid"].as_str()?.to_owned())).collect()
}

#[test]
fn cli_replaces_a_device() {
    let mut fixture = Fixture::start("2", &["--host", HOST]);
    let [old] = <[String; 1]>::try_from(devices(&fixture, NAMES[0])).expect("one device");
    let new = fixture.node(0).directory().join("new");
    let new = new.to_str().expect("valid UTF-8");
    assert!(fixture.expect_failure(&["device", "replace", &old, new], 5).contains("new"));
    // The write logs take 128 MiB of this device.
    succeed(ashlar().args([
        "device",
        "format",
        "--create",
        "1g",
        "--lanes",
        "16",
        "--non-atomic-writes",
        new,
    ]));
    // With a replica on every node, the data must stay in the pool, and the new device is too small for it.
    fixture.run(&["volume", "create", "everywhere", "--size", "864m", "--replicas", "3", "--host", HOST]);
    wait_until("all replicas are in sync", || fixture.is_healthy("everywhere"));
    assert!(fixture.expect_failure(&["device", "replace", &old, new], 5).contains("leaves pool fast again"));
    assert_eq!(devices(&fixture, NAMES[0]), [old.as_str()]);
    fixture.run(&["volume", "delete", "everywhere", "--yes", "--purge"]);
    fixture.run(&["volume", "create", "small", "--size", "32m", "--replicas", "3", "--host", HOST]);
    wait_until("all replicas are in sync", || fixture.is_healthy("small"));
    let response = fixture.run(&["device", "replace", &old, new]);
    assert!(response.contains("added to pool fast") && response.contains("removed ("), "{response}");
    fixture.wait_until_healthy();
    let remaining = devices(&fixture, NAMES[0]);
    assert!(remaining.len() == 1 && remaining[0] != old, "{remaining:?}");
    assert!(fixture.run(&["device", "show", &remaining[0]]).contains("healthy"));
    fixture.expect_failure(&["device", "show", &old], 3);
    assert!(!fixture.run(&["operation", "list"]).contains("remove-"));
    fixture.expect_failure(&["operation", "watch", &format!("remove-{old}")], 3);
}

/// The node gives the failed device up by itself once the new one is added, which can precede the command's removal.
#[test]
fn failed_device_is_replaced_by_a_disk_with_the_same_path() {
    let mut fixture = Fixture::start("3", &["--host", HOST]);
    let [old] = <[String; 1]>::try_from(devices(&fixture, NAMES[0])).expect("one device");
    let path = device(fixture.node(0).directory());
    fs::remove_file(&path).expect("remove device");
    wait_until("the device is missing", || fixture.run(&["device", "show", &old]).contains("missing since"));
    fs::File::create(&path).and_then(|file| file.set_len(1 << 30)).expect("create blank disk");
    fixture.run(&["device", "replace", &old, path.to_str().expect("valid UTF-8"), "--timeout", "4m"]);
    fixture.wait_until_healthy();
    let remaining = devices(&fixture, NAMES[0]);
    assert!(remaining.len() == 1 && remaining[0] != old, "{remaining:?}");
}
