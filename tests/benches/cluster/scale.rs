//! Scale benchmarks: API latency, idle CPU, memory, scrape cost and failover time with many volumes.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ashlar_tests::cluster::{Cluster, NAMES};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::metrics;
use ashlar_tests::node::Node;
use ashlar_tests::statistics::median;
use procfs_core::FromRead;
use procfs_core::process::Status;
use serde_json::Value;

use crate::Settings;
use crate::fixture::{Cores, Deployment, form, percentile, timed};

/// Sampling period for idle CPU usage.
const IDLE_PERIOD: Duration = Duration::from_secs(20);

/// Scrape intervals: a typical one and an aggressive one.
const SCRAPE_INTERVALS: [Duration; 2] = [Duration::from_secs(15), SCRAPE_INTERVAL_MIN];
const SCRAPE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Duration of the write load. Fewer than 1% of the writes then overlap a scrape.
const SCRAPE_LOAD_TIME: &str = "15s";

/// Number of timed scrapes.
const SCRAPES: usize = 50;

/// Number of volumes under write load during the failover.
const ACTIVE: usize = 50;

/// Duration of that load, and the delay before the primary is killed.
const FAILOVER_LOAD_TIME: &str = "30s";
const KILL_DELAY: Duration = Duration::from_secs(8);

/// Interval for polling whether all volumes are available again.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn name(number: usize) -> String {
    format!("v{number}")
}

/// Connects a new host and writes one block.
fn attach(cluster: &Cluster, volume: &str) {
    let args = ["io", "verify", "--volume", volume, "--length", "4k", "--size", "4k", "--phase", "write"];
    cluster.run(&args);
}

/// Lists volumes through the second node, which is never killed.
pub(crate) fn volumes(cluster: &Cluster) -> Vec<Value> {
    let response = cluster.command_on(1, &["volume", "list", "-o", "json"]).output().expect("run command");
    let mut response: Value = serde_json::from_slice(&response.stdout).unwrap_or_default();
    response["volumes"].as_array_mut().map(std::mem::take).unwrap_or_default()
}

/// Starts a cluster with capacity for the volumes of [`create_volume`].
pub(crate) fn form_for(settings: Settings, cores: Cores) -> Deployment {
    // Space is allocated on first write, so most of the file stays sparse.
    let size = format!("{}m", 64 * settings.volumes + 8_192);
    form(cores, "false", |directory| {
        let device = ashlar_tests::cluster::device(directory);
        succeed(ashlar().args(["device", "format", "--create", &size, "--sparse"]).arg(&device));
        device.display().to_string()
    })
}

pub(crate) fn create_volume(cluster: &Cluster, number: usize) {
    cluster.run(&["volume", "create", &name(number), "--size", "64m", "--replicas", "3", "--allow-any-host"]);
}

pub(crate) fn is_healthy(volume: &Value) -> bool {
    volume["health"] == "VOLUME_HEALTH_HEALTHY"
}

pub(crate) fn wait_until_all_are_healthy(cluster: &Cluster, settings: Settings) {
    wait_until("all are healthy", || {
        let volumes = volumes(cluster);
        volumes.len() == settings.volumes && volumes.iter().all(is_healthy)
    });
}

fn create_all(cluster: &Cluster, settings: Settings) {
    let create = |number| timed(|| create_volume(cluster, number));
    let times: Vec<Duration> = (0..settings.volumes).map(create).collect();
    println!("| {} volumes with 3 replicas on 3 nodes | p50 | p99 |\n|---|---|---|", settings.volumes);
    let row = |label: &str, times: &[Duration]| {
        println!("| {label} | {:.0} ms | {:.0} ms |", percentile(times, 50), percentile(times, 99));
    };
    row("create one", &times);
    row("create one of the last hundred", &times[times.len().saturating_sub(100)..]);
    wait_until_all_are_healthy(cluster, settings);
    let list: Vec<_> = (0..20).map(|_| timed(|| cluster.run(&["volume", "list"]))).collect();
    row("list all", &list);
    let sample = settings.volumes.min(20);
    for (label, first) in
        [("attach one of the first", 0), ("attach one of the last", settings.volumes - sample)]
    {
        let times: Vec<_> =
            (first..first + sample).map(|number| timed(|| attach(cluster, &name(number)))).collect();
        row(label, &times);
    }
}

