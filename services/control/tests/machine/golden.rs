//! Golden samples of the Raft log and the resulting state. Members of different versions must encode and apply the
//! same log identically (CONTROL C8).
//!
//! `golden/level-3.log` contains every command of feature level 3, and `level-3.rows` the resulting state.
//! `ASHLAR_WRITE_GOLDEN=1` regenerates the rows, which is allowed only while the level is unreleased.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use ashlar_control::command::{Entry, UnknownCommand};
use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::state::{ControlMember, Row};
use ashlar_control::{Command, Level, State, apply};
use uuid::Uuid;

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/machine/golden").join(name)
}

fn log() -> Vec<String> {
    let text = fs::read_to_string(path("level-3.log")).expect("it is there");
    text.lines().map(str::to_owned).collect()
}

/// Names of all commands: what the parser expects in place of one that is not there.
fn commands() -> BTreeSet<String> {
    let refused = serde_json::from_str::<Command>(r#"{"nothing":{}}"#).expect_err("there is no such command");
    refused.to_string().split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

#[test]
fn the_log_has_each_command_of_its_level_and_is_written_as_ever() {
    let mut seen = BTreeSet::new();
    for line in log() {
        let entry =
            Entry::decode(line.as_bytes()).unwrap_or_else(|error: UnknownCommand| panic!("{line}: {error}"));
        assert_eq!(entry.command.level(), Level::FIRST, "{line}");
        let text = String::from_utf8(entry.encode().expect("it has a form")).expect("text");
        assert_eq!(text, line);
        let name = text.split("\"command\":{\"").nth(1).and_then(|rest| rest.split('"').next());
        seen.extend(name.map(str::to_owned));
    }
    let first = commands();
    assert!(first.len() > 30, "{first:?}");
    assert_eq!(first.difference(&seen).collect::<Vec<_>>(), Vec::<&String>::new());
}

#[test]
fn the_log_leads_to_the_same_state_as_ever() {
    let mut state = State { level: Level::FIRST, ..State::new(Uuid::from_u128(1)) };
    let member = ControlMember { disk: DiskId(Uuid::from_u128(0x701)), address: "10.0.0.1:1".to_owned() };
    state.members.insert(MemberId(1), member);
    let mut text = String::new();
    for line in log() {
        let entry = Entry::decode(line.as_bytes()).expect("it is read above");
        if let Err(refusal) = apply(&mut state, &entry) {
            writeln!(text, "# {refusal}").expect("a string takes everything");
        }
    }
    for Row { key, value } in state.rows().expect("they have a form") {
        let (key, value) = (String::from_utf8_lossy(&key), String::from_utf8_lossy(&value));
        writeln!(text, "{key}\t{value}").expect("a string takes everything");
    }
    let path = path("level-3.rows");
    if std::env::var_os("ASHLAR_WRITE_GOLDEN").is_some() {
        fs::write(&path, &text).expect("the golden folder can be written");
    }
    let golden = fs::read_to_string(&path).expect("it is there");
    let rows = golden.lines().filter_map(|line| line.split_once('\t'));
    let rows = rows.map(|(key, value)| Row { key: key.into(), value: value.into() });
    assert_eq!(State::from_rows(&rows.collect::<Vec<_>>()).expect("they are read"), state);
    // As text: a difference shows where.
    assert_eq!(text, golden);
}
