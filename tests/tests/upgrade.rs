//! Upgrades: rolling, with a rollback and under verified I/O, and from the previous release after a full stop.
//!
//! `ops/scripts/build-baseline` provides the binaries of that release, and says how to select others.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, configuration_with, device};
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::node::{Node, NodeError};
use ashlar_tests::ports::free_ports;
use ashlar_tests::replicas::{EXTENT_BYTES, assert_intact_and_identical, corrupt};
use serde_json::Value;

const VOLUME: &str = "db";

/// Part of the message for a device that only version 0.4 can recover.
const UNCLEAN: &str = "did not close it cleanly";

/// The binaries of one version.
struct Version {
    daemon: PathBuf,
    cli: PathBuf,
}

impl Version {
    fn current() -> Self {
        let daemon = built::binary("ashlard").expect("build binary");
        let cli = built::binary("ashlar").expect("build binary");
        Self { daemon, cli }
    }

    fn previous() -> Self {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts/build-baseline");
        let directory = PathBuf::from(succeed(&mut Command::new(script)).trim());
        Self { daemon: directory.join("ashlard"), cli: directory.join("ashlar") }
    }

    /// Returns the oldest version that can run beside this one. Version 0.4 cannot, so that is this one until 0.5 is
    /// the previous release.
    fn oldest_compatible() -> Self {
        Self::current()
    }
}

/// Formats and starts `count` nodes with `version`. All read the keyring in `shared`, which need not exist.
fn form(version: &Version, count: usize, shared: &Path) -> Cluster {
    let ports = free_ports(2 * count).expect("reserve ports");
    let keyring = shared.join("keyring");
    let node = |index: usize| {
        let portal = ports[index];
        let configuration = |directory: &Path| {
            let device = device(directory).display().to_string();
            succeed(Command::new(&version.cli).args(["device", "format", "--create", "1g", &device]));
            let text = configuration_with(directory, NAMES[index], portal, ports[count + index], &device);
            format!("{text}[encryption]\nkeyring = {keyring:?}\n")
        };
        Node::start_binary(version.daemon.clone(), &[portal], configuration).expect("start process")
    };
    Cluster::form((0..count).map(node).collect())
}

