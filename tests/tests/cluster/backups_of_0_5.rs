//! Recovers the backups in `tests/data/backups-0.5`, whose README lists the commands that made them.

use std::fs;
use std::path::Path;
use std::process::Command;

use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::testbed;
use serde_json::{Value, json};

use super::images::{MIB, command_in};

const TARGETS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/backups-0.5");
const NODES: usize = 3;
const WEB: &str = "nqn.2026-01.com.example:web";
const READER: &str = "nqn.2026-01.com.example:reader";
const SHOP: &str = "nqn.2026-01.com.example:shop";

/// A new cluster with a master key, whose commands run in `directory`.
struct NewCluster<'a> {
    cluster: Cluster,
    directory: &'a Path,
}

impl<'a> NewCluster<'a> {
    fn start(directory: &'a Path) -> Self {
        let keyring = directory.join("keyring");
        let key = succeed(ashlar().args(["key", "generate"]).arg(&keyring));
        let ports = free_ports(2 * NODES).expect("reserve ports");
        let nodes = (0..NODES).map(|index| {
            let node = Node::start(&[ports[index]], |directory| {
                let text = configuration(directory, NAMES[index], ports[index], ports[NODES + index]);
                format!("{text}[encryption]\nkeyring = {keyring:?}\n")
            });
            node.expect("start process")
        });
        let cluster = Cluster::form(nodes.collect());
        wait_until("all nodes have the master key", || {
            let output = cluster.command(&["key", "activate", key.trim()]).output();
            output.is_ok_and(|output| output.status.success())
        });
        Self { cluster, directory }
    }

    fn command(&self, line: &str) -> Command {
        command_in(&self.cluster, 0, self.directory, line)
    }

    fn run(&self, line: &str) -> String {
        succeed(&mut self.command(line))
    }

    /// Recovers all volumes from a copy of a target, which the recovery writes to.
    fn recover(&self, target: &str, options: &str) {
        let copy = self.directory.join(target);
        succeed(Command::new("cp").arg("-r").arg(Path::new(TARGETS).join(target)).arg(&copy));
        self.run(&format!("backup target add {target} {} {options}", copy.display()));
        self.run(&format!("backup recover --target {target} --yes --old-cluster-gone --timeout 4m"));
    }

    /// Checks that a volume has `bytes` of zeros, apart from the ranges given as offset, length and fill byte.
    #[track_caller]
    fn assert_contents(&self, volume: &str, bytes: usize, ranges: &[(usize, usize, u8)]) {
        let mut expected = vec![0; bytes];
        for &(offset, length, byte) in ranges {
            expected[offset..][..length].fill(byte);
        }
        self.run(&format!("volume wait {volume} --timeout 4m"));
        let output = self.command(&format!("volume export {volume} -")).output().expect("run command");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(output.stdout == expected, "volume {volume} has other contents");
    }
}

/// Checks that `actual` has the fields of `expected`.
#[track_caller]
fn assert_fields(actual: &Value, expected: &Value) {
    for (field, value) in expected.as_object().expect("value is an object") {
        assert_eq!(actual[field], *value, "field {field} of {actual}");
    }
}

#[track_caller]
fn assert_volume(actual: &Value, fields: &Value, spec: &Value) {
    assert_fields(actual, fields);
    assert_fields(&actual["spec"], spec);
}

fn check_volumes(cluster: &Cluster) {
    let db = json!({
        "uid": "3fa5da6d-7f1c-4498-8764-089f1ee39c47",
        "host_nqns": [READER, WEB],
        "read_only_host_nqns": [READER],
    });
    let spec = json!({
        "replica_count": 3,
        "labels": { "tier": "gold" },
        "delete_protection": true,
        "locality": "LOCALITY_OFF",
        "preferred_topology": { "zone": "a" },
        "io_limits": { "iops": 5000, "burst_ios": 9000, "bytes_per_second": 100 * MIB, "burst_bytes": 200 * MIB },
        "resync_limit": 50 * MIB,
        "thick_snapshots": true,
        "write_through": true,
    });
    assert_volume(&cluster.volume("default/db"), &db, &spec);
    let orders = json!({ "project": "shop", "host_nqns": [SHOP], "keyed_host_nqns": [SHOP] });
    let spec = json!({
        "replica_count": 1,
        "failure_domain": "device",
        "block_size": 512,
        "write_through": false,
        "required_security": { "authentication": true, "tls": false },
    });
    assert_volume(&cluster.volume("shop/orders"), &orders, &spec);
    let vault = json!({ "encrypted": true, "host_nqns": [WEB] });
    assert_volume(&cluster.volume("default/vault"), &vault, &json!({ "labels": { "owner": "bank" } }));
}

fn check_policies(listed: &Value) {
    let policies = listed["policies"].as_array().expect("value is an array");
    let keep = |last: u32, daily: u32| json!({ "last": last, "daily": daily, "weekly": 0, "monthly": 0 });
    let expected = [
        json!({
            "display_name": "nightly",
            "labels": { "tier": "gold" },
            "target": "backupTargets/plain",
            "cron": "0 2 * * *",
            "time_zone": "Europe/Berlin",
            "keep": keep(0, 14),
        }),
        json!({
            "display_name": "hourly",
            "owner_volume": "db",
            "target": "",
            "interval_seconds": 3600,
            "keep": keep(24, 0),
        }),
        json!({
            "display_name": "daily",
            "owner_volume": "db",
            "target": "backupTargets/plain",
            "interval_seconds": 86_400,
            "keep": keep(7, 0),
        }),
    ];
    assert_eq!(policies.len(), expected.len(), "{listed}");
    for expected in &expected {
        let policy = policies.iter().find(|policy| policy["display_name"] == expected["display_name"]);
        assert_fields(policy.unwrap_or(&Value::Null), expected);
    }
}

#[test]
fn backups_of_0_5_are_recovered_with_their_settings() {
    let directory = tempfile::tempdir().expect("create directory");
    fs::write(directory.path().join("key"), "3c".repeat(32)).expect("write key");
    let new = NewCluster::start(directory.path());
    new.recover("plain", "");
    new.recover("encrypted", "--key-file key");

    check_volumes(&new.cluster);
    check_policies(&testbed::json(&mut new.command("policy list -o json")));
    let db = [(MIB, 4096, b'a'), (MIB + 4096, 4096, b'b'), (5 * MIB, 4096, b'c')];
    new.assert_contents("default/db", 8 * MIB, &db);
    new.assert_contents("shop/orders", 4 * MIB, &[(512, 512, b'd')]);
    new.assert_contents("default/vault", 4 * MIB, &[(0, 4096, b'e')]);

    new.run("backup restore default/db@full default/earlier --timeout 4m");
    new.assert_contents("default/earlier", 8 * MIB, &[(MIB, 8192, b'a')]);
    assert!(new.run("backup create default/db@next --target plain --timeout 4m").contains("incremental"));
    new.run("backup verify default/db@next --timeout 4m");
}