fn watch_idle(cluster: &Cluster) {
    let seconds =
        || cluster.nodes.iter().map(|node| node.cpu_seconds().expect("read CPU time")).collect::<Vec<_>>();
    let before = seconds();
    thread::sleep(IDLE_PERIOD);
    let shares =
        before.iter().zip(seconds()).map(|(before, after)| (after - before) / IDLE_PERIOD.as_secs_f64());
    let shares: Vec<String> = shares.map(|share| format!("{:.2}%", share * 100.0)).collect();
    println!("| CPU of the idle nodes | {} | |", shares.join(", "));
    let memory = Vec::from_iter(cluster.nodes.iter().map(|node| format!("{} MiB", resident_mib(node))));
    println!("| their resident memory | {} | |\n", memory.join(", "));
}

fn resident_mib(node: &Node) -> u64 {
    let status = Status::from_file(format!("/proc/{}/status", node.pid())).expect("read process status");
    status.vmrss.expect("a process has memory") >> 10
}

/// Makes the first node the primary of every volume.
pub(crate) fn move_all_primaries(cluster: &Cluster) {
    for volume in volumes(cluster).iter().filter(|volume| volume["primary_node"] != NAMES[0]) {
        let name = volume["display_name"].as_str().expect("volume has a name");
        cluster.run(&["volume", "move", name, NAMES[0]]);
    }
    let serves = |volume: &Value| {
        volume["primary_node"] == NAMES[0] && volume["health"] != "VOLUME_HEALTH_UNAVAILABLE"
    };
    wait_until("one node is the primary of all volumes", || volumes(cluster).iter().all(serves));
}

/// Measures scrape latency, and the p99 latency of 4 KiB writes with scraping relative to without.
fn scrape(cluster: &Cluster, portal: SocketAddr, address: SocketAddr, settings: Settings) {
    let subsystem = cluster.volume(&name(0))["subsystem_nqn"].as_str().expect("volume has an NQN").to_owned();
    let write = || {
        let mut perf = ashlar();
        perf.args([
            "perf",
            "--yes",
            "-o",
            "json",
            "--rw",
            "write",
            "--size",
            "4k",
            "--pattern",
            "random",
            "--depth",
            "1",
        ]);
        perf.args(["--address", &portal.to_string(), "--subsystem", &subsystem]);
        perf.args(["--time", SCRAPE_LOAD_TIME]);
        let report: Value = serde_json::from_str(&succeed(&mut perf)).expect("parse JSON");
        report.pointer("/total/all/latency_ns/p99").and_then(Value::as_f64).expect("value is a number")
    };
    let write_while_scraping = |every: Duration| {
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            let scraper = scope.spawn(|| {
                let mut last_scrape = None;
                while !done.load(Ordering::Relaxed) {
                    if last_scrape.is_none_or(|last_scrape: Instant| last_scrape.elapsed() >= every) {
                        last_scrape = Some(Instant::now());
                        get(address).expect("scrape metrics");
                    }
                    thread::sleep(SCRAPE_INTERVAL_MIN);
                }
            });
            let p99 = write();
            done.store(true, Ordering::Relaxed);
            scraper.join().expect("join thread");
            p99
        })
    };
    let mut ratios = SCRAPE_INTERVALS.map(|_| Vec::new());
    for _ in 0..settings.rounds {
        let quiet = write();
        for (every, ratios) in SCRAPE_INTERVALS.into_iter().zip(&mut ratios) {
            ratios.push(write_while_scraping(every) / quiet);
        }
    }
    let times: Vec<_> = (0..SCRAPES).map(|_| timed(|| get(address).expect("scrape metrics"))).collect();
    let bytes = metrics::scrape(address).expect("scrape metrics").len();
    println!("| metrics of a node that serves {} volumes | |\n|---|---|", settings.volumes);
    println!(
        "| scrape latency, p50 and p99 | {:.0} ms, {:.0} ms |",
        percentile(&times, 50),
        percentile(&times, 99)
    );
    println!("| uncompressed size | {:.2} MB |", bytes as f64 / 1e6);
    for (every, ratios) in SCRAPE_INTERVALS.into_iter().zip(ratios) {
        println!(
            "| write p99, scraped every {every:?} / not scraped | {:.2} |",
            median(&ratios, |ratio| *ratio)
        );
    }
    println!();
}

