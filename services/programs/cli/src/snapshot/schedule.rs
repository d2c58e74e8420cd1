//! `ashlar snapshot schedule`: periodic snapshots with retention.

use std::time::Duration;

use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::{DeleteSnapshotScheduleRequest, SetSnapshotScheduleRequest, SnapshotSchedule};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::api::ApiArgs;
use crate::exit::Outcome;
use crate::output::{self, Column, Format, render_table, table};
use crate::units::{InvalidValue, parse_duration};
use crate::volume;
use crate::watch::WatchArgs;

/// Take snapshots periodically
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// List schedules
    List(ListArgs),
    /// Create or change a schedule
    Set(SetArgs),
    /// Delete a schedule, but not its snapshots
    Delete(NamedArgs),
}

/// Options of `ashlar snapshot schedule list`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// Volume name or ID. Defaults to all volumes
    volume: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar snapshot schedule set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// Time between snapshots, at least 1m
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    every: u32,
    /// Number of snapshots to keep. Older ones of this schedule are deleted
    #[arg(long, value_name = "COUNT")]
    keep: u32,
    #[command(flatten)]
    named: NamedArgs,
}

/// Options of commands that take one schedule.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedArgs {
    /// Volume name or ID
    pub(crate) volume: String,
    /// Schedule name, such as hourly
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) node: ApiArgs,
}

pub(crate) fn parse_interval(text: &str) -> Result<u32, InvalidValue> {
    u32::try_from(parse_duration(text)?.as_secs())
        .map_err(|_| InvalidValue::new("interval", text, "less than 136 years"))
}

pub(crate) fn format_interval(seconds: u32) -> String {
    humantime::format_duration(Duration::from_secs(seconds.into())).to_string()
}

/// Runs `ashlar snapshot schedule`.
pub(super) fn run(command: &ScheduleCommand, format: Format) -> Outcome {
    match command {
        ScheduleCommand::List(args) => args.watch.show(|| list(args, format)),
        ScheduleCommand::Set(args) => set(args),
        ScheduleCommand::Delete(args) => delete(args),
    }
}

fn list(args: &ListArgs, format: Format) -> Outcome<String> {
    let volumes = args.node.call("listing snapshot schedules", async |channel| match &args.volume {
        Some(name) => Ok(vec![volume::fetch(channel, name).await?]),
        None => volume::list::all_volumes(channel).await,
    })?;
    let all =
        volumes.iter().flat_map(|volume| volume.snapshot_schedules.iter().map(move |item| (volume, item)));
    if format == Format::Structured {
        let items = all.map(|(volume, schedule)| {
            let schedule = output::message(schedule)?;
            Ok(json!({ "volume": volume.display_name, "volume_uid": volume.uid, "schedule": schedule }))
        });
        return output::document(&json!({ "schedules": items.collect::<Outcome<Vec<_>>>()? }));
    }
    let mut rows = table(&[
        Column::Text("volume"),
        Column::Text("schedule"),
        Column::Number("every"),
        Column::Number("keep"),
    ]);
    for (volume, SnapshotSchedule { display_name, interval_seconds, keep }) in all {
        rows.add_row([
            &volume.display_name,
            display_name,
            &format_interval(*interval_seconds),
            &keep.to_string(),
        ]);
    }
    Ok(render_table(&rows))
}

fn set(args: &SetArgs) -> Outcome {
    let SetArgs { every, keep, named: NamedArgs { volume, name, node } } = args;
    let schedule = SnapshotSchedule { display_name: name.clone(), interval_seconds: *every, keep: *keep };
    let request =
        SetSnapshotScheduleRequest { volume: format!("volumes/{volume}"), schedule: Some(schedule.clone()) };
    node.call(&format!("setting schedule {name} of volume {volume}"), async |channel| {
        SnapshotServiceClient::new(channel).set_snapshot_schedule(request).await
    })?;
    let summary =
        format!("schedule {name} of volume {volume} set: every {}, keep {keep}", format_interval(*every));
    output::print_updated(&schedule, &summary)
}

fn delete(args: &NamedArgs) -> Outcome {
    let NamedArgs { volume, name, node } = args;
    let request =
        DeleteSnapshotScheduleRequest { volume: format!("volumes/{volume}"), display_name: name.clone() };
    node.call(&format!("deleting schedule {name} of volume {volume}"), async |channel| {
        SnapshotServiceClient::new(channel).delete_snapshot_schedule(request).await
    })?;
    output::print_success(&format!("schedule {name} of volume {volume} deleted; its snapshots remain"))
}
