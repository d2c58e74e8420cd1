//! `ashlar node`: lists, cordons, drains, maintains and removes nodes.

mod drain;
pub(crate) mod maintenance;
mod show;

use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{
    CordonNodeRequest, ListNodesRequest, ListNodesResponse, MarkNodeLostRequest, Node, RemoveNodeRequest,
    UncordonNodeRequest,
};
use clap::{Args, Subcommand};

use crate::api::ApiArgs;
use crate::exit::Outcome;
use crate::output::{self, Column, Format, render_table, table};
use crate::units::format_bytes;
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
    /// Declare a node permanently lost, so that control plane recovery stops waiting for it
    MarkLost(MarkLostArgs),
    /// Remove a node that is no longer a control plane member
    Remove(NamedArgs),
}

/// Options of commands that take one node.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedArgs {
    /// Node name or ID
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
        NodeCommand::List(args) => args.watch.show(|| list(&args.node, format)),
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
            maintenance::end(&args.node, &args.name)?;
            output::print_success(&format!("maintenance of node {} ended", args.name))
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

/// Fetches all nodes.
pub(crate) fn fetch_all(node: &ApiArgs, action: &str) -> Outcome<ListNodesResponse> {
    let response = node.call(action, async |channel| {
        NodeServiceClient::new(channel).list_nodes(ListNodesRequest {}).await
    })?;
    Ok(response.into_inner())
}

fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    format.render(&fetch_all(node, "listing nodes")?, |all| render(&all.nodes))
}

/// Renders one row per pool, or a single row for a node without pools.
fn render(nodes: &[Node]) -> String {
    let mut rows = table(&[
        Column::Text("node"),
        Column::Text("state"),
        Column::Text("address"),
        Column::Text("pool"),
        Column::Number("capacity"),
        Column::Number("provisioned"),
    ]);
    for node in nodes {
        let first = [node.display_name.clone(), state(node).to_owned(), node.addresses.join(" ")];
        let mut pools = node.pools.iter().map(|pool| {
            [
                pool.display_name.clone(),
                format_bytes(pool.capacity_bytes),
                format_bytes(pool.provisioned_bytes),
            ]
        });
        rows.add_row(first.into_iter().chain(pools.next().unwrap_or_default()));
        for pool in pools {
            rows.add_row(<[String; 3]>::default().into_iter().chain(pool));
        }
    }
    render_table(&rows)
}

fn state(node: &Node) -> &'static str {
    match &node.drain {
        _ if node.unreachable => "unreachable",
        _ if !node.maintenance_reason.is_empty() => "maintenance",
        Some(drain) if drain.done => "drained",
        Some(_) => "draining",
        None if node.cordoned => "cordoned",
        None => "ready",
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Pool;

    use super::*;
    use crate::layout::tests::{assert_fits_with_names, long_name};

    #[test]
    fn long_names_fit_a_terminal() {
        let [node, pool] = ["a", "fast"].map(long_name);
        let address = "[2001:0db8:0000:0000:0000:0000:0000:0001]:4420".to_owned();
        let long_node = Node {
            display_name: node.clone(),
            addresses: vec![address.clone(); 2],
            pools: vec![Pool { display_name: pool.clone(), ..Pool::default() }],
            ..Node::default()
        };
        assert_fits_with_names(&render(&[long_node]), &[&node, &pool, &address]);
    }

    #[test]
    fn each_pool_has_a_row() {
        let pool = |name: &str| Pool {
            display_name: name.to_owned(),
            capacity_bytes: 1 << 40,
            provisioned_bytes: 1 << 30,
            ..Pool::default()
        };
        let node = |name: &str, pools| Node {
            display_name: name.to_owned(),
            cordoned: true,
            addresses: vec!["10.0.0.1:4420".to_owned()],
            pools,
            ..Node::default()
        };
        let text = render(&[node("a", vec![pool("fast"), pool("slow")]), node("b", Vec::new())]);
        assert_eq!(text.lines().count(), 4, "{text}");
        for expected in ["cordoned", "10.0.0.1:4420", "slow", "1 TiB", "1 GiB"] {
            assert!(text.contains(expected), "{expected} in {text}");
        }
    }
}
