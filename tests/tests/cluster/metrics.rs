//! Per-volume metrics follow the primary and disappear when the volume is deleted.

use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::wait_until;
use ashlar_tests::metrics;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;

#[test]
fn only_the_primary_exports_volume_metrics() {
    let ports = free_ports(6).expect("reserve ports");
    let metrics_addresses = &ports[4..];
    let nodes = (0..2).map(|index| {
        let portal = ports[index];
        let peers = ports[2 + index];
        let node = Node::start(&[portal, peers, metrics_addresses[index]], |directory| {
            let configuration = configuration(directory, NAMES[index], portal, peers);
            configuration.replace(
                "[metrics]\nenabled = false",
                &format!("[metrics]\nlisten = \"{}\"", metrics_addresses[index]),
            )
        });
        node.expect("start process")
    });
    let cluster = Cluster::form(nodes.collect());
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "2", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
    let id = cluster.volume("db")["uid"].as_str().expect("valid UTF-8").to_owned();
    let exporters = || -> Vec<usize> {
        let pages =
            metrics_addresses.iter().map(|metrics| metrics::scrape(*metrics).expect("scrape metrics"));
        let matching = pages.enumerate().filter(|(_, page)| page.contains(&format!("volume=\"{id}\"")));
        matching.map(|(index, _)| index).collect()
    };
    let first = cluster.primary("db");
    wait_until("only the primary exports the series", || exporters() == [first]);
    let second = 1 - first;
    cluster.run(&["volume", "move", "db", NAMES[second]]);
    wait_until("only the new primary exports the series", || exporters() == [second]);
    cluster.run(&["volume", "delete", "db", "--yes"]);
    wait_until("no node exports the series", || exporters().is_empty());
}
