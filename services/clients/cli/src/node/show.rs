//! `ashlar node show`: a node, its pools and its volumes.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::node::State;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Node, Volume};
use clap::Args;
use serde_json::json;

use super::list::render;
use crate::health::render_conditions;
use crate::lookup::find_node;
use crate::pool::nodes_and_volumes;
use crate::watch::WatchArgs;

/// Options of `ashlar node show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    /// Node name or ID
    #[arg(value_name = "NODE")]
    name: String,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar node show`.
pub(super) fn run(args: &ShowArgs, format: Format) -> Outcome {
    args.watch.show(|| describe(args, format))
}

fn describe(args: &ShowArgs, format: Format) -> Outcome<String> {
    let action = format!("getting node {}", args.name);
    let (nodes, volumes) = args.node.call(&action, nodes_and_volumes)?;
    let node = find_node(&action, &nodes, &args.name)?;
    let on_node: Vec<&Volume> = volumes.iter().filter(|volume| uses_node(volume, node)).collect();
    if format == Format::Structured {
        let names: Vec<&str> = on_node.iter().map(|volume| volume.display_name.as_str()).collect();
        let node = output::message(node)?;
        return output::document(&json!({ "node": node, "volumes": names }));
    }
    Ok(render_details(node, &on_node))
}

fn owns_pool(node: &Node, pool: &str) -> bool {
    pool.strip_prefix(&node.display_name).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns whether `node` is the primary of `volume` or holds one of its replicas.
fn uses_node(volume: &Volume, node: &Node) -> bool {
    let has_replica = || volume.replicas.iter().any(|replica| owns_pool(node, &replica.pool));
    volume.primary_node == node.display_name || has_replica()
}

fn render_details(node: &Node, volumes: &[&Volume]) -> String {
    let mut summary = format!("node {}, {}\n{}", node.display_name, node.uid, State::of(node).name());
    let topology: std::collections::BTreeMap<_, _> = node.topology.iter().collect();
    for (key, value) in topology {
        summary.push_str(&format!(", {key} {value}"));
    }
    for (label, addresses) in [("portals", &node.addresses), ("cluster addresses", &node.cluster_addresses)] {
        if !addresses.is_empty() {
            summary.push_str(&format!("\n{label}: {}", addresses.join(" ")));
        }
    }
    if let Some(drain) = &node.drain
        && !drain.done
    {
        let primaries = drain.primary_volumes;
        let replica_size = format_bytes(drain.replica_bytes);
        summary.push_str(&format!("\nremaining: {primaries} primary volumes, {replica_size} of replicas"));
        if !drain.blocked_reason.is_empty() {
            summary.push_str(&format!("\nblocked: {}", drain.blocked_reason));
        }
    }
    let conditions = render_conditions(&node.conditions);
    let mut rows = table(&[Column::Text("volume"), Column::Text("replica"), Column::Text("primary")]);
    for volume in volumes {
        let replica_state = match volume.replicas.iter().find(|replica| owns_pool(node, &replica.pool)) {
            None => "none",
            Some(replica) if replica.segments_offline + replica.segments_resyncing > 0 => "out of sync",
            Some(replica) if replica.reason.is_empty() => "in sync",
            Some(_) => "unavailable",
        };
        let is_primary = if volume.primary_node == node.display_name { "yes" } else { "no" };
        rows.add_row([volume.display_name.as_str(), replica_state, is_primary]);
    }
    format!("{summary}\n{conditions}\n{}\n{}", render(std::slice::from_ref(node)), render_table(&rows))
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::{Drain, Replica};

    use super::*;

    #[test]
    fn node_details_list_only_its_volumes() {
        let drain =
            Drain { primary_volumes: 1, blocked_reason: "no capacity".to_owned(), ..Drain::default() };
        let node = Node {
            display_name: "a".to_owned(),
            topology: [("zone".to_owned(), "east".to_owned())].into(),
            drain: Some(drain),
            ..Node::default()
        };
        let volume = |name: &str, pool: &str, primary: &str| Volume {
            display_name: name.to_owned(),
            subsystem_nqn: "nqn".to_owned(),
            primary_node: primary.to_owned(),
            replicas: vec![Replica { pool: pool.to_owned(), segments_offline: 1, ..Replica::default() }],
            ..Volume::default()
        };
        let all = [volume("db", "a/fast", "b"), volume("log", "b/fast", "a"), volume("far", "ab/fast", "b")];
        let on_node: Vec<&Volume> = all.iter().filter(|volume| uses_node(volume, &node)).collect();
        let text = render_details(&node, &on_node);
        for expected in ["draining", "zone east", "blocked: no capacity", "db", "out of sync", "log", "none"]
        {
            assert!(text.contains(expected), "{expected} in {text}");
        }
        assert!(!text.contains("far"), "{text}");
    }
}
