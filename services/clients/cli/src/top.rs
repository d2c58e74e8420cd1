//! `ashlar top`: live I/O statistics for volumes or nodes, sorted by IOPS.

use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::volume::current_rates;
use ashlar_client::exit::Outcome;
use ashlar_client::naming::named_volumes;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::{format_bytes, format_ns, format_rate, parse_duration};
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::statistics_service_client::StatisticsServiceClient;
use ashlar_proto::v1::{GetIoStatisticsRequest, GetIoStatisticsResponse, IoRates, Volume};
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::json;
use tonic::Status;

use crate::watch::WatchArgs;

/// Resource by which statistics are grouped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum GroupBy {
    /// One row per volume.
    Volumes,
    /// One row per node, with the sum of its primary volumes and that of its devices.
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
    /// Refresh interval. The rates are those of the last 2 s
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    interval: Duration,
    /// Print one sample and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    node: ApiArgs,
}

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    /// The volume's primary. `None` in node rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    /// `None` if the load was not measured.
    #[serde(flatten)]
    load: Option<Load>,
    /// The operations of a node's devices. A node that only has replicas serves no host commands.
    #[serde(skip_serializing_if = "Option::is_none")]
    devices: Option<Load>,
}

/// I/O rates, and mean latencies that are 0 without any I/O.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Load {
    pub(crate) reads_per_second: f64,
    pub(crate) writes_per_second: f64,
    pub(crate) read_bytes_per_second: f64,
    pub(crate) written_bytes_per_second: f64,
    pub(crate) mean_read_ns: f64,
    pub(crate) mean_write_ns: f64,
}

impl Load {
    fn iops(self) -> f64 {
        self.reads_per_second + self.writes_per_second
    }

    fn bytes_per_second(self) -> u64 {
        (self.read_bytes_per_second + self.written_bytes_per_second) as u64
    }
}

impl From<IoRates> for Load {
    fn from(rates: IoRates) -> Self {
        Self {
            reads_per_second: rates.read_iops,
            writes_per_second: rates.write_iops,
            read_bytes_per_second: rates.read_bytes_per_second,
            written_bytes_per_second: rates.write_bytes_per_second,
            mean_read_ns: rates.read_latency_seconds.unwrap_or(0.0) * 1e9,
            mean_write_ns: rates.write_latency_seconds.unwrap_or(0.0) * 1e9,
        }
    }
}

/// Runs `ashlar top` until interrupted or stdout is closed, unless `--once` is set.
pub(crate) fn run(args: &TopArgs, format: Format) -> Outcome {
    let watch = if args.once { WatchArgs::default() } else { WatchArgs::every(args.interval) };
    watch.show(|| {
        let rows = args
            .node
            .call("getting I/O statistics", async |channel| fetch_rows(channel, args.resource).await)?;
        let rows = busiest(rows, args.count);
        match format {
            Format::Table => Ok(render(&rows, args.resource)),
            Format::Structured if args.resource == GroupBy::Nodes => {
                output::document(&json!({ "nodes": rows }))
            }
            Format::Structured => output::document(&json!({ "volumes": rows })),
        }
    })
}

/// Returns the statistics of all volumes that the caller's listings include.
pub(crate) async fn fetch_statistics(channel: Channel) -> Result<GetIoStatisticsResponse, Status> {
    let request = GetIoStatisticsRequest::default();
    Ok(StatisticsServiceClient::new(channel).get_io_statistics(request).await?.into_inner())
}

async fn fetch_rows(channel: Channel, resource: GroupBy) -> Result<Vec<Row>, Status> {
    match resource {
        GroupBy::Volumes => {
            let volumes = named_volumes(channel.clone()).await?;
            let statistics = fetch_statistics(channel).await?;
            Ok(volumes.into_iter().map(|volume| volume_row(volume, &statistics)).collect())
        }
        GroupBy::Nodes => {
            let request = GetIoStatisticsRequest { include_nodes: true, ..GetIoStatisticsRequest::default() };
            let statistics = StatisticsServiceClient::new(channel).get_io_statistics(request).await?;
            Ok(node_rows(statistics.into_inner()))
        }
    }
}

fn volume_row(volume: Volume, statistics: &GetIoStatisticsResponse) -> Row {
    let rates = current_rates(&volume, statistics);
    Row {
        name: volume.display_name,
        node: Some(volume.primary_node),
        load: rates.map(Load::from),
        devices: None,
    }
}

