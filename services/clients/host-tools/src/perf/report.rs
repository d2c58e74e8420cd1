//! Aggregates per-queue statistics into a report and renders it as tables.

use std::fmt::Write;

use ashlar_client::output::{self, Column};
use ashlar_client::units::{format_bytes, format_count, format_ns};
use serde::Serialize;

use super::plan::{Group, Plan, Rw};
use super::stats::{OpStats, OpSummary};

/// Read and write statistics of one queue.
#[derive(Debug, Clone, Default)]
pub(crate) struct QueueStats {
    pub(crate) read: OpStats,
    /// Writes, each including its Flush for [`Rw::Commit`].
    pub(crate) write: OpStats,
}

/// The namespace and connection settings under test.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct TargetInfo {
    /// Address and port.
    pub(crate) address: String,
    /// Subsystem NQN.
    pub(crate) subsystem: String,
    pub(crate) nsid: u32,
    /// Logical block size in bytes.
    pub(crate) block_bytes: u64,
    /// Size of the namespace in bytes.
    pub(crate) namespace_bytes: u64,
    /// Header digests were in use.
    pub(crate) header_digest: bool,
    /// Data digests were in use.
    pub(crate) data_digest: bool,
    /// Submission queue flow control was in use.
    pub(crate) sq_flow_control: bool,
    /// The controller reports a volatile write cache, so commits include a Flush.
    pub(crate) volatile_write_cache: bool,
}

/// One core of the load generator.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct CoreReport {
    /// CPU to which the core was pinned, if any.
    pub(crate) cpu: Option<usize>,
    /// Fraction of the time not spent sleeping or polling for work.
    pub(crate) busy_share: f64,
    /// Number of `io_uring_enter` calls.
    pub(crate) enters: u64,
    /// Number of event loop iterations.
    pub(crate) iterations: u64,
}

/// Results for each type of operation, and combined.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Breakdown {
    /// Read results, if the workload has reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) read: Option<OpSummary>,
    /// Write results, if the workload has writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) write: Option<OpSummary>,
    /// Results of writes followed by a Flush, if the workload has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) commit: Option<OpSummary>,
    /// Combined results.
    pub(crate) all: OpSummary,
}

/// Results of one queue.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct QueueReport {
    /// Queue identifier.
    pub(crate) qid: u16,
    /// Index of the core that drove the queue.
    pub(crate) core: usize,
    /// Throughput and latency.
    #[serde(flatten)]
    pub(crate) breakdown: Breakdown,
}

/// Results of one group.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct GroupReport {
    /// Group name and workload.
    #[serde(flatten)]
    pub(crate) group: Group,
    /// Totals over the group's queues.
    pub(crate) total: Breakdown,
    /// Ratio of the slowest queue's IOPS to the fastest queue's. 1 is perfectly fair.
    pub(crate) fairness: f64,
    pub(crate) per_queue: Vec<QueueReport>,
}

/// Results of a run: the output of `ashlar perf -o json`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Report {
    /// Version of `ashlar`.
    pub(crate) version: &'static str,
    /// Namespace under test.
    pub(crate) target: TargetInfo,
    /// Measured time in seconds.
    pub(crate) seconds: f64,
    /// Warm-up time in seconds, excluded from the results.
    pub(crate) warmup_seconds: f64,
    /// Totals over all groups.
    pub(crate) total: Breakdown,
    pub(crate) groups: Vec<GroupReport>,
    /// Utilization of the load generator's cores.
    pub(crate) cores: Vec<CoreReport>,
}

/// Run metadata to include in a [`Report`].
#[derive(Debug, Clone)]
pub(crate) struct RunInfo {
    /// Namespace under test.
    pub(crate) target: TargetInfo,
    /// Measured time in seconds.
    pub(crate) seconds: f64,
    /// Warm-up in seconds.
    pub(crate) warmup_seconds: f64,
    /// Utilization of the load generator's cores.
    pub(crate) cores: Vec<CoreReport>,
}

