//! End-to-end tests of `ashlar-csi` against the behavior in `docs/reference/csi.md`.

mod api_connection;
mod authentication;
mod clones;
mod crashes;
mod fixture;
mod isolation;
mod pods;
mod sizes;
mod snapshots;
mod status_codes;
mod topology;
mod trash;
mod worker;

use std::collections::BTreeSet;
use std::path::PathBuf;

use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_capability::{AccessType, BlockVolume};
use ashlar_csi::v1::{
    CapacityRange, ControllerGetVolumeRequest, ControllerModifyVolumeRequest, ControllerPublishVolumeRequest,
    GetCapacityRequest, ListVolumesRequest, VolumeCapability,
};
use ashlar_tests::cluster::{Cluster, configuration};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use tonic::Code;

use self::fixture::{Plugin, capability, create_request, mounted, publish_request, shared};

/// Returns the first node's API socket.
fn api(cluster: &Cluster) -> PathBuf {
    cluster.nodes[0].directory().join("state/api.sock")
}

/// Also checks that the plugin is stateless: a restarted plugin returns the same publish context.
#[test]
fn republishing_assigns_a_new_host_nqn() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&["one", "two"]);
    assert!(plugin.is_ready());
    let volume = plugin.create("pvc-1");
    let publish = |plugin: &Plugin, node: &str| {
        let request = publish_request(&volume, node, mounted());
        plugin.call(async |mut client| client.controller_publish_volume(request).await)
    };
    let first = publish(&plugin, "one").expect("publish volume").publish_context;
    assert_eq!(cluster.volume("pvc-1")["host_nqns"][0], first["hostNqn"]);
    plugin.crash();
    let plugin = Plugin::start(&api(&cluster));
    assert_eq!(publish(&plugin, "one").expect("repeat publish").publish_context, first);
    plugin.unpublish(&volume, "one");
    assert_eq!(cluster.volume("pvc-1")["host_nqns"].as_array().map_or(0, Vec::len), 0);
    let again = publish(&plugin, "one").expect("publish volume").publish_context;
    assert_ne!(again["hostNqn"], first["hostNqn"]);
}

#[test]
fn storage_class_encrypts_volumes_once_there_is_a_key() {
    let ports = free_ports(2).expect("reserve ports");
    let node = Node::start(&ports[..1], |directory| {
        let text = configuration(directory, "a", ports[0], ports[1]);
        format!("{text}[encryption]\nkeyring = {:?}\n", directory.join("keyring"))
    });
    let cluster = Cluster::form(vec![node.expect("start process")]);
    let plugin = Plugin::start(&api(&cluster));
    let mut request = create_request("pvc-1");
    request.parameters.insert("encrypted".to_owned(), "true".to_owned());
    let code = plugin.code(async |mut client| client.create_volume(request.clone()).await);
    assert_eq!(code, Code::FailedPrecondition);
    let key = succeed(ashlar().args(["key", "generate"]).arg(cluster.nodes[0].directory().join("keyring")));
    cluster.run(&["key", "activate", key.trim()]);
    assert_eq!(cluster.volume(&plugin.volume(&request).volume_id)["master_key_id"], key.trim());
    request.parameters.insert("encrypted".to_owned(), "false".to_owned());
    assert_eq!(plugin.code(async |mut client| client.create_volume(request).await), Code::AlreadyExists);
}

#[test]
fn volume_uses_the_storage_class_block_size() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&["one", "two"]);
    let mut request = create_request("pvc-1");
    request.parameters.insert("blockSize".to_owned(), "512".to_owned());
    let id = plugin.volume(&request).volume_id;
    let request = publish_request(&id, "one", mounted());
    let host = plugin.call(async |mut client| client.controller_publish_volume(request).await);
    let host = host.expect("publish volume").publish_context["hostNqn"].clone();
    plugin.bind(&id, &host, "127.0.0.1");
    let volume = cluster.volume(&id);
    let address = volume["addresses"][0].as_str().expect("field is set");
    let subsystem = volume["subsystem_nqn"].as_str().expect("field is set");
    let list =
        ["nvme", "list", "-o", "json", "--address", address, "--subsystem", subsystem, "--host-nqn", &host];
    wait_until("the host can connect", || {
        ashlar().args(list).output().is_ok_and(|response| response.status.success())
    });
    let seen: serde_json::Value = serde_json::from_str(&succeed(ashlar().args(list))).expect("parse JSON");
    assert_eq!(seen[0]["block_bytes"], 512);
    assert_eq!(seen[0]["bytes"], 16_u64 << 20);
}

