//! The cost of snapshots in I/O performance, space, time and rebuild traffic.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::Random;
use ashlar_tests::cluster::{Cluster, NAMES, configuration_with};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::replicas::EXTENT_BYTES;
use ashlar_tests::testbed::{Build, PerfReport, Server, json, pools};
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use serde_json::Value;

use crate::cpu_cost::{VOLUME_MIB, warm_up};
use crate::host::{HOST, Host};
use crate::measure::{ONE_CORE, Samples, interleave};
use crate::report::{Goal, iops_ratio, row, time_ratio};
use crate::{Settings, threads};

const MIB_BLOCKS: u64 = (1 << 20) / BLOCK_BYTES as u64;
const EXTENT_BLOCKS: u64 = EXTENT_BYTES / BLOCK_BYTES as u64;

pub(crate) fn run(settings: &Settings) {
    first_writes();
    reads_and_rebuild(settings);
    space();
    write_pause();
    durations(settings);
}

/// Returns `configuration` with its memory devices preallocated. Otherwise the data core takes a page fault for each
/// new block, which it does not with a drive.
fn preallocated(configuration: &str) -> String {
    configuration.replace("[[device]]\n", "[[device]]\npreallocate = true\n")
}

fn start_server(tables: &str) -> Server {
    Server::start_cluster(&Build::current(), ONE_CORE, tables)
}

fn describe(server: &Server, volume: &str) -> Value {
    json(&mut server.cli(&format!("volume show {volume} -o json")))["volumes"][0].take()
}

fn snapshot(server: &Server, volume: &str, number: u64) {
    succeed(&mut server.cli(&format!("snapshot create {volume}@{volume}-{number}")));
}

/// Returns `count` distinct random blocks below `end`.
fn random_blocks(seed: u64, end: u64, count: u64) -> Vec<u64> {
    let mut random = Random::new(seed);
    let mut seen = BTreeSet::new();
    let mut blocks = Vec::new();
    while blocks.len() < count as usize {
        let block = random.below(end);
        if seen.insert(block) {
            blocks.push(block);
        }
    }
    blocks
}

fn first_writes() {
    // A burst of 20,000 random writes then repeats only 4% of its blocks.
    const MIB: u64 = 1024;
    // Limited by the size of the devices, because every snapshot is kept.
    const ROUNDS: u64 = 21;
    let server = start_server(&preallocated(&pools(2, &["memory:6 GiB"; 2])));
    let options = format!("--size {MIB}m --failure-domain device --provisioning thin");
    let volumes = ["plain", "db"].map(|name| server.create_volume(name, &options));
    for volume in &volumes {
        volume.fill(MIB);
    }
    warm_up(&volumes[0]);
    let mut snapshots = 0;
    let mut measure = |depth: u32, figure: fn(&PerfReport) -> f64| {
        interleave(ROUNDS, |index| {
            if index == 1 {
                snapshots += 1;
                snapshot(&server, "db", snapshots);
            }
            let load = format!("--cpus 1 --warmup 20ms --time 100ms --rw write --depth {depth}");
            figure(&volumes[index].perf(&load))
        })
    };
    let figure = |name| format!("first write after a snapshot ÷ plain overwrite: {name}");
    let [overwrite, first] = measure(1, |report| report.number("/total/all/latency_ns/p50") / 1e3);
    time_ratio(&figure("latency, depth 1"), &first, &overwrite, Goal::AtMost(1.1));
    let [overwrite, first] = measure(128, PerfReport::iops);
    iops_ratio(&figure("IOPS"), &first, &overwrite, Goal::AtLeast(0.7));
}

