//! Failover does not depend on the management thread, and health depends on the threads of failover (CONTROL C78, C79).

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use tempfile::TempDir;

/// The number of health checks, a second apart, that outlast the time after which a thread counts as stopped.
const CHECKS: usize = 8;

/// A cluster whose nodes run with `stalled_threads.c`.
struct Fixture {
    cluster: Cluster,
    portals: Vec<SocketAddr>,
    metrics: Vec<SocketAddr>,
    /// Holds the shim and its trigger files.
    stalls: TempDir,
}

impl Fixture {
    fn start(count: usize) -> Self {
        let stalls = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create directory");
        let directory = stalls.path();
        let library = directory.join("stalled_threads.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/stalled_threads.c");
        succeed(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library));
        let daemon = built::binary("ashlard").expect("build ashlard");
        let wrapper = directory.join("ashlard");
        let script =
            format!("#!/bin/sh\nLD_PRELOAD={library:?} STALLS={directory:?} exec {daemon:?} \"$@\"\n");
        fs::write(&wrapper, script).expect("write wrapper");
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o700)).expect("make wrapper executable");
        let [portals, peers, metrics] = [(); 3].map(|()| free_ports(count).expect("reserve ports"));
        let nodes = (0..count).map(|index| {
            let node = Node::start_binary(wrapper.clone(), &[portals[index]], |directory| {
                configuration(directory, NAMES[index], portals[index], peers[index]).replace(
                    "[metrics]\nenabled = false",
                    &format!("[metrics]\nlisten = \"{}\"", metrics[index]),
                )
            });
            node.expect("start process")
        });
        Self { cluster: Cluster::form(nodes.collect()), portals, metrics, stalls }
    }

    /// Applies to all nodes.
    fn stall(&self, name: &str) {
        fs::write(self.stalls.path().join(name), "").expect("create trigger");
    }

    fn resume(&self, name: &str) {
        fs::remove_file(self.stalls.path().join(name)).expect("remove trigger");
    }

    fn wait_until_stalled(&self, name: &str) {
        wait_until("a thread has stalled", || self.stalls.path().join(format!("{name}.stalled")).exists());
    }

    /// Returns the body of `/healthz`.
    fn health(&self, node: usize) -> String {
        let mut stream = TcpStream::connect(self.metrics[node]).expect("connect to metrics port");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("set timeout");
        stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").expect("send request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("read response");
        let (_, body) = response.split_once("\r\n\r\n").expect("response has a body");
        body.trim().to_owned()
    }

    fn assert_stays_healthy(&self, node: usize) {
        for _ in 0..CHECKS {
            thread::sleep(Duration::from_secs(1));
            assert_eq!(self.health(node), "ok");
        }
    }
}

#[test]
fn volume_fails_over_while_every_management_thread_is_blocked() {
    let mut fixture = Fixture::start(3);
    fixture.cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    fixture.cluster.wait_until_healthy("db");
    // The failover then also needs an election.
    let leader = fixture.cluster.leader().expect("cluster has a leader");
    fixture.cluster.run(&["volume", "move", "db", NAMES[leader]]);
    fixture.cluster.wait_until_healthy("db");
    let volume = fixture.cluster.volume("db");
    let subsystem = volume["subsystem_nqn"].as_str().expect("volume has an NQN");

    fixture.stall("management");
    for node in &fixture.cluster.nodes {
        let output = node.cli(&["volume", "list", "--timeout", "1s"]).output().expect("run command");
        assert!(!output.status.success(), "the API still responds");
    }
    fixture.cluster.nodes[leader].crash().expect("kill node");
    let survivors = [(leader + 1) % 3, (leader + 2) % 3];
    let is_served_by = |node: usize| {
        let mut read = ashlar();
        read.args(["io", "read", "--length", "4k", "--timeout", "2s", "--subsystem", subsystem, "--address"]);
        read.arg(fixture.portals[node].to_string()).output().expect("run command").status.success()
    };
    wait_until("the volume has failed over", || survivors.into_iter().any(is_served_by));

    // Neither the API nor a quorum is a matter of health.
    fixture.cluster.nodes[survivors[0]].crash().expect("kill node");
    fixture.assert_stays_healthy(survivors[1]);
}

#[test]
fn health_reports_a_stopped_event_loop() {
    let fixture = Fixture::start(1);
    for (name, reason) in
        [("raft", "the Raft thread is not responding"), ("agent", "the agent's thread is not responding")]
    {
        fixture.stall(name);
        wait_until(reason, || fixture.health(0) == reason);
        fixture.resume(name);
        wait_until("the node is healthy", || fixture.health(0) == "ok");
    }
}

#[test]
fn health_ignores_a_slow_sync() {
    let fixture = Fixture::start(1);
    for name in ["raft-sync", "agent-sync"] {
        fixture.stall(name);
        // Its outcome depends on the duration of the stall.
        let mut create =
            fixture.cluster.command(&["volume", "create", name, "--size", "64m", "--replicas", "1"]);
        let mut create = create.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("run command");
        fixture.wait_until_stalled(name);
        fixture.assert_stays_healthy(0);
        fixture.resume(name);
        create.wait().expect("wait for command");
    }
}