#[test]
fn volume_is_published_only_to_a_registered_node() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    let request = publish_request(&plugin.create("pvc-1"), "one", mounted());
    let publish = || plugin.code(async |mut client| client.controller_publish_volume(request.clone()).await);
    assert_eq!(publish(), Code::NotFound);
    plugin.register(&["one"]);
    assert_eq!(publish(), Code::Ok);
}

#[test]
fn target_rejects_writes_through_a_read_only_attachment() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&["reader", "writer"]);
    let id = plugin.create("pvc-1");
    let publish = |node, readonly| {
        let request = ControllerPublishVolumeRequest { readonly, ..publish_request(&id, node, shared()) };
        let response = plugin.call(async |mut client| client.controller_publish_volume(request).await);
        response.map(|response| response.publish_context["hostNqn"].clone()).map_err(|status| status.code())
    };
    let reader = publish("reader", true).expect("publish read-only");
    let writer = publish("writer", false).expect("publish read-write");
    assert_eq!(publish("reader", false), Err(Code::AlreadyExists));
    for host in [&reader, &writer] {
        plugin.bind(&id, host, "127.0.0.1");
    }
    let data = tempfile::NamedTempFile::new().expect("create file");
    std::fs::write(&data, [b'x'; 4096]).expect("write file");
    let write = [
        "io",
        "write",
        "--yes",
        "--volume",
        &id,
        "--from",
        data.path().to_str().expect("valid UTF-8"),
        "--host-nqn",
    ];
    let output = |host: &str| cluster.command(&[&write[..], &[host]].concat()).output().expect("run command");
    // The writer was bound last, so the node then knows both hosts.
    wait_until("the writer can write", || output(&writer).status.success());
    let error = String::from_utf8_lossy(&output(&reader).stderr).to_lowercase();
    assert!(error.contains("write protected"), "{error}");
    let read = cluster.run(&["io", "read", "--volume", &id, "--length", "4k", "--host-nqn", &reader]);
    assert_eq!(read, "x".repeat(4096));
}

#[test]
fn volume_has_the_labels_of_its_claim_and_can_be_modified() {
    let cluster = Cluster::start(2);
    let plugin = Plugin::with_credential(&cluster);
    let pair = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
    let mut request = create_request("pvc-1");
    let claim = [("csi.storage.k8s.io/pvc/name", "data"), ("csi.storage.k8s.io/pvc/namespace", "shop")];
    request.parameters.extend(claim.map(pair));
    request.mutable_parameters.insert("iopsLimit".to_owned(), "100".to_owned());
    let id = plugin.volume(&request).volume_id;
    assert!(cluster.run(&["volume", "list"]).contains("shop/data"));
    let modify = |parameters: [(&str, &str); 2]| {
        let request = ControllerModifyVolumeRequest {
            volume_id: id.clone(),
            mutable_parameters: parameters.map(pair).into(),
        };
        plugin.code(async |mut client| client.controller_modify_volume(request).await)
    };
    assert_eq!(modify([("replicas", "2"), ("bandwidthLimit", "1Mi")]), Code::Ok);
    assert_eq!(modify([("replicas", "3"), ("iopsLimit", "5")]), Code::ResourceExhausted);
    assert_eq!(modify([("replicas", "1"), ("blockSize", "512")]), Code::InvalidArgument);
    let volume = cluster.volume(&id);
    let unquoted = |value: &serde_json::Value| value.to_string().replace('"', "");
    assert_eq!(unquoted(&volume["spec"]["replica_count"]), "2");
    assert_eq!(unquoted(&volume["spec"]["io_limits"]["iops"]), "100");
    assert_eq!(unquoted(&volume["spec"]["io_limits"]["bytes_per_second"]), "1048576");
}

#[test]
fn new_volume_is_not_abnormal() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    let request = ControllerGetVolumeRequest { volume_id: plugin.create("pvc-1") };
    let response = plugin.call(async |mut client| client.controller_get_volume(request).await);
    let status = response.expect("get volume").status.expect("field is set");
    let condition = status.volume_condition.expect("field is set");
    assert!(!condition.abnormal, "{}", condition.message);
}

