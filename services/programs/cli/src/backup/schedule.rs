//! `ashlar backup schedule`: periodic backups with retention.

use ashlar_client::api::ApiArgs;
use ashlar_client::display::{format_interval, format_time, parse_interval};
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{
    BackupSchedule, DeleteBackupScheduleRequest, ListBackupSchedulesRequest, ListBackupSchedulesResponse,
    SetBackupScheduleRequest, SnapshotSchedule,
};
use clap::{Args, Subcommand};

use super::names::TargetArg;
use crate::qualified::Qualified;
use crate::snapshot::schedule::NamedArgs;

/// Make backups of one volume periodically. See also `ashlar policy`
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// List schedules
    List(ApiArgs),
    /// Create or change a schedule
    Set(SetArgs),
    /// Delete a schedule, but not its backups
    Delete(DeleteArgs),
}

/// Options of `ashlar backup schedule set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// Time between backups, at least 1m
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    every: u32,
    /// Number of backups to keep. Older ones of this schedule are deleted
    #[arg(long, value_name = "COUNT")]
    keep: u32,
    #[command(flatten)]
    target: TargetArg,
    #[command(flatten)]
    named: NamedArgs,
}

/// Options of `ashlar backup schedule delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: TargetArg,
    #[command(flatten)]
    named: NamedArgs,
}

/// Runs `ashlar backup schedule`.
pub(super) fn run(command: &ScheduleCommand, format: Format) -> Outcome {
    match command {
        ScheduleCommand::List(node) => {
            let all = node.call("listing backup schedules", async |channel| {
                BackupServiceClient::new(channel)
                    .list_backup_schedules(ListBackupSchedulesRequest::default())
                    .await
            })?;
            output::print(&format.render(all.get_ref(), render)?)
        }
        ScheduleCommand::Set(SetArgs { every, keep, target, named }) => {
            let Qualified { volume, name } = named.parse()?;
            let schedule = BackupSchedule {
                volume: format!("volumes/{volume}"),
                target: target.resource_name(),
                policy: Some(SnapshotSchedule {
                    display_name: name.to_owned(),
                    interval_seconds: *every,
                    keep: *keep,
                }),
                next_time: None,
            };
            let request = SetBackupScheduleRequest { schedule: Some(schedule) };
            named
                .node
                .call(&format!("setting backup schedule {name} of volume {volume}"), async |channel| {
                    BackupServiceClient::new(channel).set_backup_schedule(request).await
                })?;
            let every = format_interval(*every);
            output::print_success(&format!(
                "backup schedule {name} of volume {volume} set: every {every}, keep {keep}"
            ))
        }
        ScheduleCommand::Delete(DeleteArgs { target, named }) => {
            let Qualified { volume, name } = named.parse()?;
            let request = DeleteBackupScheduleRequest {
                volume: format!("volumes/{volume}"),
                target: target.resource_name(),
                display_name: name.to_owned(),
            };
            named
                .node
                .call(&format!("deleting backup schedule {name} of volume {volume}"), async |channel| {
                    BackupServiceClient::new(channel).delete_backup_schedule(request).await
                })?;
            output::print_success(&format!(
                "backup schedule {name} of volume {volume} deleted; its backups remain"
            ))
        }
    }
}

fn render(all: &ListBackupSchedulesResponse) -> String {
    let mut rows = table(&[
        Column::Text("volume"),
        Column::Text("schedule"),
        Column::Text("target"),
        Column::Number("every"),
        Column::Number("keep"),
        Column::Id("next"),
    ]);
    for BackupSchedule { volume, target, policy, next_time } in &all.schedules {
        let SnapshotSchedule { display_name, interval_seconds, keep } = policy.clone().unwrap_or_default();
        rows.add_row([
            volume.trim_start_matches("volumes/"),
            &display_name,
            target.trim_start_matches("backupTargets/"),
            &format_interval(interval_seconds),
            &keep.to_string(),
            &format_time(*next_time),
        ]);
    }
    render_table(&rows)
}
