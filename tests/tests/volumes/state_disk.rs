//! A single node keeps serving I/O while its state disk is full, and recovers by itself once there is space.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use ashlar_tests::built;

use crate::volumes::fixture::{Mirror, POOLS, succeed, wait_until};

/// Starts a mirror whose state directory is full while the returned file exists.
fn start() -> (Mirror, PathBuf) {
    let mut mirror = Mirror::start();
    let directory = mirror.node.directory().canonicalize().expect("resolve node directory");
    let [library, wrapper, state] = ["full_disk.so", "ashlard", "state"].map(|name| directory.join(name));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/volumes/full_disk.c");
    succeed(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library));
    let daemon = built::binary("ashlard").expect("build ashlard");
    let script =
        format!("#!/bin/sh\nLD_PRELOAD={library:?} FULL_DIRECTORY={state:?} exec {daemon:?} \"$@\"\n");
    fs::write(&wrapper, script).expect("write wrapper");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o700)).expect("make wrapper executable");
    mirror.node.stop().expect("stop node");
    mirror.node.set_binary(&wrapper);
    mirror.node.restart().expect("restart node");
    mirror.wait_for("HEALTHY");
    (mirror, state.with_extension("full"))
}

#[test]
fn full_state_disk_blocks_writes_only_after_a_replica_fails() {
    let (mut mirror, full) = start();
    fs::write(&full, "").expect("fill state disk");
    succeed(&mut mirror.verify(&["--phase", "write"]));
    // The API may be down already, because recording the host's connection halts the member.
    assert_eq!(mirror.metric("ashlar_volume_replicas", "in_sync"), 2.0);
    let device = mirror.device(POOLS[1]);
    fs::rename(&device, device.with_extension("aside")).expect("unplug device");
    wait_until("the failure is detected", || mirror.node.log().contains("device failed"));
    let before = mirror.writes();
    assert!(before > 0.0, "earlier writes were not counted");
    let mut writer = mirror.verify(&["--phase", "write", "--order", "random"]).spawn().expect("start writer");
    wait_until("the API explains the problem", || {
        let output = mirror.node.cli(&["volume", "show", "db"]).output().expect("run command");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).contains("No space left on device")
    });
    // Writes must not complete until the replica's removal is durable (PROTOCOL R2).
    wait_until("a restart fails", || mirror.node.log().contains("failed to restart control plane member"));
    assert_eq!(mirror.writes(), before);
    let check = mirror.node.cli(&["cluster", "check"]).output().expect("run command");
    assert!(String::from_utf8_lossy(&check.stdout).contains("[critical] MemberFailed"), "{check:?}");
    fs::remove_file(&full).expect("free space");
    assert!(writer.wait().expect("wait for writer").success(), "the host saw an error");
    mirror.wait_for("DEGRADED");
    fs::rename(device.with_extension("aside"), &device).expect("plug in device");
    mirror.wait_for("HEALTHY");
    succeed(&mut mirror.verify(&["--phase", "check"]));
    mirror.stop_and_check();
}

#[test]
fn resync_resumes_once_the_state_is_writable() {
    let (mut mirror, full) = start();
    let device = mirror.device(POOLS[1]);
    fs::rename(&device, device.with_extension("aside")).expect("unplug device");
    mirror.wait_for("DEGRADED");
    succeed(&mut mirror.verify(&["--phase", "write"]));
    fs::write(&full, "").expect("fill state disk");
    fs::rename(device.with_extension("aside"), &device).expect("plug in device");
    wait_until("the failure is logged", || mirror.node.log().contains("failed to write node state"));
    fs::remove_file(&full).expect("free space");
    mirror.wait_for("HEALTHY");
    mirror.stop_and_check();
}