/// Statistics and byte count of one type of operation.
#[derive(Default)]
struct OpTotal {
    stats: OpStats,
    bytes: u64,
}

/// Accumulates statistics over queues. A type of operation that no workload has is `None`.
#[derive(Default)]
struct Accumulator {
    read: Option<OpTotal>,
    write: Option<OpTotal>,
    commit: Option<OpTotal>,
    all: OpTotal,
}

impl Accumulator {
    fn add(&mut self, stats: &QueueStats, group: &Group) {
        let load = &group.load;
        let mut add = |total: &mut Option<OpTotal>, stats: &OpStats| {
            for total in [total.get_or_insert_default(), &mut self.all] {
                total.stats.merge(stats);
                total.bytes += stats.ops() * u64::from(load.size);
            }
        };
        if load.reads() > 0 {
            add(&mut self.read, &stats.read);
        }
        if load.rw == Rw::Commit {
            add(&mut self.commit, &stats.write);
        } else if load.reads() < 100 {
            add(&mut self.write, &stats.write);
        }
    }

    fn breakdown(&self, seconds: f64) -> Breakdown {
        let summary = |total: &OpTotal| total.stats.summary(seconds, total.bytes);
        Breakdown {
            read: self.read.as_ref().map(summary),
            write: self.write.as_ref().map(summary),
            commit: self.commit.as_ref().map(summary),
            all: summary(&self.all),
        }
    }
}

impl Report {
    /// Builds the report. `queue_stats` must be in the order of `plan.queues`.
    pub(crate) fn new(run: RunInfo, plan: &Plan, queue_stats: &[QueueStats]) -> Self {
        let mut total = Accumulator::default();
        let mut groups = Vec::with_capacity(plan.groups.len());
        for (index, group) in plan.groups.iter().enumerate() {
            let mut sum = Accumulator::default();
            let mut per_queue = Vec::new();
            for (queue, stats) in plan.queues.iter().zip(queue_stats) {
                if queue.group != index {
                    continue;
                }
                sum.add(stats, group);
                total.add(stats, group);
                let mut queue_sum = Accumulator::default();
                queue_sum.add(stats, group);
                let breakdown = queue_sum.breakdown(run.seconds);
                per_queue.push(QueueReport { qid: queue.qid, core: queue.core, breakdown });
            }
            groups.push(GroupReport {
                group: group.clone(),
                total: sum.breakdown(run.seconds),
                fairness: fairness(&per_queue),
                per_queue,
            });
        }
        Self {
            version: env!("CARGO_PKG_VERSION"),
            target: run.target,
            seconds: run.seconds,
            warmup_seconds: run.warmup_seconds,
            total: total.breakdown(run.seconds),
            groups,
            cores: run.cores,
        }
    }

    /// Renders the report as human-readable tables.
    pub(crate) fn tables(&self) -> String {
        let mut text = self.header();
        let mut rates = output::table(&[
            Column::Text("group"),
            Column::Number("queues"),
            Column::Number("depth"),
            Column::Text("op"),
            Column::Number("IOPS"),
            Column::Number("MiB/s"),
            Column::Number("slowest/fastest"),
        ]);
        let mut latencies = output::table(&[
            Column::Text("latency"),
            Column::Number("mean"),
            Column::Number("p50"),
            Column::Number("p90"),
            Column::Number("p99"),
            Column::Number("p99.9"),
            Column::Number("p99.99"),
            Column::Number("max"),
        ]);
        for report in &self.groups {
            let load = &report.group.load;
            let fair = if load.queues > 1 { format!("{:.3}", report.fairness) } else { "-".to_owned() };
            for (op, summary) in report.total.rows() {
                rates.add_row([
                    report.group.name.clone(),
                    load.queues.to_string(),
                    load.depth.to_string(),
                    op.to_owned(),
                    format_count(summary.iops.round() as u64),
                    mib_per_s(summary),
                    fair.clone(),
                ]);
                latencies.add_row(latency_row(format!("{} {op}", report.group.name), summary));
            }
        }
        if self.groups.len() > 1 {
            let all = &self.total.all;
            let iops = format_count(all.iops.round() as u64);
            let mib = mib_per_s(all);
            rates.add_row(["total", "", "", "", &iops, &mib, ""]);
            latencies.add_row(latency_row("total".to_owned(), all));
        }
        text.push('\n');
        text.push_str(&output::render_table(&rates));
        text.push('\n');
        text.push_str(&output::render_table(&latencies));
        text
    }

