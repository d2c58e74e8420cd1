//! `ashlar replica`: location and state of volume replicas.

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::named_volumes;
use ashlar_client::output::{self, Format};
use ashlar_proto::v1::{Replica, Volume};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::lookup::whole_id;
use crate::volume::show::replica_table;
use crate::watch::WatchArgs;

/// List volume replicas
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ReplicaCommand {
    /// List replicas with their pools and sync state
    List(ListArgs),
}

/// Options of `ashlar replica list`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// Volume name or ID. Defaults to all volumes
    volume: Option<String>,
    /// Only show replicas on this node or in this pool
    #[arg(long = "node", value_name = "NODE[/POOL]")]
    location: Option<String>,
    /// Only show replicas that are not fully in sync
    #[arg(long)]
    degraded: bool,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar replica`.
pub(crate) fn run(command: &ReplicaCommand, format: Format) -> Outcome {
    let ReplicaCommand::List(args) = command;
    args.watch.show(|| list(args, format))
}

fn list(args: &ListArgs, format: Format) -> Outcome<String> {
    let action = "listing replicas";
    let mut volumes = args.node.call(action, named_volumes)?;
    if let Some(name) = &args.volume {
        let is_named = |volume: &&Volume| {
            let own_part = name.strip_prefix(&format!("{}/", volume.project));
            volume.display_name == *name || own_part == Some(volume.display_name.as_str())
        };
        let uid = match volumes.iter().find(is_named) {
            Some(volume) => volume.uid.clone(),
            None => whole_id(action, name, volumes.iter().map(|volume| volume.uid.as_str()))?.to_owned(),
        };
        volumes.retain(|volume| volume.uid == uid);
        if volumes.is_empty() {
            let failure = Failure::new(Exit::NotFound, action, format!("volume {name} not found"));
            return Err(failure.hint("run `ashlar volume list` to see all volumes"));
        }
    }
    let mut matching: Vec<(&Volume, &Replica)> = Vec::new();
    for volume in &volumes {
        for replica in &volume.replicas {
            if matches_filters(args, replica) {
                matching.push((volume, replica));
            }
        }
    }
    if format == Format::Table {
        return Ok(replica_table(matching));
    }
    let rendered = matching.iter().map(|(volume, replica)| {
        let replica = output::message(*replica)?;
        Ok(json!({ "volume": volume.display_name, "volume_uid": volume.uid, "replica": replica }))
    });
    output::document(&json!({ "replicas": rendered.collect::<Outcome<Vec<_>>>()? }))
}

fn matches_filters(args: &ListArgs, replica: &Replica) -> bool {
    let is_at = |location: &String| {
        replica.pool.strip_prefix(location).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let is_degraded = replica.segments_offline + replica.segments_resyncing > 0 || !replica.reason.is_empty();
    args.location.as_ref().is_none_or(is_at) && (is_degraded || !args.degraded)
}
