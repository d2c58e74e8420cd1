//! A mirrored volume survives process stalls and truncated or duplicated devices.

use std::fs::{self, File};
use std::process::{Child, Stdio};
use std::time::Duration;

use ashlar_proto::v1::EventType;

use crate::volumes::fixture::{Mirror, POOLS, succeed, wait_until};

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
    // The first report after the stall can list the writes that were in flight as blocked.
    mirror.wait_for("HEALTHY");
    let events = succeed(&mut mirror.node.cli(&["events", "-n", "1000", "-o", "json"]));
    assert!(
        !events.contains(EventType::ReplicaOutOfSync.as_str_name()),
        "a healthy replica left the in-sync set:\n{events}"
    );
    succeed(&mut mirror.verify(&["--phase", "check"]));
    mirror.stop_and_check();
}

#[test]
fn truncated_device_fails_and_recovers_when_its_size_is_restored() {
    let mut mirror = Mirror::start();
    let device = File::options().write(true).open(mirror.device(POOLS[1])).expect("open device");
    let bytes = device.metadata().expect("stat device").len();
    succeed(&mut mirror.verify(&["--phase", "write"]));
    // This keeps the 32 MiB of journals, but destroys some of the volume's data.
    device.set_len(52 << 20).expect("truncate device");
    mirror.wait_for("DEGRADED");
    succeed(&mut mirror.verify(&["--phase", "write", "--order", "random"]));
    device.set_len(bytes).expect("restore device size");
    mirror.wait_for("HEALTHY");
    succeed(&mut mirror.verify(&["--phase", "check"]));
    mirror.stop_and_check();
}

#[test]
#[ignore = "make test-long: make test has devices_with_duplicate_ids_are_not_used"]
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
    mirror.wait_for("UNAVAILABLE");
    // The first device is lost. The displaced one is up to date and must still count as in sync.
    // The node is suspended so that it cannot attach the duplicate between the two steps.
    mirror.node.suspend().expect("suspend node");
    fs::remove_file(&one).expect("remove file");
    fs::rename(&aside, &other).expect("rename device");
    mirror.node.resume().expect("resume node");
    mirror.wait_for("DEGRADED");
    succeed(&mut mirror.verify(&["--phase", "check"]));
}
