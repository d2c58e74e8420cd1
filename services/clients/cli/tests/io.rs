//! Tests of `ashlar io` against an in-process target, including target restarts.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use crate::fixture::{BYTES, Fixture, memory};
use ashlar_target::inventory::LbaSize;
use serde_json::Value;

/// Returns deterministic pseudorandom bytes.
fn noise(len: usize) -> Vec<u8> {
    (0..len as u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8).collect()
}

fn write_from_stdin(fixture: &Fixture, args: &str, bytes: &[u8]) {
    let mut command = fixture.command(args);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("spawn ashlar");
    child.stdin.take().expect("stdin is piped").write_all(bytes).expect("write to stdin");
    assert!(child.wait().expect("wait for ashlar").success());
}

fn read_to_stdout(fixture: &Fixture, args: &str) -> Vec<u8> {
    let output = fixture.command(args).output().expect("run ashlar");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
fn file_round_trips() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let directory = tempfile::tempdir().expect("create temp directory");
    let from = directory.path().join("from");
    let to = directory.path().join("to");
    // Deliberately not a multiple of the block or I/O size.
    let bytes = noise(3_000_001);
    fs::write(&from, &bytes).expect("write file");
    fixture.ok(&format!("io write --from {} --offset 8192", from.display()));
    fixture.ok(&format!("io read --to {} --offset 8192 --length {}", to.display(), bytes.len()));
    fixture.fails("io write --from /dev/zero --offset 8192 --length 8k", 5);
    fixture.fails(&format!("io read --to {} --length 8k", to.display()), 4);
    assert!(fs::read(&to).expect("read file") == bytes);
    fixture.ok(&format!("io read --to {} --offset 8192 --length 8k --force", to.display()));
    assert!(fs::read(&to).expect("read file") == bytes[..8192]);
    fixture.stop();
}

#[test]
fn piped_partial_write_preserves_rest_of_block() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    write_from_stdin(&fixture, "io write", &[0xAA; 8192]);
    write_from_stdin(&fixture, "io write --offset 4096 --yes", &[0xBB; 100]);
    let read = read_to_stdout(&fixture, "io read --length 8192");
    assert_eq!(read.len(), 8192);
    assert!(read[..4096].iter().all(|byte| *byte == 0xAA));
    assert!(read[4096..4196].iter().all(|byte| *byte == 0xBB));
    assert!(read[4196..].iter().all(|byte| *byte == 0xAA));
    fixture.stop();
}

#[test]
fn invalid_inputs_and_ranges_are_rejected() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let directory = tempfile::tempdir().expect("create temp directory");
    let large = directory.path().join("large");
    fs::File::create(&large).expect("create file").set_len(BYTES + 1).expect("set file length");
    fixture.fails(&format!("io write --from {}", large.display()), 2);
    fixture.fails("io write --from /nowhere/file", 3);
    fixture.fails("io write --from /tmp", 2);
    fixture.fails("io write --from /dev/zero", 2);
    fixture.ok("io write --from /dev/zero --length 8k");
    fixture.fails("io read --offset 1", 2);
    fixture.fails("io read --offset 16m --length 1", 2);
    fixture.stop();
}

#[test]
fn verify_passes_in_both_orders() {
    let fixture = Fixture::start(memory(), LbaSize::B512);
    for order in ["sequential", "random"] {
        let report =
            fixture.json(&format!("io verify --order {order} --passes 2 --size 16k --depth 8 --fua"));
        assert_eq!(report["write"]["newest_generation"], 2);
        assert_eq!(report["check"]["blocks"]["good"], BYTES / 4096);
        assert_eq!(report["check"]["wrong_blocks"], 0);
    }
    fixture.stop();
}

fn check_fails(fixture: &Fixture, args: &str) -> Value {
    let output = fixture.command(&format!("{args} -o json")).output().expect("run ashlar");
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stderr).contains("failed verification"));
    serde_json::from_slice(&output.stdout).expect("parse JSON output")
}

#[test]
fn verify_classifies_every_kind_of_corruption() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    let disk = memory();
    let state = directory.path().join("state");
    let verify = |phase: &str| {
        format!("io verify --tag damage --phase {phase} --length 8m --state {}", state.display())
    };

    let fixture = Fixture::start(disk.clone(), LbaSize::B4096);
    let address = fixture.address;
    fixture.ok(&verify("write"));
    let old = disk.contents();
    fixture.ok(&verify("write"));
    fixture.stop();

    let fixture = Fixture::start_at(disk.clone(), LbaSize::B4096, address);
    let report = fixture.json(&verify("check"));
    assert_eq!(report["check"]["blocks"]["good"], 2048);
    fixture.stop();

    let block = |number: usize| number * 4096..(number + 1) * 4096;
    disk.write_at(3 * 4096, &old[block(3)]).expect("damage block");
    disk.write_at(5 * 4096, &[0; 4096]).expect("damage block");
    disk.write_at(7 * 4096, &disk.contents()[block(100)]).expect("damage block");
    disk.write_at(9 * 4096, &old[block(9)][..2048]).expect("damage block");
    disk.write_at(11 * 4096 + 700, &[0xFF]).expect("damage block");
    disk.write_at(13 * 4096, &noise(4096)).expect("damage block");

    let fixture = Fixture::start_at(disk.clone(), LbaSize::B4096, address);
    let report = check_fails(&fixture, &verify("check"));
    let found: Vec<_> = report["check"]["wrong"]
        .as_array()
        .expect("value is an array")
        .iter()
        .map(|range| {
            (
                range["offset"].as_u64().expect("value is a number") / 4096,
                range["kind"].as_str().expect("valid UTF-8 string"),
            )
        })
        .collect();
    assert_eq!(
        found,
        [(3, "stale"), (5, "lost"), (7, "misplaced"), (9, "torn"), (11, "corrupt"), (13, "foreign")]
    );
    assert_eq!(report["check"]["wrong"][0]["detail"], "found generation 1, expected 2");
    fixture.stop();
}

