//! Contract tests for the `Storage` trait, run against both the simulated disk and RocksDB (CONTROL C8).

use std::collections::BTreeMap;

use ashlar_control::cluster::{ClusterCommand, ControlMember};
use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::raft::storage::{LogEntry, LogWrite};
use ashlar_control::raft::{Identity, Member, Role, Settings, Storage, bootstrap};
use ashlar_control::revision::StateRevision;
use ashlar_control::state::{Changes, Row};
use ashlar_control::{Command, Entry};
use uuid::Uuid;

/// Runs all contract tests. `blank` creates empty storage and returns a function that reopens it, as after a restart.
pub(crate) fn check<S: Storage, O: FnMut() -> S>(blank: impl Fn() -> O) {
    log_survives_reopen(blank());
    state_survives_reopen(blank());
    member_resumes_after_restart(blank());
}

fn entries(indexes: std::ops::Range<u64>, text: &str) -> Vec<LogEntry> {
    indexes.map(|index| LogEntry { index, bytes: format!("{text}{index}").into_bytes() }).collect()
}

fn log_survives_reopen<S: Storage>(mut open: impl FnMut() -> S) {
    let stored = open().load().expect("load storage");
    assert_eq!(stored.header, None, "new storage has no header");
    assert!(stored.entries.is_empty(), "new storage has no entries");
    assert!(stored.rows.is_empty(), "new storage has no rows");
    let mut write = |write: LogWrite| {
        open().write_log(&write).expect("write to storage");
        let stored = open().load().expect("load storage");
        assert_eq!(stored.header, Some(write.header));
        stored.entries
    };
    let first = LogWrite { header: b"1".to_vec(), entries: entries(1..301, "a"), ..LogWrite::default() };
    assert_eq!(write(first), entries(1..301, "a"));
    // A new leader overwrites the log from index 200 with a shorter suffix.
    let conflict = LogWrite {
        header: b"2".to_vec(),
        drop_from: Some(200),
        entries: entries(200..260, "b"),
        drop_before: None,
    };
    let both = [entries(1..200, "a"), entries(200..260, "b")].concat();
    assert_eq!(write(conflict), both);
    let compaction = LogWrite { header: b"3".to_vec(), drop_before: Some(190), ..LogWrite::default() };
    assert_eq!(write(compaction), both[189..]);
    let reset = LogWrite { header: b"4".to_vec(), drop_from: Some(0), ..LogWrite::default() };
    assert_eq!(write(reset), []);
}

fn row(key: &str, value: &str) -> Row {
    Row { key: key.into(), value: value.into() }
}

fn state_survives_reopen<S: Storage>(mut open: impl FnMut() -> S) {
    let mut disk = open();
    let put = vec![row("a", "1"), row("b", "1"), row("applied", "1"), row("many/1", ""), row("many/2", "")];
    disk.write_state(&Changes { put, ..Changes::default() }).expect("write to storage");
    let put = vec![row("a", "2"), row("applied", "2"), row("many/3", "")];
    let changes = Changes { put, delete: vec![b"b".to_vec()], delete_prefixes: vec![b"many/".to_vec()] };
    disk.write_state(&changes).expect("write to storage");
    disk.sync_state().expect("sync state");
    drop(disk);
    let stored = open().load().expect("load storage");
    assert_eq!(stored.rows, [row("a", "2"), row("applied", "2"), row("many/3", "")]);
    assert_eq!(stored.header, None, "state writes do not affect the log");
    open().replace_state(&[row("c", "3")]).expect("write to storage");
    assert_eq!(open().load().expect("load storage").rows, [row("c", "3")]);
}

fn member_resumes_after_restart<S: Storage>(mut open: impl FnMut() -> S) {
    let id = MemberId(1);
    let disk = DiskId(Uuid::from_u128(1));
    let identity = Identity { cluster: Uuid::from_u128(2), incarnation: 1, id, disk };
    let initial_members = BTreeMap::from([(id, ControlMember::new(disk, "m1:1".to_owned()))]);
    let mut before = None;
    for restart in 0..4_u64 {
        let mut storage = open();
        bootstrap(&mut storage, identity, &initial_members).expect("bootstrap is idempotent");
        // A small limit forces frequent compaction.
        let settings = Settings { log_bytes_max: 5_000, ..Settings::default() };
        let mut member = Member::start(identity, storage, settings).expect("start member");
        while member.status().role != Role::Leader {
            member.tick();
            member.process().expect("process pending work");
        }
        if let Some(before) = &before {
            assert_eq!(member.state(), before, "restart {restart}");
        }
        for number in 0..50 {
            let command = Command::Cluster(ClusterCommand::AddToken {
                hash: format!("{restart}-{number:0100}"),
                expires_at_ms: u64::MAX,
                creator: None,
            });
            member.propose(&Entry { now_ms: 0, request: None, command }).expect("member is the leader");
            member.process().expect("process pending work");
        }
        assert_eq!(member.state().revision, StateRevision((restart + 1) * 50));
        before = Some(member.state().clone());
    }
}
