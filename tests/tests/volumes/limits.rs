//! I/O limits, from the command line to the host. The simulator checks their accuracy.

use std::process::Stdio;

use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::testbed::{Build, Server, json, pools};

#[test]
fn limits_are_set_and_removed_online() {
    let build = Build::current();
    let (_directory, files) = build.create_files(2, "--create 1g --sparse");
    let server = Server::start_cluster(&build, "count = 2\npin = false", &pools(2, &files));
    let volume = server.create_mirror("db", "16m");
    let throttled = || server.series("ashlar_volume_throttled_seconds_total", "").iter().sum::<f64>();
    // Returns `None` if the load fails.
    let is_throttled = || {
        let before = throttled();
        let mut load = volume.perf_command("--rw write -q 2 -d 4 --warmup 0s --time 100ms");
        if !load.output().expect("run ashlar perf").status.success() {
            return None;
        }
        Some(throttled() > before)
    };
    let set = |options: &str| server.cli(&format!("volume set db {options}"));
    succeed(&mut set("--iops-limit 20"));
    let summary = succeed(&mut set("--iops-burst 2"));
    assert!(summary.contains("I/O limit 20 IOPS (burst 2)") && !summary.contains("progress"), "{summary}");
    wait_until("commands are throttled", || is_throttled() == Some(true));
    let mut load =
        volume.perf_command("--rw write -d 8 --time 1m").stdout(Stdio::null()).spawn().expect("start load");
    wait_until("the limit is named, and both devices are measured", || {
        let report = json(&mut server.cli("volume latency db --interval 300ms -o json"));
        let is_measured = |index: usize| report["replicas"][index]["writes"]["device_ns"].as_u64() > Some(0);
        report["bottleneck"]["kind"] == "BOTTLENECK_KIND_LIMIT" && is_measured(0) && is_measured(1)
    });
    load.kill().expect("stop load");
    load.wait().expect("wait for load");
    assert!(!set("--bandwidth-limit 100").output().expect("run ashlar").status.success());
    succeed(&mut set("--iops-limit 0"));
    wait_until("commands are no longer throttled", || is_throttled() == Some(false));
}
