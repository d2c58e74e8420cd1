//! The plugin's API connection survives credential rotation and a partitioned member.

use std::fs;
use std::path::Path;

use ashlar_proto::credential::Credential;
use ashlar_tests::cluster::{Cluster, NAMES, configuration, node};
use ashlar_tests::command::wait_until;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::relay::Relay;
use tonic::Code;

use crate::csi::fixture::{Plugin, create_request};

/// Creates a credential and atomically replaces `file` with it.
fn rotate_credential(cluster: &Cluster, name: &str, file: &Path) {
    let new = file.with_file_name(name);
    let words =
        ["credential", "create", name, new.to_str().expect("valid UTF-8"), "--role", "csi-controller"];
    cluster.run(&words);
    fs::rename(new, file).expect("rename credential");
}

#[test]
fn plugin_reloads_a_rotated_credential() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().expect("create temp directory");
    let file = directory.path().join("csi.json");
    rotate_credential(&cluster, "old", &file);
    let plugin = Plugin::start(&file);
    plugin.create("pvc-1");
    rotate_credential(&cluster, "new", &file);
    cluster.run(&["credential", "delete", "old"]);
    wait_until("the plugin reloads the credential", || plugin.is_ready());
    plugin.create("pvc-2");
}

#[test]
fn plugin_fails_over_from_a_partitioned_member() {
    let ports = free_ports(6).expect("reserve ports");
    let cut_off = Relay::to(ports[3]).expect("start relay");
    // Peers reach the first node through the relay; the plugin connects directly.
    let first = Node::start(&[ports[0]], |directory| {
        let listen = format!("listen = \"{}\"\n", ports[3]);
        let advertise = cut_off.address();
        let text = configuration(directory, NAMES[0], ports[0], ports[3]);
        text.replace(&listen, &format!("{listen}advertise = \"{advertise}\"\n"))
    });
    let others = [1, 2].map(|index| node(index, ports[index], ports[3 + index]));
    let cluster = Cluster::form([first.expect("start process")].into_iter().chain(others).collect());
    let directory = tempfile::tempdir().expect("create temp directory");
    let file = directory.path().join("csi.json");
    rotate_credential(&cluster, "csi", &file);
    let mut credential: Credential =
        serde_json::from_slice(&fs::read(&file).expect("read credential")).expect("parse credential");
    credential.addresses = ports[3..].iter().map(ToString::to_string).collect();
    fs::write(&file, serde_json::to_vec(&credential).expect("serialize credential")).expect("write file");
    let plugin = Plugin::start(&file);
    plugin.create("pvc-1");
    cut_off.cut();
    let change = ["cluster", "token", "--timeout", "2s"];
    wait_until("the first node knows no leader", || {
        !cluster.command(&change).output().expect("run command").status.success()
    });
    wait_until("the plugin switches to another member", || {
        plugin.code(async |mut client| client.create_volume(create_request("pvc-2")).await) == Code::Ok
    });
}
