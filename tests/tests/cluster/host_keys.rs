//! Host keys from creation to revocation, and the places where they must not appear (CONTROL C24).

use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use ashlar_tests::cluster::{NAMES, configuration, device};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::node::Node;
use serde_json::Value;

use crate::cluster::encrypted_volumes::allocated;
use crate::cluster::fixture::{Fixture, wait_for_writes};

const HOST: &str = "nqn.2014-08.org.example:keyed";

/// Has access to the volume, but no keys.
const KEYLESS: &str = "nqn.2014-08.org.example:keyless";

const FIRST_KEY: &str = "DHHC-1:00:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";

/// Starts a node. Only the first one authenticates discovery.
fn node(index: usize, portal: SocketAddr, peers: SocketAddr) -> Node {
    let table = format!("[cluster]\nauthenticate_discovery = {}\n", index == 0);
    let node = Node::start(&[portal], |directory| {
        configuration(directory, NAMES[index], portal, peers).replace("[cluster]\n", &table)
    });
    node.expect("start process")
}

fn json(fixture: &Fixture, args: &[&str]) -> Value {
    serde_json::from_str(&fixture.run(&[args, &["-o", "json"]].concat())).expect("parse JSON")
}

/// Returns the path of a file in the first node's directory.
fn path(fixture: &mut Fixture, name: &str) -> String {
    fixture.node(0).directory().join(name).to_str().expect("valid UTF-8").to_owned()
}

/// Returns whether a node lets a host with this key, or without any, run a command.
fn admits(fixture: &Fixture, node: usize, subsystem: &str, host: &str, key: Option<&str>) -> bool {
    let file = tempfile::NamedTempFile::new().expect("create file");
    let portal = fixture.portals[node].to_string();
    let mut command = ashlar();
    command.args(["nvme", "identify", "controller", "-a", &portal, "-n", subsystem, "--host-nqn", host]);
    if let Some(key) = key {
        fs::write(&file, key).expect("write key");
        command.arg("--dhchap-key-file").arg(file.path());
    }
    command.output().expect("run command").status.success()
}

/// Checks that no output for operators or less privileged roles, and no log, backup or device, contains one of `keys`.
fn assert_no_leak(fixture: &mut Fixture, keys: &[&str]) {
    let [backup, bundle, config] = ["backup", "bundle", "ashlar.toml"].map(|name| path(fixture, name));
    for role in ["viewer", "csi-controller", "csi-node"] {
        let credential = path(fixture, role);
        fixture.run(&["credential", "create", role, &credential, "--role", role]);
        let code = if role == "csi-node" { 3 } else { 5 };
        let refused =
            ashlar().args(["host", "keys", HOST, "--api", &credential]).output().expect("run command");
        assert_eq!(refused.status.code(), Some(code), "{role}: {refused:?}");
    }
    let show_host = format!("host show {HOST}");
    let mut texts = Vec::new();
    for command in
        ["host list", "host connections", show_host.as_str(), "volume show", "volume connect db", "events"]
    {
        texts.push(json(fixture, &Vec::from_iter(command.split(' '))).to_string());
    }
    fixture.run(&["cluster", "backup", &backup]);
    let backup = fs::read_to_string(backup).expect("read backup");
    assert!(!backup.contains("PRIVATE KEY"), "the backup has the key of a node or of the CA");
    texts.push(backup);
    let primary = fixture.primary();
    let stored = String::from_utf8_lossy(&allocated(&device(fixture.node(primary).directory()))).into_owned();
    assert!(stored.contains(HOST), "the search misses the record of the volume");
    texts.push(stored);
    fixture.run(&["support-bundle", &bundle, "--config", &config]);
    texts.push(succeed(Command::new("tar").args(["-xzOf", &bundle])));
    texts.extend((0..3).map(|index| fixture.node(index).log()));
    for key in keys {
        let secret = key.split(':').nth(2).expect("key has a payload");
        assert!(!secret.is_empty());
        assert_eq!(texts.iter().position(|text| text.contains(secret)), None);
    }
}

