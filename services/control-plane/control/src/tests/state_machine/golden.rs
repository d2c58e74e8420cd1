//! Golden samples of the Raft log and the resulting state. Members of different versions must encode and apply the
//! same log identically (CONTROL C8).
//!
//! `golden/level-15.log` contains every command of the oldest feature level. Each later `level-N.log` continues it with
//! what that level adds. `level-N.rows` is the resulting state. `ASHLAR_WRITE_GOLDEN=1` regenerates the rows of the
//! newest level, which is never allowed after its release.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use uuid::Uuid;

use crate::cluster::ControlMember;
use crate::command::{Entry, UnknownCommand};
use crate::ids::{DiskId, MemberId};
use crate::state::Row;
use crate::{Command, FeatureLevel, State, apply};

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/tests/state_machine/golden").join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(path(name)).expect("read golden file")
}

/// Returns the entries of all levels up to `last`.
fn log(last: FeatureLevel) -> Vec<String> {
    let mut lines = Vec::new();
    for level in FeatureLevel::OLDEST.0..=last.0 {
        lines.extend(read(&format!("level-{level}.log")).lines().map(str::to_owned));
    }
    lines
}

/// Returns the variants of the enum that rejects the name `nothing` in `json`, as serde lists them in its error.
fn expected_variants(json: &str) -> Vec<String> {
    let error = serde_json::from_str::<Command>(json).expect_err("there is no such command").to_string();
    if !error.starts_with("unknown variant") {
        return Vec::new();
    }
    error.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

/// Returns how the JSON of each command starts, including those of the features.
fn command_prefixes() -> BTreeSet<String> {
    let mut prefixes = BTreeSet::new();
    for outer in expected_variants(r#"{"nothing":{}}"#) {
        let prefix = format!(r#"{{"{outer}":{{"#);
        for inner in expected_variants(&format!(r#"{prefix}"nothing":{{}}}}}}"#)) {
            prefixes.insert(format!(r#"{prefix}"{inner}":"#));
        }
        prefixes.insert(prefix);
    }
    prefixes
}

#[test]
fn golden_log_covers_all_commands_and_round_trips() {
    let mut missing = command_prefixes();
    assert!(missing.len() > 100, "{missing:?}");
    for line in log(FeatureLevel::NEWEST) {
        let entry =
            Entry::decode(line.as_bytes()).unwrap_or_else(|error: UnknownCommand| panic!("{line}: {error}"));
        let text = String::from_utf8(entry.encode().expect("serialize value")).expect("valid UTF-8");
        assert_eq!(text, line);
        missing.retain(|prefix| !text.contains(&format!(r#""command":{prefix}"#)));
    }
    assert_eq!(missing, BTreeSet::new());
}

/// An entry that 0.6 cannot decode must say so, or it would be proposed before the upgrade is finalized.
#[test]
fn entries_need_no_later_level_than_that_of_their_log() {
    for level in (FeatureLevel::OLDEST.0..=FeatureLevel::NEWEST.0).map(FeatureLevel) {
        for line in read(&format!("level-{level}.log")).lines() {
            let entry = Entry::decode(line.as_bytes()).expect("decode log entry");
            assert!(entry.command.feature_level() <= level, "{line}");
        }
    }
    let old = log(FeatureLevel::OLDEST).concat();
    for prefix in command_prefixes().into_iter().filter(|prefix| !old.contains(prefix)) {
        for line in log(FeatureLevel::NEWEST).into_iter().filter(|line| line.contains(&prefix)) {
            let entry = Entry::decode(line.as_bytes()).expect("decode log entry");
            assert!(entry.command.feature_level() > FeatureLevel::OLDEST, "{line}");
        }
    }
}

#[test]
fn golden_log_produces_golden_state() {
    for level in FeatureLevel::OLDEST.0..=FeatureLevel::NEWEST.0 {
        check_state(FeatureLevel(level));
    }
}

fn check_state(level: FeatureLevel) {
    let mut state = State { feature_level: FeatureLevel::OLDEST, ..State::new(Uuid::from_u128(1)) };
    let member = ControlMember::new(DiskId(Uuid::from_u128(0x701)), "10.0.0.1:1".to_owned());
    state.members.insert(MemberId(1), member);
    let mut text = String::new();
    for line in log(level) {
        let entry = Entry::decode(line.as_bytes()).expect("decode log entry");
        if let Err(rejection) = apply(&mut state, &entry) {
            writeln!(text, "# {rejection}").expect("write to string");
        }
    }
    for Row { key, value } in state.rows().expect("serialize rows") {
        let key = String::from_utf8_lossy(&key);
        let value = String::from_utf8_lossy(&value);
        writeln!(text, "{key}\t{value}").expect("write to string");
    }
    let path = path(&format!("level-{level}.rows"));
    if level == FeatureLevel::NEWEST && std::env::var_os("ASHLAR_WRITE_GOLDEN").is_some() {
        fs::write(&path, &text).expect("write golden file");
    }
    let golden = fs::read_to_string(&path).expect("read golden file");
    let rows = golden.lines().filter_map(|line| line.split_once('\t'));
    let rows = rows.map(|(key, value)| Row { key: key.into(), value: value.into() });
    assert_eq!(State::from_rows(&rows.collect::<Vec<_>>()).expect("load golden rows"), state);
    // Compare as text for a readable diff.
    assert_eq!(text, golden);
}
