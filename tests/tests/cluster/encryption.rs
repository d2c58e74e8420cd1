//! Encryption of replication traffic.

use std::io::Write as _;
use std::process::Stdio;

use ashlar_tests::cluster::{Cluster, NAMES, configuration, with_insecure};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::relay::Relay;

const SECRET: &[u8] = b"what hosts write is their own business";

/// The name of a volume, which the Raft leader sends to the other node.
const NAME: &str = "name-in-the-raft-log";

/// Returns whether data written by a host appears in plaintext between two nodes. The Raft log never may.
fn leaks_plaintext(insecure: &str) -> bool {
    let ports = free_ports(4).expect("reserve ports");
    let relays = [2, 3].map(|index: usize| Relay::recording(ports[index]).expect("start relay"));
    let node = |index: usize| {
        let portal = ports[index];
        let peers = ports[2 + index];
        let relay_address = relays[index].address();
        let node = Node::start(&[portal], |directory| {
            let text = configuration(directory, NAMES[index], portal, peers);
            with_insecure(&text, &format!("{insecure}\nadvertise = \"{relay_address}\""))
        });
        node.expect("start process")
    };
    let cluster = Cluster::form(vec![node(0), node(1)]);
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "2", "--allow-any-host"]);
    cluster.run(&["volume", "create", NAME, "--size", "4m", "--replicas", "2"]);
    cluster.wait_until_healthy("db");
    let mut writer = cluster.command(&["io", "write", "--yes", "--volume", "db", "--length", "64k"]);
    let mut writer = writer.stdin(Stdio::piped()).spawn().expect("start process");
    let data = SECRET.repeat(65536 / SECRET.len() + 1);
    writer.stdin.take().expect("stream is piped").write_all(&data[..65536]).expect("write to stdin");
    assert!(writer.wait().expect("wait for process").success());
    assert!(!relays.iter().any(|relay| relay.has_recorded(NAME.as_bytes())), "Raft traffic is readable");
    relays.iter().any(|relay| relay.has_recorded(SECRET))
}

#[test]
fn replication_traffic_is_encrypted_unless_disabled() {
    assert!(!leaks_plaintext("false"));
    assert!(leaks_plaintext("\"data\""), "replication traffic bypassed the relay");
}
