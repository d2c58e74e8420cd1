//! The page of backups, and the forms for targets and policies.

use std::fs;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::console::Console;
use ashlar_tests::minio::{CREDENTIALS, Minio, URL};
use serde_json::Value;

use super::fixture::{assert_hidden, button, create_volume, refusal, run, run_shown};

/// Returns the policies without the time of their next run, which moves on by itself.
fn policy_settings(cluster: &Cluster) -> Vec<Value> {
    let listed: Value = serde_json::from_str(&run(cluster, "policy list -o json")).expect("parse JSON");
    let mut policies = listed["policies"].as_array().expect("policies are listed").clone();
    for policy in &mut policies {
        policy["next_time"] = Value::Null;
    }
    policies
}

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

#[test]
fn bucket_is_added_with_secrets_that_are_never_shown() {
    let minio = Minio::start();
    let cluster = Cluster::start(1);
    create_volume(&cluster, "db", "--replicas 1");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let form = button(&user, "/backups", "add-target");
    let key_file = button(&user, &form, "new-backup-key");
    let key = user.get(&key_file).body;
    assert_ne!(user.get(&key_file).body, key);
    let [(_, id), (_, secret)] = CREDENTIALS;
    let endpoint = minio.endpoint();
    let valid = [
        ("name", "offsite"),
        ("url", URL),
        ("endpoint", &endpoint),
        ("secret-access-key-id", id),
        ("secret-access-key", secret),
        ("secret-key", &key),
    ];
    let with = |field, value, status| {
        refusal(&console, &user, &form, &[&valid[..], &[(field, value)]].concat(), status)
    };
    let url_with_login = format!("s3://{id}:{secret}@bucket");
    let mut pages = vec![
        with("secret-access-key", "mistyped-secret", 409),
        with("secret-key", "mistyped-key", 409),
        with("secret-key", "", 422),
        with("encryption", "off", 422),
        with("url", &url_with_login, 422),
        with("preview", "command", 200),
    ];
    assert!(pages[0].contains("Enter this again") && pages[0].contains(&endpoint), "{}", pages[0]);

    pages.push(user.submit(&form, &valid).body);
    pages.push(with("name", "offsite", 422));
    run(&cluster, "backup create db@first");
    assert_hidden(&cluster, &console, &user, pages, &[secret, key.trim(), "mistyped"]);
    // The downloaded file is the key of the target.
    fs::write(cluster.nodes[0].directory().join("backup.key"), &key).expect("write key");
    let replace = ["backup", "target", "add", "offsite", URL, "--replace", "--key-file", "backup.key"];
    let mut replace = cluster.command(&replace);
    succeed(
        replace.args(["--endpoint", &endpoint]).envs(CREDENTIALS).current_dir(cluster.nodes[0].directory()),
    );
}

#[test]
fn policies_are_added_for_a_directory_and_replace_none() {
    let cluster = Cluster::start(1);
    run(&cluster, "project create shop");
    let volume = create_volume(&cluster, "shop/db", "--replicas 1 --label tier=gold");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let [first, second] = ["first", "second"].map(|name| {
        let path = cluster.nodes[0].directory().join(name);
        fs::create_dir(&path).expect("create directory");
        path.display().to_string()
    });
    let form = button(&user, "/actions/add-target", "add-target?kind=directory");
    let inputs = |path| [("name", "nas"), ("url", path), ("encryption", "off")];
    assert!(refusal(&console, &user, &form, &inputs("backups"), 422).contains("absolute path"));
    assert!(user.submit(&form, &inputs(&first)).body.contains("Its backups are not encrypted"));
    fs::write(cluster.nodes[0].directory().join("backup.key"), "3c".repeat(32)).expect("write key");
    run_shown(&cluster, &user, &format!("add-target?kind=directory&name=other&url={second}"), "--key-file");

    let own = button(&user, &format!("/volumes/{volume}"), "add-policy");
    let page = user.submit(&own, &[]).body;
    assert!(page.contains("covers 1 volume, runs daily at 02:00 (UTC) and keeps 14 daily"), "{page}");
    let shared = "/actions/add-policy";
    let page = user.submit(shared, &[("label", "tier=gold"), ("target", ""), ("schedule", "1d 12h")]).body;
    assert!(page.contains("covers 1 volume, runs every 1d 12h"), "{page}");
    let before = policy_settings(&cluster);
    for form in [own.as_str(), shared] {
        assert!(refusal(&console, &user, form, &[("keep-daily", "1")], 422).contains("already exists"));
    }
    for (field, value, status) in [
        ("schedule", "25:00", 422),
        ("schedule", "2", 422),
        ("schedule", "* *", 409),
        ("zone", "Mars/Olympus", 409),
        ("label", "gold", 422),
        ("keep-daily", "0", 422),
    ] {
        refusal(&console, &user, shared, &[("name", "new"), (field, value)], status);
    }
    assert_eq!(policy_settings(&cluster), before);

    let page = user.submit(&own, &[("name", "frequent"), ("schedule", "4h")]).body;
    assert!(page.contains("keeps 6 newest, 14 daily"), "{page}");

    run_shown(
        &cluster,
        &user,
        &format!("add-policy?volume={volume}&name=often&schedule=4h"),
        "shop/db@often",
    );
    run_shown(&cluster, &user, "add-policy?name=weekly&schedule=0+2+*+*+SUN&keep-weekly=4", "--default");
}
