//! Multipath discovery, and path failover in Ashlar's initiator.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;

use ashlar_tests::command::{ashlar, succeed, wait_until};
use serde_json::Value;

use crate::cluster::fixture::{Fixture, wait_for_writes};

const HOST: &str = "nqn.2014-08.org.example:host";

#[test]
fn initiator_fails_over_to_another_path() {
    let mut fixture = Fixture::start("2", &["--allow-any-host"]);
    let primary = fixture.primary();
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state");
    let verify =
        ["io", "verify", "--volume", "db", "--state", state.to_str().expect("valid UTF-8"), "-o", "json"];
    // The API is only used to look up paths at startup, so the contacted node may be the one that is killed.
    let write = [&verify[..], &["--order", "random", "--size", "16k", "--time", "12s"]].concat();
    let writer = fixture.command(&write).stdout(Stdio::piped()).spawn().expect("start process");
    wait_for_writes(&state);
    fixture.node(primary).crash_and_restart().expect("restart node");
    let output = writer.wait_with_output().expect("wait for process");
    let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON");
    assert!(output.status.success(), "{report}");
    assert_eq!(report["check"]["wrong_blocks"], 0, "{report}");
    assert!(report["write"]["reconnects"].as_u64() >= Some(1), "{report}");
    println!("longest I/O pause during failover: {} s", report["longest_pause_seconds"]);
}

#[test]
fn any_node_reports_all_paths_even_without_a_leader() {
    let mut fixture = Fixture::start("2", &["--host", HOST]);
    let replica_nodes = fixture.replica_nodes();
    let other = (0..3).find(|index| !replica_nodes.contains(index)).expect("find the node without a replica");
    let subsystem = fixture.subsystem();
    let portals = fixture.portals;
    let discovers_all_paths = |index: usize, host: &str| {
        let discover = ["nvme", "discover", "-o", "json", "--host-nqn", host, "-a"];
        let output = ashlar().args(discover).arg(portals[index].to_string()).output().expect("run command");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let has = |node: &usize| text.contains(&format!("\"{}\"", portals[*node].port()));
        text.contains(&subsystem) && replica_nodes.iter().all(has)
    };
    wait_until("every node reports both paths", || (0..3).all(|index| discovers_all_paths(index, HOST)));
    assert!(
        !discovers_all_paths(other, "nqn.2014-08.org.example:stranger"),
        "an unauthorized host must not discover the volume"
    );
    let mut ports: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    for portal in &portals[..3] {
        let discover = ["nvme", "discover", "-o", "json", "--host-nqn", HOST, "-a"];
        let text = succeed(ashlar().args(discover).arg(portal.to_string()));
        let log: Value = serde_json::from_str(&text).expect("parse JSON");
        for entry in log["entries"].as_array().into_iter().flatten() {
            let id = entry["port_id"].as_u64().expect("value is a number");
            ports.entry(entry["service"].to_string()).or_default().insert(id);
        }
    }
    let ids: BTreeSet<&u64> = ports.values().flatten().collect();
    assert!(
        ports.len() == 3 && ids.len() == 3,
        "port IDs must be unique and consistent across nodes: {ports:?}"
    );
    for index in (0..3).filter(|index| *index != other) {
        fixture.node(index).crash().expect("kill node");
    }
    fixture.node(other).crash_and_restart().expect("restart node");
    wait_until("the only surviving node reports both paths", || discovers_all_paths(other, HOST));
}
