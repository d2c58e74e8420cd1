//! `ashlar snapshot schedule`: periodic snapshots with retention.

use ashlar_client::api::ApiArgs;
use ashlar_client::display::{format_interval, parse_interval};
use ashlar_client::exit::Outcome;
use ashlar_client::naming::named_volumes;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::requests::fetch_volume;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::{DeleteSnapshotScheduleRequest, SetSnapshotScheduleRequest, SnapshotSchedule};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::qualified::Qualified;
use crate::watch::WatchArgs;

/// Take snapshots of one volume periodically. See also `ashlar policy`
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
    /// Volume and name of the schedule
    #[arg(value_name = "VOLUME@NAME")]
    schedule: String,
    /// The name, in the spelling `VOLUME NAME`
    #[arg(hide = true)]
    name: Option<String>,
    #[command(flatten)]
    pub(crate) node: ApiArgs,
}

impl NamedArgs {
    pub(crate) fn parse(&self) -> Outcome<Qualified<'_>> {
        Qualified::parse_pair(&self.schedule, self.name.as_deref())
    }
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
        Some(name) => Ok(vec![fetch_volume(channel, name).await?]),
        None => named_volumes(channel).await,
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
    let SetArgs { every, keep, named } = args;
    let Qualified { volume, name } = named.parse()?;
    let schedule = SnapshotSchedule { display_name: name.to_owned(), interval_seconds: *every, keep: *keep };
    let request =
        SetSnapshotScheduleRequest { volume: format!("volumes/{volume}"), schedule: Some(schedule.clone()) };
    named.node.call(&format!("setting schedule {name} of volume {volume}"), async |channel| {
        SnapshotServiceClient::new(channel).set_snapshot_schedule(request).await
    })?;
    let summary =
        format!("schedule {name} of volume {volume} set: every {}, keep {keep}", format_interval(*every));
    output::print_updated(&schedule, &summary)
}

fn delete(args: &NamedArgs) -> Outcome {
    let Qualified { volume, name } = args.parse()?;
    let request =
        DeleteSnapshotScheduleRequest { volume: format!("volumes/{volume}"), display_name: name.to_owned() };
    args.node.call(&format!("deleting schedule {name} of volume {volume}"), async |channel| {
        SnapshotServiceClient::new(channel).delete_snapshot_schedule(request).await
    })?;
    output::print_success(&format!("schedule {name} of volume {volume} deleted; its snapshots remain"))
}