#[test]
fn keyed_host_survives_rotation_and_failover_until_it_is_revoked() {
    let mut fixture =
        Fixture::start_with("3", &["--host", HOST, "--host", KEYLESS, "--require", "authentication"], node);
    assert_eq!(fixture.volume()["conditions"][0]["kind"], "HostKeysMissing");
    let subsystem = fixture.subsystem();
    let key_file = path(&mut fixture, "key");
    let state = path(&mut fixture, "written");
    fs::write(&key_file, FIRST_KEY).expect("write key");
    fixture.run(&["host", "create", HOST, "--host-key-file", &key_file, "--generate", "controller"]);
    assert!(fixture.run(&["volume", "connect", "db", "--host", HOST]).contains(FIRST_KEY));
    let admitted_by = |fixture: &Fixture, subsystem: &str, host, key| {
        (0..3).filter(|node| admits(fixture, *node, subsystem, host, key)).count()
    };
    wait_until("all nodes have the key", || admitted_by(&fixture, &subsystem, HOST, Some(FIRST_KEY)) == 3);
    for host in [HOST, KEYLESS] {
        assert_eq!(admitted_by(&fixture, &subsystem, host, None), 0, "{host} connects without a key");
    }
    assert_eq!(admitted_by(&fixture, "discovery", HOST, None), 2, "only one node authenticates discovery");
    assert_eq!(admitted_by(&fixture, "discovery", HOST, Some(FIRST_KEY)), 3);

    // The writer fetches the first key and keeps it, so it reconnects with the previous key.
    let verify = ["io", "verify", "--volume", "db", "--host-nqn", HOST, "--state", &state, "-o", "json"];
    // Progress is saved only during passes that take more than a second.
    let load = ["--order", "random", "--length", "4m", "--size", "4k", "--rate", "600", "--time", "12s"];
    let write = [&verify[..], &load].concat();
    let writer = fixture.command(&write).stdout(Stdio::piped()).spawn().expect("start process");
    wait_for_writes(state.as_ref());
    let connections = json(&fixture, &["host", "connections"])["connections"].take();
    assert_eq!(connections[0]["authenticated"], true, "{connections}");
    assert_eq!(connections[0]["encrypted"], false, "{connections}");
    fixture.run(&["host", "rotate", HOST]);
    let primary = fixture.primary();
    fixture.node(primary).crash_and_restart().expect("restart node");
    assert!(!admits(&fixture, primary, &subsystem, HOST, None));
    let output = writer.wait_with_output().expect("wait for process");
    let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON");
    assert!(output.status.success() && report["check"]["wrong_blocks"] == 0, "{report}");
    assert!(report["write"]["reconnects"].as_u64() >= Some(1), "{report}");

    let keys = json(&fixture, &["host", "keys", HOST]);
    let second = keys["host_key"].as_str().expect("key is set");
    let controller = keys["controller_key"].as_str().expect("key is set");
    wait_until("all nodes have the new key", || admitted_by(&fixture, &subsystem, HOST, Some(second)) == 3);
    assert_eq!(admitted_by(&fixture, &subsystem, HOST, Some(FIRST_KEY)), 3);
    assert_eq!(admitted_by(&fixture, &subsystem, HOST, Some(controller)), 0, "a wrong key is refused");
    wait_until("the failure is logged", || fixture.node(0).log().contains("host authentication failed"));
    assert_no_leak(&mut fixture, &[FIRST_KEY, second, controller]);
    fixture.run(&["host", "rotate", HOST, "--finish"]);
    wait_until("the first key is refused", || admitted_by(&fixture, &subsystem, HOST, Some(FIRST_KEY)) == 0);
    let check = [&verify[..], &["--phase", "check"]].concat();
    fixture.run(&check);

    // Secure concatenation, and then a TLS key.
    fixture.run(&["volume", "set", "db", "--require", "tls"]);
    wait_until("plaintext is refused", || admitted_by(&fixture, &subsystem, HOST, Some(second)) == 0);
    fixture.run(&check);
    fixture.run(&["host", "rotate", HOST, "--generate", "tls"]);
    assert!(fixture.run(&["volume", "connect", "db", "--host", HOST]).contains(" --keydata=NVMeTLSkey-1:"));
    wait_until("the TLS key is accepted", || {
        fixture.command(&check).output().expect("run command").status.success()
    });

    // Without the requirement, a host whose keys are revoked must not be treated as one that has none.
    fixture.run(&["volume", "set", "db", "--require", "none"]);
    fixture.run(&["host", "revoke", HOST]);
    let primary = fixture.primary();
    assert!(admits(&fixture, primary, &subsystem, KEYLESS, None));
    for key in [Some(second), None] {
        assert!(!admits(&fixture, primary, &subsystem, HOST, key));
    }
    assert!(!admits(&fixture, primary, "discovery", HOST, None), "discovery still requires TLS");
}
