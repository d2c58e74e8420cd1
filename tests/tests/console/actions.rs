//! The forms of actions: their commands, and what happens if one is submitted late, twice or without confirmation.

use std::fs::{self, File};

use ashlar_tests::cluster::{Cluster, NAMES};
use ashlar_tests::command::wait_until;
use ashlar_tests::console::Console;

use super::fixture::{
    CREATE_VOLUME, button, create_volume, list, post, refusal, run, run_shown, uid, volume_inputs,
};

fn blank_disk(cluster: &Cluster, node: usize, name: &str) -> String {
    let path = cluster.nodes[node].directory().join(name);
    File::create_new(&path).and_then(|file| file.set_len(1 << 30)).expect("create file");
    path.display().to_string()
}

#[test]
fn cli_runs_the_command_of_every_form() {
    let cluster = Cluster::start(3);
    let target = tempfile::tempdir().expect("create directory");
    run(&cluster, &format!("backup target add offsite {}", target.path().display()));
    run(&cluster, "project create shop");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let run_form = |form: &str, expected: &str| run_shown(&cluster, &user, form, expected);
    let named = |kind: &str, name: &str| uid(&cluster, kind, "display_name", name);

    run_form("create-volume?name=db&project=shop&size=8+MiB", "shop/db");
    let volume = named("volume", "db");
    cluster.wait_until_healthy("shop/db");
    run_form(&format!("resize-volume?volume={volume}&size=16M"), "shop/db 16M");
    run_form(&format!("create-snapshot?volume={volume}&name=one"), "shop/db@one");
    let snapshot = named("snapshot", "one");
    run_form(&format!("clone-volume?volume={volume}&snapshot={snapshot}&name=copy"), "shop/db@one shop/copy");
    run_form(&format!("back-up?volume={volume}&name=nightly"), "--target offsite");
    wait_until("the backup is complete", || list(&cluster, "backup")[0]["state"] == "BACKUP_STATE_COMPLETE");
    let backup = format!("backupTargets/offsite/backups/{}", named("backup", "nightly"));
    run_form(&format!("restore-backup?backup={backup}&name=back&project=default&replicas=1"), "default/back");
    run_form(&format!("revert-volume?volume={volume}&snapshot={snapshot}"), "shop/db@one");
    let copy = named("volume", "copy");
    cluster.wait_until_healthy("shop/copy");
    run_form(&format!("delete-volume?volume={copy}"), "shop/copy");
    run_form(&format!("undelete-volume?volume={copy}&name=kept"), "--name kept");
    assert_eq!(named("volume", "kept"), copy);
    wait_until("the restore is complete", || cluster.volume("default/back")["population"].is_null());
    run(&cluster, "volume delete default/back --yes --purge --force");

    let node = named("node", "c");
    run_form(&format!("start-maintenance?node={node}&reason=it's+$(due)"), "start-maintenance c");
    assert_eq!(uid(&cluster, "node", "maintenance_reason", "it's $(due)"), node);
    run_form(&format!("end-maintenance?node={node}"), "end-maintenance c");
    let first = blank_disk(&cluster, 2, "first");
    run_form(&format!("add-disk?node={node}&path={first}&pool=fast"), &format!("c:{first}"));
    let device = uid(&cluster, "device", "path", &first);
    let second = blank_disk(&cluster, 2, "second");
    run_form(&format!("replace-disk?device={device}&path={second}"), &format!("c:{second}"));
    run_form(&format!("drain-node?node={node}"), "drain c");
    run_form(&format!("uncordon-node?node={node}"), "uncordon c");
}