/// Forms a cluster of three nodes, and creates a volume with a replica on each.
fn cluster(version: &Version, shared: &Path) -> Cluster {
    let cluster = form(version, 3, shared);
    cluster.run(&["volume", "create", VOLUME, "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy(VOLUME);
    cluster
}

/// Runs a command line whose arguments contain no spaces.
fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

fn status(cluster: &Cluster) -> Value {
    serde_json::from_str(&run(cluster, "cluster status -o json")).expect("parse JSON")
}

/// Writes a new pattern to a part of a volume, and returns the contents of all of it.
fn overwrite(cluster: &Cluster, volume: &str, range: &str) -> Vec<u8> {
    cluster.wait_until_healthy(volume);
    run(cluster, &format!("io verify --volume {volume} {range} --yes"));
    cluster.read(volume)
}

fn revert(cluster: &Cluster, volume: &str, snapshot: &str) {
    run(cluster, &format!("volume revoke {volume} --all"));
    run(cluster, &format!("volume revert {volume} {snapshot} --yes"));
    run(cluster, &format!("volume grant {volume} --allow-any-host"));
}

/// Returns the contents of a volume that need not be healthy.
fn read_available(cluster: &Cluster, volume: &str) -> Vec<u8> {
    run(cluster, &format!("volume wait {volume} --for available --timeout 4m"));
    let output = cluster.command(&["io", "read", "--volume", volume]).output().expect("run command");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Stops the nodes one after the other, so that the last ones have no quorum.
fn stop(nodes: &mut [Node]) {
    for node in nodes {
        node.stop().expect("the node stops cleanly");
    }
}

fn start(nodes: &mut [Node], version: &Version) {
    for node in nodes {
        node.set_binary(&version.daemon);
        node.restart().expect("the node starts");
    }
}

/// Waits until the output of a command, which may fail, contains all of `expected`.
fn wait_for_output(cluster: &Cluster, line: &str, expected: &[&str]) {
    wait_until(&format!("`{line}` prints {expected:?}"), || {
        let output = cluster.command(&Vec::from_iter(line.split(' '))).output().expect("run command");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        // Undo the wrapping of lines.
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        expected.iter().all(|part| text.contains(part))
    });
}

/// Retries until all nodes have reported their devices.
fn finalize(cluster: &Cluster) {
    wait_for_output(cluster, "cluster finalize-upgrade", &["upgrade finalized"]);
}

/// Upgrades a running cluster of the previous release, as docs/how-to/upgrade.md describes.
fn upgrade_offline(cluster: &mut Cluster) {
    stop(&mut cluster.nodes);
    start(&mut cluster.nodes, &Version::current());
    finalize(cluster);
}

fn devices(cluster: &Cluster) -> Vec<PathBuf> {
    cluster.nodes.iter().map(|node| device(node.directory())).collect()
}

fn device_checksums(cluster: &Cluster) -> String {
    succeed(Command::new("cksum").args(devices(cluster)))
}

/// Kills node c while its extents are open, and overwrites them on the others. Returns the volume's contents.
fn crash_last_node(cluster: &mut Cluster) -> Vec<u8> {
    // Only an overwrite opens an extent.
    for _ in 0..2 {
        run(cluster, "io verify --volume db --length 8m --yes");
    }
    cluster.nodes[2].crash().expect("kill node");
    wait_for_output(cluster, "volume show db -o json", &["VOLUME_HEALTH_DEGRADED"]);
    run(cluster, "io verify --volume db --length 4m --yes");
    read_available(cluster, VOLUME)
}

/// Repeats `verify` until `stop` is set. Each pass reconnects and checks the data of earlier passes.
fn write_and_check(mut verify: Command, stop: &AtomicBool) -> usize {
    let mut passes = 0;
    while !stop.load(Ordering::Relaxed) {
        let output = verify.output().expect("run command");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "pass {passes}: {report}\n{errors}");
        assert_eq!(report["check"]["wrong_blocks"], 0, "pass {passes}: {report}");
        passes += 1;
    }
    passes
}

/// Asserts that no member's state has diverged from the leader's.
fn assert_no_divergence(cluster: &Cluster) {
    let response = status(cluster);
    let members = response["members"].as_array().expect("value is an array");
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(|member| member["diverged"] != true), "{response}");
}

/// Stops a node gracefully, which switches over its volumes, and restarts it with another binary.
fn restart(node: &mut Node, program: &Path) -> Result<(), NodeError> {
    node.stop()?;
    node.set_binary(program);
    node.restart()
}

fn replace(cluster: &mut Cluster, index: usize, program: &Path) {
    // As required by docs/how-to/upgrade.md, never stop a node while a volume is degraded.
    cluster.wait_until_healthy(VOLUME);
    wait_until("no volume is degraded", || {
        cluster.run(&["replica", "list", "--degraded"]).lines().count() == 1
    });
    restart(&mut cluster.nodes[index], program).expect("the other version starts");
    cluster.wait_until_healthy(VOLUME);
    assert_no_divergence(cluster);
}

/// Stops the host thread even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "make test-long: make test has graceful_shutdown_switches_volumes_over"]
fn rolling_restart_does_not_interrupt_io() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let current = Version::current();
    upgrade(cluster(&current, shared.path()), &current.daemon);
}

