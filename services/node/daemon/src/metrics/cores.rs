//! Metrics of the data cores and their threads: CPU time, system calls, queues and latency.

use std::fmt;

use ashlar_reactor::latency::Histogram;
use ashlar_reactor::stages::{Direction, Size, Stage, Stages};
use ashlar_reactor::{CoreCounters, ThreadCounters};
use ashlar_target::target::{CoreMetrics, Metrics};
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, Labels, counter, counters, gauges};
use super::latency;

const TIME: Descriptor =
    Descriptor::seconds("thread_time", "Data thread time by state: busy, spinning or sleeping.");
const ITERATIONS: Descriptor =
    Descriptor::count("thread_iterations", "Event loop iterations on a data thread.");
const SYSCALLS: Descriptor =
    Descriptor::count("thread_syscalls", "Calls to io_uring_enter on a data thread.");
const SUBMISSIONS: Descriptor =
    Descriptor::count("thread_submissions", "Operations submitted to the kernel.");
const COMPLETIONS: Descriptor =
    Descriptor::count("thread_completions", "Completions received from the kernel.");
const CORES: Descriptor = Descriptor::count("thread_cores", "Data cores that a data thread runs.");
const MOVES: Descriptor = Descriptor::count("core_moves", "Moves of data cores to another thread.");
const POLLS: Descriptor = Descriptor::count("core_task_polls", "Task polls on a data core.");
const QUEUES: Descriptor =
    Descriptor::count("core_queues", "NVMe queues on a data core, one TCP connection each.");
const COMMANDS: Descriptor = Descriptor::count("core_commands", "Host commands in flight on a data core.");
const LATENCY: Descriptor = Descriptor::seconds(
    "core_latency",
    "Host command latency on a data core, without the wait for I/O limits.",
);
const STAGES: Descriptor =
    Descriptor::seconds("stage_latency", "Latency of each stage of host reads and writes, by I/O size.");
const TASKS: Descriptor = Descriptor::count("core_tasks", "Live tasks on a data core.");

pub(super) fn encode_threads(
    encoder: &mut DescriptorEncoder<'_>,
    threads: &[ThreadCounters],
) -> Result<(), fmt::Error> {
    let labeled: Vec<(String, &ThreadCounters)> =
        threads.iter().enumerate().map(|(thread, counts)| (thread.to_string(), counts)).collect();
    counters(encoder, &TIME, labeled.iter().flat_map(|(thread, counts)| time(thread, counts)))?;
    type Value = fn(&ThreadCounters) -> u64;
    let series: [(&Descriptor, Value); 4] = [
        (&ITERATIONS, |counts| counts.iterations),
        (&SYSCALLS, |counts| counts.enters),
        (&SUBMISSIONS, |counts| counts.submissions),
        (&COMPLETIONS, |counts| counts.completions),
    ];
    for (name, value) in series {
        counters(
            encoder,
            name,
            labeled.iter().map(|(thread, counts)| (thread_labels(thread), value(counts))),
        )?;
    }
    gauges(
        encoder,
        &CORES,
        labeled.iter().map(|(thread, counts)| (thread_labels(thread), counts.cores as u64)),
    )
}

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, cores: &[CoreCounters]) -> Result<(), fmt::Error> {
    let labeled: Vec<(String, &CoreCounters)> =
        cores.iter().enumerate().map(|(core, counts)| (core.to_string(), counts)).collect();
    let moves: u64 = cores.iter().map(|counts| counts.moves).sum();
    counter(encoder, &MOVES, moves)?;
    counters(encoder, &POLLS, labeled.iter().map(|(core, counts)| (labels(core), counts.polls)))?;
    gauges(encoder, &TASKS, labeled.iter().map(|(core, counts)| (labels(core), counts.tasks)))
}

/// Encodes the per-core metrics of the NVMe-oF target.
pub(super) fn encode_target(encoder: &mut DescriptorEncoder<'_>, target: &Metrics) -> Result<(), fmt::Error> {
    let labeled: Vec<(String, &CoreMetrics)> =
        target.cores.iter().enumerate().map(|(core, metrics)| (core.to_string(), metrics)).collect();
    let queues = labeled.iter().flat_map(|(core, CoreMetrics { queues, .. })| {
        [("io", queues.io), ("admin", queues.admin)]
            .map(|(kind, count)| ([("core", core.as_str()), ("kind", kind)], count as u64))
    });
    gauges(encoder, &QUEUES, queues)?;
    let commands = labeled.iter().map(|(core, metrics)| (labels(core), metrics.counts.in_flight));
    gauges(encoder, &COMMANDS, commands)?;
    let latencies = labeled.iter().flat_map(|(core, CoreMetrics { counts, .. })| {
        [("read", counts.unthrottled_read_latency), ("write", counts.unthrottled_write_latency)]
            .map(|(operation, latency)| ([("core", core.as_str()), ("operation", operation)], latency))
    });
    latency::encode(encoder, &LATENCY, latencies)
}

/// Encodes per-stage latency, aggregated over all cores.
pub(super) fn encode_stages(encoder: &mut DescriptorEncoder<'_>, stages: &Stages) -> Result<(), fmt::Error> {
    let labeled = Stage::ALL.into_iter().zip(["frontend", "cross_core", "replication", "device"]);
    let series = labeled.flat_map(|(stage, stage_name)| {
        Direction::ALL.into_iter().zip(["read", "write"]).flat_map(move |(direction, operation)| {
            Size::ALL.into_iter().zip(["4KiB", "64KiB", "larger"]).map(move |(size, size_name)| {
                let labels = [("stage", stage_name), ("operation", operation), ("size", size_name)];
                (labels, *stages.get(stage, direction, size))
            })
        })
    });
    // Omit empty histograms, such as `cross_core` on a single-core node.
    latency::encode(encoder, &STAGES, series.filter(|(_, histogram)| *histogram != Histogram::default()))
}

fn labels(core: &str) -> Labels<'_, 1> {
    [("core", core)]
}

fn thread_labels(thread: &str) -> Labels<'_, 1> {
    [("thread", thread)]
}

/// Returns a thread's time in seconds, by state.
fn time<'a>(thread: &'a str, counts: &ThreadCounters) -> [(Labels<'a, 2>, f64); 3] {
    [("busy", counts.busy_ns), ("spin", counts.spin_ns), ("sleep", counts.sleep_ns)]
        .map(|(state, ns)| ([("thread", thread), ("state", state)], ns as f64 / 1e9))
}
