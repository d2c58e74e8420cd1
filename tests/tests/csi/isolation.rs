//! What a pod learns about the attachment of a neighbor gives it no access (CONTROL C71).

use ashlar_proto::credential::connect;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{BindHostRequest, GetHostKeysRequest, RecordFormatRequest};
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, wait_until};
use ashlar_tests::guest::{Guest, Kernel};
use serde_json::{Value, json};
use tonic::Code;

use crate::csi::api;
use crate::csi::fixture::{Plugin, REQUEST_TIMEOUT, create_request, mounted};
use crate::csi::worker::{Claim, IPV4, NAME, Worker, attach, cluster, settle, wait_for};

fn claim(plugin: &Plugin) -> Claim {
    let created = plugin.volume(&create_request("pvc-1"));
    Claim { volume: created.volume_id, context: created.volume_context, capability: mounted() }
}

fn portal(volume: &Value) -> &str {
    volume["addresses"][0].as_str().expect("field is set")
}

#[test]
fn attachment_connects_only_from_its_addresses() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&[NAME]);
    let claim = claim(&plugin);
    let host = attach(&plugin, &claim)["hostNqn"].clone();
    let volume = cluster.volume(&claim.volume);
    let subsystem = volume["subsystem_nqn"].as_str().expect("field is set");
    let succeeds = |args: &[&str]| {
        let mut command = ashlar();
        command.args(args).args(["--address", portal(&volume), "--host-nqn", &host]);
        command.output().expect("run command").status.success()
    };
    let access = || [succeeds(&["nvme", "list", "--subsystem", subsystem]), succeeds(&["nvme", "discover"])];

    let credential = cluster.nodes[0].directory().join("node.json");
    let path = credential.to_str().expect("valid UTF-8");
    cluster.run(&["credential", "create", "node", path, "--role", "csi-node", "--project", "default"]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
    let bind = |api: &std::path::Path, host_nqn: &str| {
        let request = BindHostRequest {
            name: format!("volumes/{}", claim.volume),
            host_nqn: host_nqn.to_owned(),
            addresses: vec!["192.0.2.1".to_owned()],
            ..BindHostRequest::default()
        };
        settle(|| {
            runtime.block_on(async {
                let channel = connect(api, REQUEST_TIMEOUT).await.expect("connect");
                VolumeServiceClient::new(channel).bind_host(request.clone()).await.map(drop)
            })
        })
    };

    assert!(!succeeds(&["nvme", "list", "--subsystem", subsystem]), "the attachment is unbound");
    assert_eq!(bind(&credential, &host.replace(NAME, "other")), Err(Code::NotFound));
    // As behind NAT, the worker reports an address that the cluster never sees.
    assert_eq!(bind(&credential, &host), Ok(()));
    assert_eq!(
        cluster.volume(&claim.volume)["host_bindings"][0]["addresses"],
        json!(["127.0.0.1", "192.0.2.1"])
    );
    wait_until("the worker is admitted", || access() == [true; 2]);
    // A request on the socket has no address.
    assert_eq!(bind(&api(&cluster), &host), Ok(()));
    wait_until("the former address is refused", || access() == [false; 2]);
}

