//! A single node with a mirrored volume grows into a three-node cluster under verified I/O.

use std::sync::mpsc::{self, TryRecvError};
use std::thread;

use ashlar_tests::cluster::{Cluster, node};
use ashlar_tests::ports::free_ports;

use crate::volumes::fixture::{Mirror, succeed, wait_until};

/// Waits until the volume is healthy and has exactly `count` replicas, all on different nodes.
fn wait_until_spread(cluster: &Cluster, count: usize) {
    wait_until(&format!("{count} replicas are on different nodes"), || {
        let replicas = cluster.volume("db")["replicas"].as_array().map(Vec::len);
        replicas == Some(count) && cluster.replica_nodes("db").len() == count
    });
    cluster.wait_until_healthy("db");
}

#[test]
#[ignore = "make test-long: takes half a minute"]
fn single_node_grows_into_three_under_verified_io() {
    let mut cluster = Cluster { nodes: vec![Mirror::start().node] };
    let state = cluster.nodes[0].directory().join("verify.state").display().to_string();
    // The host overwrites only the second half, so the first half reaches the new nodes only by rebuild.
    let verify = ["io", "verify", "--volume", "db", "--length", "16m", "--state"];
    let cold_state = format!("{state}.cold");
    let hot_state = format!("{state}.hot");
    let cold = [&verify[..], &[&cold_state]].concat();
    let hot = [&verify[..], &[&hot_state, "--offset", "16m", "--order", "random", "--size", "16k"]].concat();
    cluster.run(&cold);
    let mut host = cluster.command(&[&hot[..], &["--time", "3s", "--rate", "1000"]].concat());
    thread::scope(|scope| {
        // Dropping the sender stops the host, also if an assertion fails.
        let (_running, stop) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stop.try_recv() == Err(TryRecvError::Empty) {
                succeed(&mut host);
            }
        });
        for index in [1, 2] {
            let ports = free_ports(2).expect("reserve ports");
            cluster.add(node(index, ports[0], ports[1]));
        }
        assert_eq!(cluster.replica_nodes("db"), [0].into(), "joining alone must not move replicas");
        cluster.run(&["volume", "set", "db", "--failure-domain", "node"]);
        wait_until_spread(&cluster, 2);
        cluster.run(&["volume", "set", "db", "--replicas", "3"]);
        wait_until_spread(&cluster, 3);
    });
    // The new nodes have all the data, and a quorum without the original node.
    cluster.nodes[0].crash().expect("kill node");
    succeed(&mut cluster.command_on(1, &["volume", "wait", "db", "--for", "degraded"]));
    for range in [cold, hot] {
        succeed(cluster.command_on(1, &range).args(["--phase", "check"]));
    }
}
