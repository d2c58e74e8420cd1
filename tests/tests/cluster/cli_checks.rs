//! Checks of day-to-day CLI commands, run by the administration and recovery tests.

use std::process::{Child, Stdio};

use ashlar_tests::command::{ashlar, succeed, wait_until};
use serde_json::Value;

use crate::cluster::fixture::Fixture;

/// Runs a command and parses its JSON output.
fn run_json(fixture: &Fixture, args: &[&str]) -> Value {
    serde_json::from_str(&fixture.run(&[args, &["-o", "json"]].concat())).expect("parse JSON")
}

/// A background read load, killed on drop.
struct Reader(Child);

impl Reader {
    fn start(fixture: &Fixture, host: &str) -> Self {
        let load = ["perf", "--size", "4k", "--depth", "1", "--time", "1h", "--rate", "500"];
        let mut command = fixture.command(&[&load[..], &["--volume", "db", "--host-nqn", host]].concat());
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("run command"))
    }

    /// Reconnects if a stalled core has closed the connection (PROTOCOL R9), which ends `ashlar perf`.
    fn keep_running(&mut self, fixture: &Fixture, host: &str) {
        if self.0.try_wait().expect("poll reader").is_some() {
            *self = Self::start(fixture, host);
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // If the process exited early, an assertion has already failed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Checks `host list` and `top`. `host` must be the only host with access.
pub(crate) fn check_host_activity(fixture: &Fixture, host: &str) {
    let hosts = || run_json(fixture, &["host", "list"])["hosts"].take();
    let expected = |connected| {
        serde_json::json!([
            { "host_nqn": host, "volume": "db", "access": "granted", "connected": connected, "keys": "none" }
        ])
    };
    assert_eq!(hosts(), expected(false));
    let primary = fixture.primary();
    let other = fixture
        .replica_nodes()
        .into_iter()
        .find(|index| *index != primary)
        .expect("find the other replica node");
    let portal = fixture.portals[other].to_string();
    let subsystem = fixture.subsystem();
    let elsewhere = ["perf", "--address", &portal, "--subsystem", &subsystem, "--host-nqn", host];
    assert!(fixture.expect_failure(&elsewhere, 6).contains("use --volume"));
    let mut reader = Reader::start(fixture, host);
    wait_until("the host is connected", || {
        reader.keep_running(fixture, host);
        hosts() == expected(true)
    });
    for (subject, name) in [("volumes", "db"), ("nodes", crate::cluster::fixture::NAMES[fixture.primary()])] {
        wait_until("top shows the reads", || {
            reader.keep_running(fixture, host);
            let top = run_json(fixture, &["top", subject, "--once"]);
            let busiest = &top[subject][0];
            busiest["name"] == name && busiest["reads_per_second"].as_f64().is_some_and(|rate| rate > 0.0)
        });
    }
    drop(reader);
}

/// Checks `volume create --dry-run` and `pool query-size`.
pub(crate) fn check_capacity_queries(fixture: &Fixture) {
    let plan =
        run_json(fixture, &["volume", "create", "plan", "--size", "64m", "--replicas", "3", "--dry-run"]);
    assert_eq!(plan["replicas"].as_array().map(Vec::len), Some(3), "{plan}");
    fixture.expect_failure(&["volume", "show", "plan"], 3);
    let refused = fixture.expect_failure(&["volume", "create", "plan", "--size", "1t", "--dry-run"], 5);
    assert!(refused.contains("need 2 nodes"), "{refused}");
    let largest = run_json(fixture, &["pool", "query-size", "--replicas", "3"])["size_bytes"]
        .as_u64()
        .expect("value is a number");
    let fits = |bytes: u64| {
        let size = bytes.to_string();
        let args = ["volume", "create", "plan", "--size", &size, "--replicas", "3", "--dry-run"];
        fixture.command(&args).output().expect("run command").status.success()
    };
    assert!(fits(largest), "{largest}");
    assert!(!fits(largest + (4 << 20)), "{largest}");
    assert!(fixture.expect_failure(&["pool", "query-size", "--failure-domain", "rack"], 5).contains("racks"));
}

/// Raises the volume's replica count from two to three.
pub(crate) fn check_adding_replica(fixture: &Fixture) {
    fixture.expect_failure(&["volume", "set", "db", "--replicas", "3", "--class", "nowhere"], 5);
    assert_eq!(
        fixture.volume()["spec"]["replica_count"],
        2,
        "a rejected update must not be partially applied"
    );
    assert!(fixture.run(&["volume", "set", "db", "--replicas", "3"]).contains("3 replicas"));
    wait_until("three replicas are in sync", || {
        let replicas = run_json(fixture, &["replica", "list", "db"])["replicas"].take();
        let in_sync = |replica: &Value| replica["replica"]["segments_in_sync"] == 1;
        replicas.as_array().is_some_and(|replicas| replicas.len() == 3 && replicas.iter().all(in_sync))
    });
    fixture.wait_until_healthy();
    assert_eq!(
        fixture.run(&["replica", "list", "--degraded"]).lines().count(),
        1,
        "expected only the header row"
    );
    fixture.expect_failure(&["replica", "list", "nothing"], 3);
    fixture.expect_failure(&["volume", "set", "db", "--replicas", "4"], 2);
}

/// Asserts that a support bundle contains the expected files.
pub(crate) fn assert_bundle_contains(bundle: &str, expected: &[&str]) {
    let bundle: Value = serde_json::from_str(bundle).expect("parse JSON");
    for file in expected {
        let mut parts = bundle["parts"].as_array().into_iter().flatten();
        assert!(parts.any(|part| part["file"] == *file && part["bytes"].is_u64()), "{file}: {bundle:#}");
    }
}

pub(crate) fn check_support_bundle(fixture: &Fixture) {
    let temp_dir = tempfile::tempdir().expect("create temp directory");
    let file = temp_dir.path().join("bundle");
    let bundle = fixture.run(&["support-bundle", file.to_str().expect("valid UTF-8"), "-o", "json"]);
    let parts = ["cluster", "versions", "nodes", "volumes", "devices", "operations", "events"];
    let files = parts.map(|part| format!("{part}.json"));
    assert_bundle_contains(&bundle, &files.each_ref().map(String::as_str));
}

/// Checks named CLI contexts.
pub(crate) fn check_contexts(credential: &str) {
    let temp_dir = tempfile::tempdir().expect("create temp directory");
    let cli = |args: &[&str]| {
        let mut command = ashlar();
        command.args(args).env("XDG_CONFIG_HOME", temp_dir.path()).env_remove("ASHLAR_API");
        command
    };
    succeed(&mut cli(&["context", "add", "prod", credential]));
    assert!(succeed(&mut cli(&["volume", "list", "--context", "prod"])).contains("db"));
    succeed(&mut cli(&["context", "use", "prod"]));
    assert!(succeed(&mut cli(&["volume", "list"])).contains("db"));
}
