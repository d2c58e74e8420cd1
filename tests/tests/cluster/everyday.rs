//! Everyday commands and a rolling reboot raise no false alarm, with default settings.

use ashlar_tests::cluster::{Cluster, NAMES, node_with_defaults};
use ashlar_tests::command::wait_until;
use ashlar_tests::ports::free_ports;
use serde_json::Value;

const HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001";

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} -o json"))).expect("parse JSON")
}

/// Returns the incidents that `ashlar status` shows.
fn incidents(cluster: &Cluster) -> Vec<Value> {
    json(cluster, "status")["health"]["incidents"].as_array().expect("health is known").clone()
}

fn start() -> Cluster {
    let ports = free_ports(6).expect("reserve ports");
    let cluster = Cluster::form(
        (0..3).map(|index| node_with_defaults(index, ports[index], ports[3 + index])).collect(),
    );
    wait_until("the new cluster is healthy", || incidents(&cluster).is_empty());
    cluster
}

#[test]
fn everyday_commands_raise_no_incident() {
    let cluster = start();
    let commands = [
        "volume create db --size 16m",
        "volume create logs --size 16m --replicas 3",
        &format!("volume grant db {HOST}"),
        "volume resize db 32m",
        "volume set db --label team=web",
        "volume move logs a",
        "volume move logs b",
        "snapshot create db@first",
        "volume clone db@first copy",
        "volume rename copy staging",
        "volume flatten staging",
        "volume scrub db",
        &format!("volume revoke db {HOST}"),
        "volume revert db@first --yes",
        "snapshot delete db@first --yes",
        "policy set hourly --default --snapshots --every 1h --keep 2",
        "volume delete staging --yes",
        "volume undelete staging",
        "volume delete staging --yes",
        "trash purge --all --yes",
        "project create web",
    ];
    for command in commands {
        run(&cluster, command);
        assert_eq!(incidents(&cluster), [] as [Value; 0], "after `{command}`");
    }
}

#[test]
fn rolling_reboot_looks_planned() {
    let mut cluster = start();
    run(&cluster, "volume create db --size 16m");
    run(&cluster, "volume create logs --size 16m --replicas 3");
    for (index, name) in NAMES[..3].iter().enumerate() {
        run(&cluster, &format!("node start-maintenance {name} --timeout 2m"));
        cluster.nodes[index].stop().expect("stop node");
        let observer = (index + 1) % 3;
        let mut status = String::new();
        wait_until("the reboot is recorded", || {
            let output = cluster.command_on(observer, &["status"]).output().expect("run command");
            status = String::from_utf8(output.stdout).expect("valid UTF-8");
            status.contains(&format!("node {name} is down (incident"))
        });
        assert!(status.contains("warning (planned)"), "{status}");
        assert_eq!(status.matches("[planned]").count(), 1, "{status}");
        cluster.nodes[index].restart().expect("restart node");
        run(&cluster, &format!("node end-maintenance {name}"));
        wait_until("the cluster is healthy again", || incidents(&cluster).is_empty());
    }
    let events = run(&cluster, "events --count 1000");
    let recorded = Vec::from_iter(events.lines().filter(|line| line.contains("  incident ")));
    assert!(recorded.len() >= 3 && recorded.iter().all(|line| line.contains("(planned)")), "{events}");
}
