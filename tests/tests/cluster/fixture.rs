//! Test fixture: a three-node cluster with one volume.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

pub(crate) use ashlar_tests::cluster::NAMES;
use ashlar_tests::cluster::{Cluster, node};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::node::{Node, NodeError};
use ashlar_tests::ports::free_ports;

const VOLUME: &str = "db";

/// A three-node cluster with a volume named `db`.
pub(crate) struct Fixture {
    cluster: Cluster,
    /// Portal of each node. The last is reserved for a replacement node.
    pub(crate) portals: [SocketAddr; 4],
    /// Cluster address of each node.
    peers: [SocketAddr; 4],
}

/// Waits until the state file of `ashlar io verify` records acknowledged writes.
pub(crate) fn wait_for_writes(state: &Path) {
    wait_until("writes are acknowledged", || {
        // The acknowledged generations follow a 4 KiB header.
        let contents = fs::read(state).unwrap_or_default();
        contents.get(4096..).is_some_and(|floors| floors.iter().any(|byte| *byte != 0))
    });
}

impl Fixture {
    /// Starts the cluster and creates the volume. `hosts` holds the access options for `volume create`.
    pub(crate) fn start(replicas: &str, hosts: &[&str]) -> Self {
        Self::start_with(replicas, hosts, node)
    }

    /// Like [`Self::start`], but `node` starts each node from its index, portal and cluster address.
    pub(crate) fn start_with(
        replicas: &str,
        hosts: &[&str],
        node: fn(usize, SocketAddr, SocketAddr) -> Node,
    ) -> Self {
        let ports = free_ports(8).expect("reserve ports");
        let portals = [0, 1, 2, 3].map(|at| ports[at]);
        let peers = [4, 5, 6, 7].map(|at| ports[at]);
        let nodes = (0..3).map(|index| node(index, portals[index], peers[index]));
        let cluster = Cluster::form(nodes.collect());
        let create = ["volume", "create", VOLUME, "--size", "64m", "--replicas", replicas];
        cluster.run(&[&create, hosts].concat());
        let fixture = Self { cluster, portals, peers };
        fixture.wait_until_healthy();
        fixture
    }

    /// Adds the fourth node and drains node `index`.
    pub(crate) fn replace(&mut self, index: usize) {
        self.cluster.add(node(3, self.portals[3], self.peers[3]));
        self.run(&["node", "drain", NAMES[index], "--timeout", "10m"]);
    }

    /// Stops all nodes in an orderly way.
    pub(crate) fn stop(&mut self) -> Result<(), NodeError> {
        self.cluster.nodes.iter_mut().try_for_each(Node::stop)
    }

    /// Kills all nodes, then restarts them.
    pub(crate) fn restart(&mut self) -> Result<(), NodeError> {
        self.cluster.nodes.iter_mut().try_for_each(Node::crash)?;
        self.cluster.nodes.iter_mut().try_for_each(Node::restart)
    }

    /// Builds a CLI command addressed to the first node.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        self.cluster.command(args)
    }

    /// Runs a command against the first node and returns its stdout.
    pub(crate) fn run(&self, args: &[&str]) -> String {
        self.cluster.run(args)
    }

    /// Runs a command against `node` and returns its stdout.
    pub(crate) fn run_on(&self, node: usize, args: &[&str]) -> String {
        succeed(&mut self.cluster.command_on(node, args))
    }

    /// Runs a command that must exit with `code` and returns its stderr.
    pub(crate) fn expect_failure(&self, args: &[&str], code: i32) -> String {
        self.cluster.expect_failure(args, code)
    }

    /// Returns the volume's JSON description.
    pub(crate) fn volume(&self) -> serde_json::Value {
        self.cluster.volume(VOLUME)
    }

    /// Returns the volume's subsystem NQN.
    pub(crate) fn subsystem(&self) -> String {
        self.volume()["subsystem_nqn"].as_str().expect("volume has an NQN").to_owned()
    }

    pub(crate) fn wait_until_healthy(&self) {
        self.cluster.wait_until_healthy(VOLUME);
    }

    /// Rejoins a former member after a recovery or restore.
    pub(crate) fn rejoin(&self, index: usize) {
        self.cluster.join(index, &["--leave-current"]);
    }

    /// Returns the indices of the nodes that store a replica of the volume.
    pub(crate) fn replica_nodes(&self) -> BTreeSet<usize> {
        self.cluster.replica_nodes(VOLUME)
    }

    /// Returns whether all replicas of the named volume are in sync.
    pub(crate) fn is_healthy(&self, volume: &str) -> bool {
        self.cluster.volume(volume)["health"] == "VOLUME_HEALTH_HEALTHY"
    }

    /// Returns the index of the volume's primary.
    pub(crate) fn primary(&self) -> usize {
        self.cluster.primary(VOLUME)
    }

    pub(crate) fn node(&mut self, index: usize) -> &mut Node {
        &mut self.cluster.nodes[index]
    }
}
