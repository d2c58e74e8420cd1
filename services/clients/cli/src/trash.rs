//! `ashlar trash` and `ashlar volume undelete`: deleted volumes that can still be brought back.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_client::api::ApiArgs;
use ashlar_client::confirm;
use ashlar_client::describe;
use ashlar_client::display::{age, allowed_hosts, format_age, health_name, parse_interval};
use ashlar_client::exit::Outcome;
use ashlar_client::naming::{Naming, argument};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::format_bytes;
use ashlar_proto::credential::Channel;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::trash_service_client::TrashServiceClient;
use ashlar_proto::v1::{
    ListTrashRequest, ListTrashResponse, PurgeVolumeRequest, TrashSettings, TrashedVolume,
    UndeleteVolumeRequest, UndeleteVolumeResponse, UpdateTrashSettingsRequest, Volume,
};
use clap::{Args, Subcommand};
use prost_types::FieldMask;
use tonic::Status;

use crate::backup::claims;
use crate::watch::ListArgs;

/// List and purge deleted volumes, and set how long they are kept
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TrashCommand {
    /// List the deleted volumes that `ashlar volume undelete` can bring back
    List(ListArgs),
    /// Permanently delete volumes in the trash, but not their clones, backups and manual snapshots
    Purge(PurgeArgs),
    /// Change how long deleted volumes are kept
    Set(SetArgs),
}

