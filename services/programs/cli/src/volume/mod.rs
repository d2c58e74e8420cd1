//! `ashlar volume`: creates, shows, updates and deletes volumes.

mod clone;
pub(crate) mod create;
mod details;
mod integrity;
mod limits;
pub(crate) mod list;
mod reservation;
mod security;
mod transfer;
mod update;
mod wait;

use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_proto::credential::Channel;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    DeleteVolumeRequest, GetVolumeRequest, ListSnapshotsRequest, Replica, ScrubStage, Volume, VolumeHealth,
};
use clap::{Args, Subcommand};
use serde_json::json;
use tonic::Status;

pub(crate) use self::create::fetch_with_paths;
use crate::api::ApiArgs;
use crate::backup;
use crate::exit::{Failure, Outcome};
use crate::health::render_conditions;
use crate::output::{self, Column, Format, render_table, table};
use crate::snapshot::list::all_snapshots;
use crate::units::format_bytes;
use crate::watch::{ListArgs, WatchArgs};

/// Manage volumes
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List volumes
    List(ListArgs),
    /// Show a volume's health, usage, hosts, snapshots, replicas and scrub status
    Show(ShowArgs),
    /// Create a replicated volume
    Create(create::CreateArgs),
    /// Create a volume from a snapshot or another volume, without copying data
    Clone(clone::CloneArgs),
    /// Copy the data that a clone shares with its source, making it independent
    Flatten(clone::FlattenArgs),
    /// Return a detached volume to one of its snapshots
    Revert(clone::RevertArgs),
    /// Create a volume from a raw or qcow2 image, a block device or a pipe
    Import(transfer::ImportArgs),
    /// Write a volume or snapshot to a raw or qcow2 image, a block device or a pipe
    Export(transfer::ExportArgs),
    /// Make a standby an ordinary volume, with the last backup that it has applied
    Promote(backup::restore::PromoteArgs),
    /// Wait until a volume is healthy, available or degraded
    Wait(wait::VolumeWaitArgs),
    /// Print the `nvme connect` commands for all paths to a volume
    Connect(create::ConnectArgs),
    /// Change a volume's replica count, pool class or limits
    Set(update::SetArgs),
    /// Rename a volume. Its hosts stay connected
    Rename(update::RenameArgs),
    /// Expand a volume online
    Resize(update::ResizeArgs),
    /// Grant a host access to a volume
    Grant(update::GrantArgs),
    /// Revoke a host's access to a volume
    Revoke(update::RevokeArgs),
    /// Switch a volume's primary over to another node
    Move(update::MoveArgs),
    /// Recover a volume from a stale replica after losing all in-sync replicas. Loses data
    Recover(update::RecoverArgs),
    /// Verify and repair all replicas of a volume, its snapshots and the data that it inherits
    Scrub(integrity::ScrubArgs),
    /// Make blocks without a valid replica readable as they are. Reads may return wrong data
    AcceptLostBlocks(integrity::AcceptArgs),
    /// Remove a volume's NVMe reservation and all its registrants. Fenced hosts can write again
    ClearReservation(reservation::ClearArgs),
    /// Permanently delete a volume and its data, but not its snapshots and clones
    Delete(DeleteArgs),
}

/// Options of `ashlar volume show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    /// Volume name or ID. Defaults to a summary of all volumes
    name: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// Volume name or ID
    name: String,
    /// Confirm that the volume's data will be destroyed
    #[arg(long)]
    yes: bool,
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
        VolumeCommand::Show(args) => args.watch.show(|| show(args, format)),
        VolumeCommand::Create(args) => create::create(args),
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
        VolumeCommand::ClearReservation(args) => reservation::clear(args),
        VolumeCommand::Delete(args) => delete(args),
    }
}

/// Fetches the current state of a volume by name or ID.
pub(crate) async fn fetch(channel: Channel, name: &str) -> Result<Volume, Status> {
    let request = GetVolumeRequest { name: format!("volumes/{name}"), ..GetVolumeRequest::default() };
    Ok(VolumeServiceClient::new(channel).get_volume(request).await?.into_inner().volume.unwrap_or_default())
}

fn delete(args: &DeleteArgs) -> Outcome {
    let action = format!("deleting volume {}", args.name);
    if !args.yes {
        return Err(Failure::usage(action, "all data will be lost, except for its snapshots")
            .hint("use --yes to confirm"));
    }
    let request = DeleteVolumeRequest { name: format!("volumes/{}", args.name), force: args.force };
    args.node
        .call(&action, async |channel| VolumeServiceClient::new(channel).delete_volume(request).await)?;
    let name = &args.name;
    let request = ListSnapshotsRequest { volume: format!("volumes/{name}"), ..Default::default() };
    // The volume is already deleted, so a failed listing must not fail the command.
    let listing = args.node.call("listing snapshots", async |channel| all_snapshots(channel, request).await);
    let note = match listing.is_ok_and(|listing| !listing.snapshots.is_empty()) {
        true => format!("; snapshots remain, see `ashlar snapshot list {name}`"),
        false => String::new(),
    };
    output::print_success(&format!("volume {name} deleted{note}"))
}

