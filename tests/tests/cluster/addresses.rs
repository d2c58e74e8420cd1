//! Node address changes and cloned nodes.

use std::fs;
use std::net::SocketAddr;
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
    let lines = lines.map(|line| {
        if line == format!("listen = \"{listen}\"") {
            format!("{line}\nadvertise = \"{advertised}\"\n")
        } else {
            format!("{line}\n")
        }
    });
    fs::write(&file, lines.collect::<String>()).expect("write file");
    node.restart().expect("start process");
}

/// Once the wrong address is committed, peers cannot reach the node, so it must correct the address without hearing
/// from them.
#[test]
#[ignore = "make test-long: make test has the script address_changes"]
fn node_recovers_from_advertising_a_wrong_address() {
    let ports = free_ports(7).expect("reserve ports");
    let listen = ports[5].to_string();
    let nowhere = ports[6].to_string();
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
        configuration_with(directory, NAMES[2], ports[6], ports[7], &device(directory).display().to_string())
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

/// Starts a stopped node with another cluster address.
fn start_at(node: &mut Node, old: SocketAddr, new: SocketAddr) {
    let file = node.directory().join("ashlar.toml");
    let text = fs::read_to_string(&file).expect("read configuration");
    fs::write(&file, text.replace(&format!("\"{old}\""), &format!("\"{new}\""))).expect("write file");
    node.restart().expect("start process");
}

/// Node 0 is the only voter until the end, so no other leader can tell node 1 about the change.
#[test]
fn returning_member_learns_new_leader_address_and_cluster_grows() {
    let ports = free_ports(7).expect("reserve ports");
    let mut cluster =
        Cluster::form((0..2).map(|index| node(index, ports[index], ports[3 + index])).collect());
    for node in &mut cluster.nodes {
        node.crash().expect("kill node");
    }
    start_at(&mut cluster.nodes[0], ports[3], ports[6]);
    wait_until("the new address is registered", || member_address(&cluster, 0) == ports[6].to_string());
    cluster.nodes[1].restart().expect("start process");
    wait_until("the member reaches the leader", || {
        cluster.command_on(1, &["node", "list"]).output().expect("run command").status.success()
    });
    cluster.add(node(2, ports[2], ports[5]));
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
}

#[test]
#[ignore = "make test-long: make test has the script all_addresses_change"]
fn quorum_forms_through_one_seed_after_all_addresses_change() {
    let ports = free_ports(9).expect("reserve ports");
    let mut cluster =
        Cluster::form((0..3).map(|index| node(index, ports[index], ports[3 + index])).collect());
    for node in &mut cluster.nodes {
        node.crash().expect("kill node");
    }
    let seeded = format!("[cluster]\nseeds = [\"localhost:{}\"]", ports[8].port());
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        let file = node.directory().join("ashlar.toml");
        let text = fs::read_to_string(&file).expect("read configuration");
        fs::write(&file, text.replace("[cluster]", &seeded)).expect("write file");
        start_at(node, ports[3 + index], ports[6 + index]);
    }
    wait_until("all addresses are registered", || {
        (0..3).all(|index| member_address(&cluster, index) == ports[6 + index].to_string())
    });
}

/// Node 2 can reach only node 0, which is a follower.
#[test]
#[ignore = "make test-long: the simulator scripts in operations.rs cover address changes"]
fn moved_member_finds_a_leader_that_moved_in_its_absence() {
    let ports = free_ports(8).expect("reserve ports");
    let mut cluster =
        Cluster::form((0..3).map(|index| node(index, ports[index], ports[3 + index])).collect());
    for node in &mut cluster.nodes[1..] {
        node.crash().expect("kill node");
    }
    start_at(&mut cluster.nodes[1], ports[4], ports[6]);
    wait_until("node 1 has moved", || member_address(&cluster, 1) == ports[6].to_string());
    wait_until("node 1 is the leader", || {
        let leader = cluster.leader();
        if leader == Some(0) {
            cluster.nodes[0].crash_and_restart().expect("restart node");
        }
        leader == Some(1)
    });
    start_at(&mut cluster.nodes[2], ports[5], ports[7]);
    wait_until("node 2 has moved", || member_address(&cluster, 2) == ports[7].to_string());
}

/// Returns a node's start token, unless a rotation is in progress.
fn start_token(node: &Node) -> Option<String> {
    let record = fs::read(node.directory().join("state/control/member.json")).expect("read member record");
    let tokens = &serde_json::from_slice::<Value>(&record).expect("parse JSON")["member"]["start_tokens"];
    if tokens["committed"] != tokens["proposed"] {
        return None;
    }
    tokens["committed"].as_str().map(str::to_owned)
}

#[test]
#[ignore = "make test-long: make test has cloned_node_does_not_displace_the_original"]
fn outdated_clone_does_not_replace_a_node_that_is_down() {
    let ports = free_ports(6).expect("reserve ports");
    let mut cluster =
        Cluster::form((0..2).map(|index| node(index, ports[index], ports[2 + index])).collect());
    let original = &mut cluster.nodes[1];
    wait_until("the first start is registered", || start_token(original).is_some());
    original.stop().expect("stop node");
    let kept = tempfile::tempdir_in(original.directory()).expect("create temp directory");
    copy(original.directory(), kept.path());
    let copied = start_token(original);
    original.restart().expect("start process");
    wait_until("the second start is registered", || {
        let token = start_token(original);
        token.is_some() && token != copied
    });
    original.stop().expect("stop node");
    let clone = Node::start(&[ports[4]], |directory| {
        copy(kept.path(), directory);
        configuration_with(directory, NAMES[1], ports[4], ports[5], &device(directory).display().to_string())
    });
    let clone = clone.expect("start process");
    wait_until("the clone halts", || clone.log().contains("newer copy of this control directory"));
    assert_eq!(member_address(&cluster, 1), ports[3].to_string());
    cluster.nodes[1].restart().expect("start process");
    cluster.run(&["volume", "create", "db", "--size", "64m", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
}
