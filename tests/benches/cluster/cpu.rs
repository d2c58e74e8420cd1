//! The CPU time that a listing and a failover take with many volumes.

use std::thread;
use std::time::Duration;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::node::Node;
use ashlar_tests::statistics::median;
use procfs_core::FromRead;
use procfs_core::process::Stat;

use crate::Settings;
use crate::fixture::Cores;
use crate::scale::{
    create_volume, form_for, move_all_primaries, wait_for_failover, wait_until_all_are_healthy,
};

/// Listings per measurement. The kernel reports CPU time in steps of 10 ms.
const LISTINGS: usize = 20;

/// How long the CPU time is counted after the kill. The window is fixed, because polling for the end of the failover
/// would add the cost of listings.
const FAILOVER_WINDOW: Duration = Duration::from_secs(20);

fn node_seconds(nodes: &[Node]) -> f64 {
    nodes.iter().map(|node| node.cpu_seconds().expect("read CPU time")).sum()
}

/// Returns the CPU time of the commands that this process has waited for.
fn command_seconds() -> f64 {
    let stat = Stat::from_file("/proc/self/stat").expect("read CPU time");
    (stat.cutime + stat.cstime) as f64 / 100.0
}

/// Returns the CPU seconds of one `volume list`, in the command and on all nodes.
fn list(cluster: &Cluster) -> f64 {
    let before = node_seconds(&cluster.nodes) + command_seconds();
    for _ in 0..LISTINGS {
        cluster.run(&["volume", "list"]);
    }
    (node_seconds(&cluster.nodes) + command_seconds() - before) / LISTINGS as f64
}

/// Kills the primary of all volumes, and returns the CPU seconds of the other nodes.
fn fail_over(cluster: &mut Cluster, settings: Settings) -> f64 {
    move_all_primaries(cluster);
    wait_until_all_are_healthy(cluster, settings);
    let before = node_seconds(&cluster.nodes[1..]);
    cluster.nodes[0].crash().expect("kill node");
    thread::sleep(FAILOVER_WINDOW);
    // A failover that takes longer is counted to its end.
    wait_for_failover(cluster, settings);
    let seconds = node_seconds(&cluster.nodes[1..]) - before;
    cluster.nodes[0].restart().expect("restart node");
    seconds
}

fn row(figure: &str, seconds: &[f64]) {
    let all: Vec<String> = seconds.iter().map(|seconds| format!("{:.0}", seconds * 1e3)).collect();
    println!("| {figure} | {:.0} ms | {} |", median(seconds, |seconds| seconds * 1e3), all.join(", "));
}

/// Runs the benchmark and prints its table.
pub(crate) fn run(settings: Settings) {
    let mut cluster = form_for(settings, Cores::One).cluster;
    for number in 0..settings.volumes {
        create_volume(&cluster, number);
    }
    let mut listings = Vec::new();
    let mut failovers = Vec::new();
    for _ in 0..settings.rounds {
        wait_until_all_are_healthy(&cluster, settings);
        listings.push(list(&cluster));
        failovers.push(fail_over(&mut cluster, settings));
    }
    println!("| CPU time with {} volumes | median | rounds |\n|---|---|---|", settings.volumes);
    row("a listing", &listings);
    row("a failover of all", &failovers);
    println!();
}
