//! Recovery from the devices alone, after every state directory was lost (CONTROL C13).

use std::fs;

use ashlar_tests::cluster::{Cluster, configuration_with, device};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use serde_json::{Value, json};

const HOST: &str = "nqn.2026-01.io.x:host";

/// Creates the volume `db`, which admits only [`HOST`], and writes to it.
fn create_volume(cluster: &Cluster, replicas: &str) {
    cluster.run(&["volume", "create", "db", "--size", "32m", "--replicas", replicas, "--host", HOST]);
    cluster.wait_until_healthy("db");
    verify(cluster, "write");
}

fn verify(cluster: &Cluster, phase: &str) {
    let state = cluster.nodes[0].directory().join("written").display().to_string();
    let options = ["--host-nqn", HOST, "--length", "8m", "--state", &state, "--phase", phase];
    cluster.run(&[&["io", "verify", "--volume", "db"], &options[..]].concat());
}

/// Stops all nodes in reverse order and deletes their state directories.
fn reinstall(cluster: &mut Cluster) {
    for node in cluster.nodes.iter_mut().rev() {
        node.stop().expect("stop node");
        fs::remove_dir_all(node.directory().join("state")).expect("remove state directory");
    }
}

fn assert_recovered(cluster: &Cluster) {
    cluster.run(&["cluster", "wait", "--for", "recovered"]);
    cluster.run(&["volume", "wait", "db", "--for", "available"]);
    verify(cluster, "check");
    assert_eq!(cluster.volume("db")["host_nqns"], json!([HOST]));
}

#[test]
fn cluster_is_recovered_from_its_devices() {
    let mut cluster = Cluster::start(3);
    create_volume(&cluster, "3");
    let epoch = cluster.volume("db")["primary_epoch"].as_u64().expect("epoch is a number");
    reinstall(&mut cluster);
    for node in &mut cluster.nodes {
        node.restart().expect("start node");
    }
    cluster.run(&["cluster", "recover"]);
    let second = cluster.command_on(1, &["cluster", "recover"]).output().expect("run command");
    assert_eq!(second.status.code(), Some(5), "a second recovery would cause split brain: {second:?}");
    for index in 1..3 {
        cluster.join(index, &[]);
    }
    assert_recovered(&cluster);
    cluster.wait_until_healthy("db");
    let recovered = cluster.volume("db")["primary_epoch"].as_u64();
    assert!(
        recovered > Some(epoch + 100),
        "epochs that the backups may have missed are skipped: {recovered:?}"
    );
}

#[test]
fn recovery_needs_consent_while_a_replica_is_missing() {
    let mut cluster = Cluster::start(2);
    create_volume(&cluster, "2");
    reinstall(&mut cluster);
    cluster.nodes[0].restart().expect("start node");
    cluster.run(&["cluster", "recover"]);
    ashlar_tests::command::wait_until("the volume waits for the missing node", || {
        let status: Value =
            serde_json::from_str(&cluster.run(&["cluster", "status", "-o", "json"])).expect("parse JSON");
        status["pending_nodes"] == json!(["b"]) && status["pending_volumes"] == 1
    });
    cluster.run(&["node", "mark-lost", "b"]);
    assert_recovered(&cluster);
}

#[test]
fn recovery_survives_a_start_without_devices_and_a_mistaken_init() {
    let mut cluster = Cluster::start(1);
    create_volume(&cluster, "1");
    let status = cluster.run(&["cluster", "status"]);
    let original = status.split_whitespace().nth(1).expect("status starts with the cluster ID");
    reinstall(&mut cluster);
    let path = device(cluster.nodes[0].directory());
    let aside = cluster.nodes[0].directory().join("aside");
    fs::rename(&path, &aside).expect("detach device");
    cluster.nodes[0].restart().expect("start node");
    assert!(cluster.expect_failure(&["cluster", "recover"], 5).contains("--restore-from"));
    cluster.nodes[0].stop().expect("stop node");
    fs::rename(&aside, &path).expect("attach device");
    cluster.nodes[0].restart().expect("start node");
    let error = cluster.expect_failure(&["cluster", "init"], 5);
    assert!(error.contains(original) && error.contains("ashlar cluster recover"), "{error}");
    cluster.run(&["cluster", "init", "--force"]);
    cluster.run(&["volume", "create", "new", "--size", "4m", "--replicas", "1", "--allow-any-host"]);
    cluster.wait_until_healthy("new");
    let error = cluster.expect_failure(&["cluster", "recover", "--leave-current"], 5);
    assert!(error.contains(original) && error.contains("--cluster"), "{error}");
    cluster.expect_failure(&["cluster", "recover", "--leave-current", "--cluster", "unknown"], 5);
    cluster.run(&["cluster", "recover", "--leave-current", "--cluster", original]);
    assert_recovered(&cluster);
}

#[test]
fn devices_added_through_the_api_are_recovered_at_new_paths() {
    let ports = free_ports(2).expect("reserve ports");
    let node = Node::start(&ports[..1], |directory| {
        let text = configuration_with(directory, "a", ports[0], ports[1], "");
        let (without_pools, _) = text.split_once("[[pool]]").expect("find the pool section");
        without_pools.to_owned()
    });
    let mut cluster = Cluster { nodes: vec![node.expect("start node")] };
    let [first, second, renamed] = ["first", "second", "renamed"]
        .map(|name| cluster.nodes[0].directory().join(name).display().to_string());
    for path in [&first, &second] {
        fs::File::create(path).and_then(|file| file.set_len(1 << 30)).expect("create device");
    }
    cluster.run(&["cluster", "init"]);
    cluster.run(&["device", "add", &first, &second]);
    create_volume(&cluster, "2");
    reinstall(&mut cluster);
    fs::rename(&second, &renamed).expect("rename device");
    let node = &mut cluster.nodes[0];
    node.restart_with(&["--restore-from", &first]).expect_err("a possibly newer device is missing");
    assert!(node.log().contains("--accept-missing-devices"), "{}", node.log());
    // The first device is found at its recorded path.
    node.restart_with(&["--restore-from", &renamed]).expect("start node");
    node.stop().expect("stop node");
    node.restart().expect("restart without the option");
    cluster.run(&["cluster", "recover"]);
    assert_recovered(&cluster);
    cluster.wait_until_healthy("db");
}

#[test]
fn revocation_survives_an_immediate_crash() {
    const OTHER: &str = "nqn.2026-01.io.x:other";
    let mut cluster = Cluster::start(1);
    create_volume(&cluster, "1");
    cluster.run(&["volume", "grant", "db", OTHER]);
    // A clean shutdown writes the grant to the device.
    cluster.nodes[0].stop().expect("stop node");
    cluster.nodes[0].restart().expect("restart node");
    cluster.run(&["volume", "wait", "db"]);
    cluster.run(&["volume", "revoke", "db", OTHER]);
    let node = &mut cluster.nodes[0];
    node.crash().expect("kill node");
    fs::remove_dir_all(node.directory().join("state")).expect("remove state directory");
    node.restart().expect("start node");
    cluster.run(&["cluster", "recover"]);
    assert_recovered(&cluster);
}