fn node_rows(statistics: GetIoStatisticsResponse) -> Vec<Row> {
    let responding = statistics.nodes.into_iter().map(|node| Row {
        name: node.node,
        node: None,
        load: node.io.map(Load::from),
        devices: node.device_io.map(Load::from),
    });
    let unreachable = statistics.unreachable_nodes.into_iter().map(|name| Row {
        name,
        node: None,
        load: None,
        devices: None,
    });
    responding.chain(unreachable).collect()
}

/// Returns the `count` rows with the most IOPS, in descending order.
fn busiest(mut rows: Vec<Row>, count: usize) -> Vec<Row> {
    let iops = |row: &Row| [row.load, row.devices].into_iter().flatten().map(Load::iops).fold(0.0, f64::max);
    rows.sort_by(|a, b| iops(b).total_cmp(&iops(a)).then_with(|| a.name.cmp(&b.name)));
    rows.truncate(count);
    rows
}

fn load_cells(load: Load) -> [String; 5] {
    let latency = |ns: f64| if ns > 0.0 { format_ns(ns) } else { String::new() };
    [
        format_rate(load.reads_per_second),
        format_rate(load.writes_per_second),
        format_bytes(load.bytes_per_second()),
        latency(load.mean_read_ns),
        latency(load.mean_write_ns),
    ]
}

fn device_cells(load: Option<Load>) -> [String; 2] {
    match load {
        Some(load) => [format_rate(load.iops()), format_bytes(load.bytes_per_second())],
        None => ["unknown", "unknown"].map(str::to_owned),
    }
}

fn render(rows: &[Row], resource: GroupBy) -> String {
    let mut columns = match resource {
        GroupBy::Volumes => vec![Column::Text("volume"), Column::Text("primary")],
        GroupBy::Nodes => vec![Column::Text("node")],
    };
    columns.extend(["reads/s", "writes/s", "data/s", "read lat", "write lat"].map(Column::Number));
    if resource == GroupBy::Nodes {
        columns.extend(["dev IOPS", "dev data/s"].map(Column::Number));
    }
    let mut rendered = table(&columns);
    for row in rows {
        let cells = match row.load {
            Some(load) => load_cells(load),
            None => ["unknown", "unknown", "unknown", "", ""].map(str::to_owned),
        };
        let mut cells = Vec::from_iter([row.name.clone()].into_iter().chain(row.node.clone()).chain(cells));
        if resource == GroupBy::Nodes {
            cells.extend(device_cells(row.devices));
        }
        rendered.add_row(cells);
    }
    render_table(&rendered)
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::NodeLoad;

    use super::*;

    #[test]
    fn busy_volumes_come_first_and_unmeasured_ones_do_not_look_idle() {
        let rates = IoRates {
            write_iops: 100.0,
            write_bytes_per_second: f64::from(100_u32 << 20),
            write_latency_seconds: Some(2.5e-6),
            ..IoRates::default()
        };
        let statistics = GetIoStatisticsResponse {
            current: Some(rates),
            unmeasured_nodes: vec!["b".to_owned()],
            volumes: [("web".to_owned(), rates)].into(),
            ..GetIoStatisticsResponse::default()
        };
        let row = |name: &str, node: &str| {
            let volume = Volume {
                uid: name.to_owned(),
                display_name: name.to_owned(),
                primary_node: node.to_owned(),
                ..Volume::default()
            };
            volume_row(volume, &statistics)
        };
        let rows = busiest(vec![row("lost", "b"), row("idle", "a"), row("web", "a"), row("zero", "a")], 3);
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.name.as_str())), ["web", "idle", "lost"]);
        let document = json!(rows);
        assert_eq!(document[0]["writes_per_second"], json!(100.0));
        assert_eq!(document[1]["writes_per_second"], json!(0.0));
        assert_eq!(document[2], json!({ "name": "lost", "node": "b" }));
        let text = render(&rows, GroupBy::Volumes);
        assert!(text.contains("100 MiB") && text.contains("2.50 µs") && text.contains("unknown"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn node_that_only_has_replicas_does_not_look_idle() {
        let node = |name: &str, write_iops| NodeLoad {
            node: name.to_owned(),
            io: Some(IoRates::default()),
            device_io: Some(IoRates { write_iops, ..IoRates::default() }),
            ..NodeLoad::default()
        };
        let nodes = vec![node("idle", 0.0), node("replica", 750.0)];
        let rows = busiest(node_rows(GetIoStatisticsResponse { nodes, ..Default::default() }), 1);
        let text = render(&rows, GroupBy::Nodes);
        assert!(text.contains("replica") && text.contains("750"), "{text}");
    }
}