fn show(args: &ShowArgs, format: Format) -> Outcome<String> {
    let (volumes, snapshots) = match &args.name {
        Some(name) => {
            details::fetch(&args.node, name).map(|(volume, snapshots)| (vec![volume], snapshots))?
        }
        None => (args.node.call("listing volumes", list::all_volumes)?, None),
    };
    if format == Format::Structured {
        let volumes = volumes.iter().map(output::message).collect::<Outcome<Vec<_>>>()?;
        let snapshots = snapshots.map(|all| all.iter().map(output::message).collect::<Outcome<Vec<_>>>());
        return output::document(&json!({ "volumes": volumes, "snapshots": snapshots.transpose()? }));
    }
    let named = volumes.first().filter(|_| args.name.is_some());
    let details = named.map(|volume| details::render(volume, snapshots.as_deref()));
    Ok(tables(&volumes, &details.unwrap_or_default()))
}

/// Renders the volume, replica and scrub tables, with `details` after the first.
fn tables(all: &[Volume], details: &str) -> String {
    let mut volumes = table(&[
        Column::Text("volume"),
        Column::Text("health"),
        Column::Number("size"),
        Column::Number("corrupted"),
        Column::Number("repaired"),
        Column::Number("failed reads"),
        Column::Text("failure domain"),
    ]);
    let mut scrubs = table(&[
        Column::Text("volume"),
        Column::Text("scrub"),
        Column::Number("done"),
        Column::Number("verified"),
        Column::Number("bad"),
        Column::Number("divergent"),
        Column::Number("lost"),
        Column::Number("unread"),
        Column::Number("last scrub"),
    ]);
    for volume in all {
        let blocks = volume.blocks.unwrap_or_default();
        volumes.add_row([
            volume.display_name.clone(),
            health(volume.health()).to_owned(),
            format_bytes(volume.size_bytes),
            blocks.corrupted.to_string(),
            blocks.repaired.to_string(),
            blocks.lost.to_string(),
            volume.failure_domain.clone(),
        ]);
        // Scrub status is not available for every volume.
        if volume.scrub.is_some() {
            scrubs.add_row(scrub_row(volume));
        }
    }
    let status = |volume: &Volume| match (volume.primary_node.as_str(), render_conditions(&volume.conditions))
    {
        ("", conditions) => conditions,
        (node, conditions) => format!("{}: primary is {node}\n{conditions}", volume.display_name),
    };
    let limits = all.iter().filter_map(|volume| {
        Some(format!("{}: I/O limit is {}\n", volume.display_name, limits::describe(volume.io_limits)?))
    });
    let labels = all.iter().filter(|volume| !volume.labels.is_empty()).map(|volume| {
        let mut labels = Vec::from_iter(volume.labels.iter().map(|(key, value)| format!("{key}={value}")));
        labels.sort();
        format!("{}: labels are {}\n", volume.display_name, labels.join(", "))
    });
    let security = all.iter().filter_map(|volume| {
        Some(format!("{}: requires {}\n", volume.display_name, security::describe(volume.required_security)?))
    });
    let encrypted = all.iter().filter(|volume| volume.encrypted).map(|volume| {
        format!("{}: encrypted under master key {}\n", volume.display_name, volume.master_key_id)
    });
    let thick = all.iter().filter(|volume| volume.thick_snapshots);
    let thick = thick.map(|volume| format!("{}: snapshots are thick\n", volume.display_name));
    let origins = all.iter().filter_map(clone::describe_origin);
    let requested = all.iter().filter_map(integrity::describe_scrub);
    let primary_status: String = all
        .iter()
        .map(status)
        .chain(all.iter().filter_map(backup::restore::describe_population))
        .chain(origins)
        .chain(encrypted)
        .chain(thick)
        .chain(requested)
        .chain(security)
        .chain(limits)
        .chain(labels)
        .collect();
    let all_replicas =
        all.iter().flat_map(|volume| volume.replicas.iter().map(move |replica| (volume, replica)));
    let volumes = render_table(&volumes);
    let replicas = replica_table(all_replicas);
    let scrubs = render_table(&scrubs);
    let registrants = reservation::render(all);
    let lost = integrity::render_lost_ranges(all);
    format!("{volumes}{primary_status}{details}{lost}{registrants}\n{replicas}\n{scrubs}")
}

/// Renders a table with one row per replica.
pub(crate) fn replica_table<'a>(all: impl IntoIterator<Item = (&'a Volume, &'a Replica)>) -> String {
    let mut replicas = table(&[
        Column::Text("volume"),
        Column::Text("pool"),
        Column::Text("state"),
        Column::Number("done"),
        Column::Number("rate"),
        Column::Number("ETA"),
    ]);
    for (volume, replica) in all {
        replicas.add_row(replica_row(&volume.display_name, replica));
    }
    render_table(&replicas)
}

