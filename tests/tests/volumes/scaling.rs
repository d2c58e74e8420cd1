//! Counts the work that daemons do under load. Nothing here depends on speed.

use ashlar_tests::core_spread::Spread;
use ashlar_tests::testbed::{Build, Server, pools};

/// A small volume uses four lanes of each device, and its connections end on cores that run those lanes.
fn assert_four_lanes_per_device(spread: &Spread) {
    assert_eq!(spread.devices, 8, "{spread:?}");
    assert_eq!(spread.working_cores(), 32, "{spread:?}");
    assert!(spread.peak_to_mean() <= 2.5, "{spread:?}");
}

#[test]
#[ignore = "make test-long: the simulator script cores::eight_drives_use_32_cores covers the assignment"]
fn mirror_on_eight_devices_uses_all_32_cores() {
    assert_four_lanes_per_device(&Spread::of_mirror(&Build::current()));
}

#[test]
#[ignore = "make test-long: the simulator script cores::remote_replica_uses_32_cores covers the assignment"]
fn secondary_with_eight_devices_uses_all_32_cores() {
    assert_four_lanes_per_device(&Spread::of_secondary(&Build::current()));
}

#[test]
fn every_commit_flushes_both_devices() {
    let build = Build::current();
    let (_directory, files) = build.create_files(2, "--create 1g --sparse");
    let server = Server::start_cluster(&build, "count = 3\npin = false", &pools(2, &files));
    let volume = server.create_mirror("db", "16m");
    let before = server.device_operations("flush");
    let mut commits = 0.0;
    while commits < 200.0 {
        commits += volume.perf("--rw commit --depth 1 --warmup 0s --time 500ms").operations();
    }
    let flushes = server.device_operations("flush") - before;
    assert!(flushes >= 2.0 * commits, "{flushes} flushes for {commits} commits");
}
