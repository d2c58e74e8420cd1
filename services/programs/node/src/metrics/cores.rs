//! Data core metrics: CPU time, system calls, queues and latency.

use std::fmt;

use ashlar_api::CoreSample;
use ashlar_reactor::CoreCounters;
use ashlar_reactor::latency::Histogram;
use ashlar_reactor::stages::{Direction, Size, Stage, Stages};
use ashlar_target::target::{CoreMetrics, Metrics};
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, Labels, counters, gauges};
use super::latency;

const TIME: Descriptor =
    Descriptor::seconds("core_time", "Data core time by state: busy, spinning or sleeping.");
const ITERATIONS: Descriptor = Descriptor::count("core_iterations", "Event loop iterations on a data core.");
const SYSCALLS: Descriptor = Descriptor::count("core_syscalls", "Calls to io_uring_enter on a data core.");
const SUBMISSIONS: Descriptor = Descriptor::count("core_submissions", "Operations submitted to the kernel.");
const COMPLETIONS: Descriptor =
    Descriptor::count("core_completions", "Completions received from the kernel.");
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

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, cores: &[CoreSample]) -> Result<(), fmt::Error> {
    let labeled: Vec<(String, &CoreSample)> =
        cores.iter().enumerate().map(|(core, sample)| (core.to_string(), sample)).collect();
    counters(encoder, &TIME, labeled.iter().flat_map(|(core, sample)| time(core, sample)))?;
    type Value = fn(&CoreCounters) -> u64;
    let series: [(&Descriptor, Value); 5] = [
        (&ITERATIONS, |counters| counters.iterations),
        (&SYSCALLS, |counters| counters.enters),
        (&SUBMISSIONS, |counters| counters.submissions),
        (&COMPLETIONS, |counters| counters.completions),
        (&POLLS, |counters| counters.polls),
    ];
    for (name, value) in series {
        counters(
            encoder,
            name,
            labeled.iter().map(|(core, sample)| (labels(core), value(&sample.counters))),
        )?;
    }
    gauges(encoder, &TASKS, labeled.iter().map(|(core, sample)| (labels(core), sample.counters.tasks)))
}

/// Encodes the per-core metrics of the NVMe-oF target.
pub(super) fn encode_target(encoder: &mut DescriptorEncoder<'_>, target: &Metrics) -> Result<(), fmt::Error> {
    let labeled: Vec<(String, &CoreMetrics)> =
        target.cores.iter().enumerate().map(|(core, metrics)| (core.to_string(), metrics)).collect();
    let queues = labeled.iter().flat_map(|(core, CoreMetrics { queues, .. })| {
        [("io", queues.io), ("admin", queues.admin)]
            .map(|(kind, count)| (Labels([("core", core.as_str()), ("kind", kind)]), count as u64))
    });
    gauges(encoder, &QUEUES, queues)?;
    let commands = labeled.iter().map(|(core, metrics)| (labels(core), metrics.counts.in_flight));
    gauges(encoder, &COMMANDS, commands)?;
    let latencies = labeled.iter().flat_map(|(core, CoreMetrics { counts, .. })| {
        [("read", counts.unthrottled_read_latency), ("write", counts.unthrottled_write_latency)].map(
            |(operation, latency)| (Labels([("core", core.as_str()), ("operation", operation)]), latency),
        )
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
                (Labels(labels), *stages.get(stage, direction, size))
            })
        })
    });
    // Omit empty histograms, such as `cross_core` on a single-core node.
    latency::encode(encoder, &STAGES, series.filter(|(_, histogram)| *histogram != Histogram::default()))
}

fn labels(core: &str) -> Labels<'_, 1> {
    Labels([("core", core)])
}

/// Returns a core's time in seconds, by state.
fn time<'a>(core: &'a str, sample: &CoreSample) -> [(Labels<'a, 2>, f64); 3] {
    let CoreSample { counters, busy_ns } = sample;
    [("busy", *busy_ns), ("spin", counters.spin_ns), ("sleep", counters.sleep_ns)]
        .map(|(state, ns)| (Labels([("core", core), ("state", state)]), ns as f64 / 1e9))
}
