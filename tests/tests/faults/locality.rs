//! The network traffic of a host that runs on a storage node, and moves to others (CONTROL C72, C73).
//!
//! Each node has a network namespace, which its host shares. Their local traffic does not pass the interface, so the
//! interface counters show what locality has failed to keep off the network.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use ashlar_tests::cluster::{Cluster, NAMES, node_with_defaults};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::namespaces::{Network, run_isolated};
use ashlar_tests::testbed::Endpoint;

const NODES: usize = 3;
const PORTAL_PORT: u16 = 4420;
const CLUSTER_PORT: u16 = 4421;

const VOLUME: &str = "db";

/// The measurements use the start of the volume.
const MEASURED_MIB: u64 = 64;

/// Written once, and checked after each move.
const PATTERN: &str = "--offset 64m --length 32m --seed 1";

/// Keeps a host connected to all nodes, with next to no traffic.
const HEARTBEAT: &str = "--offset 96m --length 64k --size 4k --depth 1 --rate 1 --time 1h";

/// A measurement transfers at least this much, so that the commands that start it are negligible.
const TRANSFER_BYTES_MIN: f64 = (64 << 20) as f64;

/// The share of the bytes read that may cross the network.
const READ_SHARE_MAX: f64 = 0.01;

/// The copies of each byte written that may cross the network, including all headers.
const WRITE_COPIES_MAX: f64 = 1.1;

struct Fixture<'a> {
    network: &'a Network,
    cluster: Cluster,
    subsystem: String,
}

/// A running host. It disconnects when it is dropped.
struct Host(Child);

impl Drop for Host {
    fn drop(&mut self) {
        // The process may already have exited, but must still be reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn portal(network: &Network, machine: usize) -> SocketAddr {
    SocketAddr::new(network.address(machine), PORTAL_PORT)
}

impl<'a> Fixture<'a> {
    fn start(network: &'a Network) -> Self {
        let start_node = |index| {
            let peers = SocketAddr::new(network.address(index), CLUSTER_PORT);
            network.on(index, || node_with_defaults(index, portal(network, index), peers))
        };
        let cluster = Cluster::form((0..NODES).map(start_node).collect());
        cluster.run(&["volume", "create", VOLUME, "--size", "128m", "--replicas", "2", "--allow-any-host"]);
        cluster.wait_until_healthy(VOLUME);
        let subsystem =
            cluster.volume(VOLUME)["subsystem_nqn"].as_str().expect("volume has an NQN").to_owned();
        Self { network, cluster, subsystem }
    }

    /// Builds an `ashlar io verify` command that keeps trying to connect to all nodes.
    fn verify(&self, options: &str) -> Command {
        let portals = Vec::from_iter((0..NODES).map(|node| portal(self.network, node).to_string()));
        let mut command = ashlar();
        command.args(["io", "verify", "--yes", "-a", &portals.join(","), "-n", &self.subsystem]);
        command.args(options.split(' '));
        command
    }

    fn endpoint(&self, node: usize) -> Endpoint {
        Endpoint::new(portal(self.network, node), &self.cluster.volume(VOLUME))
    }

    /// Starts the host on a node, and waits until that is the primary and one of two replicas.
    fn move_host(&self, node: usize) -> Host {
        let process = self.network.on(node, || self.verify(HEARTBEAT).stdout(Stdio::null()).spawn());
        let mut host = Host(process.expect("start ashlar io verify"));
        wait_until(&format!("the volume is local on node {}", NAMES[node]), || {
            assert!(host.0.try_wait().expect("poll the host").is_none(), "the host's I/O has failed");
            let replicas = self.cluster.replica_nodes(VOLUME);
            assert!(replicas.len() >= 2, "only nodes {replicas:?} have a replica");
            replicas.len() == 2 && replicas.contains(&node) && self.cluster.primary(VOLUME) == node
        });
        self.cluster.wait_until_healthy(VOLUME);
        let endpoint = self.endpoint(node);
        self.network.on(node, || endpoint.wait_until_readable());
        host
    }

    /// Returns the bytes that all machines send for each byte that a host on `machine` transfers.
    fn traffic(&self, machine: usize, rw: &str, size_kib: u64, depth: u32) -> f64 {
        let endpoint = self.endpoint(self.cluster.primary(VOLUME));
        let load = format!(
            "--rw {rw} --size {size_kib}k --depth {depth} --length {MEASURED_MIB}m --warmup 0s --time 2s"
        );
        let sent_bytes = || (0..NODES).map(|node| self.network.sent_bytes(node)).sum::<u64>();
        let before = sent_bytes();
        let mut bytes = 0.0;
        while bytes < TRANSFER_BYTES_MIN {
            let report = self.network.on(machine, || endpoint.perf(&load));
            bytes += report.operations() * (size_kib << 10) as f64;
        }
        let ratio = (sent_bytes() - before) as f64 / bytes;
        println!(
            "host on {}, {rw} of {size_kib} KiB at depth {depth}: {ratio:.4} bytes sent per byte",
            NAMES[machine]
        );
        ratio
    }

    fn check_local(&self, node: usize) {
        self.network.on(node, || succeed(&mut self.verify(&format!("{PATTERN} --phase check"))));
        // A deep queue makes the other replica look less busy.
        for (size_kib, depth) in [(128, 1), (128, 32), (4, 128)] {
            assert!(self.traffic(node, "read", size_kib, depth) < READ_SHARE_MAX);
        }
        for (size_kib, depth) in [(128, 8), (4, 32)] {
            let copies = self.traffic(node, "write", size_kib, depth);
            assert!((0.99..=WRITE_COPIES_MAX).contains(&copies));
        }
    }
}

#[test]
#[ignore = "make test-long: measures for about a minute"]
fn io_stays_off_the_network_after_the_host_has_moved() {
    run_isolated("faults::locality::io_stays_off_the_network_after_the_host_has_moved", || {
        let network = Network::new(NODES);
        let fixture = Fixture::start(&network);
        let cluster = &fixture.cluster;
        let first = cluster.primary(VOLUME);
        let replicas = cluster.replica_nodes(VOLUME);
        let second = replicas.iter().copied().find(|node| *node != first).expect("there are two replicas");
        let third = (0..NODES).find(|node| !replicas.contains(node)).expect("a node has no replica");

        let host = fixture.move_host(first);
        let endpoint = fixture.endpoint(first);
        network.on(first, || {
            endpoint.fill(MEASURED_MIB);
            succeed(&mut fixture.verify(&format!("{PATTERN} --phase write")));
        });
        // The counters do show the traffic of a host that is not local.
        assert!(fixture.traffic(third, "read", 128, 8) > 0.99);
        drop(host);

        let host = fixture.move_host(second);
        fixture.check_local(second);
        assert_eq!(cluster.replica_nodes(VOLUME), BTreeSet::from([first, second]));
        drop(host);

        cluster.run(&["rebalance", "set", "--locality-delay", "5s", "--threshold", "100"]);
        cluster.run(&["rebalance", "resume"]);
        let _host = fixture.move_host(third);
        fixture.check_local(third);
    });
}
