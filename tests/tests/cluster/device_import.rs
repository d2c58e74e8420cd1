//! `ashlar device import`: recovering a volume from the device of a dead node.

use ashlar_tests::cluster::device;
use ashlar_tests::command::wait_until;

use crate::cluster::fixture::Fixture;

#[test]
fn only_replica_is_served_from_another_node_and_its_old_node_can_return() {
    let mut fixture = Fixture::start("1", &["--allow-any-host"]);
    let verify =
        |seed, phase| ["io", "verify", "--volume", "db", "--length", "1m", "--seed", seed, "--phase", phase];
    fixture.run(&verify("1", "write"));
    let old = *fixture.replica_nodes().first().expect("the volume has a replica");
    let new = (old + 1) % 3;
    fixture.node(old).crash().expect("kill node");
    let path = fixture.node(new).directory().join("moved").display().to_string();
    // The link leaves the device visible to the old node, as a shared enclosure would.
    std::fs::hard_link(device(fixture.node(old).directory()), &path).expect("link device");

    // The kernel keeps the device locked briefly after the crash.
    wait_until("`device add` refers to `device import`", || {
        let refusal = fixture.node(new).cli(&["device", "add", &path]).output().expect("run CLI");
        assert!(!refusal.status.success(), "the device of another node was added");
        String::from_utf8_lossy(&refusal.stderr).contains("ashlar device import")
    });
    let imported = fixture.run_on(new, &["device", "import", &path]);
    assert_eq!(fixture.run_on(new, &["device", "import", &path]), imported);
    fixture.run_on(new, &["volume", "wait", "db"]);
    fixture.run_on(new, &verify("1", "check"));
    fixture.run_on(new, &verify("2", "write"));

    fixture.node(new).crash().expect("kill node");
    fixture.node(old).restart().expect("restart old node");
    wait_until("the old node releases the pool", || fixture.node(old).log().contains("releasing pool"));
    fixture.node(new).restart().expect("restart new node");
    fixture.wait_until_healthy();
    assert_eq!(fixture.replica_nodes(), [new].into());
    fixture.run(&verify("2", "check"));
}

#[test]
#[ignore = "make test-long: waits for a suspended node to be given up"]
fn replica_whose_node_died_during_a_write_is_resynced_after_an_import() {
    let mut fixture = Fixture::start("2", &["--allow-any-host"]);
    let replicas = fixture.replica_nodes();
    let primary = fixture.primary();
    let old = *replicas.iter().find(|node| **node != primary).expect("the volume has a second replica");
    let new = (0..3).find(|node| !replicas.contains(node)).expect("one node has no replica");
    fixture.node(old).suspend().expect("suspend node");
    wait_until("the volume is written without the suspended node", || {
        let write = ["io", "verify", "--volume", "db", "--length", "1m", "--phase", "write"];
        fixture.node(primary).cli(&write).output().expect("run CLI").status.success()
    });
    fixture.node(old).crash().expect("kill node");

    let path = fixture.node(new).directory().join("moved").display().to_string();
    std::fs::rename(device(fixture.node(old).directory()), &path).expect("move device");
    // The kernel keeps the device locked briefly, and the node may not count as down yet.
    wait_until("the device is imported", || {
        fixture.node(new).cli(&["device", "import", &path]).output().expect("run CLI").status.success()
    });
    fixture.run_on(new, &["volume", "wait", "db", "--timeout", "4m"]);
}
