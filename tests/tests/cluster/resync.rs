//! Resync of a returning node transfers only the blocks that changed.

use crate::cluster::fixture::Fixture;

const BLOCK_BYTES: u64 = 4096;

/// Bytes overwritten while the node is down.
const CHANGED_BYTES: u64 = 16 << 20;

/// Indices into [`RANGES`].
const OVERWRITTEN: usize = 0;
const UNCHANGED: usize = 1;

/// CLI options for the overwritten range and for the rest of the volume.
const RANGES: [[&str; 4]; 2] = [["--offset", "0", "--length", "16m"], ["--offset", "16m", "--length", "48m"]];

/// Queries the primary itself, because other nodes omit the counter if the primary is slow to respond.
fn copied_bytes(fixture: &Fixture, primary: usize) -> u64 {
    let response = fixture.run_on(primary, &["volume", "show", "db", "-o", "json"]);
    let response: serde_json::Value = serde_json::from_str(&response).expect("parse JSON");
    response["volumes"][0]["blocks"]["copied"].as_u64().expect("counter is a number") * BLOCK_BYTES
}

#[test]
#[ignore = "make test-long: make test has resync_reads_little_more_than_what_was_missed"]
fn resync_copies_only_changed_blocks() {
    let mut fixture = Fixture::start("2", &["--allow-any-host"]);
    let primary = fixture.primary();
    let directory = tempfile::tempdir().expect("create temp directory");
    let verify = |fixture: &Fixture, range: usize, phase: &str| {
        let state = directory.path().join(range.to_string()).display().to_string();
        let args =
            ["io", "verify", "--volume", "db", "--state", &state, "--order", "random", "--size", "16k"];
        fixture.run_on(primary, &[&args[..], &RANGES[range], &["--phase", phase]].concat());
    };
    verify(&fixture, OVERWRITTEN, "write");
    verify(&fixture, UNCHANGED, "write");
    let secondary = fixture
        .replica_nodes()
        .into_iter()
        .find(|node| *node != primary)
        .expect("find the other replica node");
    let before = copied_bytes(&fixture, primary);
    fixture.node(secondary).crash().expect("kill node");
    verify(&fixture, OVERWRITTEN, "write");
    fixture.node(secondary).restart().expect("start process");
    fixture.wait_until_healthy();
    assert_eq!(fixture.primary(), primary, "the counter is only valid on the same primary");
    let copied = copied_bytes(&fixture, primary) - before;
    println!("resync copied {copied} bytes; {CHANGED_BYTES} had changed");
    assert!(copied >= CHANGED_BYTES, "resync copied too little: {copied}");
    // Allow 10% for writes that were in doubt at the time of the kill.
    assert!(copied * 10 <= CHANGED_BYTES * 11, "resync copied too much: {copied}");
    verify(&fixture, OVERWRITTEN, "check");
    verify(&fixture, UNCHANGED, "check");
}