#[test]
fn worker_cannot_take_over_the_attachment_of_another() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&[NAME]);
    let claim = claim(&plugin);
    let host = attach(&plugin, &claim)["hostNqn"].clone();
    let name = format!("volumes/{}", claim.volume);
    let credential = cluster.nodes[0].directory().join("node.json");
    let path = credential.to_str().expect("valid UTF-8");
    cluster.run(&["credential", "create", "node", path, "--role", "csi-node", "--project", "default"]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
    let channel = runtime.block_on(connect(&credential, REQUEST_TIMEOUT)).expect("connect");
    let bind = |key: &str, any_address| {
        let request = BindHostRequest {
            name: name.clone(),
            host_nqn: host.clone(),
            any_address,
            generate_keys: true,
            worker_key: key.to_owned(),
            ..BindHostRequest::default()
        };
        settle(|| {
            runtime.block_on(VolumeServiceClient::new(channel.clone()).bind_host(request.clone())).map(drop)
        })
    };
    let get_keys = |key: &str| {
        let request = GetHostKeysRequest { host_nqn: host.clone(), worker_key: key.to_owned() };
        settle(|| {
            runtime.block_on(HostServiceClient::new(channel.clone()).get_host_keys(request.clone())).map(drop)
        })
    };
    let record_format = |key: &str| {
        let request = RecordFormatRequest {
            name: name.clone(),
            host_nqn: host.clone(),
            filesystem: "ext4".to_owned(),
            done: false,
            worker_key: key.to_owned(),
        };
        settle(|| {
            runtime
                .block_on(VolumeServiceClient::new(channel.clone()).record_format(request.clone()))
                .map(drop)
        })
    };

    assert_eq!(bind("first", false), Ok(()));
    assert_eq!(bind("", false), Err(Code::PermissionDenied));
    // The worker is reinstalled. Afterward, no address identifies it.
    assert_eq!(bind("second", true), Ok(()));
    for key in ["", "first"] {
        assert_eq!([bind(key, false), get_keys(key), record_format(key)], [Err(Code::PermissionDenied); 3]);
    }
    assert_eq!([bind("second", false), get_keys("second"), record_format("second")], [Ok(()); 3]);
}

/// Returns whether the worker has authenticated.
fn check_pod_is_isolated(kernel: Kernel, name: &str) -> Value {
    let cluster = cluster(1, IPV4);
    let plugin = Plugin::start(&api(&cluster));
    let mut worker = Worker::start(&cluster, Guest::builder(kernel, name));
    let claim = claim(&plugin);
    let volume = cluster.volume(&claim.volume);
    let (_, port) = portal(&volume).rsplit_once(':').expect("address has a port");
    worker.run(&format!("start_pod && pod_reaches {port}"));

    worker.mount(&plugin, &claim);
    let is_refused = format!("pod_reaches {port} 2>&1 | grep refused");
    worker.run(&is_refused);
    worker.run("echo 'pod:x:1000:1000::/:/bin/sh' >> /etc/passwd");
    worker.run("su pod -c 'cat /sys/class/nvme/nvme0/hostnqn' 2>&1 | grep 'hostnqn.*denied'");

    // The rules outlive the plugin, which repairs them.
    worker.run(&format!("kill -9 $(cat /csi.pid); rm /csi.sock; {is_refused}"));
    worker.run(&format!("nft flush table inet ashlar && pod_reaches {port}"));
    worker.start_plugin();
    worker.run(&wait_for(&is_refused));
    worker.run(&format!("nft delete table inet ashlar; {}", wait_for(&is_refused)));

    // The worker's controller outlasts a binding to another address, which the plugin then corrects.
    let write = format!("echo text | dd of={}/file conv=fsync", claim.target_path());
    worker.run("ip address add 10.0.2.16/24 dev eth0 && ip route add 10.0.2.2 dev eth0 src 10.0.2.16");
    wait_until("the new address is bound", || {
        cluster.volume(&claim.volume)["host_bindings"][0]["addresses"].to_string().contains("10.0.2.16")
    });
    worker.run("kill -STOP $(cat /csi.pid)");
    let host = attach(&plugin, &claim)["hostNqn"].clone();
    plugin.bind(&claim.volume, &host, "192.0.2.1");
    worker.run(&wait_for("[ $(dmesg | grep -c 'Failed reconnect') -ge 2 ]"));
    worker.run(&format!("kill -CONT $(cat /csi.pid) && {write}"));

    let connections = cluster.run(&["host", "connections", "-o", "json"]);
    let mut connections: Value = serde_json::from_str(&connections).expect("parse JSON");
    worker.unmount_and_detach(&plugin, &claim);
    worker.finish();
    connections["connections"][0]["authenticated"].take()
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn pod_is_isolated_on_a_kernel_that_authenticates() {
    assert_eq!(check_pod_is_isolated(Kernel::V6_12, "csi-isolation-keys"), true);
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn pod_is_isolated_on_a_kernel_that_cannot_authenticate() {
    assert_eq!(check_pod_is_isolated(Kernel::V6_1, "csi-isolation"), false);
}