fn health(health: VolumeHealth) -> &'static str {
    match health {
        VolumeHealth::Unspecified | VolumeHealth::Unknown => "unknown",
        VolumeHealth::Healthy => "healthy",
        VolumeHealth::Resyncing => "resyncing",
        VolumeHealth::Degraded => "degraded",
        VolumeHealth::Unavailable => "unavailable",
    }
}

pub(crate) fn percent(done: u64, total: u64) -> String {
    format!("{:.1} %", done as f64 * 100.0 / total.max(1) as f64)
}

fn scrub_row(volume: &Volume) -> [String; 9] {
    let scrub = volume.scrub.unwrap_or_default();
    let (stage, done) = match scrub.stage() {
        ScrubStage::Unspecified => ("?", String::new()),
        ScrubStage::Running => ("running", percent(scrub.done_bytes, volume.size_bytes)),
        ScrubStage::Interrupted => ("interrupted", percent(scrub.done_bytes, volume.size_bytes)),
        ScrubStage::Waiting => ("waiting", String::new()),
    };
    [
        volume.display_name.clone(),
        stage.to_owned(),
        done,
        format_bytes(scrub.verified_bytes),
        scrub.bad_blocks.to_string(),
        scrub.divergent_blocks.to_string(),
        scrub.lost_blocks.to_string(),
        scrub.unread_blocks.to_string(),
        age(scrub.end_time),
    ]
}

/// Formats the time since an event, such as `3 min ago`.
pub(crate) fn age(time: Option<prost_types::Timestamp>) -> String {
    let Some(time) = time else { return "never".to_owned() };
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    format!("{} ago", format_age(now_s.saturating_sub(u64::try_from(time.seconds).unwrap_or(0))))
}

/// Formats an age in the largest whole unit.
pub(crate) fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..86_400 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

fn replica_row(volume: &str, replica: &Replica) -> [String; 6] {
    let state = match (replica.segments_offline, replica.segments_resyncing) {
        (0, 0) => "in sync".to_owned(),
        (0, _) => "resyncing".to_owned(),
        _ if replica.reason.is_empty() => "offline".to_owned(),
        _ => format!("offline: {}", replica.reason),
    };
    let [done, rate, eta] = match replica.resync {
        Some(resync) => [
            percent(resync.done_bytes, resync.total_bytes),
            format!("{}/s", format_bytes(resync.bytes_per_second)),
            resync.remaining.map_or_else(String::new, |eta| format!("{} s", eta.seconds)),
        ],
        None => Default::default(),
    };
    [volume.to_owned(), replica.pool.clone(), state, done, rate, eta]
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::{BlockCounts, Resync, Scrub};

    use super::*;
    use crate::layout::tests::{assert_fits_with_names, long_name};

    #[test]
    fn long_names_fit_a_terminal() {
        let [volume, node, pool] = ["db", "a", "fast"].map(long_name);
        let reason = "the replica node has been unreachable for longer than the timeout".to_owned();
        let replica =
            Replica { pool: format!("{node}/{pool}"), segments_offline: 1, reason, ..Replica::default() };
        let long_volume = Volume {
            display_name: volume.clone(),
            replicas: vec![replica],
            scrub: Some(Scrub::default()),
            reason: format!("the last in-sync replica is on {node}, which is unreachable"),
            ..Volume::default()
        };
        assert_fits_with_names(&tables(&[long_volume], ""), &[&volume, &node]);
    }

    #[test]
    fn tables_show_resync_offline_and_scrub_status() {
        let replica = |pool: &str, offline, resync: bool, reason: &str| Replica {
            pool: pool.to_owned(),
            segments_offline: offline,
            segments_resyncing: u64::from(resync),
            resync: resync.then_some(Resync {
                done_bytes: 50,
                total_bytes: 200,
                bytes_per_second: 2048,
                remaining: Some(prost_types::Duration { seconds: 7, nanos: 0 }),
            }),
            reason: reason.to_owned(),
            ..Replica::default()
        };
        let volume = Volume {
            display_name: "db".to_owned(),
            health: VolumeHealth::Resyncing.into(),
            size_bytes: 1 << 30,
            blocks: Some(BlockCounts { corrupted: 3, ..BlockCounts::default() }),
            replicas: vec![
                replica("a", 0, false, ""),
                replica("b", 0, true, ""),
                replica("c", 1, false, "timeout"),
            ],
            scrub: Some(Scrub {
                stage: ScrubStage::Running.into(),
                done_bytes: 1 << 28,
                verified_bytes: 5 << 20,
                bad_blocks: 17,
                end_time: Some(prost_types::Timestamp { seconds: 1000, nanos: 0 }),
                ..Scrub::default()
            }),
            ..Volume::default()
        };
        let text = tables(&[volume], "");
        for expected in ["resyncing", "1 GiB", "in sync", "25.0 %", "2 KiB/s", "7 s", "offline: timeout"]
            .into_iter()
            .chain(["running", "5 MiB", "17", " d ago"])
        {
            assert!(text.contains(expected), "{expected} in {text}");
        }
    }
}
