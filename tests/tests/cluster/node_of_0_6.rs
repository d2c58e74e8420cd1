//! Starts the daemon on the node in `tests/data/node-0.6`, whose README lists the commands that made it.

use std::fs;
use std::process::Command;

use ashlar_tests::command::succeed;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::testbed;
use serde_json::json;

use super::images::MIB;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/node-0.6/node.tar.zst");
const VOLUME_BYTES: usize = 8 * MIB;

/// Offset, length and fill byte.
type Write = (usize, usize, u8);

const FIRST: Write = (MIB, 8192, b'a');
const SECOND: Write = (MIB + 4096, 4096, b'b');
/// It followed both backups.
const LAST: Write = (5 * MIB, MIB, b'f');

fn start() -> Node {
    let ports = free_ports(2).expect("reserve ports");
    let portal = ports[0];
    let peers = ports[1];
    let node = Node::start(&[portal], |directory| {
        succeed(Command::new("tar").args(["--extract", "--zstd", "--file", ARCHIVE]).current_dir(directory));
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

fn command(node: &Node, line: &str) -> Command {
    let mut command = node.cli(&Vec::from_iter(line.split_whitespace()));
    command.current_dir(node.directory());
    command
}

fn run(node: &Node, line: &str) {
    succeed(&mut command(node, &format!("{line} --timeout 4m")));
}

/// Checks that a volume or snapshot has only zeros, apart from `writes`.
#[track_caller]
fn assert_contents(node: &Node, name: &str, writes: &[Write]) {
    let mut expected = vec![0; VOLUME_BYTES];
    for &(offset, length, byte) in writes {
        expected[offset..][..length].fill(byte);
    }
    let volume = name.split('@').next().unwrap_or(name);
    run(node, &format!("volume wait {volume}"));
    let output = command(node, &format!("volume export {name} -")).output().expect("run command");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.stdout == expected, "{name} has other contents");
}

fn check_volumes(node: &Node) {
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