    fn header(&self) -> String {
        let target = &self.target;
        let on = |on: bool| if on { "on" } else { "off" };
        let mut text = String::new();
        // Writing into a String never fails.
        let _ = writeln!(text, "{} at {}", target.subsystem, target.address);
        let _ = writeln!(
            text,
            "namespace {}: {} in blocks of {} bytes",
            target.nsid,
            format_bytes(target.namespace_bytes),
            target.block_bytes
        );
        let _ = writeln!(
            text,
            "header digest {}, data digest {}, SQ flow control {}",
            on(target.header_digest),
            on(target.data_digest),
            on(target.sq_flow_control)
        );
        for report in &self.groups {
            let load = &report.group.load;
            let ops = match load.reads() {
                _ if load.rw == Rw::Commit && target.volatile_write_cache => {
                    "commits (write + Flush)".to_owned()
                }
                _ if load.rw == Rw::Commit => "commits (write-through, no Flush)".to_owned(),
                100 => "reads".to_owned(),
                0 => "writes".to_owned(),
                percent => format!("{percent}% reads"),
            };
            let pattern = format!("{:?}", load.pattern).to_lowercase();
            let _ = writeln!(
                text,
                "{}: {pattern} {ops} of {}",
                report.group.name,
                format_bytes(load.size.into())
            );
        }
        let busy: Vec<_> = self.cores.iter().map(|core| format!("{:.0}%", core.busy_share * 100.0)).collect();
        let _ = writeln!(
            text,
            "{:.1} s measured after {:.1} s warm-up; load generator CPU: {}",
            self.seconds,
            self.warmup_seconds,
            busy.join(", ")
        );
        text
    }
}

impl Breakdown {
    fn rows(&self) -> Vec<(&'static str, &OpSummary)> {
        let mut rows = Vec::new();
        for (op, summary) in [("read", &self.read), ("write", &self.write), ("commit", &self.commit)] {
            if let Some(summary) = summary {
                rows.push((op, summary));
            }
        }
        if rows.len() != 1 {
            rows.push(("all", &self.all));
        }
        rows
    }
}

fn fairness(queues: &[QueueReport]) -> f64 {
    let iops = || queues.iter().map(|queue| queue.breakdown.all.iops);
    let fastest = iops().fold(0.0, f64::max);
    let slowest = iops().fold(f64::INFINITY, f64::min);
    if fastest > 0.0 { slowest / fastest } else { 0.0 }
}

fn mib_per_s(summary: &OpSummary) -> String {
    format!("{:.1}", summary.bytes_per_s / f64::from(1 << 20))
}

