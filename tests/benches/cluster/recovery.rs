//! The failure and return of a node with many volumes, on busy CPUs. Neither may cause a second failure (CONTROL C1).

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::cluster::{Cluster, NAMES};
use ashlar_tests::command::{succeed, wait_until};
use serde_json::Value;

use crate::Settings;
use crate::fixture::{Cores, timed};
use crate::scale::{
    POLL_INTERVAL, create_volume, form_for, is_healthy, move_all_primaries, name, volumes, wait_for_failover,
    wait_until_all_are_healthy,
};

/// Threads per CPU that compete with the nodes.
const SPINNERS_PER_CPU: usize = 2;

/// The nice value of the nodes' data cores, and of the threads that failover depends on.
const SPINNER_NICE: i32 = -10;

/// Number of volumes that are written while the node is down, so that their resyncs copy something.
const WRITTEN_MAX: usize = 50;

/// As many as the cluster keeps.
const EVENTS_MAX: &str = "10000";

/// Keeps all CPUs busy while `work` runs.
fn with_busy_cpus<T>(work: impl FnOnce() -> T) -> T {
    /// Also stops the threads if `work` panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_done = AtomicBool::new(false);
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let _stop = Stop(&is_done);
        for _ in 0..SPINNERS_PER_CPU * cpus {
            scope.spawn(|| {
                // Without the privilege, the nodes run at the default priority too.
                let _ = rustix::process::setpriority_process(None, SPINNER_NICE);
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        work()
    })
}

/// Runs a command on the second node, which is never killed.
fn query(cluster: &Cluster, args: &[&str]) -> Value {
    let output = succeed(cluster.command_on(1, args).args(["-o", "json"]));
    serde_json::from_str(&output).expect("parse JSON")
}

/// The JSON of a 64-bit integer is a string.
fn integer(value: &Value) -> u64 {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).expect("value is an integer")
}

/// What has happened to the nodes that were not killed.
#[derive(Debug, Default, PartialEq, Eq)]
struct SecondFailures {
    nodes_down: usize,
    evicted_replicas: usize,
    unavailable_volumes: usize,
}

/// Runs `phase`, and prints its row. Returns whether the other nodes were unaffected.
fn measure(cluster: &mut Cluster, label: &str, phase: impl FnOnce(&mut Cluster)) -> bool {
    let term = |cluster: &Cluster| integer(&query(cluster, &["cluster", "status"])["term"]);
    let first_term = term(cluster);
    let start = integer(&query(cluster, &["events", "-n", "1"])["events"][0]["revision"]);
    let time = timed(|| with_busy_cpus(|| phase(cluster)));
    let response = query(cluster, &["events", "-n", EVENTS_MAX]);
    let events = response["events"].as_array().expect("there are events");
    assert!(integer(&events[0]["revision"]) <= start, "the event log has overflowed");
    let mut failures = SecondFailures::default();
    for event in events.iter().filter(|event| integer(&event["revision"]) > start) {
        let is_survivor = event["node"] != NAMES[0];
        match event["type"].as_str() {
            Some("EVENT_TYPE_NODE_DOWN") if is_survivor => failures.nodes_down += 1,
            Some("EVENT_TYPE_REPLICA_OUT_OF_SYNC") if is_survivor => failures.evicted_replicas += 1,
            Some("EVENT_TYPE_VOLUME_UNAVAILABLE") => failures.unavailable_volumes += 1,
            _ => {}
        }
    }
    let SecondFailures { nodes_down, evicted_replicas, unavailable_volumes } = failures;
    let elections = term(cluster) - first_term;
    let seconds = time.as_secs_f64();
    println!(
        "| {label} | {seconds:.1} s | {elections} | {nodes_down} | {evicted_replicas} | {unavailable_volumes} |"
    );
    failures == SecondFailures::default()
}

fn write_some(cluster: &Cluster, settings: Settings) {
    for number in 0..WRITTEN_MAX.min(settings.volumes) {
        let args = ["io", "verify", "--volume", &name(number), "--length", "1m", "--phase", "write", "--yes"];
        succeed(&mut cluster.command_on(1, &args));
    }
}

fn wait_for_resyncs(cluster: &Cluster, settings: Settings) {
    wait_until("all volumes are healthy again", || {
        thread::sleep(POLL_INTERVAL);
        let volumes = volumes(cluster);
        volumes.len() == settings.volumes && volumes.iter().all(is_healthy)
    });
}

/// Runs the benchmark and prints its table.
///
/// # Panics
/// After the last round, if any has had a second failure.
pub(crate) fn run(settings: Settings) {
    let mut cluster = form_for(settings, Cores::Default).cluster;
    for number in 0..settings.volumes {
        create_volume(&cluster, number);
    }
    wait_until_all_are_healthy(&cluster, settings);
    println!(
        "| {} volumes on busy CPUs | time | elections | other nodes down | their evicted replicas | unavailable volumes |",
        settings.volumes
    );
    println!("|---|---|---|---|---|---|");
    let mut is_clean = true;
    for _ in 0..settings.rounds {
        // The node would be unstable after its third crash, and give up the primaries.
        cluster.run(&["node", "release", NAMES[0]]);
        move_all_primaries(&cluster);
        wait_until_all_are_healthy(&cluster, settings);
        is_clean &= measure(&mut cluster, "their primary is killed", |cluster| {
            cluster.nodes[0].crash().expect("kill node");
            wait_for_failover(cluster, settings);
        });
        write_some(&cluster, settings);
        is_clean &= measure(&mut cluster, "it returns", |cluster| {
            cluster.nodes[0].restart().expect("restart node");
            wait_for_resyncs(cluster, settings);
        });
    }
    println!();
    assert!(is_clean, "the recovery has caused a second failure");
}
