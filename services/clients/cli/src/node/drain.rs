//! `ashlar node drain`: moves all primaries and replicas off a node and shows progress.

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use ashlar_client::requests::fetch_nodes;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::DrainNodeRequest;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use clap::Args;

use crate::lookup::find_node;
use crate::operation;

/// Options of `ashlar node drain`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DrainArgs {
    /// Node name or ID
    #[arg(value_name = "NODE")]
    name: String,
    /// Return without waiting for the drain to complete
    #[arg(long)]
    no_wait: bool,
    /// Do not wait for hosts that have no other path. Their I/O stalls until they connect to another node
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Starts the drain and waits for it to complete, unless `--no-wait` is set.
pub(super) fn run(args: &DrainArgs) -> Outcome {
    let DrainArgs { name, no_wait, force, node } = args;
    let action = format!("draining node {name}");
    let request = DrainNodeRequest { name: format!("nodes/{name}"), force: *force };
    node.call(&action, async |channel| NodeServiceClient::new(channel).drain_node(request).await)?;
    if *no_wait {
        return output::print_success(&format!("drain of node {name} started"));
    }
    let uid = find_node(&action, &node.call(&action, fetch_nodes)?.nodes, name)?.uid.clone();
    let drain = format!("operations/drain-{uid}");
    let moved = operation::wait(node, &action, "draining", |operation| operation.name == drain)?;
    let nodes = node.call(&action, fetch_nodes)?.nodes;
    if !nodes.iter().any(|node| node.uid == uid && node.drain.is_some()) {
        return Err(Failure::new(Exit::Conflict, &action, "the drain was canceled"));
    }
    let data = if moved == 0 { "no data".to_owned() } else { format!("about {}", format_bytes(moved)) };
    output::print_success(&format!("node {name} drained ({data} moved)"))
}
