//! Three nodes and a host in network namespaces with shaped links, and the measurements of `ops/scripts/bench network`.
//!
//! The nodes have default settings. Their devices are in memory, so that only the links limit them. Everything here
//! must run inside [`crate::namespaces::run_isolated`], and panics if a process or the host's I/O fails.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::{Cluster, NAMES};
use crate::command::wait_until;
use crate::namespaces::{Network, Subnet};
use crate::node::Node;
use crate::testbed::{Build, Endpoint, json};

const NODES: usize = 3;

/// The machine on which the host runs. Its link is never shaped.
const HOST: usize = NODES;

/// The nodes and the host.
pub const MACHINES: usize = NODES + 1;

const PORTAL_PORT: u16 = 4420;
const CLUSTER_PORT: u16 = 4421;

/// A volume with a replica on every node.
const VOLUME: &str = "db";

/// The primary of [`VOLUME`], unless a measurement moves it. The first node is the Raft leader.
const PRIMARY: usize = 1;

const REBUILDS: u64 = 8;

/// The rate of a light writer, whose writes have 4 KiB.
const LIGHT_IOPS: u32 = 50;

/// Types of events that show a loss of redundancy or a change of primary.
const DISRUPTIONS: [&str; 4] = [
    "EVENT_TYPE_REPLICA_OUT_OF_SYNC",
    "EVENT_TYPE_VOLUME_FAILED_OVER",
    "EVENT_TYPE_VOLUME_MOVED",
    "EVENT_TYPE_NODE_DOWN",
];

/// How a node fails.
#[derive(Debug, Clone, Copy)]
pub enum NodeFault {
    Killed,
    Frozen,
}

/// The role of the node that fails.
#[derive(Debug, Clone, Copy)]
pub enum Victim {
    Secondary,
    Primary,
    /// The primary, which also leads the control plane.
    Leader,
}

/// What fails on the preferred network.
#[derive(Debug, Clone, Copy)]
pub enum LinkFault {
    PrimaryCable,
    SecondaryCable,
    Switch,
}

/// The result of [`ShapedCluster::rebuild`].
#[derive(Debug)]
pub struct RebuildReport {
    /// The light writer's median latency before the rebuilds.
    pub idle_latency: Duration,
    /// The same during the rebuilds.
    pub latency: Duration,
    /// The share of the link that the rebuilds used, including protocol headers.
    pub link_share: f64,
}

/// A cluster with one volume of three replicas.
#[derive(Debug)]
pub struct ShapedCluster<'a> {
    cluster: Cluster,
    network: &'a Network,
    /// Events up to this revision belong to the setup.
    setup_revision: u64,
}

fn bytes_per_second(mbit_per_s: u64) -> f64 {
    mbit_per_s as f64 * 1e6 / 8.0
}

impl<'a> ShapedCluster<'a> {
    /// Starts a cluster that replicates over `subnets`, in this order of preference. The host uses the first subnet of
    /// `network`, which must have [`MACHINES`] machines.
    #[must_use]
    pub fn start(network: &'a Network, build: &Build, subnets: &[Subnet]) -> Self {
        let start = |index: usize| {
            let portal = SocketAddr::new(network.address(index), PORTAL_PORT);
            let quote = |subnet: &Subnet| format!("\"{}:{CLUSTER_PORT}\"", subnet.address(index));
            let addresses = Vec::from_iter(subnets.iter().map(quote)).join(", ");
            let configure = |directory: &Path| {
                format!(
                    "[state]\ndirectory = {:?}\n[[portal]]\nlisten = \"{portal}\"\n\
                     [cluster]\nname = \"{}\"\nlisten = [{addresses}]\n\
                     [[pool]]\nname = \"fast\"\n[[device]]\npath = \"memory:16 GiB\"\npool = \"fast\"\n",
                    directory.join("state"),
                    NAMES[index],
                )
            };
            network.on(index, || Node::start_binary(build.0.join("ashlard"), &[portal], configure))
        };
        let cluster = Cluster::form((0..NODES).map(|index| start(index).expect("start ashlard")).collect());
        let mut shaped = Self { cluster, network, setup_revision: 0 };
        shaped.create_volume(VOLUME, 256, NODES);
        shaped.move_primary(PRIMARY);
        shaped
    }

