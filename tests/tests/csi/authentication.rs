//! StorageClasses that require authentication.

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::guest::Kernel;
use serde_json::Value;

use crate::api;
use crate::fixture::{Plugin, create_request, mounted};
use crate::worker::{Claim, IPV4, NAME, Step, Worker, attach, cluster, detach};

fn claim(plugin: &Plugin) -> Claim {
    let mut request = create_request("pvc-1");
    request.parameters.insert("authentication".to_owned(), "required".to_owned());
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
    let claim = claim(&plugin);
    let context = attach(&plugin, &claim);
    let host = &context["hostNqn"];
    let keys = cluster.run(&["host", "keys", host]);
    assert_eq!(keys.matches("DHHC-1:").count(), 2);
    assert!(!format!("{context:?} {:?}", claim.context).contains("DHHC-1"));
    assert_eq!(attach(&plugin, &claim), context);
    assert_eq!(cluster.run(&["host", "keys", host]), keys, "a retry keeps the keys");
    let read = ["io", "read", "--volume", &claim.volume, "--length", "4k", "--host-nqn", host];
    wait_until("the host can read", || {
        cluster.command(&read).output().is_ok_and(|read| read.status.success())
    });
    detach(&plugin, &claim);
    cluster.expect_failure(&["host", "keys", host], 3);
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn worker_authenticates_with_the_keys_of_its_attachment() {
    let cluster = cluster(1, IPV4);
    let plugin = Plugin::start(&api(&cluster));
    let (mut worker, claim) = (Worker::start(&cluster, Kernel::V6_12, "csi-keys"), claim(&plugin));
    worker.mount(&plugin, &claim);
    worker.run(&format!("echo text | dd of={}/file conv=fsync", claim.target_path()));
    assert_eq!(json(&cluster, &["host", "connections"])["connections"][0]["authenticated"], true);
    assert_eq!(worker.run("(cat /csi.log; dmesg) | grep -c DHHC-1 || true"), "0");
    worker.unmount_and_detach(&plugin, &claim);
    worker.finish();
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn worker_without_kernel_support_names_the_remedy() {
    let cluster = cluster(1, IPV4);
    let plugin = Plugin::start(&api(&cluster));
    let (worker, claim) = (Worker::start(&cluster, Kernel::V6_1, "csi-no-keys"), claim(&plugin));
    let context = attach(&plugin, &claim);
    wait_until("staging reports the missing support", || {
        let refusal = worker.step(Step::Stage(&context), &claim).expect_err("the kernel cannot authenticate");
        println!("{refusal}");
        refusal.message().contains("CONFIG_NVME_HOST_AUTH")
    });
    worker.finish();
}
