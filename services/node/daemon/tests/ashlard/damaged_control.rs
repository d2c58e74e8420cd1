//! Members whose control directory is damaged (CONTROL C84).

use std::fs;
use std::path::{Path, PathBuf};

use ashlar_tests::command::wait_until;

use crate::cluster::{Member, three_voters};
use crate::volumes::temp_dir;

fn control(member: &Member) -> PathBuf {
    member.dir.join("state/control")
}

fn files(directory: &Path, part: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).expect("list directory").flatten();
    all.filter(|entry| entry.file_name().to_string_lossy().contains(part)).map(|entry| entry.path()).collect()
}

fn kept_directories(member: &Member) -> Vec<PathBuf> {
    files(&member.dir.join("state"), "control.damaged-")
}

fn wait_for_error(member: &Member, text: &str) {
    wait_until(text, || member.status().is_err_and(|status| status.message().contains(text)));
}

/// Waits until the member has been repaired `count` times, and can commit a change.
fn wait_until_repaired(member: &Member, count: usize) {
    wait_until("the member is repaired", || {
        kept_directories(member).len() == count && member.token().is_ok()
    });
}

#[test]
fn damaged_member_fetches_the_state_once_the_others_have_a_quorum() {
    let dir = temp_dir();
    let mut members = three_voters(dir.path());
    members[1].kill();
    members[2].kill();
    fs::write(control(&members[2]).join("log/CURRENT"), "damaged").expect("write file");
    members[2].restart();
    wait_for_error(&members[2], "as soon as the other nodes have a quorum without it");
    assert_eq!(kept_directories(&members[2]), [] as [PathBuf; 0]);

    members[1].restart();
    wait_until_repaired(&members[2], 1);
    let kept = kept_directories(&members[2]).remove(0);
    assert_eq!(fs::read_to_string(kept.join("log/CURRENT")).expect("read file"), "damaged");

    members[2].kill();
    fs::remove_dir_all(control(&members[2])).expect("remove directory");
    members[2].restart();
    wait_until_repaired(&members[2], 2);

    // A running member notices the loss at its next write. The rename keeps it from adding files meanwhile.
    fs::rename(control(&members[2]), dir.path().join("aside")).expect("move directory");
    wait_until("a change is committed", || members[0].token().is_ok());
    wait_until_repaired(&members[2], 3);

    // It is needed for the quorum now.
    members[0].kill();
    wait_until("a change is committed", || members[1].token().is_ok());
}

#[test]
fn only_member_explains_its_damage_and_starts_when_the_file_is_back() {
    let dir = temp_dir();
    let mut member = Member::start(dir.path(), "a", "");
    member.init_cluster().expect("create cluster");
    member.kill();
    let manifest = files(&control(&member).join("state"), "MANIFEST").remove(0);
    let aside = dir.path().join("aside");
    fs::rename(&manifest, &aside).expect("move file");
    member.restart();
    wait_for_error(&member, "no other node has the state");
    fs::rename(&aside, &manifest).expect("move file back");
    wait_until_repaired(&member, 0);
}
