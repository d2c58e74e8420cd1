//! StorageClasses that require authentication or TLS.

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::guest::{Builder, Guest, Kernel};
use serde_json::Value;

use crate::csi::api;
use crate::csi::fixture::{Plugin, create_request, mounted};
use crate::csi::worker::{Claim, IPV4, NAME, Step, Worker, attach, cluster, detach};

/// Creates a volume whose StorageClass requires `mechanism`.
fn claim(plugin: &Plugin, mechanism: &str) -> Claim {
    let mut request = create_request("pvc-1");
    request.parameters.insert(mechanism.to_owned(), "required".to_owned());
    let created = plugin.volume(&request);
    Claim { volume: created.volume_id, context: created.volume_context, capability: mounted() }
}

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.run(&[args, &["-o", "json"]].concat())).expect("parse JSON")
}

#[test]
fn keys_of_an_attachment_stay_out_of_its_contexts_and_end_with_it() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::start(&api(&cluster));
    plugin.register(&[NAME]);
    let claim = claim(&plugin, "authentication");
    let context = attach(&plugin, &claim);
    let host = &context["hostNqn"];
    let keys = cluster.run(&["host", "keys", host]);
    assert_eq!(keys.matches("DHHC-1:").count(), 2);
    assert!(!format!("{context:?} {:?}", claim.context).contains("DHHC-1"));
    assert_eq!(attach(&plugin, &claim), context);
    assert_eq!(cluster.run(&["host", "keys", host]), keys, "a retry keeps the keys");
    plugin.bind(&claim.volume, host, "127.0.0.1");
    let read = ["io", "read", "--volume", &claim.volume, "--length", "4k", "--host-nqn", host];
    wait_until("the host can read", || {
        cluster.command(&read).output().is_ok_and(|read| read.status.success())
    });
    detach(&plugin, &claim);
    cluster.expect_failure(&["host", "keys", host], 3);
}

/// Writes to a volume that requires `mechanism`, and returns whether the connection was authenticated and encrypted.
fn write_in_guest(guest: Builder, mechanism: &str) -> [Value; 2] {
    let cluster = cluster(1, IPV4);
    let plugin = Plugin::start(&api(&cluster));
    let mut worker = Worker::start(&cluster, guest);
    let claim = claim(&plugin, mechanism);
    worker.mount(&plugin, &claim);
    worker.run(&format!("echo text | dd of={}/file conv=fsync", claim.target_path()));
    let connection = json(&cluster, &["host", "connections"])["connections"][0].take();
    assert_eq!(worker.run("(cat /csi.log; dmesg) | grep -c DHHC-1 || true"), "0");
    worker.unmount_and_detach(&plugin, &claim);
    worker.finish();
    ["authenticated", "encrypted"].map(|field| connection[field].clone())
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn worker_authenticates_with_the_keys_of_its_attachment() {
    assert_eq!(write_in_guest(Guest::builder(Kernel::V6_12, "csi-keys"), "authentication"), [true, false]);
}

#[test]
#[ignore = "make test-long: needs the newest kernel from Debian's backports"]
fn worker_encrypts_with_secure_concatenation() {
    let guest = Guest::builder(Kernel::Latest, "csi-tls").tls_tools().expect("install tlshd");
    assert_eq!(write_in_guest(guest.script(include_str!("../linux_host/tls_lib.sh")), "tls"), [true, true]);
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn worker_without_kernel_support_names_the_remedy() {
    let cluster = cluster(1, IPV4);
    let plugin = Plugin::start(&api(&cluster));
    let worker = Worker::start(&cluster, Guest::builder(Kernel::V6_1, "csi-no-keys"));
    let claim = claim(&plugin, "authentication");
    let context = attach(&plugin, &claim);
    wait_until("staging reports the missing support", || {
        let refusal = worker.step(Step::Stage(&context), &claim).expect_err("the kernel cannot authenticate");
        println!("{refusal}");
        refusal.message().contains("CONFIG_NVME_HOST_AUTH")
    });
    worker.finish();
}