#[test]
fn acknowledged_writes_survive_a_restart_of_the_target() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    let disk = memory();
    let state = directory.path().join("state");
    let fixture = Fixture::start(disk.clone(), LbaSize::B4096);
    let address = fixture.address;
    let args = format!("io verify --order random --time 4s --size 16k --state {} -o json", state.display());
    let writing =
        fixture.command(&args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("spawn ashlar");
    // Wait until the state file records an acknowledged write.
    let started = std::time::Instant::now();
    while !fs::read(&state)
        .is_ok_and(|bytes| bytes.get(4096..).is_some_and(|floors| floors.iter().any(|b| *b != 0)))
    {
        assert!(started.elapsed().as_secs() < 30, "nothing was acknowledged");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    fixture.stop();
    let fixture = Fixture::start_at(disk.clone(), LbaSize::B4096, address);
    let output = writing.wait_with_output().expect("wait for ashlar");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON output");
    assert_eq!(report["check"]["wrong_blocks"], 0, "{report}");
    let report = fixture.json(&format!("io verify --phase check --state {}", state.display()));
    assert_eq!(report["check"]["wrong_blocks"], 0, "{report}");
    fixture.stop();
}

#[test]
fn buffers_do_not_count_against_the_locked_memory_limit() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let mut command = fixture.command("io write --size 16k --depth 4");
    let mut copying = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("spawn ashlar");
    // The input exceeds the pipe buffer and the I/O window, so the data core is running afterwards.
    copying.stdin.as_mut().expect("stdin is piped").write_all(&noise(2 << 20)).expect("write to stdin");
    let status = fs::read_to_string(format!("/proc/{}/status", copying.id())).expect("read process status");
    assert!(copying.wait().expect("wait for ashlar").success());
    let pinned = status.lines().find_map(|line| line.strip_prefix("VmPin:"));
    assert_eq!(pinned.map(str::trim), Some("0 kB"));
    fixture.stop();
}

#[test]
fn write_resumes_after_target_restart() {
    let disk = memory();
    let fixture = Fixture::start(disk.clone(), LbaSize::B4096);
    let address = fixture.address;
    let bytes = noise(4 << 20);
    let (before, after) = bytes.split_at(2 << 20);
    let mut command = fixture.command("io write --size 16k --depth 4 -o json");
    let mut copying = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("spawn ashlar");
    let mut input = copying.stdin.take().expect("stdin is piped");
    input.write_all(before).expect("write first half");
    // The input exceeds the pipe buffer and the I/O window, so some of it must reach the target.
    let started = std::time::Instant::now();
    while disk.is_unwritten() {
        assert!(started.elapsed().as_secs() < 30, "nothing was written");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    fixture.stop();
    let fixture = Fixture::start_at(disk.clone(), LbaSize::B4096, address);
    input.write_all(after).expect("write second half");
    drop(input);
    let output = copying.wait_with_output().expect("wait for ashlar");
    assert!(output.status.success(), "{}", output.status);
    let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON output");
    assert!(report["reconnects"].as_u64() >= Some(1), "{report}");
    assert!(read_to_stdout(&fixture, "io read --length 4m") == bytes);
    fixture.stop();
}

#[test]
fn check_requires_matching_state_or_seed() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    fixture.fails("io verify --phase check", 2);
    assert!(fixture.fails("io verify --phase check --state /nowhere/state", 3).contains("--phase write"));
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state");
    fixture.ok(&format!("io verify --phase write --length 1m --state {}", state.display()));
    let error = fixture.fails(&format!("io verify --phase check --length 2m --state {}", state.display()), 4);
    assert!(error.contains("length 1048576"), "{error}");
    // The state file's length applies even though the namespace is larger, as after a resize.
    let report = fixture.json(&format!("io verify --phase check --state {}", state.display()));
    assert_eq!(report["length"], 1 << 20);
    fixture.stop();
}

#[test]
fn check_with_only_a_seed_detects_unwritten_blocks() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    fixture.ok("io verify --seed 5 --phase write --length 1m");
    let report = fixture.json("io verify --seed 5 --phase check --length 1m");
    assert_eq!(report["check"]["blocks"]["good"], 256);
    let report = check_fails(&fixture, "io verify --seed 5 --phase check --length 2m");
    assert_eq!(report["check"]["blocks"]["lost"], 256);
    let report = check_fails(&fixture, "io verify --seed 6 --phase check --length 1m");
    assert_eq!(report["check"]["blocks"]["foreign"], 256);
    fixture.stop();
}