fn latency_row(label: String, summary: &OpSummary) -> [String; 8] {
    let latency = &summary.latency_ns;
    let ns = |value: u64| format_ns(value as f64);
    [
        label,
        format_ns(latency.mean),
        ns(latency.p50),
        ns(latency.p90),
        ns(latency.p99),
        ns(latency.p99_9),
        ns(latency.p99_99),
        ns(latency.max),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::perf::plan::{GroupSpec, Pattern, Workload};

    fn report(specs: &[&str]) -> Report {
        let base = Workload {
            rw: Rw::Mixed,
            read_percent: 70,
            pattern: Pattern::Random,
            size: 4096,
            depth: 128,
            queues: 1,
            rate: None,
        };
        let specs: Vec<GroupSpec> = specs.iter().map(|spec| spec.parse().expect("parse group")).collect();
        let plan = Plan::new(&base, &specs, 1).expect("build plan");
        let queue_stats: Vec<_> = plan
            .queues
            .iter()
            .map(|queue| {
                let mut stats = QueueStats::default();
                for _ in 0..u64::from(queue.qid) * 100 {
                    stats.read.record(123_456);
                    stats.write.record(12_345_678);
                }
                stats
            })
            .collect();
        let target = TargetInfo {
            address: "127.0.0.1:4420".into(),
            subsystem: "nqn.2024-01.io.ashlar:test".into(),
            nsid: 1,
            block_bytes: 4096,
            namespace_bytes: 1 << 30,
            header_digest: false,
            data_digest: true,
            sq_flow_control: false,
            volatile_write_cache: true,
        };
        let cores = vec![CoreReport { cpu: Some(1), busy_share: 0.97, enters: 10, iterations: 20 }];
        Report::new(RunInfo { target, seconds: 2.0, warmup_seconds: 1.0, cores }, &plan, &queue_stats)
    }

    #[test]
    fn tables_fit_80_columns_and_include_key_fields() {
        let text = report(&["readers:queues=6,depth=4", "hog:depth=1024"]).tables();
        for line in text.lines() {
            assert!(line.chars().count() <= 80, "{line:?}");
        }
        for word in
            ["readers", "hog", "total", "p99.99", "IOPS", "MiB/s", "data digest on", "70% reads", "123 µs"]
        {
            assert!(text.contains(word), "{word} is missing in\n{text}");
        }
    }

    #[test]
    fn report_includes_per_queue_results() {
        let report = report(&["readers:queues=3"]);
        let json = serde_json::to_value(&report).expect("serialize to JSON");
        let queues = json["groups"][0]["per_queue"].as_array().expect("value is an array");
        let iops: Vec<_> = queues.iter().map(|queue| queue["read"]["iops"].as_f64()).collect();
        assert_eq!(iops, [Some(50.0), Some(100.0), Some(150.0)]);
        let fairness = json["groups"][0]["fairness"].as_f64().expect("value is a number");
        assert!((fairness - 1.0 / 3.0).abs() < 1e-9, "{fairness}");
        assert_eq!(json["groups"][0]["name"], "readers");
        assert_eq!(json["groups"][0]["depth"], 128);
        assert_eq!(json["total"]["all"]["ops"], 1200);
        assert_eq!(json["total"]["all"]["bytes"], 1200 * 4096);
    }

    #[test]
    fn commits_mention_a_flush_only_if_one_is_sent() {
        let mut report = report(&["log:rw=commit"]);
        assert!(report.tables().contains("commits (write + Flush)"));
        report.target.volatile_write_cache = false;
        assert!(report.tables().contains("commits (write-through, no Flush)"));
    }

    #[test]
    fn commits_are_not_reported_as_writes() {
        let text = report(&["log:rw=commit"]).tables();
        assert!(text.contains("log: random commits") && text.contains("log commit"), "{text}");
        let json = serde_json::to_value(report(&["log:rw=commit", "data:rw=write,queues=2"]));
        let json = json.expect("serialize to JSON");
        assert!(json["groups"][0]["total"].get("write").is_none());
        let commits = &json["groups"][0]["total"]["commit"]["ops"];
        assert!(commits.as_u64() > Some(0));
        assert_eq!(&json["total"]["commit"]["ops"], commits);
        assert_eq!(json["total"]["write"], json["groups"][1]["total"]["write"]);
    }

    #[test]
    fn read_only_report_omits_writes() {
        let json = serde_json::to_value(report(&["r:rw=read"])).expect("serialize to JSON");
        assert!(json["total"].get("write").is_none());
        assert!(json["total"].get("read").is_some());
    }
}
