//! Backups to MinIO and to a directory. The simulator covers their interplay with faults of the cluster.

use std::fs;
use std::path::Path;
use std::process::Command;

use ashlar_sim::Random;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::files::files;
use ashlar_tests::minio::{CREDENTIALS, Minio, URL};
use ashlar_tests::testbed::json;

use super::images::{MIB, command_in, expect_error, random_bytes};

/// A one-node cluster, whose commands run in a directory that outlives it.
pub(super) struct Site<'a> {
    pub(super) cluster: Cluster,
    directory: &'a Path,
}

impl<'a> Site<'a> {
    pub(super) fn start(directory: &'a Path) -> Self {
        Self { cluster: Cluster::start(1), directory }
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = command_in(&self.cluster, 0, self.directory, line);
        command.envs(CREDENTIALS);
        command
    }

    pub(super) fn run(&self, line: &str) -> String {
        succeed(&mut self.command(line))
    }

    /// Writes to `db`, and to a copy of its contents.
    pub(super) fn write(&self, contents: &mut [u8], offset: usize, data: &[u8]) {
        fs::write(self.directory.join("input"), data).expect("write file");
        self.cluster.wait_until_healthy("db");
        self.run(&format!("io write --yes --volume db --from input --offset {offset}"));
        contents[offset..][..data.len()].copy_from_slice(data);
    }

    pub(super) fn wait_for_output(&self, line: &str, text: &str) {
        wait_until(&format!("`{line}` prints {text}"), || {
            String::from_utf8_lossy(&self.command(line).output().expect("run command").stdout).contains(text)
        });
    }
}

fn export(directory: &Path, options: &str) -> Command {
    let mut command = ashlar();
    command.args(["backup", "export"]).args(options.split(' ')).envs(CREDENTIALS).current_dir(directory);
    command
}

#[test]
fn standby_in_another_cluster_follows_encrypted_backups_in_s3() {
    let mut minio = Minio::start();
    let mut random = Random::new(1);
    let directory = tempfile::tempdir().expect("create directory");
    let main = Site::start(directory.path());
    let remote = Site::start(directory.path());
    let key = "3c".repeat(32);
    for (name, key) in [("key", &key), ("other", &"4d".repeat(32))] {
        fs::write(directory.path().join(name), key).expect("write key");
    }
    let add = format!("backup target add s3 {URL} --endpoint {}", minio.endpoint());
    expect_error(main.command(&add).env("AWS_SECRET_ACCESS_KEY", "wrong"), 5, "SignatureDoesNotMatch");
    main.run(&format!("{add} --key-file key"));
    expect_error(&mut remote.command(&format!("{add} --key-file other")), 5, "another key");
    remote.run(&format!("{add} --key-file key --read-only"));

    let mut contents = vec![0; 32 * MIB];
    main.run("volume create db --size 32M --replicas 1 --allow-any-host");
    main.write(&mut contents, MIB, &random_bytes(&mut random, 10 * MIB));
    main.run("backup create db@first");
    remote.run("backup restore db standby --standby --poll 1s --allow-any-host");
    expect_error(&mut remote.command("snapshot create standby@early"), 5, "is a standby");
    expect_error(&mut remote.command("backup create standby@early"), 5, "read-only");
    expect_error(&mut remote.command("volume connect standby"), 5, "standby at backup db@first");
    let listed = json(&mut remote.command("snapshot list -o json"));
    let kept = listed["snapshots"][0]["uid"].as_str().expect("standby has a snapshot");
    expect_error(&mut remote.command(&format!("snapshot delete {kept} --yes")), 5, "for its promotion");

    main.write(&mut contents, 2 * MIB, &random_bytes(&mut random, 4096));
    main.write(&mut contents, 5 * MIB, &[0; MIB]);
    let second = json(&mut main.command("backup create db@second -o json"));
    let stored = second["backups"][0]["stored_bytes"].as_u64().expect("backup has a size");
    assert!((4096..4400).contains(&stored), "{stored}");
    remote.wait_for_output("volume show standby", "standby at backup db@second");

    minio.crash();
    remote.wait_for_output("cluster check", "RestoreFailing");
    expect_error(&mut remote.command("volume promote standby"), 6, "--force");
    remote.run("volume promote standby --force");
    assert!(remote.cluster.read("standby") == contents);
    expect_error(&mut main.command("backup create db@third"), 6, "target s3");
    minio.restart();

    main.run("backup delete db@first --yes");
    expect_error(&mut remote.command("backup delete db@second --yes"), 5, "foreign");
    let log = main.cluster.nodes[0].log();
    let audited = "BackupService/SetBackupTarget";
    let [_, (_, secret_access_key)] = CREDENTIALS;
    assert!(log.contains(audited), "{log}");
    assert!(!log.contains(&key) && !log.contains(secret_access_key), "{log}");
    main.run("cluster backup state");
    // Only an earlier backup is replaced.
    main.run("cluster backup state");
    main.cluster.expect_failure(&["cluster", "backup", &main.directory.join("input").to_string_lossy()], 4);
    let state = fs::read(directory.path().join("state")).expect("read file");
    assert!(!String::from_utf8_lossy(&state).contains(secret_access_key));
    drop((main, remote));
    let options = format!("db@second db.raw --from {URL} --endpoint {} --key-file key", minio.endpoint());
    succeed(&mut export(directory.path(), &options));
    assert!(fs::read(directory.path().join("db.raw")).expect("read image") == contents);
}

