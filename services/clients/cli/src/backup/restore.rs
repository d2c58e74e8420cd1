//! `ashlar backup restore` and `ashlar volume promote`.

use ashlar_client::display::{describe_population, format_interval, parse_interval};
use ashlar_client::exit::Outcome;
use ashlar_client::output;
use ashlar_client::requests::fetch_volume;
use ashlar_client::units::parse_volume_size;
use ashlar_proto::readiness::Readiness;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{
    CreateVolumeRequest, PromoteStandbyRequest, RestoreBackupInPlaceRequest, RestoreBackupRequest,
};
use clap::Args;

use super::names::TargetArg;
use super::{damage, in_place};
use crate::volume::create::{NewVolumeArgs, print_created};
use crate::wait::WaitArgs;

/// The IDs of the options, and groups of options, that apply only to a new volume.
const NEW_VOLUME_OPTIONS: [&str; 7] =
    ["SpecArgs", "allow_any_host", "encrypted", "hosts", "preferred_topology", "size", "standby"];

/// Options of `ashlar backup restore`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    /// VOLUME@NAME, a backup ID, or a volume name for its newest backup
    backup: String,
    #[command(flatten)]
    new: NewVolumeArgs,
    #[command(flatten)]
    target: TargetArg,
    /// Volume size, at least that of the backup [default: that of the backup]
    #[arg(long, value_name = "SIZE", value_parser = parse_volume_size)]
    size: Option<u64>,
    /// Replace the contents of the existing volume NAME, after taking a snapshot. No host may have access to it
    #[arg(long, conflicts_with_all = NEW_VOLUME_OPTIONS)]
    in_place: bool,
    /// If objects are missing or altered, restore the rest, and zero and list what they had. Exits with code 7 then
    #[arg(long, conflicts_with = "standby")]
    skip_damaged: bool,
    /// Keep applying newer backups until `ashlar volume promote`
    #[arg(long)]
    standby: bool,
    /// Interval at which a standby polls for a newer backup
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_interval, requires = "standby")]
    poll: u32,
    /// Return without waiting for the download
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar volume promote`.
#[derive(Debug, Clone, Args)]
pub(crate) struct PromoteArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Keep the last backup that the standby has applied, even if newer ones exist. Needs no access to the target
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs `ashlar backup restore`.
pub(super) fn restore(args: &RestoreArgs) -> Outcome {
    let name = &args.new.name;
    if args.in_place {
        let request = RestoreBackupInPlaceRequest {
            source: args.target.backup_name(&args.backup),
            volume: format!("volumes/{name}"),
            skip_damaged: args.skip_damaged,
        };
        let action = format!("restoring backup {} into volume {name}", args.backup);
        let wait = if args.no_wait { None } else { Some(&args.wait) };
        return in_place::restore(&action, request, &args.wait.per_request(), wait);
    }
    let node = args.wait.per_request();
    let action = format!("restoring backup {} as volume {name}", args.backup);
    let volume = Some(CreateVolumeRequest { size_bytes: args.size.unwrap_or(0), ..args.new.request()? });
    let poll_seconds = if args.standby { args.poll.max(1) } else { 0 };
    let request = RestoreBackupRequest {
        source: args.target.backup_name(&args.backup),
        volume,
        poll_seconds,
        skip_damaged: args.skip_damaged,
    };
    let started =
        node.call(&action, async |channel| BackupServiceClient::new(channel).restore_backup(request).await)?;
    let mut volume = started.into_inner().volume.unwrap_or_default();
    let backup = volume.population.as_ref().map_or(&args.backup, |restore| &restore.backup).clone();
    if args.no_wait {
        return output::print_updated(
            &volume,
            &format!("restore of backup {backup} as volume {name} started"),
        );
    }
    while volume.population.as_ref().is_some_and(|restore| restore.applied_backup.is_empty()) {
        volume = damage::wait_for_restore(&args.wait, &action, &volume.uid)?;
    }
    damage::check_complete(&action, &volume)?;
    if args.standby {
        let every = format_interval(poll_seconds);
        return output::print_updated(
            &volume,
            &format!("standby {name} has backup {backup}, and checks for newer ones every {every}"),
        );
    }
    print_created(&volume, &format!("restored from {backup}"))
}

/// Runs `ashlar volume promote`.
pub(crate) fn promote(PromoteArgs { name, force, wait }: &PromoteArgs) -> Outcome {
    let action = format!("promoting standby {name}");
    let request = PromoteStandbyRequest { name: format!("volumes/{name}"), force: *force };
    let uid = wait.call_after(Reason::StandbyBehind, "the newest backup", &action, async |channel| {
        BackupServiceClient::new(channel.clone()).promote_standby(request.clone()).await?;
        Ok(fetch_volume(channel, name).await?.uid)
    })?;
    wait.for_operation(&action, "reverting", &format!("operations/revert-{uid}"))?;
    let volume = wait.start().poll(&action, async |channel| {
        let volume = fetch_volume(channel, &uid).await?;
        Ok(match describe_population(&volume) {
            Some(state) => Readiness::Pending(state),
            None => Readiness::Ready(volume),
        })
    })?;
    print_created(&volume, "promoted")
}
