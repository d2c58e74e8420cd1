//! The cost of snapshots in I/O performance, space, time and rebuild traffic.

use std::collections::BTreeSet;
use std::iter::repeat_with;
use std::path::Path;
use std::time::Instant;

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::Random;
use ashlar_tests::cluster::{Cluster, NAMES, configuration_with};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::replicas::EXTENT_BYTES;
use ashlar_tests::testbed::{Build, Endpoint, PerfReport, Server, json, pools};
use serde_json::Value;

use crate::Settings;
use crate::cpu_cost::{VOLUME_MIB, memory_mirror, warm_up};
use crate::measure::{ONE_CORE, interleave};
use crate::report::{Goal, iops_ratio, row, time_ratio};
use crate::writer::{HOST, Writer};

const MIB_BLOCKS: u64 = (1 << 20) / BLOCK_BYTES as u64;
const EXTENT_BLOCKS: u64 = EXTENT_BYTES / BLOCK_BYTES as u64;

/// Device paths must be unique, hence the different sizes. Memory is allocated when it is written.
const MEMORY_DEVICES: [&str; 3] = ["memory:128 GiB", "memory:129 GiB", "memory:130 GiB"];

pub(crate) fn run(settings: &Settings) {
    without_snapshots(settings);
    first_writes(settings);
    reads_and_rebuild(settings);
    space();
    let cluster = start_cluster();
    write_pause(settings, &cluster);
    durations(settings, &cluster);
}

fn start_server(devices: usize) -> Server {
    Server::start_cluster(&Build::current(), ONE_CORE, &pools(devices, &MEMORY_DEVICES[..devices]))
}

fn describe(server: &Server, volume: &str) -> Value {
    json(&mut server.cli(&format!("volume show {volume} -o json")))["volumes"][0].take()
}

fn snapshot(server: &Server, volume: &str, number: u64) {
    succeed(&mut server.cli(&format!("snapshot create {volume}-{number} {volume}")));
}

/// Returns `count` distinct random blocks below `end`.
fn random_blocks(seed: u64, end: u64, count: u64) -> Vec<u64> {
    let (mut random, mut seen) = (Random::new(seed), BTreeSet::new());
    repeat_with(|| random.below(end)).filter(|block| seen.insert(*block)).take(count as usize).collect()
}

fn without_snapshots(settings: &Settings) {
    const FIGURE: &str = "volume without snapshots ÷ the build before snapshots";
    let Some(previous) = &settings.before_snapshots else {
        return println!("| {FIGURE} | | | **not measured** | run `ops/scripts/bench snapshots` |");
    };
    let mirrors = [Build(previous.clone()), Build::current()].map(|build| memory_mirror(&build));
    let volumes = mirrors.each_ref().map(|(_, volume)| volume);
    volumes.into_iter().for_each(warm_up);
    for rw in ["write", "read"] {
        let [old, new] = settings.iops(volumes, &format!("--rw {rw} --depth 128"));
        iops_ratio(&format!("{FIGURE}: {rw}s"), &new, &old, Goal::AtLeast(0.98));
    }
}