#[test]
#[ignore = "make test-long: restarts nodes five times under I/O"]
fn rolling_upgrade_and_rollback_do_not_interrupt_io() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let previous = Version::oldest_compatible();
    let cluster = cluster(&previous, shared.path());
    let before = overwrite(&cluster, VOLUME, "--length 16m");
    cluster.snapshot("before", &[VOLUME]);
    let cluster = upgrade(cluster, &previous.daemon);
    run(&cluster, "volume clone copy --snapshot before --allow-any-host --timeout 2m");
    assert!(cluster.read("copy") == before, "the snapshot has changed");
    assert_no_divergence(&cluster);
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn backups_of_the_previous_release_are_restored_and_recovered() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let target = shared.path().join("backups");
    let key = shared.path().join("key");
    fs::create_dir(&target).expect("create directory");
    fs::write(&key, "3c".repeat(32)).expect("write key");
    let add = format!("backup target add local {} --key-file {}", target.display(), key.display());
    let old = form(&Version::previous(), 1, shared.path());
    run(&old, &add);
    run(&old, "volume create db --size 16m --replicas 1 --label team=shop --allow-any-host");
    let first = overwrite(&old, VOLUME, "--length 5m");
    run(&old, "backup create first db");
    let second = overwrite(&old, VOLUME, "--offset 4m --length 2m");
    run(&old, "backup create second db");

    let new = form(&Version::current(), 1, shared.path());
    run(&new, &add);
    let report = run(&new, "backup recover --label team=shop --yes --old-cluster-gone");
    assert!(report.contains("db: backups of version 0.4 lack grants"), "{report}");
    run(&new, "volume grant db --allow-any-host");
    assert!(read_available(&new, VOLUME) == second, "the recovered volume differs");
    run(&new, "backup restore db@first earlier --allow-any-host");
    assert!(read_available(&new, "earlier") == first, "the restored volume differs");

    // The previous release does not notice the adoption, but it can read the new backups, and does not harm them.
    assert!(run(&new, "backup create third db").contains("full"));
    run(&old, "backup create unaware db");
    for name in ["first", "second", "unaware"] {
        run(&old, &format!("backup delete db@{name} --yes"));
    }
    let list = format!("backup list --from {} --key-file {}", target.display(), key.display());
    wait_until("the old cluster has deleted its backups", || {
        let listed = succeed(Command::new(Version::previous().cli).args(list.split(' ')));
        listed.contains("db@third") && listed.matches("db@").count() == 1
    });
    run(&new, "backup verify db@third");
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn csi_credential_of_the_previous_release_keeps_only_its_claims_and_their_backups() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let target = shared.path().join("backups");
    let credential = shared.path().join("controller");
    fs::create_dir(&target).expect("create directory");
    let mut cluster = form(&Version::previous(), 1, shared.path());
    run(&cluster, &format!("backup target add local {}", target.display()));
    run(&cluster, &format!("credential create controller {} --role csi-controller", credential.display()));
    run(&cluster, "volume create claim --size 16m --replicas 1 --label pvc-name=data --allow-any-host");
    run(&cluster, "volume create db --size 16m --replicas 1");
    let contents = overwrite(&cluster, "claim", "--length 5m");
    run(&cluster, "backup create saved claim");
    run(&cluster, "backup create saved db");

    upgrade_offline(&mut cluster);

    let as_controller = |line: &str| {
        let mut command = Command::new(Version::current().cli);
        command.args(line.split(' ')).arg("--api").arg(&credential);
        command
    };
    let volumes = succeed(&mut as_controller("volume list"));
    assert!(volumes.contains("claim") && !volumes.contains("db"), "{volumes}");
    assert!(read_available(&cluster, "kubernetes/claim") == contents, "the claim has changed");

    let refused = as_controller("backup restore db@saved stolen").output().expect("run command");
    assert_eq!(refused.status.code(), Some(3), "{}", String::from_utf8_lossy(&refused.stderr));
    // The role cannot watch operations.
    succeed(&mut as_controller("backup restore claim@saved restored --allow-any-host --no-wait"));
    run(&cluster, "volume wait kubernetes/restored");
    assert!(read_available(&cluster, "kubernetes/restored") == contents, "the restored claim differs");
    assert!(run(&cluster, "backup create next kubernetes/claim").contains("incremental"));
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn cluster_of_the_previous_release_starts_with_its_data() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let previous = Version::previous();
    let mut cluster = cluster(&previous, shared.path());

    let first = overwrite(&cluster, VOLUME, "--length 24m");
    cluster.snapshot("first", &[VOLUME]);
    let second = overwrite(&cluster, VOLUME, "--offset 20m --length 9m");
    cluster.snapshot("second", &[VOLUME]);
    run(&cluster, "volume clone copy --snapshot second --allow-any-host");
    let copy = overwrite(&cluster, "copy", "--offset 1m --length 6m");

    let target = shared.path().join("backups");
    fs::create_dir(&target).expect("create directory");
    run(&cluster, &format!("backup target add local {}", target.display()));
    run(&cluster, "backup create saved db");
    revert(&cluster, VOLUME, "first");
    assert!(cluster.read(VOLUME) == first, "the previous release has not reverted the volume");

    let key =
        succeed(Command::new(&previous.cli).args(["key", "generate"]).arg(shared.path().join("keyring")));
    wait_until("all nodes have the master key", || {
        cluster.command(&["key", "activate", key.trim()]).output().is_ok_and(|output| output.status.success())
    });
    run(&cluster, "volume create vault --size 16m --encrypted --allow-any-host");
    let vault = overwrite(&cluster, "vault", "--length 5m");
    let old_level = status(&cluster)["feature_level"].as_u64().expect("field is set");

    stop(&mut cluster.nodes);
    start(&mut cluster.nodes, &Version::current());
    wait_for_output(&cluster, "cluster check -o json", &["offline until the upgrade"]);
    assert_eq!(status(&cluster)["feature_level"], old_level, "only the operator raises the level");
    finalize(&cluster);

    let volumes = [(VOLUME, &first), ("copy", &copy), ("vault", &vault)];
    for (volume, contents) in volumes {
        assert!(cluster.read(volume) == *contents, "volume {volume} has changed");
    }
    assert_eq!(cluster.volume("vault")["encrypted"], true);
    for (snapshot, contents) in [("first", &first), ("second", &second)] {
        run(
            &cluster,
            &format!("volume clone of-{snapshot} --snapshot {snapshot} --read-only --allow-any-host"),
        );
        assert!(cluster.read(&format!("of-{snapshot}")) == *contents, "snapshot {snapshot} has changed");
    }
    run(&cluster, "backup restore db@saved restored --allow-any-host");
    assert!(cluster.read("restored") == second, "the backup has other contents");

    let finalized = status(&cluster);
    assert_eq!(finalized["feature_level"], old_level + 1);
    assert_eq!(finalized["feature_level"], finalized["max_feature_level"]);

    for (volume, _) in volumes {
        run(&cluster, &format!("volume scrub {volume}"));
    }
    revert(&cluster, VOLUME, "second");
    assert!(cluster.read(VOLUME) == second, "this version has not reverted the volume");
    assert_no_divergence(&cluster);

    stop(&mut cluster.nodes);
    for device in devices(&cluster) {
        let output = Command::new(&previous.cli).args(["device", "check"]).arg(device).output();
        let error = String::from_utf8_lossy(&output.expect("run command").stderr).into_owned();
        assert!(
            error.contains("unsupported format features"),
            "the previous release opens the device: {error}"
        );
    }
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn out_of_sync_replica_of_the_previous_release_is_resynced() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let mut cluster = cluster(&Version::previous(), shared.path());
    overwrite(&cluster, VOLUME, "--length 16m");
    stop(&mut cluster.nodes[2..]);
    wait_for_output(&cluster, "volume show db -o json", &["VOLUME_HEALTH_DEGRADED"]);
    run(&cluster, "io verify --volume db --offset 8m --length 16m --yes");
    let contents = read_available(&cluster, VOLUME);

    stop(&mut cluster.nodes[..2]);
    start(&mut cluster.nodes, &Version::current());
    finalize(&cluster);
    assert!(cluster.read(VOLUME) == contents, "the volume has changed");
    let uid = cluster.volume(VOLUME)["uid"].as_str().expect("volume has a UID").to_owned();
    stop(&mut cluster.nodes);
    assert_intact_and_identical(&devices(&cluster), &uid, (24 << 20) / EXTENT_BYTES);
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn single_node_of_the_previous_release_keeps_its_lost_blocks_and_its_full_device() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let mut cluster = form(&Version::previous(), 1, shared.path());
    let input = shared.path().join("input");
    fs::write(&input, [[b'a'; 4096], [b'b'; 4096]].concat()).expect("write file");
    run(&cluster, "pool set a/fast --overcommit 300%");
    run(&cluster, "volume create damaged --size 16m --replicas 1 --allow-any-host");
    run(&cluster, "volume create db --size 16m --replicas 1 --allow-any-host");
    cluster.wait_until_healthy("damaged");
    run(&cluster, &format!("io write --yes --volume damaged --from {}", input.display()));
    assert_eq!(corrupt(&devices(&cluster)[0].display().to_string(), b'b'), 1);
    cluster.expect_failure(&["volume", "scrub", "damaged"], 1);
    let contents = overwrite(&cluster, VOLUME, "--length 16m");
    run(&cluster, "volume create filler --size 2g --replicas 1 --allow-any-host");
    cluster.wait_until_healthy("filler");
    fill(&cluster, "filler");

    upgrade_offline(&mut cluster);
    assert!(cluster.read(VOLUME) == contents, "the volume has changed");
    // Overwrites need no space.
    assert!(overwrite(&cluster, VOLUME, "--length 16m") != contents, "the volume was not overwritten");
    wait_for_output(&cluster, "volume show damaged", &["VolumeDataLost", "bytes 4096-8191"]);
    run(&cluster, "volume wait damaged --for available");
    assert_eq!(run(&cluster, "io read --volume damaged --length 4k"), "a".repeat(4096));
    let mut read =
        cluster.command(&["io", "read", "--volume", "damaged", "--offset", "4k", "--length", "4k"]);
    assert!(!read.output().expect("run command").status.success(), "a lost block is readable");
}

