//! `ashlar backup recover`, from a cluster that is not gone after all.

use std::fs;
use std::path::{Path, PathBuf};

use ashlar_tests::cluster::NAMES;
use ashlar_tests::command::wait_until;
use ashlar_tests::files::files;
use ashlar_tests::testbed::json;
use serde_json::Value;

use super::backups::Site;
use super::images::{MIB, expect_error};

const KEPT: &str = "nqn.2014-08.org.example:kept";
const REVOKED: &str = "nqn.2014-08.org.example:revoked";
const RECOVER: &str = "backup recover --yes --old-cluster-gone";

/// Returns the output of a command that must end with `code`.
fn output(site: &Site<'_>, line: &str, code: i32) -> String {
    let output = site.command(line).output().expect("run command");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    text
}

fn show(site: &Site<'_>, volume: &str) -> Value {
    json(&mut site.command(&format!("volume show {volume} -o json")))["volumes"][0].take()
}

fn remove_manifest(target: &Path, volume: &str, backup: &str) {
    let is_wanted = |path: &PathBuf| {
        let text = path.to_string_lossy();
        text.contains(&format!("/volumes/{volume}.")) && text.ends_with(&format!(".{backup}.json"))
    };
    let manifest = files(target).into_iter().find(is_wanted).expect("the backup has a manifest");
    fs::remove_file(manifest).expect("remove manifest");
}

#[test]
fn recovery_restores_settings_continues_series_and_stops_the_old_cluster() {
    let directory = tempfile::tempdir().expect("create directory");
    let target = directory.path().join("target");
    fs::create_dir(&target).expect("create directory");
    let old = Site::start(directory.path());
    let new = Site::start(directory.path());
    old.run(&format!("backup target add old-name {}", target.display()));
    new.run(&format!("backup target add new-name {}", target.display()));
    let claim = "--label pvc-name=data --label pvc-namespace=shop";
    let hosts = format!("--host {KEPT} --host {REVOKED} --iops-limit 5000");
    let pinned = format!("--allow-any-host --pin {}", NAMES[0]);
    for (name, options) in
        [("db", pinned.as_str()), ("app", hosts.as_str()), ("log", claim), ("gone", "--label a=b")]
    {
        old.run(&format!("volume create {name} --size 8M --replicas 1 {options}"));
        old.cluster.wait_until_healthy(name);
    }
    let mut contents = vec![0; 8 * MIB];
    old.write(&mut contents, MIB, &[1; 8192]);
    old.run("backup create db@first app@first gone@first");
    old.run("backup create app@complete log@complete");
    old.run("backup create app@torn log@torn");
    remove_manifest(&target, "log", "torn");
    old.run("backup create db@solo");
    old.run("policy set app@daily --target old-name --every 1d --keep 7");
    old.run("volume delete gone --yes");
    old.run(&format!("volume revoke app {REVOKED}"));
    wait_until("the target has the changes after the last backup", || {
        let plan = output(&new, "backup recover --dry-run", 0);
        plan.contains("daily") && plan.contains("gone: had been deleted") && !plan.contains(REVOKED)
    });

    let planned = json(&mut new.command("backup recover --dry-run -o json"));
    let id = planned["plan_id"].as_str().expect("the plan has an ID");
    expect_error(&mut new.command("backup recover --yes"), 2, "--old-cluster-gone");
    old.write(&mut contents, 2 * MIB, &[2; 4096]);
    old.run("backup create db@late");
    expect_error(&mut new.command(&format!("{RECOVER} --plan {id}")), 4, "no longer");
    let report = output(&new, RECOVER, 0);
    for expected in [
        KEPT,
        "app: restore backup complete",
        "db: any host was allowed",
        "db: is no longer pinned",
        "PersistentVolumeClaim",
    ] {
        assert!(report.contains(expected), "{expected}: {report}");
    }
    for field in ["uid", "subsystem_nqn", "host_nqns"] {
        assert_eq!(show(&new, "app")[field], show(&old, "app")[field], "{field}");
    }
    assert_eq!(show(&new, "app")["spec"]["io_limits"], show(&old, "app")["spec"]["io_limits"]);
    assert_eq!(show(&new, "db")["allow_any_host"], false);
    assert!(new.run("policy list app").contains("new-name"));
    assert!(
        output(&new, "backup recover", 0).contains("recovered: 0\nvolumes that already existed: 3"),
        "a repetition needs no answer"
    );

    new.run("volume grant db --allow-any-host");
    new.write(&mut contents, 3 * MIB, &[3; 4096]);
    assert!(new.run("backup create db@next").contains("incremental"));
    new.run("backup delete db@first --yes");
    expect_error(&mut old.command("backup create db@zombie"), 1, "adopted its backups");
    for backup in ["first", "solo", "late"] {
        old.run(&format!("backup delete db@{backup} --yes"));
    }
    old.wait_for_output("cluster check", "cannot update the settings or remove the deleted backups of db");
    new.run("backup restore db@next copy --allow-any-host");
    assert!(new.cluster.read("copy") == contents);
}
