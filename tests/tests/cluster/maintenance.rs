//! Taking nodes out of service, in a cluster of two storage nodes and a witness without devices.

use std::process::Stdio;

use ashlar_tests::cluster::{Cluster, NAMES, NO_GRAY_FAILURE_DETECTION};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;

const WITNESS: usize = 2;

/// Returns the cluster with a mirrored volume `db`. The witness is configured as in `docs/how-to/small-clusters.md`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::start(2);
    let ports = free_ports(2).expect("reserve ports");
    let witness = Node::start(&ports[..1], |directory| {
        format!(
            "state.directory = {:?}\ncores = {{ count = 1, pin = false }}\nmetrics.enabled = false\n\
             portal = [{{ listen = \"{}\" }}]\n[cluster]\nname = \"c\"\nlisten = \"{}\"\n{NO_GRAY_FAILURE_DETECTION}",
            directory.join("state"),
            ports[0],
            ports[1]
        )
    });
    cluster.nodes.push(witness.expect("start witness"));
    cluster.join(WITNESS, &[]);
    cluster.run(&["volume", "create", "db", "--size", "16m", "--allow-any-host"]);
    cluster.run(&["volume", "wait", "db"]);
    cluster
}

fn on_witness(cluster: &Cluster, line: &str) -> std::process::Command {
    cluster.command_on(WITNESS, &Vec::from_iter(line.split(' ')))
}

/// Waits until `ok-to-stop` has this exit code, and its output contains all of `texts`.
fn expect_verdict(cluster: &Cluster, nodes: &str, code: i32, texts: &[&str]) {
    wait_until(&format!("ok-to-stop {nodes} exits with {code} and says {texts:?}"), || {
        let output = on_witness(cluster, &format!("node ok-to-stop {nodes}")).output().expect("run command");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        output.status.code() == Some(code) && texts.iter().all(|expected| text.contains(expected))
    });
}

#[test]
fn of_two_concurrent_maintenances_the_second_waits_for_the_first_to_end() {
    let cluster = cluster();
    expect_verdict(&cluster, "a", 0, &["can be stopped"]);
    expect_verdict(&cluster, "a b", 5, &["quorum", "in-sync replica of volume db"]);
    let mut commands = [0, 1].map(|index| {
        let mut start =
            cluster.command_on(index, &["node", "start-maintenance", NAMES[index], "--timeout", "10m"]);
        start.stdout(Stdio::null()).spawn().expect("spawn ashlar")
    });
    let mut first = None;
    wait_until("one maintenance has started", || {
        first = commands.iter_mut().position(|command| command.try_wait().expect("poll ashlar").is_some());
        first.is_some()
    });
    let first = first.expect("set by the wait");
    let second = 1 - first;
    assert_eq!(cluster.primary("db"), second);
    expect_verdict(&cluster, NAMES[second], 5, &[&format!("node {} is in maintenance", NAMES[first])]);
    assert_eq!(cluster.run(&["node", "list"]).matches("maintenance").count(), 1);
    cluster.run(&["volume", "clone", "db", "copy", "--replicas", "1"]);
    assert!(!cluster.run(&["replica", "list", "--node", NAMES[first]]).contains("copy"));
    cluster.run(&["volume", "delete", "copy", "--yes", "--force", "--purge"]);
    assert!(commands[second].try_wait().expect("poll ashlar").is_none());
    cluster.run(&["node", "end-maintenance", NAMES[first]]);
    assert!(commands.iter_mut().all(|command| command.wait().expect("wait for ashlar").success()));
    assert_eq!(cluster.primary("db"), first);
}

#[test]
fn witness_lets_either_storage_node_fail_over() {
    let mut cluster = cluster();
    let state = cluster.nodes[WITNESS].directory().join("written");
    let verify = |cluster: &Cluster, phase: &str| {
        succeed(
            on_witness(cluster, &format!("io verify --volume db --phase {phase}")).arg("--state").arg(&state),
        );
    };
    verify(&cluster, "write");
    for _ in 0..2 {
        let primary = cluster.primary("db");
        cluster.nodes[primary].crash().expect("kill node");
        let other = NAMES[1 - primary];
        let at_once =
            on_witness(&cluster, &format!("node ok-to-stop {other}")).output().expect("run command");
        assert!(!at_once.status.success(), "a node that has just crashed was relied on");
        expect_verdict(&cluster, other, 5, &["quorum", "volume db", "is down"]);
        succeed(&mut on_witness(&cluster, "volume wait db --for degraded"));
        verify(&cluster, "check");
        verify(&cluster, "write");
        cluster.nodes[primary].restart().expect("start node");
        expect_verdict(&cluster, other, 0, &[]);
    }
    verify(&cluster, "check");
}
