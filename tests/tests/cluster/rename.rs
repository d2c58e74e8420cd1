//! Renaming a volume, and the details that `volume show` prints.

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, succeed, wait_until};

#[test]
fn renamed_volume_keeps_its_identity_snapshots_and_backups() {
    let cluster = Cluster::start(2);
    let target = tempfile::tempdir().expect("create directory");
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    run("volume create db --size 32m --allow-any-host");
    run("volume create other --size 16m");
    run("volume wait db");
    run("io verify --volume db --length 8m");
    cluster.snapshot("monday", &["db"]);
    run(&format!("backup target add offsite {}", target.path().display()));
    run("backup create db@first --target offsite");
    let before = cluster.volume("db");
    let contents = cluster.read("db");

    cluster.expect_failure(&["volume", "rename", "db", "other"], 4);
    cluster.expect_failure(&["volume", "rename", "db", "Not valid"], 2);
    cluster
        .expect_failure(&["volume", "rename", "other", before["uid"].as_str().expect("volume has an ID")], 4);
    run("volume rename db shop");
    cluster.expect_failure(&["volume", "show", "db"], 3);
    let shown = run("volume show shop");
    let nqn = before["subsystem_nqn"].as_str().expect("volume has an NQN");
    for expected in
        [nqn, "4096 bytes", "8 MiB per replica", "2; the newest is backup:offsite", "any host may connect"]
    {
        assert!(shown.contains(expected), "{expected}: {shown}");
    }
    let address = before["addresses"][0].as_str().expect("volume has an address");
    let identify = ["nvme", "identify", "namespace", "--address", address, "--subsystem", nqn];
    wait_until("hosts see the new name", || succeed(ashlar().args(identify)).contains("shop"));

    run("volume clone shop@monday copy --allow-any-host");

    // The backups follow their volume, even after its deletion, and not the name under which they were made.
    run("volume rename other db");
    cluster.expect_failure(&["backup", "restore", "db", "wrong"], 3);
    cluster.expect_failure(&["backup", "delete", "db@first", "--yes"], 3);
    assert!(!run("backup list db").contains("first"));
    run("backup create db@second --target offsite");
    wait_until("the target alone has the new names", || {
        let listed = succeed(ashlar().args(["backup", "list", "--from"]).arg(target.path()));
        listed.contains("shop@first") && listed.contains("db@second")
    });
    run("volume delete shop --yes --force");
    assert!(run("backup list shop").contains("shop@first"));
    assert!(run("backup show shop@first").contains("shop"));
    run("backup restore shop restored --allow-any-host");
    assert!(["restored", "copy"].iter().all(|volume| cluster.read(volume) == contents));

    let other = Cluster::start(1);
    other.run(&["backup", "target", "add", "offsite", &target.path().to_string_lossy()]);
    other.expect_failure(&["backup", "restore", "db@first", "wrong"], 3);
    other.run(&["backup", "restore", "shop", "shop", "--replicas", "1", "--allow-any-host"]);
    assert!(other.read("shop") == contents);
}
