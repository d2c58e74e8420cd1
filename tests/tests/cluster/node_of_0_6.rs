//! Starts the daemon on the node in `tests/data/node-0.6`, whose README lists the commands that made it.

use std::fs;

use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::testbed;
use serde_json::json;

use super::images::MIB;
use super::stored_data::{Write, assert_contents, command, run, unpack};

const FIRST: Write = (MIB, 8192, b'a');
const SECOND: Write = (MIB + 4096, 4096, b'b');
/// It followed both backups.
const LAST: Write = (5 * MIB, MIB, b'f');

fn start() -> Node {
    let ports = free_ports(2).expect("reserve ports");
    let portal = ports[0];
    let peers = ports[1];
    let node = Node::start(&[portal], |directory| {
        unpack("node-0.6/node.tar.zst", directory);
        let directory = directory.display();
        format!(
            r#"
            state.directory = "{directory}/state"
            encryption.keyring = "{directory}/keyring"
            metrics.enabled = false
            portal = [{{ listen = "{portal}" }}]
            cluster = {{ name = "a", listen = "{peers}" }}
            pool = [{{ name = "a" }}, {{ name = "b" }}]
            device = [{{ path = "{directory}/a.img", pool = "a" }}, {{ path = "{directory}/b.img", pool = "b" }}]
            "#
        )
    });
    node.expect("start process")
}

fn check_volumes(node: &Node) {
    for volume in ["default/db", "default/copy", "default/vault", "shop/cart"] {
        run(node, &format!("volume wait {volume} --for healthy"));
    }
    assert_contents(node, "default/db", &[FIRST, SECOND, LAST]);
    assert_contents(node, "default/db@first", &[FIRST]);
    assert_contents(node, "default/copy", &[FIRST, (0, 4096, b'c')]);
    assert_contents(node, "default/vault", &[(0, 4096, b'd')]);
    assert_contents(node, "shop/cart", &[(512, 512, b'e')]);
    let shown = testbed::json(&mut command(node, "volume show default/db -o json"));
    let db = &shown["volumes"][0];
    assert_eq!(db["host_nqns"], json!(["nqn.2026-01.com.example:web"]));
    assert_eq!(db["spec"]["labels"], json!({ "tier": "gold" }));
    assert_eq!(db["spec"]["io_limits"]["iops"], 5000);
    assert_eq!(db["spec"]["delete_protection"], true);
    let policies = testbed::json(&mut command(node, "policy list -o json"));
    assert_eq!(policies["policies"][0]["cron"], "0 2 * * *");
}

#[test]
fn node_of_0_6_serves_its_volumes_and_restores_its_backups() {
    let node = start();
    run(&node, "cluster wait");
    check_volumes(&node);

    run(&node, "backup target remove nas --force");
    run(&node, &format!("backup target add nas {}", node.directory().join("backups").display()));
    run(&node, "backup restore default/db@full default/restored --failure-domain device");
    assert_contents(&node, "default/restored", &[FIRST, SECOND]);
}

#[test]
fn control_plane_backup_of_0_6_is_restored() {
    let mut node = start();
    node.stop().expect("stop node");
    fs::remove_dir_all(node.directory().join("state")).expect("remove the state directory");
    node.restart().expect("start process");
    run(&node, "cluster restore cluster.backup");
    run(&node, "cluster wait --for recovered");
    check_volumes(&node);
}