#[test]
fn damaged_backup_is_restored_only_on_request_and_the_next_one_is_full() {
    let directory = tempfile::tempdir().expect("create directory");
    let mut random = Random::new(1);
    let site = Site::start(directory.path());
    let target = directory.path().join("target");
    let mut contents = vec![0; 8 * MIB];
    let add = format!("backup target add local {}", target.display());
    expect_error(&mut site.command(&add), 5, "cannot use");
    fs::create_dir(&target).expect("create directory");
    site.run(&add);
    site.run("volume create db --size 8M --replicas 1 --allow-any-host");
    site.write(&mut contents, 0, &random_bytes(&mut random, MIB));
    site.run("snapshot create db@old");
    site.run("backup create db@first");
    expect_error(&mut site.command("backup create late --snapshot db@old"), 2, "older than backup db@first");
    let chunk = files(&target).into_iter().find(|path| path.ends_with("0")).expect("backup has a chunk");
    site.write(&mut contents, 4 * MIB, &[1; 4096]);
    assert!(site.run("backup create db@second").contains("incremental"));

    let mut bytes = fs::read(&chunk).expect("read chunk");
    bytes[1000] ^= 1;
    fs::write(&chunk, &bytes).expect("write chunk");
    expect_error(&mut export(directory.path(), "db out.raw --from target"), 1, "altered");
    assert!(!directory.path().join("out.raw").exists());
    expect_error(&mut site.command("backup restore db@second broken --allow-any-host"), 1, "--skip-damaged");
    site.wait_for_output("cluster check", "RestoreFailing");
    expect_error(&mut site.command("volume export broken out.raw"), 5, "is being restored");
    site.run("volume delete broken --yes");
    expect_error(&mut site.command("backup verify db@second"), 1, "altered");
    assert_eq!(site.run("backup list").matches("damaged").count(), 2);
    site.wait_for_output("cluster check", "db@first in target local is damaged");

    // The only chunk of the full backup covers all but the block that the second one has.
    let mut intact = vec![0; 8 * MIB];
    intact[4 * MIB..][..4096].fill(1);
    expect_error(
        &mut export(directory.path(), "db part.raw --from target --skip-damaged"),
        7,
        "the rest is intact",
    );
    assert!(fs::read(directory.path().join("part.raw")).expect("read image") == intact);
    expect_error(
        &mut site.command("backup restore db part --allow-any-host --skip-damaged"),
        7,
        "the rest is intact",
    );
    assert!(site.cluster.read("part") == intact);
    assert!(site.run("volume show part").contains(&(4 * MIB + 4096).to_string()));
    site.wait_for_output("cluster check", "RestoreIncomplete");
    site.run("volume acknowledge-damage part");
    assert!(!site.run("volume show part").contains("zeroed"));

    assert!(site.run("backup create db@third").contains("full"));
    site.run("backup restore db copy --allow-any-host");
    assert!(site.cluster.read("copy") == contents);
    bytes[1000] ^= 1;
    fs::write(&chunk, bytes).expect("repair chunk");
    site.run("backup verify db@first");
    assert!(site.run("backup show db@first").contains(" s ago"));
    assert_eq!(site.run("backup list").matches("damaged").count(), 1);
    for name in ["second", "third", "first"] {
        site.run(&format!("backup delete db@{name} --yes"));
    }
    wait_until("only the marker is left", || files(&target) == [target.join("ashlar.json")]);
    assert!(!site.run("snapshot list").contains("backup:"));
}

