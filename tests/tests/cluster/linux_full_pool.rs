//! A database on a Linux host waits in a pool that its snapshot has filled, and then continues (SNAPSHOTS F10).

use std::error::Error;
use std::time::Duration;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::guest::{Guest, Kernel};
use serde_json::Value;

use super::linux_snapshots::export;

/// Linux gives up after six attempts of 30 s, unless a status makes it requeue.
const WAIT: Duration = Duration::from_mins(10);

const GUEST_TIMEOUT: Duration = Duration::from_mins(30);

/// Less than the guest overwrites.
const UNRESERVED_BYTES: u64 = 40 << 20;

/// Reserves the rest of the pool for another volume.
fn reserve_the_rest(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    let fit: Value =
        serde_json::from_str(&cluster.run(&["pool", "query-size", "--replicas", "1", "-o", "json"]))?;
    let size = fit["size_bytes"].as_u64().ok_or("no size")? - UNRESERVED_BYTES;
    create(cluster, "other", &size.to_string());
    Ok(())
}

fn create(cluster: &Cluster, name: &str, size: &str) {
    cluster.run(&["volume", "create", name, "--size", size, "--replicas", "1", "--allow-any-host"]);
}

fn reports_waiting_writes(cluster: &Cluster) -> bool {
    let output = cluster.command(&["cluster", "check", "-o", "json"]).output().expect("run command");
    let report = String::from_utf8_lossy(&output.stdout);
    ["PoolFull", "VolumeIoErrors", "delete snapshots"].iter().all(|text| report.contains(text))
}

#[test]
#[ignore = "make test-long: a guest waits for ten minutes"]
fn database_continues_after_waiting_for_space_for_ten_minutes() -> Result<(), Box<dyn Error>> {
    let cluster = Cluster::start(1);
    create(&cluster, "db", "128m");
    let guest = Guest::builder(Kernel::V6_12, "full-pool")
        .variable("WAIT_S", WAIT.as_secs())
        .script(include_str!("../linux_host/lib.sh"))
        .script(include_str!("sqlite_lib.sh"))
        .script(include_str!("full_pool.sh"))
        .start()?;
    let report = guest.finish(GUEST_TIMEOUT, |args| {
        match args {
            ["export", volume] => return export(&cluster, volume),
            ["snapshot", name] => cluster.snapshot(name, &["db"]),
            ["reserve"] => reserve_the_rest(&cluster).expect("reserve the rest of the pool"),
            ["incident"] => wait_until("the incident", || reports_waiting_writes(&cluster)),
            ["ashlar", command @ ..] => {
                cluster.run(command);
            }
            other => panic!("unexpected {other:?}"),
        }
        "done".to_owned()
    })?;
    assert!(report.passed("the file system is consistent"), "{:?}", report.checks);
    Ok(())
}
