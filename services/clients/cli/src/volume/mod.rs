//! `ashlar volume`: creates, shows, updates and deletes volumes.

mod attach;
mod clone;
pub(crate) mod create;
mod details;
mod integrity;
mod latency;
mod list;
mod reservation;
pub(crate) mod show;
pub(crate) mod spec;
mod transfer;
mod update;
mod wait;

use ashlar_client::api::ApiArgs;
use ashlar_client::confirm;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_client::requests::all_snapshots;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{DeleteVolumeRequest, ListSnapshotsRequest};
use clap::{Args, Subcommand};

use crate::watch::ListArgs;
use crate::{backup, trash};

/// Manage volumes
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List volumes
    List(ListArgs),
    /// Show a volume's health, usage, hosts, snapshots, replicas and scrub status
    Show(show::ShowArgs),
    /// Create a replicated volume
    Create(create::CreateArgs),
    /// Connect a volume to this host, and optionally mount it. Both survive a reboot
    Attach(attach::AttachArgs),
    /// Unmount and disconnect a volume that is attached to this host, unless it is in use
    Detach(attach::DetachArgs),
    /// Expand a volume online
    Resize(update::ResizeArgs),
    /// Change a volume's replica count, pool class, limits, write cache mode or delete protection
    Set(update::SetArgs),
    /// Rename a volume, which keeps its hosts connected, or move a detached one to another project
    Rename(update::RenameArgs),
    /// Create a volume from a snapshot or another volume, without copying data
    Clone(clone::CloneArgs),
    /// Return a detached volume to one of its snapshots
    Revert(clone::RevertArgs),
    /// Move a volume to the trash. Its clones, backups and manual snapshots remain
    Delete(DeleteArgs),
    /// Bring a deleted volume back from the trash
    Undelete(trash::UndeleteArgs),
    /// Measure where a volume's reads and writes spend their time, and name the bottleneck
    Latency(latency::LatencyArgs),
    /// Create a volume from a disk image, a URL, a block device or a pipe
    Import(transfer::ImportArgs),
    /// Write a volume or snapshot to a raw or qcow2 image, a block device or a pipe
    Export(transfer::ExportArgs),
    /// Wait until a volume is healthy, available or degraded
    Wait(wait::VolumeWaitArgs),
    /// Grant a host access to a volume
    Grant(update::GrantArgs),
    /// Revoke a host's access to a volume
    Revoke(update::RevokeArgs),
    /// Print the `nvme connect` commands for all paths to a volume
    Connect(create::ConnectArgs),
    /// Copy the data that a clone shares with its source, making it independent
    Flatten(clone::FlattenArgs),
    /// Apply the newest backup to a standby, and make it an ordinary volume
    Promote(backup::restore::PromoteArgs),
    /// Switch a volume's primary over to another node
    Move(update::MoveArgs),
    /// Stop waiting for absent replicas, or recover from a stale one. Loses unflushed or missed writes
    Recover(update::RecoverArgs),
    /// Verify and repair all replicas of a volume, its snapshots and the data that it inherits
    Scrub(integrity::ScrubArgs),
    /// Make blocks without a valid replica readable as they are. Reads may return wrong data
    AcceptLostBlocks(integrity::AcceptArgs),
    /// Clear the list and the warning that `ashlar backup restore --skip-damaged` has left. The data stays as it is
    AcknowledgeDamage(backup::damage::AcknowledgeArgs),
    /// Remove a volume's NVMe reservation and all its registrants. Fenced hosts can write again
    ClearReservation(reservation::ClearArgs),
}

/// Options of `ashlar volume delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Confirm that the volume's data will be destroyed when it leaves the trash, by default after a day
    #[arg(long)]
    yes: bool,
    /// Skip the trash, and destroy the data now
    #[arg(long)]
    purge: bool,
    /// Delete the volume even if hosts are connected
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar volume`.
pub(crate) fn run(command: &VolumeCommand, format: Format) -> Outcome {
    match command {
        VolumeCommand::List(args) => list::run(args, format),
        VolumeCommand::Show(args) => show::run(args, format),
        VolumeCommand::Latency(args) => latency::run(args, format),
        VolumeCommand::Create(args) => create::create(args),
        VolumeCommand::Attach(args) => attach::attach(args, format),
        VolumeCommand::Detach(args) => attach::detach(args),
        VolumeCommand::Clone(args) => clone::clone(args),
        VolumeCommand::Flatten(args) => clone::flatten(args),
        VolumeCommand::Revert(args) => clone::revert(args),
        VolumeCommand::Import(args) => transfer::import(args),
        VolumeCommand::Export(args) => transfer::export(args),
        VolumeCommand::Promote(args) => backup::restore::promote(args),
        VolumeCommand::Wait(args) => wait::run(args),
        VolumeCommand::Connect(args) => create::connect(args, format),
        VolumeCommand::Set(args) => update::set(args),
        VolumeCommand::Rename(args) => update::rename(args),
        VolumeCommand::Resize(args) => update::resize(args),
        VolumeCommand::Grant(args) => update::grant(args),
        VolumeCommand::Revoke(args) => update::revoke(args),
        VolumeCommand::Move(args) => update::move_primary(args),
        VolumeCommand::Recover(args) => update::recover(args),
        VolumeCommand::Scrub(args) => integrity::scrub(args),
        VolumeCommand::AcceptLostBlocks(args) => integrity::accept(args),
        VolumeCommand::AcknowledgeDamage(args) => backup::damage::acknowledge(args),
        VolumeCommand::ClearReservation(args) => reservation::clear(args),
        VolumeCommand::Delete(args) => delete(args),
        VolumeCommand::Undelete(args) => trash::undelete(args),
    }
}

fn delete(args: &DeleteArgs) -> Outcome {
    let action = format!("deleting volume {}", args.name);
    let when = if args.purge { "" } else { ", once it is purged from the trash" };
    confirm::require(
        &action,
        args.yes,
        &format!("all data will be lost, except for backups and manual snapshots{when}"),
    )?;
    let request =
        DeleteVolumeRequest { name: format!("volumes/{}", args.name), force: args.force, purge: args.purge };
    let response = args
        .node
        .call(&action, async |channel| VolumeServiceClient::new(channel).delete_volume(request).await)?;
    let name = &args.name;
    let request = ListSnapshotsRequest { volume: format!("volumes/{name}"), ..Default::default() };
    // The volume is already deleted, so a failed listing must not fail the command.
    let listing = args.node.call("listing snapshots", async |channel| all_snapshots(channel, request).await);
    let note = if listing.is_ok_and(|listing| !listing.snapshots.is_empty()) {
        format!("; snapshots remain, see `ashlar snapshot list {name}`")
    } else {
        String::new()
    };
    let outcome = match response.into_inner().trashed_as.as_str() {
        "" => "deleted permanently".to_owned(),
        trashed_as => format!("deleted; to undo that, run `ashlar volume undelete {trashed_as}`"),
    };
    output::print_success(&format!("volume {name} {outcome}{note}"))
}