fn reads_and_rebuild(settings: &Settings) {
    const BLOCKS: u64 = VOLUME_MIB * MIB_BLOCKS;
    let server = start_server(&preallocated(&pools(3, &["memory:3 GiB"; 3])));
    let changed = random_blocks(0, BLOCKS, BLOCKS / 4);
    let volumes = [("none", 0_u64), ("one", 1), ("many", 256)].map(|(name, snapshots)| {
        let volume = server.create_mirror(name, &format!("{VOLUME_MIB}m"));
        volume.fill(VOLUME_MIB);
        let writer = Host::new(describe(&server, name));
        let blocks_per_snapshot = changed.len() / snapshots.max(1) as usize;
        for (number, blocks) in (0..snapshots).zip(changed.chunks(blocks_per_snapshot)) {
            snapshot(&server, name, number);
            writer.write(blocks.to_vec());
        }
        volume
    });
    let [none, one, many] = settings.iops(volumes.each_ref(), "--rw read --depth 128");
    iops_ratio("reads with 256 snapshots ÷ with 1, 25% changed", &many, &one, Goal::AtLeast(0.9));
    iops_ratio("reads with 1 snapshot ÷ with none", &one, &none, Goal::None);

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

pub(crate) fn reads_beyond_the_index_limit(settings: &Settings) {
    const MIB: u64 = 1024;
    const LIMIT_MIB: u32 = 1;
    // The index of two replicas then takes four times the limit.
    const CHANGED_BLOCKS: u64 = 50_000;
    let mut changed = random_blocks(0, MIB * MIB_BLOCKS, CHANGED_BLOCKS);
    // Otherwise most of these writes would load their shard.
    changed.sort_by_key(|block| block / EXTENT_BLOCKS);
    let devices = preallocated(&pools(2, &["memory:3 GiB"; 2]));
    let limited = format!("{devices}[snapshots]\nindex_memory = \"{LIMIT_MIB} MiB\"\n");
    let servers = [start_server(&devices), start_server(&limited)];
    let volumes = servers.each_ref().map(|server| {
        let volume = server.create_mirror("db", &format!("{MIB}m"));
        volume.fill(MIB);
        snapshot(server, "db", 0);
        Host::new(describe(server, "db")).write(changed.clone());
        volume
    });
    let [fitting, beyond] = settings.iops(volumes.each_ref(), "--rw read --depth 128");
    let full_bytes: f64 = servers[1].series("ashlar_snapshot_index_bytes", "state=\"full\"").iter().sum();
    let excess = full_bytes / f64::from(LIMIT_MIB << 20);
    let figure = format!("reads with the index at {excess:.1} times its limit ÷ in memory");
    iops_ratio(&figure, &beyond, &fitting, Goal::AtLeast(0.25));
}

/// Uses one whole segment, so the result also holds for larger volumes.
fn space() {
    const BLOCKS: u64 = (32 << 10) * MIB_BLOCKS;
    const SNAPSHOTS: u64 = 24;
    const CHANGED_BLOCKS: u64 = BLOCKS * 13 / 10_000;
    let server = start_server(&pools(2, &["memory:128 GiB"; 2]));
    let _volume = server.create_mirror("db", "32g");
    let writer = Host::new(describe(&server, "db"));
    // One block per extent allocates as much space as a full volume has.
    writer.write((0..BLOCKS).step_by(EXTENT_BLOCKS as usize).collect());
    let used_mib = || server.series("ashlar_device_space_bytes", "state=\"used\"")[0] / f64::from(1 << 20);
    let before = used_mib();
    for number in 0..SNAPSHOTS {
        snapshot(&server, "db", number);
        writer.write(random_blocks(number, BLOCKS, CHANGED_BLOCKS));
    }
    let added = used_mib() - before;
    let changed = (SNAPSHOTS * CHANGED_BLOCKS / MIB_BLOCKS) as f64;
    let details = format!("{added} ÷ {changed} MiB; 0.13% of a fully allocated 32 GiB volume each");
    row("space for 24 snapshots ÷ bytes changed", added / changed, Goal::AtMost(1.5), &details);
}

/// Starts two nodes. `edit` is applied to their configurations.
fn start_cluster(device: &str, edit: fn(&str) -> String) -> Cluster {
    let nodes = NAMES[..2].iter().map(|name| {
        let ports = free_ports(2).expect("reserve ports");
        let configure = |directory: &Path| {
            // Polling would take the CPU from the other node and the host.
            edit(&configuration_with(directory, name, ports[0], ports[1], device))
                .replace("[cores]\n", "[scrub]\nenabled = false\n[cores]\nspin_us = 0\n")
        };
        Node::start(&ports[..1], configure).expect("start process")
    });
    Cluster::form(nodes.collect())
}

fn run_on(cluster: &Cluster, line: &str) {
    cluster.run(&Vec::from_iter(line.split_whitespace().chain(["--timeout", "2m"])));
}

fn create_volume(cluster: &Cluster, name: &str, size: &str, primary: &str) -> Host {
    let create = [
        "volume",
        "create",
        name,
        "--size",
        size,
        "--replicas",
        "2",
        "--provisioning",
        "thin",
        "--host",
        HOST,
    ];
    wait_until("the pools have capacity for the volume", || {
        cluster.command(&create).output().is_ok_and(|output| output.status.success())
    });
    cluster.wait_until_healthy(name);
    run_on(cluster, &format!("volume move {name} {primary}"));
    Host::new(cluster.volume(name))
}

/// Moves the data threads of a process to CPU 0, and its other threads and future children to CPU 1. As on a server
/// with more CPUs, the CLI and the control plane then cannot preempt I/O.
fn isolate_cores(pid: u32) {
    for thread in threads::list(pid) {
        let mut cpus = CpuSet::new();
        cpus.set(usize::from(!thread.is_data_thread));
        let _may_have_exited = sched_setaffinity(Pid::from_raw(thread.id), &cpus);
    }
}

/// Returns the write pause of each snapshot in milliseconds, oldest first, as the coordinators have logged them.
fn logged_pauses(cluster: &Cluster) -> Vec<f64> {
    let logs: String = cluster.nodes.iter().map(Node::log).collect();
    // Lines start with the time.
    let lines = BTreeSet::from_iter(logs.lines().filter_map(|line| line.split_once("write_pause_us=")));
    lines.iter().map(|(_, value)| value.parse::<f64>().expect("pause is a number") / 1e3).collect()
}

/// Reports the time from before the first core holds writes until after the last has resumed, and the host's slowest
/// write during the whole request. The reference shows how much of the latter is the machine's noise.
fn write_pause() {
    const ROUNDS: u64 = 200;
    let cluster = &start_cluster("memory:1 GiB", preallocated);
    let writers = [("db", "a"), ("log", "b")].map(|(name, node)| create_volume(cluster, name, "128m", node));
    for writer in &writers {
        writer.write(vec![0]);
    }
    let all_cpus = sched_getaffinity(None).expect("read CPU affinity");
    for node in &cluster.nodes {
        isolate_cores(node.pid());
    }
    isolate_cores(std::process::id());
    let mut sequence = Vec::new();
    let mut duration = Duration::ZERO;
    // The candidates are a snapshot of one volume, a group snapshot, and a sleep as long as the previous request.
    let slowest: [Samples; 3] = interleave(ROUNDS, |index| {
        // The members of a group pause for different times, so the host alternates between them every round.
        let writer = &writers[if index == 1 { sequence.len() / 2 % 2 } else { 0 }];
        let longest = writer.longest_write(|| {
            let Some(volumes) = [&["db"][..], &["db", "log"]].get(index).copied() else {
                return thread::sleep(duration);
            };
            let names = Vec::from_iter(volumes.iter().map(|volume| format!("{volume}@s{}", sequence.len())));
            let start = Instant::now();
            run_on(cluster, &format!("snapshot create {}", names.join(" ")));
            duration = start.elapsed();
            sequence.push(index);
        });
        longest.as_secs_f64() * 1e3
    });
    sched_setaffinity(None, &all_cpus).expect("restore CPU affinity");
    let pauses = logged_pauses(cluster);
    assert_eq!(pauses.len(), sequence.len(), "each snapshot logs one pause");
    let report = |figure: &str, samples: &Samples, goal| {
        let details = format!("median {:.2}; {ROUNDS} rounds, two nodes, depth 1", samples.median());
        row(&format!("p99 ms of {figure}"), samples.percentile(99), goal, &details);
    };
    for (index, request, limit) in [(0, "a snapshot", 5.0), (1, "a group snapshot on two primaries", 20.0)] {
        let pauses =
            sequence.iter().zip(&pauses).filter(|(kind, _)| **kind == index).map(|(_, pause)| *pause);
        report(&format!("the write pause of {request}"), &Vec::from_iter(pauses).into(), Goal::AtMost(limit));
        report(&format!("the slowest write during {request}"), &slowest[index], Goal::None);
    }
    report("the slowest write in the same time without a snapshot", &slowest[2], Goal::None);
}

fn durations(settings: &Settings) {
    // Odd, to reach every shard. Each allocated extent needs memory mappings, whose number the kernel limits.
    const EXTENT_STRIDE: u64 = 15;
    let cluster = &start_cluster("memory:1 TiB", str::to_owned);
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
    measure("snapshot", &|round| run_on(cluster, &format!("snapshot create large@large-{round}")));
    measure("clone", &|round| {
        run_on(cluster, &format!("volume clone large@large-{round} copy-{round} --host {HOST}"));
        run_on(cluster, &format!("volume wait copy-{round} --for available"));
    });
    measure("revert an unchanged", &|round| {
        run_on(cluster, &format!("volume revert large@large-{round} --yes"))
    });
}
