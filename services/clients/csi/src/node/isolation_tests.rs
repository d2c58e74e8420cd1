//! Tests of the isolation of pods on a fake host.

use std::collections::HashMap;
use std::net::IpAddr;

use ashlar_attach::host::fake::FakeHost;
use tonic::{Code, Status};

use super::tests::{EXT4, ID, TARGET, call_on, node};
use super::{Isolation, Measure, MultipathPolicy, Node};

async fn stage(fake: &FakeHost, disabled: &[Measure]) -> Result<(), Status> {
    let policy = MultipathPolicy::Required;
    let node = Node::new("here".to_owned(), HashMap::new(), fake.clone(), fake.clone(), policy);
    let node = node.with_isolation(Isolation::without(disabled.to_vec()));
    call_on(&node, "NodeStageVolume", ID, EXT4, TARGET).await
}

fn bound_addresses(fake: &FakeHost) -> Vec<String> {
    fake.state().volume.host_bindings.iter().flat_map(|binding| binding.addresses.clone()).collect()
}

fn has_keys(fake: &FakeHost) -> bool {
    !fake.state().volume.keyed_host_nqns.is_empty()
}

#[tokio::test]
async fn each_measure_is_taken_unless_it_is_disabled() {
    let measures = [Measure::Addresses, Measure::Authentication, Measure::Firewall, Measure::Sysfs];
    for disabled in measures {
        let fake = FakeHost::new(ID);
        stage(&fake, &[disabled]).await.expect("stage volume");
        let state = fake.state().clone();
        let is_bound = bound_addresses(&fake) == ["10.0.0.100"];
        let taken = [is_bound, has_keys(&fake), state.firewall.is_some(), state.are_controllers_hidden];
        assert_eq!(taken, measures.map(|measure| measure != disabled));
        assert_eq!(state.volume.host_bindings[0].any_address, !is_bound);
    }
}

#[tokio::test]
async fn attachment_stays_closed_without_a_firewall_or_hidden_keys() {
    let fake = FakeHost::new(ID);
    fake.state().has_nft = false;
    assert!(stage(&fake, &[Measure::Sysfs]).await.is_err());
    fake.state().missing_option = Some("dhchap_secret");
    let refusal = stage(&fake, &[]).await.expect_err("nothing protects the volume");
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    assert!(refusal.message().contains("node.isolation.firewall"), "{refusal}");
    assert_eq!(fake.state().volume.host_bindings, []);
    fake.state().missing_option = None;
    stage(&fake, &[]).await.expect("keys protect the volume");
}

#[tokio::test]
async fn reconciler_repairs_the_firewall_and_follows_the_address() {
    let fake = FakeHost::new(ID);
    let node = node(&fake);
    fake.state().volume.addresses.push("10.0.0.3:4430".to_owned());
    call_on(&node, "NodeStageVolume", ID, EXT4, TARGET).await.expect("stage volume");
    let installed = fake.state().firewall.replace("flushed".to_owned());
    assert!(installed.as_ref().is_some_and(|table| table.contains("dport 4430")));
    fake.state().address = IpAddr::from([10, 0, 0, 101]);
    node.reconcile_all().await.expect("reconcile");
    assert_eq!(fake.state().firewall, installed);
    assert_eq!(bound_addresses(&fake), ["10.0.0.101"]);
}

#[tokio::test]
async fn connected_attachment_is_bound_again_but_gets_no_keys() {
    let fake = FakeHost::new(ID);
    stage(&fake, &[Measure::Authentication]).await.expect("stage volume");
    fake.state().volume.host_bindings.clear();
    node(&fake).reconcile_all().await.expect("reconcile");
    assert_eq!(bound_addresses(&fake), ["10.0.0.100"]);
    stage(&fake, &[]).await.expect("stage volume again");
    assert!(!has_keys(&fake), "the kernel could not reconnect");

    fake.state().controllers.clear();
    fake.state().mounts.clear();
    stage(&fake, &[]).await.expect("stage volume after a reboot");
    assert!(has_keys(&fake));
}

#[tokio::test]
async fn attachment_from_before_the_upgrade_is_claimed() {
    let fake = FakeHost::new(ID);
    stage(&fake, &[]).await.expect("stage volume");
    fake.state().volume.host_bindings[0].claimable = true;
    node(&fake).reconcile_all().await.expect("reconcile");
    assert!(!fake.state().volume.host_bindings[0].claimable);
}

#[tokio::test]
async fn lost_keys_are_taken_from_the_kernel() {
    let fake = FakeHost::new(ID);
    stage(&fake, &[]).await.expect("stage volume");
    fake.state().volume.host_bindings[0].keys_lost = true;
    node(&fake).reconcile_all().await.expect("reconcile");
    assert!(!fake.state().volume.host_bindings[0].keys_lost);
}
