//! `VOLUME@NAME`, short IDs and the completion of names, against a running node.

use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::succeed;
use serde_json::Value;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns the first eight digits of the ID at `pointer` in the JSON output of a command.
fn short_id(cluster: &Cluster, line: &str, pointer: &str) -> String {
    let output = cluster.run(&words(&format!("{line} -o json")));
    let document: Value = serde_json::from_str(&output).expect("parse JSON");
    let id =
        document.pointer(pointer).and_then(Value::as_str).unwrap_or_else(|| panic!("{pointer}: {output}"));
    id[..8].to_owned()
}

/// Returns what bash inserts in place of `last`, which is the end of `line` after any word break character.
fn complete_in_bash(cluster: &Cluster, line: &str, last: &str) -> String {
    let script = r#"source <("$1" completion bash)
        COMP_LINE="$1 $2" COMP_POINT=$((${#1} + 1 + ${#2}))
        _ashlar ashlar "$3"
        echo "${COMPREPLY[*]}""#;
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash"]).arg(built::binary("ashlar").expect("build binary")).args([line, last]);
    bash.env("ASHLAR_API", cluster.nodes[0].directory().join("state/api.sock"));
    succeed(&mut bash).trim_end().to_owned()
}

#[test]
#[ignore = "make test-long: make test checks the parsers"]
fn snapshots_have_one_spelling_and_objects_have_short_ids_and_completion() {
    let cluster = Cluster::start(1);
    let target = tempfile::tempdir().expect("create directory");
    let run = |line: &str| cluster.run(&words(line));
    run("volume create db --size 16.1M --replicas 1");
    run("volume create logs --size 16M --replicas 1");
    assert!(run("volume resize db 32.3M").contains("32.3 MiB"));
    assert!(run("snapshot create db@daily logs@daily").contains("snapshot daily of db, logs created"));
    run("snapshot create db@weekly");
    assert!(!run("snapshot ls db@weekly").contains("daily"));
    assert!(run("volume revert db@daily --yes").contains("volume db reverted to snapshot daily"));
    run("volume clone db@daily copy");
    assert!(run("volume show copy").contains("clone of db@daily"));
    run("policy set db@nightly --snapshots --every 1d --keep 2");
    run("policy rm db@nightly");
    run(&format!("backup target add offsite {}", target.path().display()));
    assert!(run("backup create logs@first --snapshot daily").contains("backup logs@first completed"));

    let volume = short_id(&cluster, "volume show db", "/volumes/0/uid");
    let snapshot = short_id(&cluster, "snapshot show db@weekly", "/uid");
    let series = short_id(&cluster, "backup show logs@first", "/uid");
    let node = short_id(&cluster, "node ls", "/nodes/0/uid");
    let pool = short_id(&cluster, "node ls", "/nodes/0/pools/0/uid");
    let device = short_id(&cluster, "device ls", "/devices/0/uid");
    for (line, expected) in [
        (format!("volume show {volume}"), "db"),
        (format!("replica ls {volume}"), "db"),
        (format!("snapshot ls {volume}"), "weekly"),
        (format!("snapshot show {snapshot}"), "weekly"),
        (format!("snapshot show {volume}@daily"), "daily"),
        (format!("backup show {series}.1"), "first"),
        (format!("node show {node}"), "node a"),
        (format!("node uncordon {node}"), "uncordoned"),
        (format!("pool show {pool}"), "a/fast"),
        (format!("device show {device}"), "a/fast"),
    ] {
        let output = run(&line);
        assert!(output.contains(expected), "{line}: {output}");
    }
    cluster.expect_failure(&["volume", "rm", &volume[..7], "--yes"], 3);

    assert_eq!(complete_in_bash(&cluster, "volume show ", ""), "copy db logs");
    assert_eq!(complete_in_bash(&cluster, "snapshot create d", "d"), "db@");
    assert_eq!(complete_in_bash(&cluster, "volume revert db@w", "@w"), "@weekly");
    assert_eq!(complete_in_bash(&cluster, "backup restore l", "l"), "logs@first");
    assert_eq!(complete_in_bash(&cluster, "backup ls --target=o", "o"), "offsite");
    assert_eq!(complete_in_bash(&cluster, "cluster remove ", ""), "a");

    run("project create shop");
    run("volume create shop/orders --size 16M --replicas 1");
    assert_eq!(complete_in_bash(&cluster, "volume show s", "s"), "shop/orders");
    assert_eq!(complete_in_bash(&cluster, "--project shop volume show ", ""), "orders");
}
