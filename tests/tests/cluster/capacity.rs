//! Rebalancing and thin volumes through the CLI.

use ashlar_tests::cluster::{Cluster, node};
use ashlar_tests::command::wait_until;
use ashlar_tests::ports::free_ports;
use serde_json::Value;

fn query(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.run(&[args, &["-o", "json"]].concat())).expect("parse JSON")
}

#[test]
fn rebalance_can_be_paused_and_reports_an_eta() {
    let mut cluster = Cluster::start(1);
    let volumes = ["one", "two"];
    let verify = |cluster: &Cluster, phase, name| {
        let state = cluster.nodes[0].directory().join(name).display().to_string();
        cluster
            .run(&["io", "verify", "--phase", phase, "--volume", name, "--state", &state, "--length", "16m"]);
    };
    for name in volumes {
        cluster.run(&["volume", "create", name, "--size", "400m", "--replicas", "1", "--allow-any-host"]);
        // The host runs on the only node, where rebalancing would otherwise leave the volumes.
        cluster.run(&["volume", "set", name, "--resync-limit", "1m", "--locality", "off"]);
        cluster.wait_until_healthy(name);
        verify(&cluster, "write", name);
    }
    cluster.run(&["rebalance", "pause"]);
    let ports = free_ports(2).expect("reserve ports");
    cluster.add(node(1, ports[0], ports[1]));
    let status = || cluster.run(&["rebalance", "status"]);
    wait_until("a move is planned", || {
        let status = status();
        // The size is that of the written data.
        status.contains(" MiB\n  blocked: rebalancing is paused") && !status.contains("400 MiB")
    });

    cluster.run(&["rebalance", "resume"]);
    let is_healthy = |name| cluster.volume(name)["health"] == "VOLUME_HEALTH_HEALTHY";
    wait_until("the volumes are healthy during a move that has an ETA", || {
        volumes.into_iter().all(is_healthy) && status().contains("ETA")
    });
    for name in volumes {
        cluster.run(&["volume", "set", name, "--resync-limit", "0"]);
    }
    wait_until("the rebalance ends", || status().contains("no moves"));
    wait_until("each node stores and serves one volume", || {
        let [one, two] = volumes.map(|name| cluster.primary(name));
        one != two
            && cluster.replica_nodes("one") == [one].into()
            && cluster.replica_nodes("two") == [two].into()
    });
    for name in volumes {
        cluster.wait_until_healthy(name);
        verify(&cluster, "check", name);
    }
}

#[test]
fn only_a_thin_volume_can_be_larger_than_its_pool() {
    let cluster = Cluster::start(1);
    let create = ["volume", "create", "db", "--size", "2g", "--replicas", "1", "--allow-any-host"];
    let largest = || query(&cluster, &["pool", "query-size", "--replicas", "1"])["size_bytes"].as_u64();
    let capacity = largest().expect("size is a number");
    assert!(cluster.expect_failure(&create, 5).contains("--provisioning thin"));
    cluster.run(&[&create[..], &["--provisioning", "thin"]].concat());
    cluster.wait_until_healthy("db");
    cluster.run(&["io", "verify", "--volume", "db", "--length", "64m"]);
    wait_until("the node has reported the data", || largest() == Some(capacity - (64 << 20)));
    let error = cluster.expect_failure(&["volume", "set", "db", "--provisioning", "reserved"], 5);
    assert!(error.contains("to stay fully writable"), "{error}");
}

#[test]
fn capacity_errors_name_a_size_that_fits() {
    let cluster = Cluster::start(1);
    let largest = |args: &[&str]| {
        let error = cluster.expect_failure(args, 5);
        let (_, rest) = error.split_once("at most ").unwrap_or_else(|| panic!("{error}"));
        let (size, _) = rest.split_once(" would fit").unwrap_or_else(|| panic!("{error}"));
        size.replace(' ', "")
    };
    let create =
        |name: &str, size: &str| cluster.run(&["volume", "create", name, "--replicas", "1", "--size", size]);
    create("db", "16m");
    cluster.snapshot("daily", &["db"]);
    largest(&["volume", "clone", "db@daily", "copy", "--size", "1t"]);
    largest(&["volume", "resize", "db", "1t"]);
    create("rest", &largest(&["volume", "create", "rest", "--replicas", "1", "--size", "1t"]));
}
