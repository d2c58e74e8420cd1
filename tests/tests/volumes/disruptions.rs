//! A mirrored volume survives process stalls, truncated or duplicated devices, and an unwritable state file.

use std::fs::{self, File};
use std::process::{Child, Stdio};
use std::time::Duration;

use crate::fixture::{Mirror, POOLS, succeed, wait_until};

/// Longer than the device I/O timeout.
const STALL: Duration = Duration::from_secs(6);

/// Starts overwriting the volume in the background, and returns once writes are in progress.
fn writer(mirror: &Mirror, passes: &str) -> Child {
    let mut command = mirror.verify(&["--phase", "write", "--order", "random", "--passes", passes]);
    let writer = command.stdout(Stdio::null()).spawn().expect("run command");
    wait_until("writes are in progress", || mirror.writes() > 100.0);
    writer
}

fn assert_writer_succeeds(mut writer: Child) {
    assert!(writer.wait().expect("wait for writer").success(), "the host saw an error");
}

#[test]
fn process_stall_evicts_no_replica() {
    let mut mirror = Mirror::start();
    let writer = writer(&mirror, "2");
    mirror.node.suspend_for(STALL).expect("suspend node");
    assert_writer_succeeds(writer);
    assert!(mirror.has_health("HEALTHY"));
    let log = mirror.node.log();
    assert!(!log.contains("out of sync"), "a healthy replica left the in-sync set:\n{log}");
    succeed(&mut mirror.verify(&["--phase", "check"]));
    mirror.stop_and_check();
}

#[test]
fn truncated_device_fails_and_recovers_when_its_size_is_restored() {
    let mut mirror = Mirror::start();
    let device = File::options().write(true).open(mirror.device(POOLS[1])).expect("open device");
    let bytes = device.metadata().expect("stat device").len();
    succeed(&mut mirror.verify(&["--phase", "write"]));
    // This also destroys some of the volume's data.
    device.set_len(24 << 20).expect("truncate device");
    wait_until("the volume is degraded", || mirror.has_health("DEGRADED"));
    succeed(&mut mirror.verify(&["--phase", "write", "--order", "random"]));
    device.set_len(bytes).expect("restore device size");
    wait_until("the volume is healthy", || mirror.has_health("HEALTHY"));
    succeed(&mut mirror.verify(&["--phase", "check"]));
    mirror.stop_and_check();
}

#[test]
fn unwritable_state_blocks_writes_only_after_a_replica_fails() {
    let mut mirror = Mirror::start();
    // Replace the state log with a directory, so that writes to it fail as on a full file system.
    let obstacle = mirror.node.directory().join("state/state.changes");
    fs::remove_file(&obstacle).expect("remove file");
    fs::create_dir(&obstacle).expect("create directory");
    succeed(&mut mirror.verify(&["--phase", "write"]));
    assert!(mirror.has_health("HEALTHY"));
    let writer = writer(&mirror, "2");
    let device = File::options().write(true).open(mirror.device(POOLS[1])).expect("open device");
    let bytes = device.metadata().expect("stat device").len();
    device.set_len(24 << 20).expect("truncate device");
    // Writes must not complete until the replica's removal is durable (PROTOCOL R2).
    let reason = || mirror.volume_status()["replicas"][1]["reason"].as_str().unwrap_or_default().to_owned();
    wait_until("the status explains why writes are blocked", || {
        reason().contains("writes are blocked") && reason().contains("state.changes")
    });
    fs::remove_dir(&obstacle).expect("remove directory");
    assert_writer_succeeds(writer);
    assert!(mirror.has_health("DEGRADED"));
    device.set_len(bytes).expect("restore device size");
    wait_until("the volume is healthy", || mirror.has_health("HEALTHY"));
    succeed(&mut mirror.verify(&["--phase", "check"]));
    mirror.stop_and_check();
}

#[test]
fn duplicate_device_does_not_evict_the_displaced_replica() {
    let mut mirror = Mirror::start();
    succeed(&mut mirror.verify(&["--phase", "write"]));
    mirror.node.stop().expect("stop node");
    let [one, other] = POOLS.map(|pool| mirror.device(pool));
    let aside = other.with_extension("aside");
    fs::rename(&other, &aside).expect("rename device");
    fs::copy(&one, &other).expect("copy device");
    // Neither of two devices with the same ID can be trusted.
    mirror.node.restart().expect("restart node");
    assert!(mirror.has_health("UNAVAILABLE"));
    // The first device is lost. The displaced one is up to date and must still count as in sync.
    // The node is suspended so that it cannot attach the duplicate between the two steps.
    mirror.node.suspend().expect("suspend node");
    fs::remove_file(&one).expect("remove file");
    fs::rename(&aside, &other).expect("rename device");
    mirror.node.resume().expect("resume node");
    wait_until("the volume is served from one replica", || mirror.has_health("DEGRADED"));
    succeed(&mut mirror.verify(&["--phase", "check"]));
}