/// Unlike a drive, a memory device takes a page fault on the data core for each block that it stores for the first
/// time. Appending to a volume without snapshots has the same cost, so it serves as a second reference.
fn first_writes(settings: &Settings) {
    // A burst of 20,000 random writes then repeats only 4% of its blocks.
    const MIB: u64 = 1024;
    let server = start_server(2);
    let [plain, layered] = ["plain", "db"].map(|name| server.create_mirror(name, &format!("{MIB}m")));
    let blank = server.create_mirror("blank", "64g");
    plain.fill(MIB);
    layered.fill(MIB);
    warm_up(&plain);
    let (mut snapshots, mut appended_mib) = (0, 0);
    let mut measure = |depth: u32, figure: fn(&PerfReport) -> f64| {
        let burst = |volume: &Endpoint, options: &str| {
            volume.perf(&format!("--cpus 1 --warmup 20ms --time 100ms --rw write --depth {depth} {options}"))
        };
        interleave(3 * settings.rounds, |index| match index {
            0 => figure(&burst(&plain, "")),
            1 => {
                snapshots += 1;
                snapshot(&server, "db", snapshots);
                figure(&burst(&layered, ""))
            }
            _ => {
                let report = burst(&blank, &format!("--pattern sequential --offset {appended_mib}m"));
                // The report does not count the warm-up.
                appended_mib += 2 * (report.operations() as u64).div_ceil(MIB_BLOCKS);
                figure(&report)
            }
        })
    };
    let figure = |reference| format!("first write after a snapshot ÷ plain {reference}");
    let [overwrite, first, append] = measure(1, |report| report.number("/total/all/latency_ns/p50") / 1e3);
    time_ratio(&figure("overwrite: latency, depth 1"), &first, &overwrite, Goal::AtMost(1.1));
    time_ratio(&figure("append: latency, depth 1"), &first, &append, Goal::None);
    let [overwrite, first, append] = measure(128, PerfReport::iops);
    iops_ratio(&figure("overwrite: IOPS"), &first, &overwrite, Goal::AtLeast(0.7));
    iops_ratio(&figure("append: IOPS"), &first, &append, Goal::None);
}

fn reads_and_rebuild(settings: &Settings) {
    const BLOCKS: u64 = VOLUME_MIB * MIB_BLOCKS;
    let (server, changed) = (start_server(3), random_blocks(0, BLOCKS, BLOCKS / 4));
    let volumes = [("one", 1), ("many", 256)].map(|(name, snapshots)| {
        let volume = server.create_mirror(name, &format!("{VOLUME_MIB}m"));
        volume.fill(VOLUME_MIB);
        let writer = Writer::new(describe(&server, name));
        for (number, blocks) in (0..).zip(changed.chunks(changed.len() / snapshots)) {
            snapshot(&server, name, number);
            writer.write(blocks.to_vec());
        }
        volume
    });
    let [one, many] = settings.iops(volumes.each_ref(), "--rw read --depth 128");
    iops_ratio("reads with 256 snapshots ÷ with 1, 25% changed", &many, &one, Goal::AtLeast(0.9));

    succeed(&mut server.cli("volume set many --replicas 3"));
    wait_until("the new replica is in sync", || {
        server.series("ashlar_volume_replicas", "state=\"in_sync\"").contains(&3.0)
    });
    let copied = describe(&server, "many")["blocks"]["copied"].as_u64().expect("counter is a number");
    let live = BLOCKS + changed.len() as u64;
    assert!(copied >= live, "the primary was reopened, and has counted only {copied} of {live} blocks");
    let details = format!("{copied} ÷ {live} blocks");
    row(
        "rebuild with 256 snapshots: data copied ÷ live data",
        copied as f64 / live as f64,
        Goal::AtMost(1.1),
        &details,
    );
}

/// Uses one whole segment, so the result also holds for larger volumes.
fn space() {
    const BLOCKS: u64 = (32 << 10) * MIB_BLOCKS;
    const SNAPSHOTS: u64 = 24;
    const CHANGED_BLOCKS: u64 = BLOCKS * 13 / 10_000;
    let server = start_server(2);
    let _volume = server.create_mirror("db", "32g");
    let writer = Writer::new(describe(&server, "db"));
    // One block per extent allocates as much space as a full volume has.
    writer.write((0..BLOCKS).step_by(EXTENT_BLOCKS as usize).collect());
    let used_mib = || server.series("ashlar_device_space_bytes", "state=\"used\"")[0] / f64::from(1 << 20);
    let before = used_mib();
    for number in 0..SNAPSHOTS {
        snapshot(&server, "db", number);
        writer.write(random_blocks(number, BLOCKS, CHANGED_BLOCKS));
    }
    let (added, changed) = (used_mib() - before, (SNAPSHOTS * CHANGED_BLOCKS / MIB_BLOCKS) as f64);
    let details = format!("{added} ÷ {changed} MiB; 0.13% of a fully allocated 32 GiB volume each");
    row("space for 24 snapshots ÷ bytes changed", added / changed, Goal::AtMost(1.5), &details);
}

