//! `ashlar node list`: one row per pool.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::node::State;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{Column, Format, render_table, table};
use ashlar_client::requests::fetch_nodes;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::Node;

pub(super) fn run(node: &ApiArgs, format: Format) -> Outcome<String> {
    format.render(&node.call("listing nodes", fetch_nodes)?, |all| render(&all.nodes))
}

/// Renders one row per pool, or a single row for a node without pools.
pub(super) fn render(nodes: &[Node]) -> String {
    let has_fallbacks = nodes.iter().any(|node| node.cluster_addresses.len() > 1);
    let mut columns = vec![Column::Text("node"), Column::Text("state"), Column::Text("address")];
    if has_fallbacks {
        columns.push(Column::Text("cluster addresses"));
    }
    columns.extend([Column::Text("pool"), Column::Number("capacity"), Column::Number("provisioned")]);
    let mut rows = table(&columns);
    for node in nodes {
        let mut first =
            vec![node.display_name.clone(), State::of(node).name().to_owned(), node.addresses.join(" ")];
        if has_fallbacks {
            first.push(node.cluster_addresses.join(" "));
        }
        let mut pools = node.pools.iter().map(|pool| {
            [
                pool.display_name.clone(),
                format_bytes(pool.capacity_bytes),
                format_bytes(pool.provisioned_bytes),
            ]
        });
        rows.add_row(first.iter().cloned().chain(pools.next().unwrap_or_default()));
        for pool in pools {
            rows.add_row(first.iter().cloned().chain(pool));
        }
    }
    render_table(&rows)
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Pool;

    use super::*;
    use crate::width_checks::{assert_fits_with_names, long_name};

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
    fn cluster_addresses_are_listed_if_a_node_has_several() {
        let node =
            |count| Node { cluster_addresses: vec!["10.1.0.1:4421".to_owned(); count], ..Node::default() };
        assert!(!render(&[node(1)]).contains("4421"));
        assert_eq!(render(&[node(1), node(2)]).matches("10.1.0.1:4421").count(), 3);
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
        let second_pool = text.lines().nth(2).expect("the table has four lines");
        for expected in [" a ", "cordoned", "10.0.0.1:4420", "slow", "1 TiB", "1 GiB"] {
            assert!(second_pool.contains(expected), "{expected} in {text}");
        }
    }
}
