//! `ashlar snapshot`: creates, shows, compares and deletes snapshots.

mod diff;
mod list;
pub(crate) mod names;

use ashlar_client::api::ApiArgs;
use ashlar_client::confirm;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::{CreateSnapshotRequest, DeleteSnapshotRequest, Snapshot};
use clap::{Args, Subcommand};

use self::names::{members, resource_name};
use crate::qualified::Group;
use crate::wait::WaitArgs;

/// Manage snapshots
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// List snapshots with their exclusive and shared space
    List(list::ListArgs),
    /// Show a snapshot and its clones
    Show(list::ShowArgs),
    /// Take a crash-consistent snapshot of one volume, or of several at the same instant
    Create(CreateArgs),
    /// List the byte ranges that a snapshot has allocated, or that differ from another
    Diff(diff::DiffArgs),
    /// Permanently delete a snapshot. Its clones keep their data
    Delete(DeleteArgs),
}

/// Options of `ashlar snapshot create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// Volume and name of the snapshot. Repeat with the same name for several volumes
    #[arg(required = true, value_name = "VOLUME@NAME")]
    names: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar snapshot delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// VOLUME@NAME, or the name or ID of a snapshot or a whole group
    #[arg(value_name = "SNAPSHOT")]
    name: String,
    /// Confirm that the snapshot's data will be destroyed
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar snapshot`.
pub(crate) fn run(command: &SnapshotCommand, format: Format) -> Outcome {
    match command {
        SnapshotCommand::List(args) => list::list(args, format),
        SnapshotCommand::Show(args) => list::show(args, format),
        SnapshotCommand::Create(args) => create(args),
        SnapshotCommand::Diff(args) => diff::run(args, format),
        SnapshotCommand::Delete(args) => delete(args),
    }
}

fn volume_names(group: &[Snapshot]) -> String {
    let mut names = Vec::from_iter(group.iter().map(|member| member.volume.as_str()));
    names.sort_unstable();
    names.join(", ")
}

fn create(args: &CreateArgs) -> Outcome {
    let CreateArgs { names, wait } = args;
    let group = Group::parse(names)?;
    let name = group.name;
    let request = CreateSnapshotRequest { display_name: name.to_owned(), volumes: group.volume_resources() };
    let response = wait.call_after_flatten(&format!("creating snapshot {name}"), async |channel| {
        Ok(SnapshotServiceClient::new(channel).create_snapshot(request.clone()).await?.into_inner())
    })?;
    let outcome = match response.snapshots.first() {
        Some(existing) if response.already_existed => {
            format!("already exists; it was taken at {}", list::created(existing))
        }
        _ => "created".to_owned(),
    };
    let volumes = volume_names(&response.snapshots);
    output::print_updated(&response, &format!("snapshot {name} of {volumes} {outcome}"))
}

fn delete(args: &DeleteArgs) -> Outcome {
    let action = format!("deleting snapshot {}", args.name);
    let group = args.node.call(&action, async |channel| members(channel, &args.name).await)?;
    let consequence = if group.len() > 1 && group.iter().all(|member| member.uid == group[0].uid) {
        let volumes = volume_names(&group);
        format!("the snapshots of volumes {volumes} will be lost; VOLUME@{} would delete only one", args.name)
    } else {
        "its data will be lost".to_owned()
    };
    confirm::require(&action, args.yes, &consequence)?;
    let request = DeleteSnapshotRequest { name: resource_name(&args.name) };
    args.node
        .call(&action, async |channel| SnapshotServiceClient::new(channel).delete_snapshot(request).await)?;
    let volumes = if group.len() > 1 { format!(" of {}", volume_names(&group)) } else { String::new() };
    output::print_success(&format!("snapshot {}{volumes} deleted", args.name))
}
