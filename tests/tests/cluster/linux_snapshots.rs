//! Snapshots of a database on a Linux host are crash-consistent, even if the primary fails while they are taken.

use std::error::Error;
use std::process::Stdio;
use std::time::Duration;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::guest::{Guest, Kernel};

/// A run takes about two minutes, and several times longer on a loaded machine.
const GUEST_TIMEOUT: Duration = Duration::from_mins(20);

const SNAPSHOTS: usize = 20;

/// Returns a volume's NQN followed by the ports of its portals, once it is healthy.
pub(super) fn export(cluster: &Cluster, volume: &str) -> String {
    cluster.wait_until_healthy(volume);
    let volume = cluster.volume(volume);
    let addresses = volume["addresses"].as_array().expect("volume has addresses");
    let ports = addresses.iter().filter_map(|address| address.as_str()?.rsplit(':').next());
    Vec::from_iter(volume["subsystem_nqn"].as_str().into_iter().chain(ports)).join(" ")
}

/// Kills the primary as soon as the snapshot is listed, which is usually before it is ready. Returns the node.
fn kill_primary_during_snapshot(cluster: &mut Cluster, name: &str) -> usize {
    cluster.wait_until_healthy("db");
    let primary = cluster.primary("db");
    let other = (primary + 1) % cluster.nodes.len();
    let mut create = cluster.command_on(other, &["snapshot", "create", &format!("db@{name}")]);
    let mut create = create.stdout(Stdio::null()).spawn().expect("run command");
    wait_until("the snapshot is listed", || {
        let list = cluster.command_on(other, &["snapshot", "list"]).output().expect("run command");
        String::from_utf8_lossy(&list.stdout).contains(name)
            || create.try_wait().expect("poll command").is_some()
    });
    cluster.nodes[primary].crash().expect("kill node");
    // The request may fail. The guest repeats it.
    create.wait().expect("wait for command");
    primary
}

#[test]
#[ignore = "make test-long: mounts 20 clones in a guest"]
fn sqlite_recovers_from_every_snapshot() -> Result<(), Box<dyn Error>> {
    let mut cluster = Cluster::start(3);
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    let guest = Guest::builder(Kernel::V6_12, "cluster-snapshots")
        .variable("SNAPSHOTS", SNAPSHOTS)
        .script(include_str!("../linux_host/lib.sh"))
        .script(include_str!("sqlite_lib.sh"))
        .script(include_str!("snapshots.sh"))
        .start()?;
    let mut killed = None;
    let report = guest.finish(GUEST_TIMEOUT, |args| {
        match args {
            ["export", volume] => return export(&cluster, volume),
            ["snapshot", name] => cluster.snapshot(name, &["db"]),
            ["kill", "during", name] => killed = Some(kill_primary_during_snapshot(&mut cluster, name)),
            ["restart"] => {
                let node: usize = killed.take().expect("a node is down");
                cluster.nodes[node].restart().expect("start node");
            }
            ["ashlar", command @ ..] => {
                cluster.run(&[command, &["--timeout", "2m"]].concat());
            }
            other => panic!("unexpected {other:?}"),
        }
        "done".to_owned()
    })?;
    println!("{}", cluster.run(&["events", "-n", "200"]));
    assert!(report.passed(&format!("snapshot {SNAPSHOTS} has every committed row")), "{:?}", report.checks);
    Ok(())
}
