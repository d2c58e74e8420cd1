//! Changes that destroy something or end a protection ask first, and those that do not ask nothing.

use ashlar_tests::cluster::{Cluster, device};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use serde_json::{Value, json};

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

fn query(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} -o json"))).expect("parse JSON")
}

/// Checks that a command names `consequence` and changes nothing, and then confirms it.
fn confirm(cluster: &Cluster, line: &str, consequence: &str) {
    for _ in 0..2 {
        let error = cluster.expect_failure(&Vec::from_iter(line.split(' ')), 2);
        assert!(error.contains(consequence) && error.contains("--yes"), "{line}: {error}");
    }
    run(cluster, &format!("{line} --yes"));
}

fn add_target(cluster: &Cluster) {
    let path = cluster.nodes[0].directory().join("nas");
    std::fs::create_dir(&path).expect("create directory");
    run(cluster, &format!("backup target add nas {}", path.display()));
}

#[test]
fn policy_changes_only_in_what_is_named() {
    let cluster = Cluster::start(1);
    add_target(&cluster);
    run(&cluster, "volume create db --size 16m --replicas 1");
    run(&cluster, "volume create gone --size 16m --replicas 1");
    let error = cluster.expect_failure(&["policy", "set", "p", "--keep", "3", "--snapshots"], 2);
    assert!(
        error.contains("does not exist") && error.contains("--every") && error.contains("--label"),
        "{error}"
    );

    run(
        &cluster,
        "policy set p --volume db --volume gone --target nas --every 4h --time-zone Asia/Tokyo --window 5m",
    );
    run(&cluster, "volume delete gone --yes");
    let mut expected = query(&cluster, "policy show p")["policy"].take();
    assert_eq!(expected["keep"], json!({ "last": 6, "daily": 14, "weekly": 0, "monthly": 0 }));
    run(&cluster, "policy set p --keep-monthly 12 --keep-daily 0");
    cluster.run(&["policy", "set", "p", "--cron", "0 0/6 * * *"]);
    let edited = query(&cluster, "policy show p")["policy"].take();
    expected["keep"] = json!({ "last": 6, "daily": 0, "weekly": 0, "monthly": 12 });
    expected["interval_seconds"] = json!(0);
    expected["cron"] = json!("0 0-23/6 * * *");
    expected["next_time"] = edited["next_time"].clone();
    assert_eq!(edited, expected);

    run(&cluster, "policy set db@own --snapshots --every 1d");
    run(&cluster, "policy set db@own --keep 2");
    run(&cluster, "policy set db@own --target nas --every 1d");
    let error = cluster.expect_failure(&["policy", "set", "db@own", "--keep", "3"], 2);
    assert!(error.contains("--snapshots or --target nas"), "{error}");
}

#[test]
fn end_of_a_protection_is_confirmed_and_shown() {
    let cluster = Cluster::start(1);
    add_target(&cluster);
    run(&cluster, "volume create db --size 16m --replicas 1");
    assert!(!run(&cluster, "status").contains("policy"));
    run(&cluster, "policy set nightly --default --target nas --at 02:00");
    run(&cluster, "policy set db@monthly --target nas --every 30d");
    assert_eq!(query(&cluster, "policy show nightly")["policy"]["volume_count"], 1);
    confirm(
        &cluster,
        "volume set db --label policies=none",
        "nightly will no longer back up volume db to target nas",
    );
    run(&cluster, "volume set db --label policies=all");
    confirm(
        &cluster,
        "policy set db@nightly --target nas --at 03:00",
        "db@nightly will replace policy nightly",
    );
    run(&cluster, "policy delete nightly");

    run(&cluster, "backup create db@last --target nas");
    run(&cluster, "backup restore db@last restored --replicas 1 --label policies=none");
    assert!(run(&cluster, "volume rename db db-old").contains("it has db-old@monthly, db-old@nightly"));
    assert!(run(&cluster, "volume rename restored db").contains("warning: no policy covers it"));
    run(&cluster, "volume set db --remove-label policies");
    assert!(run(&cluster, "status").contains("1 not covered by any policy (db)"));
    run(&cluster, "policy set db@hourly --snapshots --every 1h");
    assert!(run(&cluster, "volume show db").contains("db: not backed up by any policy"));
    confirm(&cluster, "policy delete db@hourly", "will no longer take snapshots of volume db");

    run(&cluster, "backup delete db-old@last --yes");
    let events = run(&cluster, "events");
    assert!(events.contains("backup last of volume db-old was deleted from target nas"), "{events}");
}

#[test]
fn lasting_changes_of_a_volume_are_confirmed() {
    let cluster = Cluster::start(2);
    run(&cluster, "volume create db --size 16m --provisioning thin");
    run(&cluster, "volume resize db 512m");
    confirm(&cluster, "volume set db --replicas 1", "1 of the 2 replicas of volume db will be deleted");
    confirm(&cluster, "volume set db --write-cache write-through", "can never become write-back again");
    confirm(&cluster, "volume resize db 20G", "will grow from 512 MiB to 20 GiB");
    run(&cluster, "volume resize db +1G");
}

#[test]
fn refused_replacement_of_a_missing_disk_keeps_the_new_one() {
    let mut cluster = Cluster::start(1);
    run(&cluster, "volume create db --size 16m --replicas 1 --allow-any-host");
    run(&cluster, "io verify --volume db --seed 1 --phase write");
    let old =
        query(&cluster, "device list")["devices"][0]["uid"].as_str().expect("device has an ID").to_owned();
    let directory = cluster.nodes[0].directory().to_owned();
    cluster.nodes[0].stop().expect("stop node");
    std::fs::rename(device(&directory), directory.join("unplugged")).expect("unplug device");
    cluster.nodes[0].restart().expect("restart node");
    let new = directory.join("new").display().to_string();
    succeed(ashlar().args(["device", "format", "--create", "1g", &new]));
    wait_until("the volume is known to be unavailable", || run(&cluster, "status").contains("1 unavailable"));

    let error = cluster.expect_failure(&["device", "replace", &old, &new], 5);
    assert!(error.contains(&format!("The new device {new} stays in pool")), "{error}");
    let listed = query(&cluster, "device list");
    let added =
        listed["devices"].as_array().into_iter().flatten().find(|found| found["path"] == new.as_str());
    let added = added.expect("the new device is listed")["uid"].as_str().expect("device has an ID");
    assert!(!error.contains(added), "no remedy concerns the new device: {error}");
}
