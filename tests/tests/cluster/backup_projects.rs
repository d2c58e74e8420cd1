//! Backups of projects that share a target and a volume name (BACKUP B21, CONTROL C70).

use std::fs;
use std::process::Command;

use ashlar_tests::command::{ashlar, succeed};
use ashlar_tests::testbed::json;
use serde_json::Value;

use super::backups::Site;

const LIST: &str = "backup list -o json";
const CLAIM: &str = "pvc-2f0a7c7e-9a1e-4a0c-8d9a-0a4d3e5f6a7b";

/// Returns the message of a command that must fail.
fn refusal(mut command: Command) -> String {
    let output = command.output().expect("run command");
    assert!(!output.status.success(), "{command:?} succeeded");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn show(site: &Site<'_>, volume: &str) -> Value {
    json(&mut site.command(&format!("volume show {volume} -o json")))["volumes"][0].take()
}

/// Returns the UIDs of the listed backups by `PROJECT/VOLUME`.
fn backups(mut command: Command) -> Vec<(String, String)> {
    let list = json(&mut command);
    let text = |backup: &Value, field: &str| backup[field].as_str().expect("field is a string").to_owned();
    let name = |backup: &Value| format!("{}/{}", text(backup, "project"), text(backup, "volume"));
    list["backups"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|backup| (name(backup), text(backup, "uid")))
        .collect()
}

#[test]
#[ignore = "make test-long: runs a dozen backups and restores in two clusters"]
fn backups_stay_in_their_project_and_keep_their_protection_in_any_cluster() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = directory.path().join("target");
    fs::create_dir(&target).expect("create directory");
    let add_target = format!("backup target add shared {}", target.display());
    let credential = |site: &Site<'_>, name: &str, project: &str| {
        let path = directory.path().join(name);
        site.run(&format!("credential create {name} {} --role admin --project {project}", path.display()));
        move |line: &str| {
            let mut command = ashlar();
            command.args(line.split(' ')).env("ASHLAR_API", &path);
            command
        }
    };
    let old = Site::start(directory.path());
    old.run(&add_target);
    old.run("project create shop");
    for (volume, options) in [("db", "--protect"), ("shop/db", "--require tls"), (CLAIM, "--protect")] {
        old.run(&format!("volume create {volume} --size 4M --replicas 1 {options}"));
        old.run(&format!("volume wait {volume}"));
        old.run(&format!("backup create {volume}@first"));
    }
    let all = backups(old.command(LIST));
    let names = Vec::from_iter(all.iter().map(|(name, _)| name.clone()));
    assert_eq!(names, ["default/db".to_owned(), format!("default/{CLAIM}"), "shop/db".to_owned()]);

    // The same backups are the first cluster's own, and foreign to the second.
    let new = Site::start(directory.path());
    new.run(&add_target);
    new.run("project create shop");
    assert_eq!(backups(new.command(LIST)), all);
    for (site, name) in [(&old, "old-shop"), (&new, "new-shop")] {
        let tenant = credential(site, name, "shop");
        if name == "new-shop" {
            assert_eq!(backups(tenant(LIST)), []);
            assert!(refusal(tenant("backup restore db copy")).contains("--share-foreign"));
            site.run("backup target set shared --share-foreign shop");
        }
        assert_eq!(backups(tenant(LIST)), all[2..]);
        for other in [all[0].1.as_str(), "default/db@first", CLAIM] {
            let message = refusal(tenant(&format!("backup restore {other} stolen")));
            assert!(
                message.contains(&format!("backup {other} not found; `ashlar backup list`")),
                "{message}"
            );
        }
        succeed(&mut tenant("backup restore db copy"));
        assert_eq!(show(site, "shop/copy")["spec"]["required_security"]["tls"], true);
        site.run("backup restore shop/db lax --require none");
        assert!(show(site, "shop/lax")["spec"]["required_security"].is_null());
        let message = refusal(tenant("backup restore db lax --in-place"));
        assert!(message.contains("would not require TLS"), "{message}");

        site.run("backup target set shared --projects default");
        assert_eq!(backups(tenant(LIST)), []);
        refusal(tenant("backup restore db closed"));
        assert!(refusal(site.command("backup create shop/copy@closed")).contains("may not use"));
        site.run("backup target set shared --all-projects");
    }

    // A standby gets no more once its foreign backups are no longer shared.
    let tenant = credential(&new, "follower", "shop");
    succeed(&mut tenant("backup restore db standby --standby"));
    new.run("backup target set shared --share-foreign=");
    assert!(refusal(tenant("volume promote standby")).contains("can no longer read"));

    // A volume takes its backups along, and a standby that stays behind gets no more.
    let tenant = credential(&old, "keeper", "shop");
    succeed(&mut tenant("backup restore db standby --standby"));
    old.run("project create blog");
    old.run("volume rename shop/db blog/db");
    old.run("backup create blog/db@second");
    assert_eq!(backups(tenant(LIST)), []);
    assert!(refusal(tenant("volume promote standby")).contains("can no longer read"));

    new.run("backup recover blog/db --yes --old-cluster-gone");
    assert_eq!(show(&new, "blog/db")["uid"], show(&old, "blog/db")["uid"]);
}
