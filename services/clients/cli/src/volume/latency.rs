//! `ashlar volume latency`: where a volume's commands spend their time, and what limits it.

use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::latency::{by_operation, format_part, location};
use ashlar_client::exit::Outcome;
use ashlar_client::naming::argument;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::{format_ns, format_rate, parse_duration};
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    BottleneckKind, LatencyBreakdown, MeasureLatencyRequest, MeasureLatencyResponse, ReplicaLatency, Volume,
    VolumeHealth,
};
use clap::Args;

use crate::watch::WatchArgs;

/// For how long `volume show` measures, and how much longer it waits for the result.
const SUMMARY_INTERVAL: Duration = Duration::from_millis(500);
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(1);

/// Options of `ashlar volume latency`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LatencyArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// For how long to measure, from 100ms to 1m
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    interval: Duration,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

pub(super) fn run(args: &LatencyArgs, format: Format) -> Outcome {
    args.watch.show(|| {
        let response = measure(&args.node, &args.name, args.interval, args.node.timeout)?;
        match format {
            Format::Table => Ok(render(&response)),
            Format::Structured => output::document(&output::message(&response)?),
        }
    })
}

/// `timeout` starts at the end of `interval`.
fn measure(
    api: &ApiArgs,
    name: &str,
    interval: Duration,
    timeout: Duration,
) -> Outcome<MeasureLatencyResponse> {
    let too_long = prost_types::Duration { seconds: i64::MAX, nanos: 0 };
    let request = MeasureLatencyRequest {
        name: format!("volumes/{name}"),
        interval: Some(interval.try_into().unwrap_or(too_long)),
    };
    let action = format!("measuring the latency of volume {name}");
    api.endpoint.call(interval.saturating_add(timeout), &action, async |channel| {
        Ok(VolumeServiceClient::new(channel).measure_latency(request).await?.into_inner())
    })
}

/// Returns the current latency of a volume in one line, for `ashlar volume show`.
pub(super) fn summary(api: &ApiArgs, volume: &Volume) -> String {
    if matches!(volume.health(), VolumeHealth::Unknown | VolumeHealth::Unavailable) {
        return "unknown".to_owned();
    }
    if volume.connected_host_nqns.is_empty() {
        return "idle".to_owned();
    }
    let response = measure(api, &volume.uid, SUMMARY_INTERVAL, SUMMARY_TIMEOUT).unwrap_or_default();
    let mut means = Vec::new();
    for (name, breakdown) in by_operation([response.reads, response.writes, response.flushes]) {
        means.push(format!("{name} {}", format_ns(breakdown.total_ns as f64)));
    }
    let text = match response.bottleneck.unwrap_or_default().kind() {
        BottleneckKind::Idle => return "idle".to_owned(),
        BottleneckKind::Stalled => "no command completes".to_owned(),
        _ if means.is_empty() => "unknown".to_owned(),
        _ if response.backlogged => format!("at least {}", means.join(", ")),
        _ => means.join(", "),
    };
    format!("{text}; see `ashlar volume latency {}`", argument(volume))
}

fn render(response: &MeasureLatencyResponse) -> String {
    let mut text = String::new();
    let commands = by_operation([response.reads, response.writes, response.flushes]);
    if !commands.is_empty() {
        let MeasureLatencyResponse { volume, primary_node, .. } = response;
        text += &format!("Mean latency of volume {volume} on its primary, node {primary_node}:\n\n");
        text += &format!("{}\n{}\n", command_table(&commands), replica_table(&response.replicas));
    }
    if response.backlogged {
        text += "Hosts see more: further commands wait in their connections for an unknown time.\n";
    }
    let bottleneck = response.bottleneck.clone().unwrap_or_default();
    let label = match bottleneck.kind() {
        BottleneckKind::Idle | BottleneckKind::None | BottleneckKind::Unknown => "",
        _ => "Bottleneck: ",
    };
    text + &format!("{label}{}\n{}\n", bottleneck.message, bottleneck.remedy)
}

fn command_table(commands: &[(&str, LatencyBreakdown)]) -> String {
    let mut columns = vec![Column::Text("op")];
    columns.extend(["IOPS", "total", "limit", "queue", "network", "device"].map(Column::Number));
    let mut rendered = table(&columns);
    for (name, breakdown) in commands {
        let LatencyBreakdown { per_second, total_ns, limit_ns, queue_ns, network_ns, device_ns } = *breakdown;
        let times = [Some(total_ns), Some(limit_ns), queue_ns, network_ns, device_ns].map(format_part);
        rendered.add_row([(*name).to_owned(), format_rate(per_second)].into_iter().chain(times));
    }
    render_table(&rendered)
}

fn replica_table(replicas: &[ReplicaLatency]) -> String {
    let mut columns = vec![Column::Text("replica"), Column::Text("op")];
    columns.extend(["IOPS", "total", "queue", "network", "device"].map(Column::Number));
    let mut rendered = table(&columns);
    for replica in replicas {
        let location = location(replica);
        let requests = by_operation([replica.reads, replica.writes, replica.flushes]);
        if requests.is_empty() {
            let state = if replica.in_sync { "none" } else { "out of sync" };
            let times: [String; 5] = Default::default();
            rendered.add_row([location.clone(), state.to_owned()].into_iter().chain(times));
        }
        for (name, breakdown) in requests {
            let LatencyBreakdown { per_second, total_ns, queue_ns, network_ns, device_ns, .. } = breakdown;
            let times = [Some(total_ns), queue_ns, network_ns, device_ns].map(format_part);
            rendered.add_row(
                [location.clone(), name.to_owned(), format_rate(per_second)].into_iter().chain(times),
            );
        }
    }
    render_table(&rendered)
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Bottleneck;

    use super::*;

    fn bottleneck(kind: BottleneckKind) -> Option<Bottleneck> {
        let message = "Finding.".to_owned();
        Some(Bottleneck { kind: kind.into(), message, remedy: "Remedy.".to_owned(), ..Bottleneck::default() })
    }

    #[test]
    fn unknown_parts_are_not_shown_as_zero() {
        let unknown =
            LatencyBreakdown { per_second: 400.0, total_ns: 80_000_000, ..LatencyBreakdown::default() };
        let known = LatencyBreakdown {
            queue_ns: Some(0),
            network_ns: Some(0),
            device_ns: Some(80_000_000),
            ..unknown
        };
        let replica = |node: &str, path: &str, writes| ReplicaLatency {
            node: node.to_owned(),
            pool: format!("{node}/fast"),
            path: path.to_owned(),
            writes,
            ..ReplicaLatency::default()
        };
        let text = render(&MeasureLatencyResponse {
            writes: Some(known),
            replicas: vec![
                replica("a", "/dev/sda", Some(known)),
                replica("b", "", Some(unknown)),
                replica("c", "", None),
            ],
            bottleneck: bottleneck(BottleneckKind::Device),
            ..MeasureLatencyResponse::default()
        });
        assert_eq!(text.matches("unknown").count(), 3, "{text}");
        for expected in ["a:/dev/sda", "b/fast", "out of sync", "80.0 ms", "Bottleneck: Finding.\nRemedy.\n"]
        {
            assert!(text.contains(expected), "{expected} in {text}");
        }
    }

    #[test]
    fn idle_volume_has_no_tables() {
        let bottleneck = bottleneck(BottleneckKind::Idle);
        let text = render(&MeasureLatencyResponse { bottleneck, ..MeasureLatencyResponse::default() });
        assert_eq!(text, "Finding.\nRemedy.\n");
    }
}
