//! Tests of `ashlar nvme` against an in-process target.

use crate::fixture::{ALLOWED_HOST, BYTES, Fixture, PRIVATE, SUBSYSTEM, memory};
use ashlar_target::inventory::LbaSize;

#[test]
fn discover_lists_allowed_subsystems_with_connect_commands() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let text = fixture.ok("nvme discover");
    let port = fixture.address.port();
    let line = format!(
        "nvme connect -t tcp -a 127.0.0.1 -s {port} -n {SUBSYSTEM} --hostnqn={}",
        crate::fixture::HOST
    );
    assert!(text.contains(&line), "{text}");
    assert!(!text.contains(PRIVATE), "{text}");

    let allowed_host = fixture.command("nvme discover -o json").args(["--host-nqn", ALLOWED_HOST]).output();
    // The fixture already passes --host-nqn, and repeating it is a usage error.
    assert_eq!(allowed_host.expect("run ashlar").status.code(), Some(2));
    let mut allowed_host = crate::fixture::ashlar();
    allowed_host.args(["nvme", "discover", "-o", "json", "--address", &fixture.address.to_string()]);
    let text = crate::fixture::succeed(allowed_host.args(["--host-nqn", ALLOWED_HOST]));
    assert!(text.contains(PRIVATE), "{text}");
    fixture.stop();
}

#[test]
fn namespaces_are_listed_with_size_and_uuid() {
    let fixture = Fixture::start(memory(), LbaSize::B512);
    let list = fixture.json("nvme list");
    assert_eq!(list[0]["nsid"], 1);
    assert_eq!(list[0]["bytes"], BYTES);
    assert_eq!(list[0]["block_bytes"], 512);
    assert_eq!(list[0]["uuid"], "11112222-3333-4444-5555-666677778888");
    assert_eq!(list[0]["nguid"], "42".repeat(16));

    let mut all = crate::fixture::ashlar();
    // A discovery-only portal: the subsystems must be reached at the addresses in its log.
    all.args([
        "nvme",
        "list",
        "--address",
        &fixture.discovery().to_string(),
        "--host-nqn",
        crate::fixture::HOST,
    ]);
    let text = crate::fixture::succeed(&mut all);
    assert!(text.starts_with(SUBSYSTEM) && text.contains("16 MiB"), "{text}");
    fixture.stop();
}

#[test]
fn controller_and_namespace_are_decoded() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let controller = fixture.json("nvme identify controller");
    assert_eq!(controller["subnqn"], SUBSYSTEM);
    assert_eq!(controller["mn"], "Ashlar");
    assert_eq!(controller["cntrltype"], 1);
    let namespace = fixture.json("nvme identify namespace");
    assert_eq!(namespace["nsze"], BYTES / 4096);
    assert_eq!(namespace["uuid"], "11112222-3333-4444-5555-666677778888");
    let discovery = fixture.json("nvme identify controller --subsystem discovery");
    assert_eq!(discovery["cntrltype"], 2);
    assert!(fixture.fails("nvme identify namespace --nsid 9", 3).contains("namespace 9"));
    fixture.stop();
}

#[test]
fn every_log_page_is_decoded() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    for page in ["error", "smart", "firmware", "changed-ns", "effects", "ana", "supported", "discovery"] {
        let table = fixture.ok(&format!("nvme log {page}"));
        assert!(!table.is_empty(), "{page}");
        fixture.json(&format!("nvme log {page}"));
    }
    let ana = fixture.json("nvme log ana");
    assert_eq!(ana["groups"][0]["state"], "Optimized");
    assert_eq!(ana["groups"][0]["nsids"][0], 1);
    let effects = fixture.ok("nvme log effects");
    assert!(effects.contains("Write") && effects.contains("changes blocks"), "{effects}");
    fixture.stop();
}

#[test]
fn stopped_target_is_unavailable() {
    let fixture = Fixture::start(memory(), LbaSize::B4096);
    let mut command = fixture.command("nvme discover");
    fixture.stop();
    let error = crate::fixture::fail(&mut command, 6);
    assert!(error.contains("127.0.0.1") && error.contains("running"), "{error}");
}
