//! `ashlar volume clone|flatten|revert`: volumes that share data with a snapshot.

use ashlar_client::api::ApiArgs;
use ashlar_client::confirm;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use ashlar_client::requests::fetch_volume;
use ashlar_client::units::parse_volume_size;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CloneVolumeRequest, CreateVolumeRequest, FlattenVolumeRequest, GetSnapshotRequest, RevertVolumeRequest,
    Snapshot,
};
use clap::Args;

use super::create::{NewVolumeOptions, print_created};
use super::wait::{Condition, wait_for};
use crate::operation;
use crate::qualified::Qualified;
use crate::snapshot;
use crate::wait::WaitArgs;

/// Options of `ashlar volume clone`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CloneArgs {
    /// Snapshot to clone, or a volume for its current contents. With more replicas than it has, or another failure
    /// domain or class, all data is copied
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    source: String,
    /// Name of the clone, unique in its project
    name: String,
    /// Volume size, at least that of the source [default: that of the source]
    #[arg(long, value_name = "SIZE", value_parser = parse_volume_size)]
    size: Option<u64>,
    /// Make the clone permanently write protected, so that it needs almost no capacity
    #[arg(long, conflicts_with = "size")]
    read_only: bool,
    #[command(flatten)]
    new: NewVolumeOptions,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar volume flatten`.
#[derive(Debug, Clone, Args)]
pub(crate) struct FlattenArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Return without waiting for the copy to complete
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume revert`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RevertArgs {
    /// The volume and one of its snapshots
    #[arg(value_name = "VOLUME@SNAPSHOT")]
    name: String,
    /// Confirm that the writes since the volume's last snapshot will be lost
    #[arg(long)]
    yes: bool,
    /// Return without waiting for the changed blocks to be copied
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs `ashlar volume clone`.
pub(super) fn clone(args: &CloneArgs) -> Outcome {
    let name = &args.name;
    let action = format!("creating clone {name}");
    let source = if args.source.contains('@') {
        snapshot::names::resource_name(&args.source)
    } else {
        format!("volumes/{}", args.source)
    };
    let volume = Some(CreateVolumeRequest { size_bytes: args.size.unwrap_or(0), ..args.new.request(name)? });
    let request = CloneVolumeRequest { source, volume, read_only: args.read_only };
    let response = args.wait.call_after_flatten(&action, async |channel| {
        Ok(VolumeServiceClient::new(channel).clone_volume(request.clone()).await?.into_inner())
    })?;
    // Its contents and settings may not be what this command asks for.
    if response.already_existed {
        return Err(Failure::new(Exit::Conflict, action, "it already exists")
            .hint("delete it, or choose another name"));
    }
    print_created(&response.volume.unwrap_or_default(), "created")
}

/// Runs `ashlar volume flatten`.
pub(super) fn flatten(args: &FlattenArgs) -> Outcome {
    let FlattenArgs { name, no_wait, node } = args;
    let action = format!("flattening volume {name}");
    let (before, started) = node.call(&action, async |channel| {
        let before = fetch_volume(channel.clone(), name).await?;
        let request = FlattenVolumeRequest { name: format!("volumes/{name}") };
        Ok((before, VolumeServiceClient::new(channel).flatten_volume(request).await?.into_inner()))
    })?;
    let was_dependent = before.origin.is_some_and(|origin| origin.dependent);
    let summary = if !was_dependent {
        format!("volume {name} is already independent; nothing to flatten")
    } else if *no_wait {
        format!("flatten of volume {name} started")
    } else {
        format!("volume {name} flattened")
    };
    if *no_wait {
        return output::print_updated(&started, &summary);
    }
    operation::wait(node, &action, "flattening", |operation| operation.name == started.operation)?;
    let volume = node.call(&action, async |channel| fetch_volume(channel, name).await)?;
    if volume.origin.as_ref().is_some_and(|origin| origin.dependent) {
        return Err(Failure::new(Exit::Conflict, action, "the flatten was interrupted").hint("try again"));
    }
    output::print_updated(&volume, &summary)
}

/// Says so if a snapshot belongs to a group. The revert has started, so a failure of this query must not end it.
fn warn_of_group(wait: &WaitArgs, volume: &str, snapshot: &str) {
    let name = format!("volumes/{volume}/snapshots/{snapshot}");
    let request = GetSnapshotRequest { name, include_space: false };
    let response = wait.start().call("getting the snapshot", async |channel| {
        SnapshotServiceClient::new(channel).get_snapshot(request).await
    });
    let found = response.ok().and_then(|response| response.into_inner().snapshot);
    if let Some(Snapshot { group_size: size @ 2.., .. }) = found {
        output::note(&format!(
            "ashlar: warning: snapshot {snapshot} was taken of {size} volumes together, but only {volume} is reverted; \
             revert the others too, so that they agree"
        ));
    }
}

/// Runs `ashlar volume revert`.
pub(super) fn revert(args: &RevertArgs) -> Outcome {
    let RevertArgs { name, yes, no_wait, wait } = args;
    let Qualified { volume: name, name: snapshot } = Qualified::parse(name)?;
    let action = format!("reverting volume {name} to snapshot {snapshot}");
    confirm::require(&action, *yes, "the writes since its last snapshot will be lost")?;
    let request = RevertVolumeRequest { name: format!("volumes/{name}"), snapshot: snapshot.to_owned() };
    let started = wait.call_after_flatten(&action, async |channel| {
        Ok(VolumeServiceClient::new(channel).revert_volume(request.clone()).await?.into_inner())
    })?;
    warn_of_group(wait, name, snapshot);
    if *no_wait {
        return output::print_updated(&started, &format!("revert of volume {name} started"));
    }
    wait.for_operation(&action, "reverting", &started.operation)?;
    let volume = wait_for(&wait.start(), name, Condition::Available)?;
    let summary = format!("volume {name} reverted to snapshot {snapshot}; attach it again on its host");
    output::print_updated(&volume, &summary)
}
