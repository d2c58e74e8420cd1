//! `ashlar node`: lists, cordons, drains, maintains and removes nodes.

mod drain;
mod list;
mod maintenance;
mod show;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_client::requests::end_maintenance;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{
    CordonNodeRequest, MarkNodeLostRequest, RebuildNodeRequest, ReleaseNodeRequest, RemoveNodeRequest,
    UncordonNodeRequest,
};
use clap::{Args, Subcommand};

use crate::watch::ListArgs;

/// Manage cluster nodes
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes and their pools
    List(ListArgs),
    /// Show a node, its pools and its volumes
    Show(show::ShowArgs),
    /// Mark a node unschedulable. Existing replicas stay in place
    Cordon(NamedArgs),
    /// Move all primaries and replicas off a node
    Drain(drain::DrainArgs),
    /// Mark a node schedulable and cancel any drain
    Uncordon(NamedArgs),
    /// Check that stopping nodes would make no volume unavailable and keep the quorum
    OkToStop(maintenance::CheckArgs),
    /// Wait until a node can be stopped, move its primaries, and keep conflicting nodes from doing the same
    StartMaintenance(maintenance::StartArgs),
    /// Return a node to service after its maintenance
    EndMaintenance(NamedArgs),
    /// Forget a node's recent faults after a repair, which ends its probation
    Release(NamedArgs),
    /// Rebuild the replicas of a node that is down now, even if that fills the other nodes
    Rebuild(NamedArgs),
    /// Declare an unreachable node permanently lost, so that recoveries stop waiting for it
    MarkLost(MarkLostArgs),
    /// Delete the record of a node that has left the control plane. See also `ashlar cluster remove`
    Remove(NamedArgs),
}

/// Options of commands that take one node.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedArgs {
    /// Node name or ID
    #[arg(value_name = "NODE")]
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar node mark-lost`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MarkLostArgs {
    #[command(flatten)]
    named: NamedArgs,
    /// Proceed even if the node's NVMe/TCP address is reachable, because a replacement machine reuses it
    #[arg(long)]
    replaced: bool,
}

/// Runs `ashlar node`.
pub(crate) fn run(command: &NodeCommand, format: Format) -> Outcome {
    match command {
        NodeCommand::List(args) => args.watch.show(|| list::run(&args.node, format)),
        NodeCommand::Show(args) => show::run(args, format),
        NodeCommand::Cordon(args) => {
            let name = format!("nodes/{}", args.name);
            args.node.call(&format!("cordoning node {}", args.name), async |channel| {
                NodeServiceClient::new(channel).cordon_node(CordonNodeRequest { name }).await
            })?;
            output::print_success(&format!("node {} cordoned", args.name))
        }
        NodeCommand::Drain(args) => drain::run(args),
        NodeCommand::Uncordon(args) => {
            let name = format!("nodes/{}", args.name);
            args.node.call(&format!("uncordoning node {}", args.name), async |channel| {
                NodeServiceClient::new(channel).uncordon_node(UncordonNodeRequest { name }).await
            })?;
            output::print_success(&format!("node {} uncordoned", args.name))
        }
        NodeCommand::OkToStop(args) => maintenance::check(args, format),
        NodeCommand::StartMaintenance(args) => maintenance::start(args),
        NodeCommand::EndMaintenance(args) => {
            end_maintenance(&args.node, &args.name)?;
            output::print_success(&format!("maintenance of node {} ended", args.name))
        }
        NodeCommand::Release(args) => {
            let name = format!("nodes/{}", args.name);
            args.node.call(&format!("releasing node {}", args.name), async |channel| {
                NodeServiceClient::new(channel).release_node(ReleaseNodeRequest { name }).await
            })?;
            output::print_success(&format!("node {} released", args.name))
        }
        NodeCommand::Rebuild(args) => {
            let name = format!("nodes/{}", args.name);
            args.node.call(&format!("starting the rebuild of node {}", args.name), async |channel| {
                NodeServiceClient::new(channel).rebuild_node(RebuildNodeRequest { name }).await
            })?;
            output::print_success(&format!("rebuilding the replicas of node {} where they fit", args.name))
        }
        NodeCommand::MarkLost(MarkLostArgs { named: args, replaced }) => {
            let name = format!("nodes/{}", args.name);
            let replaced = *replaced;
            args.node.call(&format!("marking node {} lost", args.name), async |channel| {
                NodeServiceClient::new(channel).mark_node_lost(MarkNodeLostRequest { name, replaced }).await
            })?;
            output::print_success(&format!("node {} marked lost", args.name))
        }
        NodeCommand::Remove(args) => {
            let name = format!("nodes/{}", args.name);
            args.node.call(&format!("removing node {}", args.name), async |channel| {
                NodeServiceClient::new(channel).remove_node(RemoveNodeRequest { name }).await
            })?;
            output::print_success(&format!("node {} removed", args.name))
        }
    }
}
