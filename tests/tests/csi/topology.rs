//! Topology-aware volume placement.

use ashlar_csi::v1::{CreateVolumeRequest, Topology, TopologyRequirement};
use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::wait_until;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;

use crate::csi::api;
use crate::csi::fixture::{Plugin, create_request};

/// Starts three nodes, each in a zone named after the node.
fn zones() -> Cluster {
    let ports = free_ports(6).expect("reserve ports");
    let node = |index: usize| {
        Node::start(&[ports[index]], |directory| {
            let text = configuration(directory, NAMES[index], ports[index], ports[3 + index]);
            text.replace("[cluster]\n", &format!("[cluster]\ntopology = {{ zone = \"{}\" }}\n", NAMES[index]))
        })
    };
    Cluster::form((0..3).map(|index| node(index).expect("start process")).collect())
}

#[test]
fn primary_is_placed_in_the_preferred_zone() {
    let cluster = zones();
    let api = api(&cluster);
    assert!(!Plugin::start(&api).supports_topology());
    let plugin = Plugin::start_with(&api, &["--preferred-topology"]);
    assert!(plugin.supports_topology());
    for zone in &NAMES[..3] {
        let topology = |zone: &str| Topology {
            segments: [("topology.kubernetes.io/zone".to_owned(), zone.to_owned())].into(),
        };
        let requested = TopologyRequirement {
            requisite: NAMES.map(topology).into(),
            preferred: vec![topology(zone), topology("a")],
        };
        let request = CreateVolumeRequest {
            accessibility_requirements: Some(requested),
            ..create_request(&format!("in-{zone}"))
        };
        let created = plugin.volume(&request);
        assert!(created.accessible_topology.is_empty(), "volumes are accessible from every zone");
        wait_until("the primary is in the preferred zone", || {
            cluster.volume(&created.volume_id)["primary_node"] == *zone
        });
    }
}
