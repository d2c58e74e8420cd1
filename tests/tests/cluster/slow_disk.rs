//! A slow control database must not cause a failover (CONTROL C1).

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES};
use ashlar_tests::command::{succeed, wait_until};

#[test]
fn slow_sync_of_the_raft_log_does_not_move_volumes() {
    let mut cluster = Cluster::start(2);
    let node = &mut cluster.nodes[1];
    let [library, wrapper, trigger] =
        ["slow_sync.so", "ashlard", "slow"].map(|name| node.directory().join(name));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/slow_sync.c");
    succeed(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library));
    let daemon = built::binary("ashlard").expect("build ashlard");
    let script = format!("#!/bin/sh\nLD_PRELOAD={library:?} SLOW_SYNC={trigger:?} exec {daemon:?} \"$@\"\n");
    fs::write(&wrapper, script).expect("write wrapper");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o700)).expect("make wrapper executable");
    node.stop().expect("stop node");
    node.set_binary(&wrapper);
    node.restart().expect("restart node");
    cluster.run(&["volume", "create", "db", "--size", "64m", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
    cluster.run(&["volume", "move", "db", NAMES[1]]);
    cluster.wait_until_healthy("db");
    fs::write(&trigger, "").expect("arm the stall");
    cluster.run(&["node", "cordon", NAMES[0]]);
    wait_until("the stall is over", || !trigger.exists());
    assert_eq!(cluster.primary("db"), 1);
}
