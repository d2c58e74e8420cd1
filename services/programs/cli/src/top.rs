//! `ashlar top`: live I/O statistics for volumes or nodes, sorted by IOPS.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::naming::named_volumes;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::{format_bytes, format_ns, format_rate, parse_duration};
use ashlar_proto::v1::{Volume, VolumeLoad};
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::json;

use crate::watch::WatchArgs;

/// Resource by which statistics are grouped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum GroupBy {
    /// One row per volume.
    Volumes,
    /// One row per node, summed over its primary volumes.
    Nodes,
}

/// Options of `ashlar top`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TopArgs {
    /// Resource type to show
    #[arg(value_enum, default_value = "volumes")]
    resource: GroupBy,
    /// Maximum number of rows
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 20)]
    count: usize,
    /// Sampling and refresh interval
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    interval: Duration,
    /// Print one sample and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// I/O rates and mean latencies over one interval.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
struct Row {
    name: String,
    /// The volume's primary. `None` in node rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    reads_per_second: f64,
    writes_per_second: f64,
    read_bytes_per_second: f64,
    written_bytes_per_second: f64,
    mean_read_ns: f64,
    mean_write_ns: f64,
}

/// Volume counters at one point in time.
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) volumes: Vec<Volume>,
}

/// The I/O of all volumes over one interval.
#[derive(Debug, Serialize)]
pub(crate) struct IoRates {
    pub(crate) read: Rate,
    pub(crate) write: Rate,
    /// Number of volumes that are left out, because they are new, or their primary has changed or did not respond.
    pub(crate) unmeasured_volumes: usize,
}

/// The reads or the writes of one interval.
#[derive(Debug, Serialize)]
pub(crate) struct Rate {
    pub(crate) ops_per_second: f64,
    pub(crate) bytes_per_second: f64,
    /// Mean latency, or 0 without any I/O.
    pub(crate) mean_ns: f64,
}

/// Runs `ashlar top` until interrupted or stdout is closed, unless `--once` is set.
pub(crate) fn run(args: &TopArgs, format: Format) -> Outcome {
    let action = "getting I/O statistics";
    let sample = || Ok(Sample { volumes: args.node.call(action, named_volumes)?, at: Instant::now() });
    let last = RefCell::new(sample()?);
    std::thread::sleep(args.interval);
    let watch = if args.once { WatchArgs::default() } else { WatchArgs::every(args.interval) };
    watch.show(|| {
        let now = sample()?;
        let before = last.replace(now);
        let mut rows = rows(&before, &last.borrow(), args.resource);
        rows.truncate(args.count);
        match format {
            Format::Table => Ok(render(&rows, args.resource)),
            Format::Structured if args.resource == GroupBy::Nodes => {
                output::document(&json!({ "nodes": rows }))
            }
            Format::Structured => output::document(&json!({ "volumes": rows })),
        }
    })
}

/// Returns the counter increases between two samples. A decrease is treated as a counter reset.
fn load_delta(before: &VolumeLoad, now: &VolumeLoad) -> VolumeLoad {
    let delta = |field: fn(&VolumeLoad) -> u64| field(now).checked_sub(field(before)).unwrap_or(field(now));
    VolumeLoad {
        reads: delta(|load| load.reads),
        writes: delta(|load| load.writes),
        read_bytes: delta(|load| load.read_bytes),
        written_bytes: delta(|load| load.written_bytes),
        reads_ns: delta(|load| load.reads_ns),
        writes_ns: delta(|load| load.writes_ns),
    }
}

fn add(sum: &mut VolumeLoad, more: &VolumeLoad) {
    sum.reads += more.reads;
    sum.writes += more.writes;
    sum.read_bytes += more.read_bytes;
    sum.written_bytes += more.written_bytes;
    sum.reads_ns += more.reads_ns;
    sum.writes_ns += more.writes_ns;
}

/// Returns a volume's I/O since `baseline`, which is keyed by UID. One that is new or has changed primary has none yet.
fn load_since(baseline: &BTreeMap<&String, &Volume>, volume: &Volume) -> Option<VolumeLoad> {
    let previous =
        baseline.get(&volume.uid).filter(|previous| previous.primary_epoch == volume.primary_epoch)?;
    Some(load_delta(previous.load.as_ref()?, volume.load.as_ref()?))
}

pub(crate) fn total_rates(before: &Sample, now: &Sample) -> IoRates {
    let baseline: BTreeMap<_, _> = before.volumes.iter().map(|volume| (&volume.uid, volume)).collect();
    let mut sum = VolumeLoad::default();
    let mut unmeasured_volumes = 0;
    for volume in &now.volumes {
        match load_since(&baseline, volume) {
            Some(load) => add(&mut sum, &load),
            None => unmeasured_volumes += 1,
        }
    }
    let seconds = now.at.duration_since(before.at).as_secs_f64().max(f64::EPSILON);
    let rate = |ops: u64, bytes: u64, sum_ns: u64| Rate {
        ops_per_second: ops as f64 / seconds,
        bytes_per_second: bytes as f64 / seconds,
        mean_ns: sum_ns as f64 / ops.max(1) as f64,
    };
    IoRates {
        read: rate(sum.reads, sum.read_bytes, sum.reads_ns),
        write: rate(sum.writes, sum.written_bytes, sum.writes_ns),
        unmeasured_volumes,
    }
}

