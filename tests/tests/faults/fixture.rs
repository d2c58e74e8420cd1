//! Cluster fixture and fault injection.

use std::net::SocketAddr;
use std::thread;

use ashlar_nvme::Nqn;
use ashlar_tests::cluster::{Cluster, NAMES, configuration, device};
use ashlar_tests::command::wait_until;
use ashlar_tests::namespaces::Network;
use ashlar_tests::node::Node;
use ashlar_tests::replicas::assert_intact_and_identical;

use crate::faults::hosts::EXTENTS;
use crate::faults::schedule::{Fault, Injection, Victim};

pub(crate) const NODES: usize = 3;
pub(crate) const HOSTS: usize = 3;

/// Name and replica count of each volume.
pub(crate) const VOLUMES: [(&str, &str); 2] = [("pair", "2"), ("trio", "3")];

/// A cluster on the network's first `NODES` machines; hosts use the rest. The cluster is dropped before the network.
pub(crate) struct Fixture {
    pub(crate) cluster: Cluster,
    pub(crate) network: Network,
}

impl Fixture {
    pub(crate) fn start() -> Self {
        let network = Network::new(NODES + HOSTS);
        let start = |index: usize| {
            let portal = SocketAddr::new(network.address(index), 4420);
            let cluster = SocketAddr::new(network.address(index), 4421);
            let configure =
                |directory: &std::path::Path| configuration(directory, NAMES[index], portal, cluster);
            network.on(index, || Node::start(&[portal], configure)).expect("start process")
        };
        let cluster = Cluster::form((0..NODES).map(start).collect());
        let bytes = (EXTENTS * ashlar_tests::replicas::EXTENT_BYTES).to_string();
        for (name, replicas) in VOLUMES {
            let create =
                ["volume", "create", name, "--size", &bytes, "--replicas", replicas, "--allow-any-host"];
            cluster.run(&create);
        }
        let fixture = Self { cluster, network };
        fixture.wait_until_healthy();
        fixture
    }

    pub(crate) fn wait_until_healthy(&self) {
        // The faults recur, so the probation of a flapping node would outgrow the wait (CONTROL C54).
        for name in &NAMES[..NODES] {
            wait_until("the node is released", || {
                self.cluster
                    .command(&["node", "release", name])
                    .output()
                    .expect("run command")
                    .status
                    .success()
            });
        }
        for (name, _) in VOLUMES {
            self.cluster.wait_until_healthy(name);
        }
    }

    /// Returns the subsystem NQN and portals of each volume.
    pub(crate) fn volumes(&self) -> Vec<(Nqn, Vec<SocketAddr>)> {
        let volume = |(name, _): &(&str, &str)| {
            let response = self.cluster.volume(name);
            let subsystem = response["subsystem_nqn"].as_str().and_then(|nqn| Nqn::parse(nqn).ok());
            let portals = response["addresses"].as_array().into_iter().flatten();
            let portals = portals.filter_map(|address| address.as_str()?.parse().ok()).collect();
            (subsystem.expect("volume has an NQN"), portals)
        };
        VOLUMES.iter().map(volume).collect()
    }

    /// Resolves each injection to a distinct node, moving to the next node on a collision.
    pub(crate) fn victims(&self, injections: &[Injection]) -> Vec<usize> {
        let mut victims = Vec::new();
        for injection in injections {
            let first = match injection.victim {
                Victim::Leader => self.cluster.leader().unwrap_or_default(),
                Victim::Primary(volume) => {
                    let (name, _) = VOLUMES[volume];
                    self.cluster.primary(name)
                }
                Victim::Node(node) => node,
            };
            let free = (first..first + NODES).map(|node| node % NODES).find(|node| !victims.contains(node));
            if let Some(node) = free {
                victims.push(node);
            }
        }
        victims
    }

    /// Injects the faults concurrently and returns once all are healed.
    pub(crate) fn inject(&mut self, injections: &[Injection], victims: &[usize]) {
        let network = &self.network;
        thread::scope(|scope| {
            for (index, node) in self.cluster.nodes.iter_mut().enumerate() {
                let Some(position) = victims.iter().position(|victim| *victim == index) else { continue };
                let injection = injections[position];
                scope.spawn(move || {
                    thread::sleep(injection.after);
                    inject_one(network, index, node, injection);
                });
            }
        });
    }

    /// Stops the nodes and asserts that all replicas are intact and identical.
    pub(crate) fn stop_and_check(&mut self) {
        // A replica can be evicted after an earlier health check, as long as hosts are writing.
        self.wait_until_healthy();
        let volumes = VOLUMES.map(|(name, _)| {
            let uid = self.cluster.volume(name)["uid"].as_str().expect("volume has a UID").to_owned();
            (uid, self.cluster.replica_nodes(name))
        });
        for node in &mut self.cluster.nodes {
            node.stop().expect("stop node");
        }
        for (uid, replica_nodes) in volumes {
            let devices = replica_nodes.iter().map(|node| device(self.cluster.nodes[*node].directory()));
            assert_intact_and_identical(&devices.collect::<Vec<_>>(), &uid, EXTENTS);
        }
    }
}

fn inject_one(network: &Network, index: usize, node: &mut Node, injection: Injection) {
    let nodes: Vec<usize> = (0..NODES).filter(|other| *other != index).collect();
    let hosts: Vec<usize> = (NODES..NODES + HOSTS).collect();
    let all = [nodes.as_slice(), hosts.as_slice()].concat();
    let outbound = |others: &[usize]| Vec::from_iter(others.iter().map(|&other| (index, other)));
    let inbound = |others: &[usize]| Vec::from_iter(others.iter().map(|&other| (other, index)));
    let both_ways = |others: &[usize]| [outbound(others), inbound(others)].concat();
    let cuts: Vec<(usize, usize)> = match injection.fault {
        Fault::Kill => {
            node.crash().expect("kill node");
            thread::sleep(injection.duration);
            network.on(index, || node.restart().expect("restart node"));
            return;
        }
        Fault::Suspend => {
            node.suspend().expect("suspend node");
            thread::sleep(injection.duration);
            node.resume().expect("resume node");
            return;
        }
        Fault::Isolate => both_ways(&all),
        Fault::DropOutbound => outbound(&all),
        Fault::DropInbound => inbound(&all),
        Fault::PartitionFromNodes => both_ways(&nodes),
        Fault::PartitionFromHosts => both_ways(&hosts),
    };
    for &(from, to) in &cuts {
        network.cut(from, to);
    }
    thread::sleep(injection.duration);
    for &(from, to) in &cuts {
        network.heal(from, to);
    }
}