/// Scrapes with gzip encoding, as Prometheus does.
fn get(address: SocketAddr) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(address)?;
    let request = "GET /metrics HTTP/1.1\r\nHost: node\r\nAccept-Encoding: gzip\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes())?;
    let mut page = Vec::new();
    stream.read_to_end(&mut page)?;
    Ok(page)
}

fn has_failed_over(volume: &Value) -> bool {
    volume["primary_node"] != NAMES[0] && volume["health"] != "VOLUME_HEALTH_UNAVAILABLE"
}

/// Waits until other nodes than the first serve all volumes.
pub(crate) fn wait_for_failover(cluster: &Cluster, settings: Settings) {
    wait_until("all volumes are available again", || {
        // Listing a thousand volumes in a tight loop would slow down the failover.
        thread::sleep(POLL_INTERVAL);
        let volumes = volumes(cluster);
        volumes.len() == settings.volumes && volumes.iter().all(has_failed_over)
    });
}

/// Kills the primary of all volumes and measures the failover.
fn kill_primary(cluster: &mut Cluster, settings: Settings) {
    let active = ACTIVE.min(settings.volumes);
    let hosts: Vec<_> = (0..active)
        .map(|number| {
            let name = name(number);
            let args = ["io", "verify", "--volume", &name, "--length", "1m", "--size", "4k", "--depth", "1"];
            let more = ["--phase", "write", "--rate", "20", "--time", FAILOVER_LOAD_TIME, "-o", "json"];
            let mut host = cluster.command_on(1, &[&args[..], &more, &["--yes"]].concat());
            host.stdout(Stdio::piped()).spawn().expect("start process")
        })
        .collect();
    thread::sleep(KILL_DELAY);
    cluster.nodes[0].crash().expect("kill node");
    let start_time = Instant::now();
    wait_for_failover(cluster, settings);
    let all = start_time.elapsed();
    let pauses = hosts.into_iter().map(|host| {
        let output = host.wait_with_output().expect("wait for process");
        let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON");
        assert!(output.status.success() && report["write"]["path_changes"].as_u64() >= Some(1), "{report}");
        Duration::from_secs_f64(report["longest_pause_seconds"].as_f64().expect("value is a number"))
    });
    let pauses: Vec<_> = pauses.collect();
    println!("| failover of {} volumes | time |\n|---|---|", settings.volumes);
    println!("| until all are available | {:.1} s |", all.as_secs_f64());
    println!("| median pause of {active} active hosts | {:.1} s |", percentile(&pauses, 50) / 1e3);
    println!("| longest | {:.1} s |\n", percentile(&pauses, 100) / 1e3);
}

/// Measures nodes with default settings, and prints the tables.
pub(crate) fn run(settings: Settings) {
    let mut cluster = form_for(settings, Cores::Default).cluster;
    create_all(&cluster, settings);
    watch_idle(&cluster);
    move_all_primaries(&cluster);
    kill_primary(&mut cluster, settings);
}

/// Measures the scrapes of a node that serves all volumes, and prints the table.
pub(crate) fn run_scrapes(settings: Settings) {
    let Deployment { cluster, portals, metrics } = form_for(settings, Cores::One);
    for number in 0..settings.volumes {
        create_volume(&cluster, number);
    }
    wait_until_all_are_healthy(&cluster, settings);
    move_all_primaries(&cluster);
    scrape(&cluster, portals[0], metrics[0], settings);
}