/// Options of `ashlar trash purge`.
#[derive(Debug, Clone, Args)]
pub(crate) struct PurgeArgs {
    /// Names or IDs of volumes in the trash
    #[arg(value_name = "TRASHED", required_unless_present = "all")]
    names: Vec<String>,
    /// Empty the trash
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Confirm that the data will be destroyed
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar trash set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// How long deleted volumes are kept, including those in the trash now. 0 turns the trash off
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    retention: u32,
    /// Confirm a shorter retention, which destroys the data of the volumes that are older
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume undelete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct UndeleteArgs {
    /// Former name of a volume in the trash, its name in `ashlar trash list`, or its ID
    #[arg(value_name = "TRASHED")]
    volume: String,
    /// Give the volume another name
    #[arg(long, value_name = "NEW_NAME")]
    name: Option<String>,
    /// Write the Kubernetes manifests of its claim to this file instead of printing them
    #[arg(long, value_name = "FILE")]
    claims: Option<PathBuf>,
    /// The StorageClass in these manifests. Without one, the claim cannot be expanded
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
    /// Confirm that policies delete the snapshots or backups that they no longer keep
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar trash`.
pub(crate) fn run(command: &TrashCommand, format: Format) -> Outcome {
    match command {
        TrashCommand::List(args) => args.watch.show(|| list(&args.node, format)),
        TrashCommand::Purge(args) => purge(args),
        TrashCommand::Set(args) => set(args),
    }
}

pub(crate) async fn fetch_trash(channel: Channel) -> Result<ListTrashResponse, Status> {
    Ok(TrashServiceClient::new(channel).list_trash(ListTrashRequest {}).await?.into_inner())
}

/// Formats the time until a volume expires, such as `in 23 h`.
fn remaining_time(volume: &TrashedVolume) -> String {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let expiry_s = volume.expire_time.and_then(|time| u64::try_from(time.seconds).ok()).unwrap_or(0);
    format!("in {}", format_age(expiry_s.saturating_sub(now_s)))
}

fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    let (trash, naming) = node.call("listing the trash", async |channel| {
        Ok((fetch_trash(channel.clone()).await?, Naming::fetch(channel).await))
    })?;
    format.render(&trash, |trash| render(trash, &naming))
}

fn render(trash: &ListTrashResponse, naming: &Naming) -> String {
    let has_claims = trash.volumes.iter().any(|volume| !volume.claim.is_empty());
    let mut columns = vec![
        Column::Text("volume"),
        Column::Number("size"),
        Column::Number("holds"),
        Column::Text("health"),
        Column::Text("deleted"),
        Column::Text("expires"),
    ];
    if has_claims {
        columns.push(Column::Text("claim"));
    }
    let mut rows = table(&columns);
    for volume in &trash.volumes {
        let mut cells = vec![
            naming.name(&volume.project, &volume.display_name),
            format_bytes(volume.size_bytes),
            format_bytes(volume.provisioned_bytes),
            health_name(volume.health()).to_owned(),
            age(volume.delete_time),
            remaining_time(volume),
        ];
        if has_claims {
            cells.push(volume.claim.clone());
        }
        rows.add_row(cells);
    }
    format!(
        "{}{}\n",
        render_table(&rows),
        describe::volume::trash_settings(trash.settings.unwrap_or_default())
    )
}

fn purge(args: &PurgeArgs) -> Outcome {
    let PurgeArgs { names, all, yes, node } = args;
    confirm::require(
        "purging the trash",
        *yes,
        "all data will be lost, except for backups and manual snapshots",
    )?;
    let mut names = names.clone();
    if *all {
        let trash = node.call("listing the trash", fetch_trash)?;
        names.extend(trash.volumes.into_iter().map(|volume| volume.uid));
    }
    for name in &names {
        let request = PurgeVolumeRequest { name: format!("trash/{name}") };
        node.call(&format!("purging volume {name}"), async |channel| {
            match TrashServiceClient::new(channel).purge_volume(request).await {
                // It has expired since the listing.
                Err(status) if *all && Reason::from_status(&status) == Some(Reason::NoSuchResource) => Ok(()),
                result => result.map(drop),
            }
        })?;
    }
    match &names[..] {
        [name] if !all => output::print_success(&format!("volume {name} purged")),
        _ => output::print_success(&format!("volumes purged: {}", names.len())),
    }
}

fn set(args: &SetArgs) -> Outcome {
    let action = "updating the settings of the trash";
    let settings = TrashSettings { retention_seconds: args.retention, ..TrashSettings::default() };
    let response = args.node.call_confirmed(action, args.yes, async |channel, confirmation| {
        let update_mask = Some(FieldMask { paths: vec!["retention_seconds".to_owned()] });
        let request = UpdateTrashSettingsRequest { settings: Some(settings), update_mask, confirmation };
        TrashServiceClient::new(channel).update_trash_settings(request).await
    })?;
    let settings = response.into_inner().settings.unwrap_or_default();
    output::print_updated(&settings, &describe::volume::trash_settings(settings))
}

/// Returns the manifests that bind a volume to the Kubernetes claim that it had, if it had one.
fn claim_manifests(volume: &Volume, storage_class: &str) -> Option<String> {
    let manifests = claims::manifests(volume, &claims::claim_of(volume)?, storage_class);
    Some(manifests.iter().map(|manifest| format!("---\n{}", output::yaml(manifest))).collect())
}

/// Runs `ashlar volume undelete`.
pub(crate) fn undelete(args: &UndeleteArgs) -> Outcome {
    let action = format!("undeleting volume {}", args.volume);
    let response = args.node.call_confirmed(&action, args.yes, async |channel, confirmation| {
        let request = UndeleteVolumeRequest {
            name: format!("trash/{}", args.volume),
            display_name: args.name.clone().unwrap_or_default(),
            confirmation,
        };
        TrashServiceClient::new(channel).undelete_volume(request).await
    })?;
    let UndeleteVolumeResponse { volume, became_thin } = response.into_inner();
    let volume = volume.unwrap_or_default();
    let hosts = allowed_hosts(&volume);
    let mut summary = format!("volume {} undeleted; allowed hosts: {hosts}", argument(&volume));
    summary += &crate::policy::describe_coverage(&args.node, &volume);
    if became_thin {
        summary += &format!("\nwarning: {}", describe::volume::lost_reservation(&argument(&volume)));
    }
    if let Some(yaml) = claim_manifests(&volume, args.storage_class.as_deref().unwrap_or_default()) {
        // The volume has been undeleted, so the manifests must not get lost.
        match args.claims.as_ref().map(|path| (path.display(), std::fs::write(path, &yaml))) {
            Some((path, Ok(()))) => summary += &format!("\nto bind its claim, run `kubectl apply -f {path}`"),
            Some((path, Err(error))) => {
                summary +=
                    &format!("\nwarning: failed to write {path}: {error}; its contents follow\n{yaml}...");
            }
            None => summary += &format!("\nManifests for `kubectl apply`, which bind its claim:\n{yaml}..."),
        }
    } else if !volume.allow_any_host && volume.host_nqns.is_empty() {
        summary +=
            &format!("\nto use it again, run `ashlar volume attach {}` on its host", argument(&volume));
    }
    output::print_updated(&volume, &summary)
}
