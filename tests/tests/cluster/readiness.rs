//! Commands that wait for readiness, so that scripts need no retry loops.

use std::process::Stdio;

use ashlar_tests::cluster::{Cluster, node};
use ashlar_tests::ports::free_ports;

#[test]
fn cluster_is_usable_as_soon_as_init_and_join_return() {
    let ports = free_ports(6).expect("reserve ports");
    let nodes = (0..3).map(|index| node(index, ports[index], ports[3 + index])).collect();
    let mut cluster = Cluster { nodes };
    // `cluster init` waits for a daemon that has not started yet.
    cluster.nodes[0].stop().expect("stop node");
    let mut init = cluster.command(&["cluster", "init"]).stdout(Stdio::null()).spawn().expect("spawn ashlar");
    cluster.nodes[0].restart().expect("start node");
    assert!(init.wait().expect("wait for ashlar").success());
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "1", "--allow-any-host"]);
    cluster.join(1, &[]);
    cluster.join(2, &[]);
    let status = cluster.run(&["cluster", "status"]);
    assert!(status.contains("tolerates 1 failure"), "{status}");
    cluster.run(&["volume", "set", "db", "--replicas", "3"]);
    let output = cluster.run(&["volume", "wait", "db"]);
    assert!(output.contains("healthy (3 of 3 replicas in sync)"), "{output}");
}

#[test]
#[ignore = "make test-long: waits for timeouts"]
fn volume_wait_tracks_health_and_reports_the_last_state_on_timeout() {
    let mut cluster = Cluster::start(3);
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.run(&["volume", "wait", "db"]);
    cluster.expect_failure(&["volume", "wait", "missing"], 3);
    cluster.nodes[2].crash().expect("kill node");
    // Writes cannot complete until the dead replica has left the in-sync set.
    cluster.run(&["io", "verify", "--volume", "db"]);
    cluster.run(&["volume", "wait", "db", "--for", "degraded"]);
    cluster.run(&["volume", "wait", "db", "--for", "available"]);
    let error = cluster.expect_failure(&["volume", "wait", "db", "--timeout", "1s"], 6);
    assert!(error.contains("timed out after 1s") && error.contains("2 of 3 replicas in sync"), "{error}");
    cluster.nodes[2].restart().expect("start node");
    cluster.run(&["volume", "wait", "db"]);
}
