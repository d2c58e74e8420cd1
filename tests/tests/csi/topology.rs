//! Topology-aware volume placement.

use std::collections::BTreeSet;

use ashlar_csi::v1::{CreateVolumeRequest, GetCapacityRequest, Topology, TopologyRequirement};
use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::wait_until;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use tonic::Code;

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
fn claims_are_placed_by_zone_node_and_workload() {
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
    check_strictly_local(&cluster, &plugin);
    check_spread(&cluster, &plugin);
}

/// Leaves the first node fuller than the others.
fn check_strictly_local(cluster: &Cluster, plugin: &Plugin) {
    let on = |node: &str| Topology { segments: [("csi.ashlar.io/node".to_owned(), node.to_owned())].into() };
    let claim = |name: &str, preferred: Vec<Topology>| CreateVolumeRequest {
        parameters: [("locality".to_owned(), "strict".to_owned())].into(),
        accessibility_requirements: Some(TopologyRequirement { requisite: Vec::new(), preferred }),
        ..create_request(name)
    };
    for name in ["local-a", "local-b", "local-c"] {
        let created = plugin.volume(&claim(name, vec![on(NAMES[0])]));
        assert_eq!(created.accessible_topology, [on(NAMES[0])]);
        assert_eq!(cluster.replica_nodes(&created.volume_id), [0].into());
    }
    let code = |request| plugin.code(async |mut client| client.create_volume(request).await);
    assert_eq!(code(claim("local-a", vec![on(NAMES[1])])), Code::AlreadyExists);
    assert_eq!(code(claim("diskless", vec![on("worker")])), Code::ResourceExhausted);
    assert_eq!(code(claim("immediate", Vec::new())), Code::InvalidArgument);
    let capacity = |node: &str| {
        let parameters = claim("", Vec::new()).parameters;
        let request =
            GetCapacityRequest { parameters, accessible_topology: Some(on(node)), ..Default::default() };
        let response = plugin.call(async |mut client| client.get_capacity(request).await);
        response.expect("get capacity").available_capacity
    };
    assert_eq!(capacity("worker"), 0);
    assert!((1..capacity(NAMES[1])).contains(&capacity(NAMES[0])));
}

/// Creates the claims of a StatefulSet at once.
fn check_spread(cluster: &Cluster, plugin: &Plugin) {
    let create = |ordinal: usize| {
        let mut claim = create_request(&format!("member-{ordinal}"));
        claim.parameters.insert("csi.storage.k8s.io/pvc/name".to_owned(), format!("data-db-{ordinal}"));
        claim.parameters.insert("csi.storage.k8s.io/pvc/namespace".to_owned(), "shop".to_owned());
        plugin.volume(&claim).volume_id
    };
    let volumes = std::thread::scope(|scope| {
        let threads = [0, 1, 2].map(|ordinal| scope.spawn(move || create(ordinal)));
        threads.map(|thread| thread.join().expect("create volume"))
    });
    let nodes = BTreeSet::from_iter(volumes.iter().flat_map(|volume| cluster.replica_nodes(volume)));
    assert_eq!(nodes, [0, 1, 2].into());
}