#[test]
fn deletion_needs_the_current_name_and_consequences() {
    let cluster = Cluster::start(1);
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    user.submit(CREATE_VOLUME, &volume_inputs("db"));
    cluster.wait_until_healthy("db");
    let original = uid(&cluster, "volume", "display_name", "db");
    let form = format!("/actions/delete-volume?volume={original}");
    let status = |fields| post(&console, &user, &form, fields).status;

    let mistyped = user.fill(&form, &[("confirm", "DB")]);
    assert_eq!(status(&mistyped), 422);
    assert_eq!(post(&console, &user, &format!("{form}&confirm=db"), &user.fill(&form, &[])).status, 422);

    let before_rename = user.fill(&form, &[("confirm", "db")]);
    run(&cluster, "volume rename db important");
    user.submit(CREATE_VOLUME, &volume_inputs("db"));
    user.wait_for(&form, "important");
    assert_eq!(status(&before_rename), 409);

    let with_trash = user.fill(&form, &[("confirm", "important")]);
    run(&cluster, "trash set --retention 0 --yes");
    user.wait_for(&form, "deleted permanently");
    assert_eq!(status(&with_trash), 409);
    assert_eq!(list(&cluster, "volume").len(), 2);

    let late = user.fill(&form, &[("confirm", "important")]);
    assert!(user.submit(&form, &[("confirm", "important")]).body.contains("was deleted permanently"));
    assert_eq!(status(&late), 404);
    assert_eq!(list(&cluster, "volume").len(), 1);
}

#[test]
fn double_click_succeeds_once_and_a_refusal_keeps_the_input() {
    let cluster = Cluster::start(1);
    run(&cluster, "project create shop");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let inputs = [&volume_inputs("db")[..], &[("project", "shop")]].concat();
    let fields = user.fill(CREATE_VOLUME, &inputs);
    let click = || post(&console, &user, CREATE_VOLUME, &fields);
    let replies = std::thread::scope(|scope| {
        [scope.spawn(click), scope.spawn(click)].map(|thread| thread.join().expect("join thread"))
    });
    assert_eq!(replies.each_ref().map(|reply| reply.status), [303, 303]);
    let location = replies[0].header("location");
    assert!(location.starts_with(&format!("/volumes/{}", uid(&cluster, "volume", "project", "shop"))));

    let again = post(&console, &user, CREATE_VOLUME, &user.fill(CREATE_VOLUME, &inputs));
    assert_eq!(again.status, 409);
    assert!(
        again.body.contains("value=\"8M\"") && again.body.contains("value=\"shop\" selected"),
        "{}",
        again.body
    );
}

#[test]
fn missing_device_is_replaced() {
    let mut cluster = Cluster::start(1);
    let lost = blank_disk(&cluster, 0, "lost");
    run(&cluster, &format!("device add {lost} --pool second"));
    run(&cluster, "volume create db --size 8M");
    cluster.wait_until_healthy("db");
    let device = uid(&cluster, "device", "path", &lost);
    cluster.nodes[0].stop().expect("stop node");
    fs::remove_file(&lost).expect("remove file");
    cluster.nodes[0].restart().expect("restart node");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    user.wait_for("/", "DeviceMissing");

    let form = format!("/actions/replace-disk?device={device}");
    user.wait_for(&form, "is missing");
    let new = blank_disk(&cluster, 0, "new");
    user.submit(&form, &[("path", &new), ("confirm", "a")]);
    wait_until("the device is gone", || list(&cluster, "device").iter().all(|each| each["uid"] != device));
    assert_eq!(uid(&cluster, "device", "pool", "second"), uid(&cluster, "device", "path", &new));
    cluster.wait_until_healthy("db");
}

