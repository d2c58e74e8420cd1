//! The page of backups.

use std::fs;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::console::Console;
use serde_json::Value;

use super::fixture::run;

#[test]
fn page_shows_unprotected_volumes_and_backups_of_deleted_ones_without_the_target() {
    let cluster = Cluster::start(1);
    let target = cluster.nodes[0].directory().join("target");
    fs::create_dir(&target).expect("create target");
    run(&cluster, &format!("backup target add offsite {}", target.display()));
    for name in ["covered", "manual", "snapshotted", "gone"] {
        run(&cluster, &format!("volume create {name} --size 8M --replicas 1"));
    }
    run(&cluster, "policy set nightly --volume covered --target offsite --at 02:00 --keep 1");
    run(&cluster, "policy set hourly --volume snapshotted --snapshots --every 1h --keep 1");
    run(&cluster, "backup create manual@once");
    run(&cluster, "backup create gone@last");
    run(&cluster, "volume delete gone --yes");
    let policies: Value = serde_json::from_str(&run(&cluster, "policy list -o json")).expect("parse JSON");
    let unprotected = policies["unprotected_volumes"].as_array().expect("volumes are listed");
    let names = Vec::from_iter(unprotected.iter().filter_map(|volume| volume["display_name"].as_str()));
    assert_eq!(names, ["manual", "snapshotted"]);

    fs::rename(&target, target.with_extension("unmounted")).expect("move target");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    user.wait_for("/backups", "A target cannot be read");
    wait_until("the backup of the deleted volume can be restored", || {
        let page = user.get("/backups?q=gone").body;
        page.contains(">deleted<") && page.matches("/actions/restore-backup?").count() == 1
    });
    assert_eq!(user.get("/backups").body.matches("id=\"unprotected-").count(), 2);
}
