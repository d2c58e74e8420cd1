//! Forming a cluster from machines whose configuration has no address.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use ashlar_tests::cluster::{Cluster, NAMES, NO_GRAY_FAILURE_DETECTION};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::namespaces::{Network, run_isolated};
use ashlar_tests::node::Node;
use serde_json::Value;

fn start_node(network: &Network, index: usize) -> Node {
    let configure = |directory: &Path| {
        format!(
            "[state]\ndirectory = {:?}\n[cores]\ncount = 1\npin = false\n[buffers]\nblocks = 256\n\
             [cluster]\nname = \"{}\"\n{NO_GRAY_FAILURE_DETECTION}",
            directory.join("state"),
            NAMES[index],
        )
    };
    network.on(index, || Node::start(&[], configure)).expect("start process")
}

/// Returns the registered portals of all nodes.
fn portals(cluster: &Cluster) -> Vec<String> {
    let response: Value =
        serde_json::from_str(&cluster.run(&["node", "list", "-o", "json"])).expect("parse JSON");
    let nodes = response["nodes"].as_array().expect("response lists nodes");
    let addresses = nodes.iter().flat_map(|node| node["addresses"].as_array().expect("node has portals"));
    let mut portals = Vec::from_iter(addresses.map(|address| address.as_str().expect("text").to_owned()));
    portals.sort();
    portals
}

/// Runs `work` while `machine` cannot connect to the address `to`.
fn with_blocked_port<T>(network: &Network, machine: usize, to: &str, work: impl FnOnce() -> T) -> T {
    let (ip, port) = to.split_once(':').expect("address has a port");
    let change_rule = |action: &str| {
        // 6 is TCP. The name needs /etc/protocols, which a minimal system lacks.
        let rule = ["rule", action, "to", ip, "ipproto", "6", "dport", port, "prohibit"];
        network.on(machine, || succeed(Command::new("ip").args(rule)));
    };
    change_rule("add");
    let result = work();
    change_rule("del");
    result
}

#[test]
fn cluster_is_formed_without_addresses_in_the_configuration() {
    run_isolated("cluster::setup::cluster_is_formed_without_addresses_in_the_configuration", || {
        let network = Network::new(3);
        let mut cluster = Cluster { nodes: (0..3).map(|index| start_node(&network, index)).collect() };
        let is_open = |machine, address: &str| network.on(machine, || TcpStream::connect(address).is_ok());

        cluster.run(&["cluster", "init"]);
        assert!(!is_open(1, "10.0.0.1:4420") && !is_open(1, "10.0.0.1:4421"));
        cluster.run(&["cluster", "listen", "--network", "10.0.0.0/24"]);
        assert!(is_open(0, "127.0.0.1:4420"), "local hosts keep their portal");
        let commands = cluster.run(&["cluster", "token", "--count", "2"]);
        let joins = Vec::from_iter(commands.lines().map(|line| Vec::from_iter(line.split(' ').skip(1))));
        succeed(&mut cluster.command_on(1, &joins[0]));

        // The token is from node 0, but the links to node 1 are checked too.
        for (from, to) in [(0, 2), (2, 0), (1, 2), (2, 1)] {
            for port in [4420, 4421] {
                let address = format!("{}:{port}", network.address(to));
                let join = || cluster.command_on(2, &joins[1]).output().expect("run ashlar");
                let output = with_blocked_port(&network, from, &address, join);
                let error = String::from_utf8_lossy(&output.stderr);
                assert!(!output.status.success() && error.contains(&address), "{from} to {address}: {error}");
                wait_until("the node has closed its ports again", || {
                    !is_open(0, "10.0.0.3:4420") && !is_open(0, "10.0.0.3:4421")
                });
            }
        }
        assert!(!cluster.run(&["cluster", "status"]).contains("10.0.0.3"), "a failed join adds no member");
        succeed(&mut cluster.command_on(2, &joins[1]));
        assert_eq!(portals(&cluster), ["10.0.0.1:4420", "10.0.0.2:4420", "10.0.0.3:4420"]);

        let node = &mut cluster.nodes[2];
        network.on(2, || node.crash_and_restart()).expect("restart node");
        assert!(is_open(0, "10.0.0.3:4420") && is_open(0, "10.0.0.3:4421"));
        let error = cluster.expect_failure(&["cluster", "listen", "--address", "127.0.0.1"], 5);
        assert!(error.contains("loopback"), "{error}");
    });
}