/// Allocates the extents of an overcommitted volume until its device is full.
fn fill(cluster: &Cluster, volume: &str) {
    for offset in (0..).step_by(EXTENT_BYTES as usize) {
        let line =
            format!("io write --yes --volume {volume} --from /dev/urandom --offset {offset} --length 4k");
        let output = cluster.command(&Vec::from_iter(line.split(' '))).output().expect("run command");
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr).to_lowercase();
            assert!(error.contains("capacity"), "at offset {offset}: {error}");
            return;
        }
    }
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn previous_release_starts_again_after_an_unclean_node_is_refused() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let previous = Version::previous();
    let mut cluster = cluster(&previous, shared.path());
    let contents = crash_last_node(&mut cluster);
    stop(&mut cluster.nodes[..2]);
    let checksums = device_checksums(&cluster);

    start(&mut cluster.nodes, &Version::current());
    let path = devices(&cluster)[2].display().to_string();
    wait_for_output(&cluster, "cluster finalize-upgrade -o json", &["node c", &path, UNCLEAN]);
    let offline = "start all nodes, then run `ashlar cluster finalize-upgrade`";
    wait_for_output(&cluster, "cluster check -o json", &["UpgradePending", &path, UNCLEAN, offline]);
    stop(&mut cluster.nodes);
    assert_eq!(device_checksums(&cluster), checksums, "a device was modified");

    start(&mut cluster.nodes, &previous);
    assert!(cluster.read(VOLUME) == contents, "the previous release has other contents");
    assert_no_divergence(&cluster);
    upgrade_offline(&mut cluster);
    assert!(cluster.read(VOLUME) == contents, "the volume has changed");
    run(&cluster, "volume scrub db");
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn unclean_device_that_missed_the_upgrade_is_refused_until_the_previous_release_has_closed_it() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let previous = Version::previous();
    let current = Version::current();
    let mut cluster = cluster(&previous, shared.path());
    let contents = crash_last_node(&mut cluster);
    stop(&mut cluster.nodes[..2]);
    let path = device(cluster.nodes[2].directory());
    let aside = path.with_extension("aside");
    fs::rename(&path, &aside).expect("unplug device");
    start(&mut cluster.nodes, &current);
    finalize(&cluster);
    assert!(read_available(&cluster, VOLUME) == contents, "the volume has changed");

    fs::rename(&aside, &path).expect("plug in device");
    wait_for_output(&cluster, "cluster check -o json", &["DeviceMissing", UNCLEAN]);
    // The member of the previous release halts, but it still recovers and closes the device.
    for version in [&previous, &current] {
        stop(&mut cluster.nodes[2..]);
        start(&mut cluster.nodes[2..], version);
    }
    assert!(cluster.read(VOLUME) == contents, "the volume has changed");
    run(&cluster, "volume scrub db");
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn lost_node_blocks_the_upgrade_until_it_is_removed() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let mut cluster = cluster(&Version::previous(), shared.path());
    let contents = crash_last_node(&mut cluster);
    stop(&mut cluster.nodes[..2]);
    start(&mut cluster.nodes[..2], &Version::current());
    wait_for_output(&cluster, "cluster finalize-upgrade", &["node c is unreachable", "cluster remove c"]);
    // This fails while the new leader still considers the node live.
    wait_for_output(&cluster, "cluster remove 3", &["node c removed"]);
    finalize(&cluster);
    assert!(read_available(&cluster, VOLUME) == contents, "the volume has changed");
}