#[test]
fn damaged_manifest_and_incremental_chunk_cost_little_and_are_noticed_at_an_adoption() {
    let directory = tempfile::tempdir().expect("create directory");
    let old = Site::start(directory.path());
    let target = directory.path().join("target");
    let find = |suffix: &str| {
        let found = files(&target).into_iter().find(|path| path.to_string_lossy().ends_with(suffix));
        found.expect("target has the object")
    };
    fs::create_dir(&target).expect("create directory");
    let add = format!("backup target add local {}", target.display());
    old.run(&add);
    old.run("volume create db --size 8M --replicas 1 --allow-any-host");
    let mut contents = vec![0; 8 * MIB];
    old.write(&mut contents, 0, &[1; 65536]);
    old.run("backup create db@first");
    old.write(&mut contents, MIB, &[2; 4096]);
    old.run("backup create db@second");
    let second = contents.clone();
    old.write(&mut contents, 8192, &[3; 4096]);
    old.run("backup create db@third");

    let manifest = find("second.json");
    let original = fs::read(&manifest).expect("read manifest");
    fs::write(&manifest, "altered").expect("alter manifest");
    expect_error(&mut old.command("backup restore db@second whole"), 1, "--skip-damaged");
    old.run("backup restore db@second whole --allow-any-host --skip-damaged");
    assert!(old.cluster.read("whole") == second);
    expect_error(
        &mut export(directory.path(), "db@second out.raw --from target --skip-damaged"),
        1,
        "only the cluster",
    );

    fs::remove_file(find("runs/1-2-3/0")).expect("remove chunk");
    expect_error(
        &mut old.command("backup restore db@third part --allow-any-host --skip-damaged"),
        7,
        "4 KiB",
    );
    contents[8192..][..4096].fill(0);
    assert!(old.cluster.read("part") == contents);

    drop(old);
    let new = Site::start(directory.path());
    new.run(&add);
    expect_error(
        &mut new.command("backup recover --yes --old-cluster-gone"),
        1,
        "cannot be restored in full",
    );
    assert_eq!(new.run("backup list").matches("damaged").count(), 2);
    expect_error(&mut new.command("backup restore db@second whole --skip-damaged"), 1, "only the cluster");
    fs::write(&manifest, original).expect("repair manifest");
    new.run("backup verify db@second");
    let listed = json(&mut new.command("backup list -o json"));
    assert_eq!(listed["backups"][1]["size_bytes"], 8 * MIB);
    assert_eq!(listed["backups"][1]["state"], "BACKUP_STATE_COMPLETE");
}

#[test]
fn cluster_restores_its_backup_from_a_copy_of_a_lost_target() {
    let directory = tempfile::tempdir().expect("create directory");
    let site = Site::start(directory.path());
    let mut contents = vec![0; 16 * MIB];
    let original = directory.path().join("original");
    let copy = directory.path().join("copy");
    fs::create_dir(&original).expect("create directory");
    site.run(&format!("backup target add original {}", original.display()));
    site.run("volume create db --size 16M --replicas 1 --allow-any-host");
    site.write(&mut contents, MIB, &[7; 4096]);
    site.run("backup create db@first");

    fs::rename(&original, &copy).expect("move target");
    site.run(&format!("backup target add copy {} --read-only", copy.display()));
    assert!(site.run("backup list --target copy").contains("db@first"));
    site.run("backup restore db@first restored --target copy --allow-any-host");
    assert!(site.cluster.read("restored") == contents);
}