/// Starts two nodes that can provision several volumes of 1 TiB.
fn start_cluster() -> Cluster {
    let nodes = NAMES[..2].iter().map(|name| {
        let ports = free_ports(2).expect("reserve ports");
        let configure = |directory: &Path| {
            // Polling would take the CPU from the other node and the host.
            configuration_with(directory, name, (ports[0], ports[1]), "memory:1 TiB")
                .replace("[cores]\n", "[scrub]\nenabled = false\n[cores]\nspin_us = 0\n")
        };
        Node::start(&ports[..1], configure).expect("start process")
    });
    let cluster = Cluster::form(nodes.collect());
    for name in &NAMES[..2] {
        run_on(&cluster, &format!("pool set {name}/fast --overcommit 10000"));
    }
    cluster
}

fn run_on(cluster: &Cluster, line: &str) {
    cluster.run(&Vec::from_iter(line.split_whitespace().chain(["--timeout", "2m"])));
}

fn create_volume(cluster: &Cluster, name: &str, size: &str, primary: &str) -> Writer {
    run_on(cluster, &format!("volume create {name} --size {size} --replicas 2 --host {HOST}"));
    cluster.wait_until_healthy(name);
    run_on(cluster, &format!("volume move {name} {primary}"));
    Writer::new(cluster.volume(name))
}

/// The slowest write is an upper bound of the pause. The reference shows how much of it any request causes, because
/// the CLI and the control plane share the CPUs with the host.
fn write_pause(settings: &Settings, cluster: &Cluster) {
    let writers = [("db", "a"), ("log", "b")].map(|(name, node)| create_volume(cluster, name, "1g", node));
    writers.iter().for_each(|writer| writer.write(vec![0]));
    let (rounds, mut number) = (20 * settings.rounds, 0);
    let [single, group, reference] = interleave(rounds, |index| {
        number += 1;
        let line = match index {
            0 => format!("snapshot create single-{number} db"),
            1 => format!("snapshot create group-{number} db log"),
            _ => format!("volume set db --resync-limit {number}g"),
        };
        // The members of a group pause for different times, so the host alternates between them every round.
        let writer = &writers[if index == 1 { number / 3 % 2 } else { 0 }];
        writer.longest_write(|| run_on(cluster, &line)).as_secs_f64() * 1e3
    });
    for (request, samples, goal) in [
        ("a snapshot", single, Goal::AtMost(5.0)),
        ("a group snapshot on two primaries", group, Goal::AtMost(20.0)),
        ("a change of settings, for reference", reference, Goal::None),
    ] {
        let details = format!("median {:.1}; {rounds} requests, two nodes, depth 1", samples.median());
        row(&format!("p99 ms of the slowest write during {request}"), samples.percentile(99), goal, &details);
    }
}

fn durations(settings: &Settings, cluster: &Cluster) {
    // Odd, to reach every shard. Each allocated extent needs memory mappings, whose number the kernel limits.
    const EXTENT_STRIDE: u64 = 15;
    let blocks = (0..MIB_BLOCKS << 20).step_by((EXTENT_STRIDE * EXTENT_BLOCKS) as usize);
    create_volume(cluster, "large", "1t", "a").write(blocks.collect());
    run_on(cluster, &format!("volume revoke large {HOST}"));
    let measure = |operation: &str, run: &dyn Fn(u64)| {
        let mut round = 0;
        let [seconds] = settings.interleave(|_| {
            round += 1;
            let start = Instant::now();
            run(round);
            start.elapsed().as_secs_f64()
        });
        let longest = seconds.percentile(100);
        let details = format!("at most {longest:.2}; two nodes, one extent in {EXTENT_STRIDE} allocated");
        row(&format!("seconds to {operation} 1 TiB"), seconds.median(), Goal::AtMost(1.0), &details);
    };
    measure("snapshot", &|round| run_on(cluster, &format!("snapshot create large-{round} large")));
    measure("clone", &|round| {
        run_on(cluster, &format!("volume clone copy-{round} --snapshot large-{round} --host {HOST}"));
        run_on(cluster, &format!("volume wait copy-{round} --for available"));
    });
    measure("revert", &|round| run_on(cluster, &format!("volume revert large large-{round} --yes")));
}
