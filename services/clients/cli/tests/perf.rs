//! Tests of `ashlar perf` against an in-process target.

use crate::fixture::{BYTES, Fixture, memory};
use ashlar_target::inventory::LbaSize;
use serde_json::Value;

fn number(report: &Value, pointer: &str) -> f64 {
    report.pointer(pointer).and_then(Value::as_f64).unwrap_or_else(|| panic!("{pointer} in {report}"))
}

#[test]
fn every_queue_is_driven_and_reported() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let report = fixture.json(
        "perf --time 500ms --warmup 100ms --cores 2 --rw mixed --yes --read-percent 70 \
         --group few:queues=3,depth=4 --group many:queues=1,depth=64,size=16k",
    );
    assert_eq!(report["groups"][0]["per_queue"].as_array().map(Vec::len), Some(3));
    for pointer in [
        "/groups/0/per_queue/0/read/ops",
        "/groups/0/per_queue/2/write/ops",
        "/groups/1/per_queue/0/all/iops",
        "/total/all/latency_ns/p99_99",
        "/groups/0/fairness",
    ] {
        assert!(number(&report, pointer) > 0.0, "{pointer} in {report}");
    }
    let reads = number(&report, "/total/read/ops");
    let share = reads / number(&report, "/total/all/ops");
    assert!((0.5..0.9).contains(&share), "expected 70% reads, got {share}");
    assert_eq!(report["cores"].as_array().map(Vec::len), Some(2));
    assert_eq!(report["target"]["namespace_bytes"], BYTES);
    fixture.stop();
}

#[test]
fn writes_sequential_with_digests_and_flow_control() {
    let fixture = Fixture::start(memory(), LbaSize::B512);
    let report = fixture.json(
        "perf --rw write --pattern sequential --size 128k --depth 8 --queues 2 --time 300ms --warmup 0s \
         --header-digest --data-digest --sq-flow-control on --yes",
    );
    assert!(number(&report, "/total/write/ops") > 0.0);
    assert_eq!(report["target"]["sq_flow_control"], true);
    assert_eq!(report["target"]["data_digest"], true);
    assert_eq!(report["target"]["block_bytes"], 512);
    fixture.stop();
}

#[test]
fn rate_limit_is_enforced() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let report = fixture.json("perf --rate 2000 --depth 16 --queues 2 --time 1s --warmup 200ms");
    let iops = number(&report, "/total/all/iops");
    // A loaded machine may fall below the limit, so only the upper bound is tight.
    assert!(iops > 0.0 && iops <= 2_100.0, "{iops}");
    fixture.stop();
}

#[test]
fn the_table_fits_a_terminal() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let table = fixture.ok("perf --time 200ms --warmup 0s");
    assert!(table.contains("p99.99") && table.contains("IOPS"), "{table}");
    assert!(table.lines().all(|line| line.chars().count() <= 80), "{table}");
    fixture.stop();
}

#[test]
fn invalid_workloads_fail_with_matching_exit_codes() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    fixture.fails("perf --size 1000", 2);
    fixture.fails("perf --size 512", 2);
    fixture.fails("perf --offset 64m", 2);
    for load in ["--rw write", "--rw mixed", "--rw commit", "--group a:depth=1 --group b:rw=write"] {
        assert!(fixture.fails(&format!("perf {load}"), 2).contains("--yes"));
    }
    fixture.fails("perf --group a:depth=1 --group a:depth=2", 2);
    assert!(fixture.fails("perf --nsid 7", 3).contains("nvme list"));
    fixture.fails("perf --subsystem nqn.2026-01.io.ashlar:missing", 3);
    assert!(fixture.fails("perf --volume db", 2).contains("mutually exclusive"));
    assert!(
        fixture.fails(&format!("perf --subsystem {}", crate::fixture::PRIVATE), 5).contains("--host-nqn")
    );
    fixture.stop();
}
