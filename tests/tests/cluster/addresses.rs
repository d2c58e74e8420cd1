//! Node address changes and cloned nodes.

use std::fs;
use std::path::Path;

use ashlar_tests::cluster::{Cluster, NAMES, configuration_with, device, node};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use serde_json::Value;

/// Returns the address registered for node `index`.
fn member_address(cluster: &Cluster, index: usize) -> String {
    let status = cluster.run(&["cluster", "status", "-o", "json"]);
    let status: Value = serde_json::from_str(&status).expect("parse JSON");
    let members = status["members"].as_array().expect("members is an array");
    let member = members.iter().find(|member| member["node"] == NAMES[index]).expect("find member");
    member["address"].as_str().expect("valid UTF-8").to_owned()
}

/// Restarts a node with a different advertised address.
fn advertise(node: &mut Node, listen: &str, advertised: &str) {
    node.stop().expect("stop node");
    let file = node.directory().join("ashlar.toml");
    let text = fs::read_to_string(&file).expect("read configuration");
    let lines = text.lines().filter(|line| !line.starts_with("advertise"));
    let lines = lines.map(|line| match line == format!("listen = \"{listen}\"") {
        true => format!("{line}\nadvertise = \"{advertised}\"\n"),
        false => format!("{line}\n"),
    });
    fs::write(&file, lines.collect::<String>()).expect("write file");
    node.restart().expect("start process");
}

/// Once the wrong address is committed, peers cannot reach the node, so it must correct the address without hearing
/// from them.
#[test]
fn node_recovers_from_advertising_a_wrong_address() {
    let ports = free_ports(7).expect("reserve ports");
    let (listen, nowhere) = (ports[5].to_string(), ports[6].to_string());
    let mut cluster =
        Cluster::form((0..3).map(|index| node(index, ports[index], ports[3 + index])).collect());
    assert_eq!(member_address(&cluster, 2), listen);
    advertise(&mut cluster.nodes[2], &listen, &nowhere);
    wait_until("the wrong address is registered", || member_address(&cluster, 2) == nowhere);
    advertise(&mut cluster.nodes[2], &listen, &listen);
    wait_until("the address is corrected", || member_address(&cluster, 2) == listen);
    // The node must receive new log entries again.
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
    wait_until("the node lists the new volume", || {
        let output = cluster.command_on(2, &["volume", "list"]).output().expect("run command");
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("db")
    });
}

fn copy(from: &Path, to: &Path) {
    let mut copy = std::process::Command::new("cp");
    succeed(copy.args(["-a", "--sparse=always"]).args([from.join("state"), device(from)]).arg(to));
}

/// Models a cloned virtual machine. Two processes voting with one identity would break Raft's safety.
#[test]
fn cloned_node_does_not_displace_the_original() {
    let ports = free_ports(8).expect("reserve ports");
    let mut cluster =
        Cluster::form((0..3).map(|index| node(index, ports[index], ports[3 + index])).collect());
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
    let address_before = member_address(&cluster, 2);
    cluster.nodes[2].stop().expect("stop node");
    let original = cluster.nodes[2].directory().to_owned();
    let kept =
        tempfile::tempdir_in(original.parent().expect("path has a parent")).expect("create temp directory");
    copy(&original, kept.path());
    cluster.nodes[2].restart().expect("start process");
    cluster.wait_until_healthy("db");
    let clone = Node::start(&[ports[6]], |directory| {
        copy(kept.path(), directory);
        configuration_with(
            directory,
            NAMES[2],
            (ports[6], ports[7]),
            &device(directory).display().to_string(),
        )
    });
    let clone = clone.expect("start process");
    wait_until("the clone reports that it is a duplicate", || {
        let mut command = ashlar();
        command.args(["cluster", "status", "--api"]).arg(clone.directory().join("state/api.sock"));
        let output = command.output().expect("run command");
        output.status.code() == Some(5)
            && String::from_utf8_lossy(&output.stderr).contains("was copied from another node")
    });
    assert_eq!(member_address(&cluster, 2), address_before);
    cluster.run(&["volume", "create", "later", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy("later");
    cluster.wait_until_healthy("db");
}
