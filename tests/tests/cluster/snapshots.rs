//! Data and identity of volumes through snapshots, clones, a revert, a flatten and a restart.

use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::process::Command;

use ashlar_sim::Random;
use ashlar_tests::cluster::{Cluster, NAMES, configuration_with, device};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::metrics;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::testbed::json;
use serde_json::Value;

const MIB: usize = 1 << 20;

/// Two extents, and thus two shards.
const VOLUME_BYTES: usize = 8 * MIB;

fn nvme(portal: &SocketAddr, arguments: &[&str]) -> Value {
    json(ashlar().arg("nvme").args(arguments).args(["-o", "json", "-a", &portal.to_string()]))
}

/// Two nodes, each with a replica of every volume.
struct Fixture {
    cluster: Cluster,
    portals: Vec<SocketAddr>,
    metrics: Vec<SocketAddr>,
    random: Random,
}

impl Fixture {
    fn start() -> Self {
        let portals = free_ports(2).expect("reserve ports");
        let peers = free_ports(2).expect("reserve ports");
        let metrics = free_ports(2).expect("reserve ports");
        let nodes = (0..2).map(|index| {
            let node = Node::start(&[portals[index], metrics[index]], |directory| {
                let device = device(directory).display().to_string();
                succeed(ashlar().args(["device", "format", "--create", "4g", "--sparse", &device]));
                configuration_with(directory, NAMES[index], portals[index], peers[index], &device).replace(
                    "[metrics]\nenabled = false",
                    &format!("[metrics]\nlisten = \"{}\"", metrics[index]),
                )
            });
            node.expect("start process")
        });
        Self { cluster: Cluster::form(nodes.collect()), portals, metrics, random: Random::new(1) }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.command(&Vec::from_iter(line.split_whitespace()));
        command.args(["--timeout", "2m"]);
        command
    }

    fn run(&self, line: &str) {
        succeed(&mut self.command(line));
    }

    fn write_command(&self, volume: &str, offset: usize, data: &[u8]) -> Command {
        let file = self.cluster.nodes[0].directory().join("input");
        fs::write(&file, data).expect("write input file");
        let mut command = self.command(&format!("io write --yes --volume {volume} --offset {offset}"));
        command.arg("--from").arg(file);
        command
    }

    /// Writes random data to a volume that contains `before`, and returns its new contents.
    fn overwrite(&mut self, volume: &str, before: &[u8], range: Range<usize>) -> Vec<u8> {
        let mut after = before.to_vec();
        for word in after[range.clone()].chunks_mut(8) {
            word.copy_from_slice(&self.random.bits().to_le_bytes());
        }
        self.cluster.wait_until_healthy(volume);
        succeed(&mut self.write_command(volume, range.start, &after[range]));
        after
    }

    #[track_caller]
    fn check(&self, volume: &str, expected: &[u8]) {
        assert!(self.cluster.read(volume) == expected, "volume {volume} has the wrong contents");
    }

    /// Waits until both nodes list both paths to the subsystem of `db`, and returns its namespace identifiers.
    fn identifiers(&self, nqn: &str) -> Value {
        for portal in &self.portals {
            wait_until("both paths can be discovered", || {
                nvme(portal, &["discover"]).to_string().matches(&format!("\"{nqn}\"")).count() == 2
            });
        }
        let namespace = &nvme(&self.portals[self.cluster.primary("db")], &["list", "-n", nqn])[0];
        ["nguid", "uuid"].map(|key| namespace[key].as_str().expect("namespace has the identifier")).into()
    }

    /// Waits until exactly one line of the metrics of all nodes starts with `prefix`.
    fn wait_for_series(&self, prefix: &str) {
        wait_until(&format!("one node exports {prefix}"), || {
            let pages = self.metrics.iter().map(|address| metrics::scrape(*address).unwrap_or_default());
            String::from_iter(pages).lines().filter(|line| line.starts_with(prefix)).count() == 1
        });
    }

    /// Reverts `db`, which has two snapshots, and checks that hosts and monitoring see the same volume.
    fn revert(&self, snapshot: &str) {
        let volume = self.cluster.volume("db");
        let uid = volume["uid"].as_str().expect("field is set");
        let nqn = volume["subsystem_nqn"].as_str().expect("field is set");
        let identifiers = self.identifiers(nqn);
        self.cluster.expect_failure(&["volume", "revert", &format!("db@{snapshot}"), "--yes"], 5);
        self.run("volume revoke db --all");
        self.run(&format!("volume revert db@{snapshot} --yes"));
        self.run("volume grant db --allow-any-host");
        assert_eq!(self.identifiers(nqn), identifiers);
        self.wait_for_series(&format!(
            "ashlar_volume_info{{volume=\"{uid}\",name=\"db\",project=\"default\"}}"
        ));
        self.wait_for_series(&format!("ashlar_volume_health{{volume=\"{uid}\",health=\"healthy\"}}"));
        self.wait_for_series(&format!("ashlar_volume_errors_total{{volume=\"{uid}\"}}"));
        self.wait_for_series(&format!("ashlar_volume_snapshots{{volume=\"{uid}\"}} 2"));
    }
}

#[test]
fn snapshots_and_clones_keep_their_data() {
    let mut fixture = Fixture::start();
    let blank = vec![0; VOLUME_BYTES];
    for (volume, node) in ["db", "log"].into_iter().zip(NAMES) {
        fixture.run(&format!("volume create {volume} --size {VOLUME_BYTES} --replicas 2 --allow-any-host"));
        fixture.cluster.wait_until_healthy(volume);
        fixture.run(&format!("volume move {volume} {node}"));
    }
    let db_first = fixture.overwrite("db", &blank, 2 * MIB..6 * MIB);
    fixture.cluster.snapshot("first", &["db"]);
    let db_group = fixture.overwrite("db", &db_first, MIB..3 * MIB);
    let log_group = fixture.overwrite("log", &blank, 0..2 * MIB);
    fixture.cluster.snapshot("group", &["db", "log"]);
    let db = fixture.overwrite("db", &db_group, 2 * MIB..5 * MIB);
    let log = fixture.overwrite("log", &log_group, MIB..5 * MIB);

    fixture.run("volume clone db@group view --read-only --allow-any-host");
    fixture.check("view", &db_group);
    let refused = fixture.write_command("view", 0, &blank).output().expect("run command");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("Write Protected"), "{refused:?}");

    fixture.run(&format!("volume clone log@group copy --size {} --allow-any-host", 2 * VOLUME_BYTES));
    let copy = fixture.overwrite("copy", &[log_group, blank].concat(), 7 * MIB..9 * MIB);
    fixture.check("copy", &copy);
    fixture.check("log", &log);
    fixture.check("db", &db);

    fixture.revert("first");
    let db = fixture.overwrite("db", &db_first, 5 * MIB..7 * MIB);
    fixture.check("db", &db);

    fixture.run("volume flatten copy");
    fixture.run("volume delete log --yes --force --purge");
    fixture.run("snapshot delete group --yes");
    fixture.run("snapshot delete first --yes");
    fixture.cluster.nodes.iter_mut().try_for_each(Node::crash).expect("kill nodes");
    fixture.cluster.nodes.iter_mut().try_for_each(Node::restart).expect("start nodes");
    fixture.check("db", &db);
    fixture.check("view", &db_group);
    fixture.check("copy", &copy);
}
