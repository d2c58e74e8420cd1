//! Scheduled backups of a database on a Linux host outlive the faults during their upload, and then their cluster.

use std::error::Error;
use std::time::Duration;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::guest::{Guest, Kernel};
use ashlar_tests::minio::{CREDENTIALS, Minio, URL};
use serde_json::Value;

use super::linux_snapshots::export;

/// A run takes about six minutes, because a policy makes at most one backup per minute.
const GUEST_TIMEOUT: Duration = Duration::from_mins(25);

fn start_cluster(minio: &Minio) -> Cluster {
    let cluster = Cluster::start(3);
    succeed(
        cluster
            .command(&["backup", "target", "add", "s3", URL, "--endpoint", &minio.endpoint()])
            .envs(CREDENTIALS),
    );
    cluster
}

/// Returns the backups in a state, as `node` lists them. A list without the target's part is enough.
fn backups(cluster: &Cluster, node: usize, state: &str) -> Vec<String> {
    let output = cluster.command_on(node, &["backup", "list", "-o", "json"]).output().expect("run command");
    let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let selected = list["backups"].as_array().into_iter().flatten().filter(|backup| backup["state"] == state);
    selected.filter_map(|backup| Some(format!("db@{}", backup["display_name"].as_str()?))).collect()
}

/// Injects a fault while the next backup is pending, and waits until that is complete.
fn disturb_next_backup(cluster: &mut Cluster, minio: &mut Minio, fault: &str) {
    cluster.wait_until_healthy("db");
    let primary = cluster.primary("db");
    let complete = |cluster: &Cluster| backups(cluster, (primary + 1) % 3, "BACKUP_STATE_COMPLETE").len();
    let before = complete(cluster);
    if fault != "nothing" {
        // Otherwise the upload could end before the fault.
        minio.suspend();
        wait_until("the upload has begun", || {
            cluster.run(&["operation", "list"]).contains("uploading backup")
        });
    }
    match fault {
        "primary" => {
            cluster.nodes[primary].crash().expect("kill node");
            minio.resume();
        }
        "minio" => {
            minio.crash();
            wait_until("the outage is reported", || cluster.run(&["operation", "list"]).contains("blocked"));
            minio.restart();
        }
        _ => {}
    }
    wait_until("the backup is complete", || complete(cluster) > before);
    if fault == "primary" {
        cluster.nodes[primary].restart().expect("start node");
    }
}

#[test]
#[ignore = "make test-long: waits for four scheduled backups"]
fn sqlite_recovers_from_every_backup_in_a_new_cluster() -> Result<(), Box<dyn Error>> {
    let mut minio = Minio::start();
    let mut cluster = start_cluster(&minio);
    let mut completed = Vec::new();
    cluster.run(&["volume", "create", "db", "--size", "128m", "--allow-any-host"]);
    let guest = Guest::builder(Kernel::V6_12, "cluster-backups")
        .script(include_str!("../linux_host/lib.sh"))
        .script(include_str!("sqlite_lib.sh"))
        .script(include_str!("backups.sh"))
        .start()?;
    let report = guest.finish(GUEST_TIMEOUT, |args| {
        match args {
            ["export", volume] => return export(&cluster, volume),
            ["schedule"] => {
                let set = "policy set db@often --target s3 --every 1m --window 0s --keep 20";
                cluster.run(&Vec::from_iter(set.split(' ')));
            }
            ["kill", fault, ..] => disturb_next_backup(&mut cluster, &mut minio, fault),
            ["replace", ..] => {
                completed = backups(&cluster, 0, "BACKUP_STATE_COMPLETE");
                cluster = start_cluster(&minio);
                return completed.join(" ");
            }
            ["ashlar", command @ ..] => {
                cluster.run(&[command, &["--timeout", "2m"]].concat());
            }
            other => panic!("unexpected {other:?}"),
        }
        "done".to_owned()
    })?;
    let is_checked = |backup| report.passed(&format!("{backup} passes the integrity check"));
    assert!(completed.len() >= 4 && completed.iter().all(is_checked), "{completed:?}: {:?}", report.checks);
    Ok(())
}
