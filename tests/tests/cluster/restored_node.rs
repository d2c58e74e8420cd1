//! A node that is restored from an image. The simulator has the variants; this covers who may tell the node.

use std::process::Command;

use ashlar_tests::cluster::{Cluster, node};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::ports::free_ports;

/// The image has a quorum by itself, and knows none of the nodes that have seen it further ahead.
#[test]
fn image_from_before_the_other_nodes_stops_serving() {
    let mut cluster = Cluster::start(1);
    cluster.run(&["volume", "create", "db", "--size", "16m", "--replicas", "1", "--allow-any-host"]);
    let directory = cluster.nodes[0].directory().to_owned();
    let shell = |script: &str| succeed(Command::new("sh").args(["-ec", script]).current_dir(&directory));
    cluster.nodes[0].stop().expect("stop node");
    shell("mkdir image; cp -a --sparse=always state device image");
    cluster.nodes[0].restart().expect("start process");
    for index in [1, 2] {
        let ports = free_ports(2).expect("reserve ports");
        cluster.add(node(index, ports[0], ports[1]));
    }
    cluster.run(&["volume", "set", "db", "--replicas", "3", "--failure-domain", "node"]);
    wait_until("all nodes have a replica", || cluster.replica_nodes("db").len() == 3);
    cluster.wait_until_healthy("db");
    cluster.wait_for_voters();

    cluster.nodes[0].crash().expect("kill node");
    shell("rm -r state device; mv image/* .");
    cluster.nodes[0].restart().expect("start process");
    wait_until("the node notices", || cluster.nodes[0].log().contains("restored from an image"));
    wait_until("the node has no control plane of its own", || {
        let listing = cluster.command(&["volume", "list", "--timeout", "2s"]).output().expect("run command");
        !listing.status.success()
    });
    succeed(&mut cluster.command_on(1, &["volume", "wait", "db", "--for", "degraded"]));
}