#[test]
fn snapshot_is_deleted_without_its_group_and_backup_without_its_successor() {
    let cluster = Cluster::start(1);
    let target = tempfile::tempdir().expect("create directory");
    run(&cluster, &format!("backup target add offsite {}", target.path().display()));
    let page = format!("/volumes/{}", create_volume(&cluster, "db", "--replicas 1"));
    let logs = create_volume(&cluster, "logs", "--replicas 1");
    run(&cluster, "snapshot create db@both logs@both");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());

    let form = button(&user, &page, "delete-snapshot");
    assert!(refusal(&console, &user, &form, &[("confirm", "db")], 422).contains("the group is incomplete"));
    user.submit(&form, &[("confirm", "both")]);
    assert_eq!(user.get(&form).status, 404);
    let remaining = uid(&cluster, "snapshot", "volume", "logs");
    run_shown(&cluster, &user, &format!("delete-snapshot?volume={logs}&snapshot={remaining}"), "logs@both");
    assert!(list(&cluster, "snapshot").is_empty());

    run(&cluster, "backup create db@first");
    let first = button(&user, &page, "delete-backup");
    user.wait_for(&first, "no other complete backup");
    run(&cluster, "backup create db@second");
    wait_until("the form knows the other backup", || !user.get(&first).body.contains("no other complete"));
    user.submit(&first, &[("confirm", "first")]);
    run(&cluster, "backup verify db@second");
    let second = button(&user, "/backups", "delete-backup");
    run_shown(&cluster, &user, second.trim_start_matches("/actions/"), "--target offsite");
    assert!(list(&cluster, "backup").is_empty());
}

#[test]
fn only_the_settings_that_were_filled_in_change() {
    let cluster = Cluster::start(2);
    let volume = create_volume(&cluster, "db", "--replicas 1 --iops-limit 500");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let form = button(&user, &format!("/volumes/{volume}"), "edit-volume");
    let spec = || cluster.volume("db")["spec"].take();
    assert!(refusal(&console, &user, &form, &[], 422).contains("at least one setting"));
    assert!(refusal(&console, &user, &form, &[("iops", "fast")], 422).contains("nvalid count"));
    refusal(&console, &user, &form, &[("replicas", "3"), ("iops", "1k")], 409);
    assert_eq!(spec()["io_limits"]["iops"], 500);

    let opened_earlier = user.fill(&form, &[("bandwidth", "1.5M")]);
    run_shown(&cluster, &user, &format!("edit-volume?volume={volume}&replicas=2&iops=2k"), "--replicas 2");
    assert_eq!(post(&console, &user, &form, &opened_earlier).status, 303);
    assert_eq!(spec()["replica_count"], 2);
    assert_eq!(spec()["io_limits"]["iops"], 2000);
    assert_eq!(spec()["io_limits"]["bytes_per_second"], 1_572_864);

    let mut inputs = vec![("replicas", "1"), ("iops", "0"), ("bandwidth", "0")];
    let question = post(&console, &user, &form, &user.fill(&form, &inputs));
    assert!(question.body.contains("1 of the 2 replicas of volume db will be deleted"), "{}", question.body);
    assert_eq!(spec()["replica_count"], 2);
    let token = question.check_box("accepted");
    inputs.push(("accepted", &token));
    let page = user.submit(&form, &inputs);
    assert!(page.body.contains("was changed: 1 replica, no I/O limit."), "{}", page.body);
}

#[test]
fn pending_rebuild_is_listed_and_started() {
    let mut cluster = Cluster::start(3);
    let db = create_volume(&cluster, "db", "--replicas 2");
    let elsewhere = create_volume(&cluster, "elsewhere", "--pin a");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let form = "/actions/start-rebuild";
    assert!(refusal(&console, &user, form, &[], 409).contains("No rebuild is waiting"));

    let lost = cluster.replica_nodes("db").pop_last().expect("volume has replicas");
    let node = uid(&cluster, "node", "display_name", NAMES[lost]);
    cluster.nodes[lost].crash().expect("kill node");
    let listed = format!("Node {} has replicas of 1 volume", NAMES[lost]);
    user.wait_for(&button(&user, &format!("/nodes/{node}"), "start-rebuild"), &listed);
    user.wait_for(form, &listed);
    user.wait_for(&format!("{form}?volume={elsewhere}"), "No rebuild is waiting");
    // The leader declares a node down shortly after it has become unreachable.
    let form = format!("{form}?volume={db}");
    wait_until("the rebuild starts", || post(&console, &user, &form, &user.fill(&form, &[])).status == 303);
    wait_until("the replica is replaced", || !cluster.replica_nodes("db").contains(&lost));
    cluster.wait_until_healthy("db");
}