    fn create_volume(&self, name: &str, mib: u64, replicas: usize) {
        let create = format!("volume create {name} --size {mib}m --replicas {replicas} --allow-any-host");
        self.cluster.run(&Vec::from_iter(create.split(' ')));
        self.cluster.wait_until_healthy(name);
    }

    fn move_primary(&mut self, node: usize) {
        if self.cluster.primary(VOLUME) != node {
            self.cluster.run(&["volume", "move", VOLUME, NAMES[node]]);
        }
        self.cluster.wait_until_healthy(VOLUME);
        self.setup_revision = self.events()["revision"].as_u64().expect("revision is a number");
    }

    fn events(&self) -> Value {
        json(&mut self.cluster.command(&["events", "--count", "1000", "-o", "json"]))
    }

    /// Returns the messages of all evictions, changes of primary and dead nodes since the start.
    #[must_use]
    pub fn disruptions(&self) -> Vec<String> {
        let mut messages = Vec::new();
        for event in self.events()["events"].as_array().expect("events are a list") {
            if event["revision"].as_u64().expect("revision is a number") > self.setup_revision
                && DISRUPTIONS.iter().any(|kind| event["type"] == *kind)
            {
                messages.push(event["message"].as_str().expect("event has a message").to_owned());
            }
        }
        messages
    }

    fn endpoint(&self, volume: &str) -> Endpoint {
        let portal = SocketAddr::new(self.network.address(self.cluster.primary(volume)), PORTAL_PORT);
        Endpoint::new(portal, &self.cluster.volume(volume))
    }

    fn shape(&self, mbit_per_s: Option<u64>) {
        for node in 0..NODES {
            self.network.shape(node, mbit_per_s);
        }
    }

    /// Writes 1 MiB blocks at depth 32, and returns the throughput as a share of what the primary's link allows.
    #[must_use]
    pub fn saturate(&self, mbit_per_s: u64, duration: Duration) -> f64 {
        self.shape(Some(mbit_per_s));
        // The warm-up fills all queues, so that the measurement starts and ends with as much data in them.
        let load = format!(
            "--rw write --pattern sequential --size 1m --depth 32 --warmup 8s --time {}s",
            duration.as_secs()
        );
        let endpoint = self.endpoint(VOLUME);
        let report = self.network.on(HOST, || endpoint.perf(&load));
        self.shape(None);
        let sent_per_write = ((NODES - 1) << 20) as f64;
        report.iops() * sent_per_write / bytes_per_second(mbit_per_s)
    }

    /// Returns the longest pause of a light writer when a node fails.
    #[must_use]
    pub fn pause_after_node_fault(mut self, victim: Victim, fault: NodeFault) -> Duration {
        let leader = self.cluster.leader().expect("cluster has a leader");
        let follower = |offset: usize| (leader + offset) % NODES;
        let primary = if matches!(victim, Victim::Leader) { leader } else { follower(1) };
        let node = if matches!(victim, Victim::Secondary) { follower(2) } else { primary };
        self.move_primary(primary);
        let writer = self.writer(Duration::from_secs(4));
        let node = &mut self.cluster.nodes[node];
        longest_pause(self.network, writer, || match fault {
            NodeFault::Killed => node.crash().expect("kill node"),
            NodeFault::Frozen => node.suspend().expect("suspend node"),
        })
    }

    /// Returns the longest pause of a light writer when a part of the second subnet fails. Repairs it afterwards.
    #[must_use]
    pub fn pause_after_link_fault(&self, fault: LinkFault) -> Duration {
        let machines = match fault {
            LinkFault::PrimaryCable => PRIMARY..PRIMARY + 1,
            LinkFault::SecondaryCable => PRIMARY + 1..PRIMARY + 2,
            LinkFault::Switch => 0..NODES,
        };
        // Outlasts the timeouts after which a replica would be evicted.
        let writer = self.writer(Duration::from_secs(12));
        let pause = longest_pause(self.network, writer, || {
            for machine in machines.clone() {
                self.network.unplug(machine, Subnet::Second);
            }
        });
        for machine in machines {
            self.network.plug(machine, Subnet::Second);
        }
        pause
    }