#[test]
#[ignore = "make test-long: builds the previous release"]
fn node_refuses_to_start_beside_the_previous_release() {
    let shared = tempfile::tempdir().expect("create temp directory");
    let previous = Version::previous();
    let mut cluster = cluster(&previous, shared.path());
    let contents = overwrite(&cluster, VOLUME, "--length 8m");
    let error = restart(&mut cluster.nodes[2], &Version::current().daemon).expect_err("the node is refused");
    assert!(error.to_string().contains("a rolling upgrade from 0.4 is not supported"), "{error}");
    start(&mut cluster.nodes[2..], &previous);
    assert!(cluster.read(VOLUME) == contents, "the volume has changed");
    assert_no_divergence(&cluster);
}

/// Upgrades a cluster that runs `old` to this build, while a host writes and verifies the volume.
fn upgrade(mut cluster: Cluster, old: &Path) -> Cluster {
    let new = Version::current().daemon;
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state").display().to_string();
    let verify = ["io", "verify", "--state", &state, "-o", "json", "--order", "random", "--size", "16k"];
    let response = cluster.volume(VOLUME);
    let addresses =
        response["addresses"].as_array().expect("value is an array").iter().filter_map(Value::as_str);
    let addresses = Vec::from_iter(addresses).join(",");
    let subsystem = response["subsystem_nqn"].as_str();
    let mut host = ashlar_tests::command::ashlar();
    host.args(verify).args(["--time", "10s", "--address", &addresses]);
    host.args(["--subsystem", subsystem.expect("field is set")]);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let writing = scope.spawn(|| write_and_check(host, &stop));
        let stop_guard = StopOnDrop(&stop);
        replace(&mut cluster, 0, &new);
        replace(&mut cluster, 1, &new);
        // Roll one node back, then forward again.
        replace(&mut cluster, 1, old);
        replace(&mut cluster, 1, &new);
        replace(&mut cluster, 2, &new);
        cluster.run(&["cluster", "finalize-upgrade"]);
        cluster.run(&["volume", "set", VOLUME, "--resync-limit", "1g"]);
        cluster.wait_until_healthy(VOLUME);
        assert_no_divergence(&cluster);
        drop(stop_guard);
        println!("{} verification passes during the upgrade", writing.join().expect("all reads verify"));
    });
    assert!(fs::metadata(&state).is_ok_and(|state| state.len() > 4096), "something was written");
    cluster
}