/// Computes the rates between two samples, sorted by descending IOPS.
fn rows(before: &Sample, now: &Sample, resource: GroupBy) -> Vec<Row> {
    let baseline: BTreeMap<_, _> = before.volumes.iter().map(|volume| (&volume.uid, volume)).collect();
    let mut loads: BTreeMap<(&str, Option<&str>), VolumeLoad> = BTreeMap::new();
    for volume in &now.volumes {
        let key = match resource {
            GroupBy::Volumes => (volume.display_name.as_str(), Some(volume.primary_node.as_str())),
            GroupBy::Nodes => (volume.primary_node.as_str(), None),
        };
        let sum = loads.entry(key).or_default();
        if let Some(load) = load_since(&baseline, volume) {
            add(sum, &load);
        }
    }
    let seconds = now.at.duration_since(before.at).as_secs_f64();
    let rate = |count: u64| count as f64 / seconds;
    let mean = |sum_ns: u64, count: u64| sum_ns as f64 / count.max(1) as f64;
    let row = |name: &str, node: Option<&str>, load: VolumeLoad| Row {
        name: name.to_owned(),
        node: node.map(str::to_owned),
        reads_per_second: rate(load.reads),
        writes_per_second: rate(load.writes),
        read_bytes_per_second: rate(load.read_bytes),
        written_bytes_per_second: rate(load.written_bytes),
        mean_read_ns: mean(load.reads_ns, load.reads),
        mean_write_ns: mean(load.writes_ns, load.writes),
    };
    let mut rows: Vec<Row> = loads.into_iter().map(|((name, node), load)| row(name, node, load)).collect();
    let iops = |row: &Row| row.reads_per_second + row.writes_per_second;
    rows.sort_by(|a, b| iops(b).total_cmp(&iops(a)));
    rows
}

fn render(rows: &[Row], resource: GroupBy) -> String {
    let mut columns = match resource {
        GroupBy::Volumes => vec![Column::Text("volume"), Column::Text("primary")],
        GroupBy::Nodes => vec![Column::Text("node")],
    };
    columns.extend(["reads/s", "writes/s", "data/s", "read lat", "write lat"].map(Column::Number));
    let mut rendered = table(&columns);
    for row in rows {
        let latency = |ns: f64| if ns > 0.0 { format_ns(ns) } else { String::new() };
        let bytes = row.read_bytes_per_second + row.written_bytes_per_second;
        let cells = [
            format_rate(row.reads_per_second),
            format_rate(row.writes_per_second),
            format_bytes(bytes as u64),
            latency(row.mean_read_ns),
            latency(row.mean_write_ns),
        ];
        rendered.add_row([row.name.clone()].into_iter().chain(row.node.clone()).chain(cells));
    }
    render_table(&rendered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_computed_between_two_samples() {
        let volume = |name: &str, node: &str, epoch, writes| Volume {
            uid: name.to_owned(),
            display_name: name.to_owned(),
            primary_node: node.to_owned(),
            primary_epoch: epoch,
            load: Some(VolumeLoad {
                writes,
                written_bytes: writes << 20,
                writes_ns: writes * 1000,
                ..VolumeLoad::default()
            }),
            ..Volume::default()
        };
        let at = Instant::now();
        let before = Sample {
            at,
            volumes: vec![volume("idle", "a", 1, 7), volume("db", "a", 1, 100), volume("moved", "a", 1, 5)],
        };
        let volumes =
            vec![volume("idle", "a", 1, 7), volume("db", "a", 1, 300), volume("moved", "b", 2, 900)];
        let now = Sample { at: at + Duration::from_secs(2), volumes };
        let write_rates = |resource| {
            let rows = rows(&before, &now, resource).into_iter();
            rows.map(|row| (row.name, row.writes_per_second)).collect::<Vec<_>>()
        };
        let expected = |names: &[(&str, f64)]| {
            names.iter().map(|(name, rate)| ((*name).to_owned(), *rate)).collect::<Vec<_>>()
        };
        assert_eq!(write_rates(GroupBy::Volumes), expected(&[("db", 100.0), ("idle", 0.0), ("moved", 0.0)]));
        assert_eq!(write_rates(GroupBy::Nodes), expected(&[("a", 100.0), ("b", 0.0)]));
        let text = render(&rows(&before, &now, GroupBy::Volumes), GroupBy::Volumes);
        assert!(text.contains("100 MiB") && text.contains("1.00 µs"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }
}