    /// Returns the longest pause of a light writer when the primary's port on the second subnet gets a smaller MTU.
    #[must_use]
    pub fn pause_after_mtu_change(&self, bytes: u32) -> Duration {
        // Outlasts the timeouts after which a replica would be evicted.
        let writer = self.writer(Duration::from_secs(12));
        longest_pause(self.network, writer, || self.network.set_port_mtu(PRIMARY, Subnet::Second, bytes))
    }

    /// Builds the command of a light writer that follows a failover, and verifies its data.
    fn writer(&self, duration: Duration) -> Command {
        let verify = format!(
            "io verify --volume {VOLUME} --yes -o json --length 64k --size 4k --depth 1 --rate {LIGHT_IOPS} --time {}s",
            duration.as_secs()
        );
        self.cluster.command(&Vec::from_iter(verify.split(' ')))
    }

    /// Rebuilds eight replicas on the last node, and measures for `duration` beside a light writer.
    #[must_use]
    pub fn rebuild(&self, mbit_per_s: u64, duration: Duration) -> RebuildReport {
        let destination = NODES - 1;
        // Enough that the rebuilds outlast the measurement, and the time in which they start.
        let mib = (mbit_per_s / 8 * (duration.as_secs() + 8) / REBUILDS).next_multiple_of(4);
        let names = Vec::from_iter((0..REBUILDS).map(|index| format!("rebuilt{index}")));
        self.cluster.run(&["node", "cordon", NAMES[destination]]);
        for name in &names {
            self.create_volume(name, mib, NODES - 1);
            let endpoint = self.endpoint(name);
            self.network.on(HOST, || {
                endpoint.wait_until_readable();
                endpoint.fill(mib);
            });
        }
        self.cluster.run(&["node", "uncordon", NAMES[destination]]);
        self.shape(Some(mbit_per_s));
        let endpoint = self.endpoint(VOLUME);
        let median_latency = || {
            let load = format!(
                "--rw write --depth 1 --rate {LIGHT_IOPS} --length 1m --time {}s",
                duration.as_secs()
            );
            let report = self.network.on(HOST, || endpoint.perf(&load));
            Duration::from_secs_f64(report.number("/total/all/latency_ns/p50") / 1e9)
        };
        let received = || self.network.received_bytes(destination);
        let idle_latency = median_latency();
        let idle_bytes = received();
        for name in &names {
            self.cluster.run(&["volume", "set", name, "--replicas", &NODES.to_string()]);
        }
        wait_until("the rebuilds have started", || received() > idle_bytes + (4 << 20));
        let start_bytes = received();
        let start = Instant::now();
        let latency = median_latency();
        let rate =
            (received() - start_bytes) as f64 / start.elapsed().as_secs_f64() - f64::from(LIGHT_IOPS * 4096);
        self.shape(None);
        RebuildReport { idle_latency, latency, link_share: rate / bytes_per_second(mbit_per_s) }
    }
}

/// Runs `writer` on the host, calls `inject` after about half a second of writes, and returns the longest pause.
fn longest_pause(network: &Network, mut writer: Command, inject: impl FnOnce()) -> Duration {
    let before = network.sent_bytes(HOST);
    let report = thread::scope(|scope| {
        let host = scope.spawn(|| network.on(HOST, || json(&mut writer)));
        wait_until("the host is writing", || {
            host.is_finished() || network.sent_bytes(HOST) > before + u64::from(LIGHT_IOPS * 4096 / 2)
        });
        let was_running = !host.is_finished();
        inject();
        let report = host.join().expect("write and verify");
        assert!(was_running, "the host finished before the fault");
        report
    });
    Duration::from_secs_f64(report["longest_pause_seconds"].as_f64().expect("value is a number"))
}
