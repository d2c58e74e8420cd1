//! Rebalancing and thin volumes through the CLI.

use ashlar_tests::cluster::{Cluster, node};
use ashlar_tests::command::{ashlar, succeed, wait_until};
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

/// Creates a volume with one replica, and writes its first `written` bytes.
fn create_and_write(cluster: &Cluster, name: &str, options: &[&str], written: &str) {
    cluster.run(&[&["volume", "create", name, "--replicas", "1", "--allow-any-host"], options].concat());
    cluster.wait_until_healthy(name);
    cluster.run(&["io", "verify", "--volume", name, "--length", written]);
}

const THIN: [&str; 4] = ["--size", "2g", "--provisioning", "thin"];

#[test]
fn device_stays_if_a_reservation_and_new_thin_data_need_it() {
    let cluster = Cluster::start(1);
    let path = cluster.nodes[0].directory().join("second").display().to_string();
    succeed(ashlar().args(["device", "format", "--create", "1g", &path]));
    cluster.run(&["device", "add", &path, "--pool", "fast"]);
    cluster.run(&["volume", "create", "reserved", "--size", "860m", "--replicas", "1"]);
    create_and_write(&cluster, "thin", &THIN, "128m");
    let error = cluster.expect_failure(&["device", "remove", &path], 5);
    assert!(error.contains("ashlar device add"), "{error}");
}

#[test]
fn flatten_does_not_count_on_space_that_a_thin_volume_has_just_taken() {
    let cluster = Cluster::start(1);
    create_and_write(&cluster, "image", &["--size", "128m"], "128m");
    cluster.snapshot("base", &["image"]);
    cluster.run(&["volume", "clone", "image@base", "clone", "--provisioning", "thin"]);
    let available = || query(&cluster, &["pool", "query-size", "--replicas", "1"])["size_bytes"].as_u64();
    let rest = (available().expect("size is a number") - (160 << 20)).to_string();
    cluster.run(&["volume", "create", "rest", "--size", &rest, "--replicas", "1"]);
    create_and_write(&cluster, "thin", &THIN, "96m");
    // The flatten needs 124 MiB, because the empty clone is charged for one extent already.
    wait_until("the node has reported the data", || available() < Some(124 << 20));
    cluster.expect_failure(&["volume", "flatten", "clone"], 5);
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
