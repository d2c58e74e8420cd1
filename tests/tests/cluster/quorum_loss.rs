//! I/O continues while the control plane has no quorum (design D6).

use std::fs;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use ashlar_tests::cluster::{Cluster, NAMES};
use ashlar_tests::command::{succeed, wait_until};
use serde_json::Value;

#[test]
fn io_continues_without_quorum() {
    verify_io_without_quorum(Duration::from_secs(15));
}

#[test]
#[ignore = "make test-long: make test runs a shorter outage"]
fn io_continues_without_quorum_for_ten_minutes() {
    verify_io_without_quorum(Duration::from_mins(10));
}

fn verify_io_without_quorum(outage: Duration) {
    let mut cluster = Cluster::start(4);
    let voters = || {
        let response: Value =
            serde_json::from_str(&cluster.run(&["cluster", "status", "-o", "json"])).expect("parse JSON");
        let members = response["members"].as_array().into_iter().flatten();
        let voters = members.filter(|member| member["role"] == "MEMBER_ROLE_VOTER");
        voters.filter_map(|voter| NAMES.iter().position(|name| voter["node"] == *name)).collect::<Vec<_>>()
    };
    wait_until("there are three voters", || voters().len() == 3);
    // Cordon two of the three voters, so that killing them breaks quorum but loses no replica.
    let killed = &voters()[..2];
    for &index in killed {
        cluster.run(&["node", "cordon", NAMES[index]]);
    }
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "2", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state");
    let time = format!("{}s", outage.as_secs() + 5);
    let verify =
        ["io", "verify", "--volume", "db", "--state", state.to_str().expect("valid UTF-8"), "-o", "json"];
    // The rate limit leaves CPU time for the tests that run meanwhile.
    let write =
        [&verify[..], &["--order", "random", "--size", "64k", "--rate", "100", "--time", &time]].concat();
    let survivor = (0..4).find(|index| !killed.contains(index)).expect("find a surviving node");
    let writer = cluster.command_on(survivor, &write).stdout(Stdio::piped()).spawn().expect("start process");
    wait_until("the host has started writing", || fs::metadata(&state).is_ok_and(|state| state.len() > 4096));
    for &index in killed {
        cluster.nodes[index].crash().expect("kill node");
    }
    thread::sleep(outage);
    // Operators rely on this status when deciding which nodes to mark as lost.
    wait_until("all survivors report no leader", || {
        let status = |index: usize| {
            let output = cluster.command_on(index, &["cluster", "status"]).output().expect("run command");
            String::from_utf8(output.stdout).expect("valid UTF-8")
        };
        (0..4).filter(|index| !killed.contains(index)).all(|index| status(index).contains("no leader"))
    });
    for contacted in (0..4).filter(|index| !killed.contains(index)) {
        // Hosts that restart during the outage must still find the volume.
        let paths = succeed(&mut cluster.command_on(contacted, &["volume", "connect", "db"]));
        assert!(paths.contains("nvme connect"), "{paths}");
        let response = succeed(&mut cluster.command_on(contacted, &["cluster", "status", "-o", "json"]));
        let response: Value = serde_json::from_str(&response).expect("parse JSON");
        let check = cluster.command_on(contacted, &["cluster", "check"]).output().expect("run command");
        let check = String::from_utf8(check.stdout).expect("valid UTF-8");
        for (index, name) in NAMES[..4].iter().enumerate() {
            let mut members = response["members"].as_array().into_iter().flatten();
            let member = members.find(|member| member["node"] == *name).expect("find member");
            assert_eq!(member["unreachable"] == true, killed.contains(&index), "{name} of {response:#}");
            let is_reported = check.contains(&format!("node {name}: unreachable"));
            assert_eq!(is_reported, killed.contains(&index), "{name} in {check}");
        }
    }
    let change =
        cluster.command_on(survivor, &["volume", "resize", "db", "128m", "--timeout", "2s"]).output();
    assert_eq!(change.expect("run command").status.code(), Some(6), "changes require a quorum");
    let output = writer.wait_with_output().expect("wait for process");
    let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON");
    assert!(output.status.success(), "{report}");
    assert_eq!(report["check"]["wrong_blocks"], 0, "{report}");
    let pause = report["longest_pause_seconds"].as_f64().expect("value is a number");
    assert!(pause < outage.as_secs_f64(), "I/O stalled for the whole outage: {report}");
    println!("longest pause of a host in {:?} without a quorum: {pause} s", outage);
    for &index in killed {
        cluster.nodes[index].restart().expect("restart nodes");
    }
    wait_until("changes are accepted again", || {
        cluster
            .command(&["volume", "resize", "db", "128m"])
            .output()
            .is_ok_and(|output| output.status.success())
    });
}
