//! `ashlar backup`: creates, verifies and deletes backups.

pub(crate) mod claims;
pub(crate) mod damage;
mod dismiss;
mod in_place;
pub(crate) mod list;
mod names;
mod offline;
mod recover;
mod recovery_plan;
pub(crate) mod restore;
mod target;

use ashlar_client::api::ApiArgs;
use ashlar_client::confirm;
use ashlar_client::describe;
use ashlar_client::display::format_time;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::progress::Progress;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{
    Backup, BackupState, CreateBackupRequest, DeleteBackupRequest, DeleteBackupSeriesRequest,
    GetBackupRequest, VerifyBackupRequest,
};
use clap::{Args, Subcommand};

use self::names::{TargetArg, full_name};
use crate::qualified::{Group, Qualified};
use crate::snapshot;
use crate::wait::WaitArgs;

/// Back up volumes to a directory or S3, and restore them
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BackupCommand {
    /// Manage the directories and buckets that store backups
    #[command(subcommand)]
    Target(target::TargetCommand),
    /// List backups, including those of other clusters
    List(list::ListArgs),
    /// Show a backup
    Show(NamedArgs),
    /// Back up one volume, or several at the same instant. Only changed blocks are uploaded
    Create(CreateArgs),
    /// Download and verify everything that a backup needs
    Verify(NamedArgs),
    /// Create a volume or a standby from a backup, or restore one into an existing volume
    Restore(Box<restore::RestoreArgs>),
    /// Recover the volumes of a lost cluster with their settings, and continue their backups
    Recover(Box<recover::RecoverArgs>),
    /// Write a backup to an image file or a block device. Needs no cluster
    Export(offline::ExportArgs),
    /// Permanently delete a backup, or cancel one that is pending. Other backups are not affected
    Delete(DeleteArgs),
    /// Permanently delete all backups that a cluster which no longer exists has made of a volume
    DeleteSeries(DeleteSeriesArgs),
    /// Stop warning that a recovery of the control plane has ended the backups of a volume
    Dismiss(dismiss::DismissArgs),
}