#[test]
fn racing_controllers_leave_at_most_one_writer() {
    let cluster = Cluster::start(1);
    let first = Plugin::start(&api(&cluster));
    let second = Plugin::start(&api(&cluster));
    first.register(&["one", "two", "reader"]);
    let id = first.create("pvc-1");
    let publish = |plugin: &Plugin, node: &str, mode: Mode| {
        let request = publish_request(&id, node, capability(AccessType::Block(BlockVolume {}), mode));
        plugin.code(async |mut client| client.controller_publish_volume(request).await)
    };
    for readers in [0, 0, 1, 1] {
        first.unpublish(&id, "");
        if readers > 0 {
            assert_eq!(publish(&first, "reader", Mode::MultiNodeReaderOnly), Code::Ok);
        }
        let codes = std::thread::scope(|scope| {
            let other = scope.spawn(|| publish(&second, "two", Mode::MultiNodeSingleWriter));
            [publish(&first, "one", Mode::MultiNodeSingleWriter), other.join().expect("join thread")]
        });
        let writers = codes.iter().filter(|code| **code == Code::Ok).count();
        // Next to a reader, both calls may withdraw their grants.
        assert!(writers == 1 || (writers == 0 && readers == 1), "{codes:?}");
        let grants = cluster.volume(&id)["host_nqns"].as_array().map_or(0, Vec::len);
        assert_eq!(grants, readers + writers, "{codes:?}");
    }
}

/// A call can arrive after the orchestrator has timed out and moved on.
#[test]
fn delayed_calls_do_not_detach_the_current_node() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&["one", "two"]);
    let volume = plugin.create("pvc-1");
    let publish = |node: &str| {
        let request = publish_request(&volume, node, mounted());
        plugin.call(async |mut client| client.controller_publish_volume(request).await)
    };
    publish("one").expect("publish volume");
    plugin.unpublish(&volume, "one");
    let host = publish("two").expect("publish volume").publish_context;
    assert_eq!(publish("one").map_err(|status| status.code()), Err(Code::FailedPrecondition));
    plugin.unpublish(&volume, "one");
    assert_eq!(publish("two").expect("repeat publish").publish_context, host);
    assert_eq!(cluster.volume("pvc-1")["host_nqns"], serde_json::json!([host["hostNqn"]]));
}

#[test]
fn list_volumes_and_get_capacity_are_accurate() {
    let cluster = Cluster::start(2);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&["one", "two"]);
    let ids: BTreeSet<String> = (0..3).map(|number| plugin.create(&format!("pvc-{number}"))).collect();
    let raw = ids.first().expect("volumes exist");
    for node in ["one", "two"] {
        let request = publish_request(raw, node, shared());
        plugin
            .call(async |mut client| client.controller_publish_volume(request).await)
            .expect("publish shared block volume");
    }
    let mut listed = BTreeSet::new();
    let mut token = String::new();
    loop {
        let request = ListVolumesRequest { max_entries: 2, starting_token: token };
        let page = plugin.call(async |mut client| client.list_volumes(request).await).expect("list volumes");
        assert!(page.entries.len() <= 2);
        for entry in page.entries {
            let id = entry.volume.expect("field is set").volume_id;
            let nodes = entry.status.expect("field is set").published_node_ids;
            assert_eq!(nodes.len(), if id == *raw { 2 } else { 0 });
            listed.insert(id);
        }
        token = page.next_token;
        if token.is_empty() {
            break;
        }
    }
    assert_eq!(listed, ids);
    let bad = ListVolumesRequest { max_entries: 0, starting_token: "nonsense".to_owned() };
    assert_eq!(plugin.code(async |mut client| client.list_volumes(bad).await), Code::Aborted);

    let capacity_in = |replicas: &str, class: &[&str]| {
        let class = class.iter().map(|class| ("class".to_owned(), (*class).to_owned()));
        let parameters = [("replicas".to_owned(), replicas.to_owned())].into_iter().chain(class).collect();
        // external-provisioner sends no access mode.
        let volume_capabilities = vec![VolumeCapability { access_mode: None, ..mounted() }];
        let request = GetCapacityRequest { parameters, volume_capabilities, ..GetCapacityRequest::default() };
        let response = plugin.call(async |mut client| client.get_capacity(request).await);
        response.expect("get capacity").available_capacity
    };
    let capacity = |replicas| capacity_in(replicas, &[]);
    assert_eq!(capacity_in("1", &["other"]), 0, "no pool is of that class");
    cluster.expect_failure(&["pool", "query-size", "--replicas", "1", "--class", "other"], 5);
    let one = capacity("1");
    let two = capacity("2");
    assert!(one > two && two > 0 && capacity("3") == 0, "{one} {two}");
    // The reported capacity can be provisioned, and no more.
    let sized = |bytes: i64| {
        let mut request = create_request(&format!("pvc-of-{bytes}"));
        request.capacity_range = Some(CapacityRange { required_bytes: bytes, limit_bytes: 0 });
        request.parameters = [("replicas".to_owned(), "2".to_owned())].into();
        plugin.code(async |mut client| client.create_volume(request).await)
    };
    assert_eq!(sized(two + (64 << 20)), Code::ResourceExhausted);
    assert_eq!(sized(two), Code::Ok);
}