/// Options of commands that take one backup.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedArgs {
    /// VOLUME@NAME, a backup ID, or a volume name for its newest backup
    backup: String,
    #[command(flatten)]
    target: TargetArg,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar backup create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// Volume and name of the backup. Repeat with the same name for several volumes
    #[arg(required = true, value_name = "VOLUME@NAME")]
    names: Vec<String>,
    /// Back up this snapshot instead of the current contents. To back up a whole group, give only NAME
    #[arg(long)]
    snapshot: Option<String>,
    #[command(flatten)]
    target: TargetArg,
    /// Return once the snapshot is taken, without waiting for the upload
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar backup delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// VOLUME@NAME, or a backup ID
    backup: String,
    #[command(flatten)]
    target: TargetArg,
    /// Confirm that the backup will be destroyed
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar backup delete-series`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteSeriesArgs {
    /// Series ID, from `ashlar backup show`
    #[arg(value_name = "ID")]
    series: String,
    #[command(flatten)]
    target: TargetArg,
    /// Confirm that the backups will be destroyed, and that no cluster still adds to them
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs `ashlar backup`.
pub(crate) fn run(command: &BackupCommand, format: Format) -> Outcome {
    match command {
        BackupCommand::Target(command) => target::run(command, format),
        BackupCommand::List(args) => list::list(args, format),
        BackupCommand::Show(NamedArgs { backup, target, wait }) => {
            let found =
                fetch(&wait.per_request(), &format!("getting backup {backup}"), target.backup_name(backup))?;
            output::print(&format.render(&found, list::render_one)?)
        }
        BackupCommand::Create(args) => create(args),
        BackupCommand::Verify(args) => verify(args),
        BackupCommand::Restore(args) => restore::restore(args),
        BackupCommand::Recover(args) => recover::recover(args, format),
        BackupCommand::Export(args) => offline::export(args),
        BackupCommand::Delete(args) => delete(args),
        BackupCommand::DeleteSeries(args) => delete_series(args),
        BackupCommand::Dismiss(args) => dismiss::run(args),
    }
}

fn fetch(node: &ApiArgs, action: &str, name: String) -> Outcome<Backup> {
    let request = GetBackupRequest { name };
    let response =
        node.call(action, async |channel| BackupServiceClient::new(channel).get_backup(request).await)?;
    Ok(response.into_inner().backup.unwrap_or_default())
}

fn create_request(names: &[String], snapshot: Option<&str>) -> Outcome<CreateBackupRequest> {
    let Some(snapshot) = snapshot else {
        let group = Group::parse(names)?;
        return Ok(CreateBackupRequest {
            display_name: group.name.to_owned(),
            volumes: group.volume_resources(),
            ..CreateBackupRequest::default()
        });
    };
    let action = format!("backing up snapshot {snapshot}");
    let [name] = names else {
        return Err(Failure::usage(action, "the snapshot determines the volumes").hint("give only one name"));
    };
    let request = |name: &str, snapshot: &str| CreateBackupRequest {
        display_name: name.to_owned(),
        snapshot: snapshot::names::resource_name(snapshot),
        ..CreateBackupRequest::default()
    };
    if !name.contains('@') {
        return Ok(request(name, snapshot));
    }
    let Qualified { volume, name } = Qualified::parse(name)?;
    match snapshot.split_once('@') {
        None => Ok(request(name, &format!("{volume}@{snapshot}"))),
        Some((source, _)) if source == volume => Ok(request(name, snapshot)),
        Some((source, _)) => Err(Failure::usage(action, format!("it is not a snapshot of volume {volume}"))
            .hint(format!("name the backup {source}@{name}"))),
    }
}

fn create(args: &CreateArgs) -> Outcome {
    let request = CreateBackupRequest {
        target: args.target.resource_name(),
        ..create_request(&args.names, args.snapshot.as_deref())?
    };
    let action = format!("creating backup {}", request.display_name);
    let mut response = args.wait.call_after_flatten(&action, async |channel| {
        Ok(BackupServiceClient::new(channel).create_backup(request.clone()).await?.into_inner())
    })?;
    let mut lines = Vec::new();
    for backup in &mut response.backups {
        let action = format!("creating backup {}", full_name(backup));
        while backup.state() == BackupState::Pending && !args.no_wait {
            args.wait.for_operation(&action, "uploading", &format!("operations/backup-{}", backup.uid))?;
            *backup = fetch(&args.wait.per_request(), &action, backup.name.clone())?;
        }
        let outcome = match backup.state() {
            BackupState::Failed => return Err(Failure::new(Exit::Failed, action, &backup.error)),
            BackupState::Damaged => {
                return Err(Failure::new(Exit::Failed, action, "it exists, and is damaged"));
            }
            _ if response.already_existed => {
                format!("already exists; it was taken at {}", format_time(backup.create_time))
            }
            BackupState::Complete => {
                format!(
                    "completed: {}, {} uploaded",
                    describe::backup::kind(backup),
                    format_bytes(backup.stored_bytes)
                )
            }
            _ => "started".to_owned(),
        };
        lines.push(format!("backup {} {outcome}", full_name(backup)));
    }
    output::print_updated(&response, &lines.join("\n"))
}

fn verify(NamedArgs { backup, target, wait }: &NamedArgs) -> Outcome {
    let mut request = VerifyBackupRequest { name: target.backup_name(backup), page_token: String::new() };
    let action = format!("verifying backup {backup}");
    let mut progress = None;
    let mut done = 0;
    loop {
        let call = async |channel| BackupServiceClient::new(channel).verify_backup(request).await;
        let page = wait.per_request().call(&action, call)?.into_inner();
        let backup = page.backup.unwrap_or_default();
        done += page.verified_bytes;
        if page.next_page_token.is_empty() {
            drop(progress);
            let summary = format!("backup {} is intact: {} verified", full_name(&backup), format_bytes(done));
            return output::print_updated(&backup, &summary);
        }
        progress.get_or_insert_with(|| Progress::new("verifying", Some(backup.restore_bytes))).set(done);
        request = VerifyBackupRequest { name: backup.name, page_token: page.next_page_token };
    }
}

fn delete(DeleteArgs { backup, target, yes, wait }: &DeleteArgs) -> Outcome {
    let action = format!("deleting backup {backup}");
    let name = target.backup_name(backup);
    confirm::require(&action, *yes, "this cannot be undone")?;
    let call =
        async |channel| BackupServiceClient::new(channel).delete_backup(DeleteBackupRequest { name }).await;
    wait.per_request().call(&action, call)?;
    output::print_success(&format!("backup {backup} deleted"))
}

fn delete_series(DeleteSeriesArgs { series, target, yes, wait }: &DeleteSeriesArgs) -> Outcome {
    let action = format!("deleting backup series {series}");
    let consequence =
        "this deletes all its backups, and cannot be undone; make sure that no cluster still adds to it";
    confirm::require(&action, *yes, consequence)?;
    let request = DeleteBackupSeriesRequest { name: format!("{}/series/{series}", target.resource_name()) };
    let call = async |channel| BackupServiceClient::new(channel).delete_backup_series(request).await;
    wait.per_request().call(&action, call)?;
    output::print_success(&format!("backup series {series} deleted"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_of_a_snapshot_covers_only_the_named_volume() {
        let source = |name: &str, snapshot: &str| {
            create_request(&[name.to_owned()], Some(snapshot)).ok().map(|request| request.snapshot)
        };
        assert_eq!(source("release", "daily").as_deref(), Some("volumes/-/snapshots/daily"));
        assert_eq!(source("db@release", "daily").as_deref(), Some("volumes/db/snapshots/daily"));
        assert_eq!(source("db@release", "db@daily").as_deref(), Some("volumes/db/snapshots/daily"));
        assert_eq!(source("db@release", "logs@daily"), None);
    }
}
