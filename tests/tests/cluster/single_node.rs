//! Administration of a mirror on one node whose devices were added through the API.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use ashlar_tests::cluster::{Cluster, configuration_with};
use ashlar_tests::command::wait_until;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::replicas::corrupt;
use serde_json::Value;

/// Creates a sparse file and returns its path.
fn disk(cluster: &Cluster, name: &str, gib: u64) -> String {
    let path = cluster.nodes[0].directory().join(name);
    fs::File::create(&path).and_then(|file| file.set_len(gib << 30)).expect("create device");
    path.display().to_string()
}

/// Starts a node with the 16 MiB volume `db` on two devices of the given sizes, and returns their paths too.
fn mirror(gib: [u64; 2]) -> (Cluster, [String; 2]) {
    let ports = free_ports(2).expect("reserve ports");
    let node = Node::start(&ports[..1], |directory| {
        let text = configuration_with(directory, "a", ports[0], ports[1], "");
        let (without_pools, _) = text.split_once("[[pool]]").expect("find the pool section");
        without_pools.to_owned()
    });
    let cluster = Cluster { nodes: vec![node.expect("start node")] };
    let paths = [disk(&cluster, "first", gib[0]), disk(&cluster, "second", gib[1])];
    cluster.run(&["cluster", "init"]);
    cluster.run(&["device", "add", &paths[0], &paths[1]]);
    cluster.run(&["volume", "create", "db", "--size", "16m", "--allow-any-host"]);
    cluster.run(&["volume", "wait", "db"]);
    (cluster, paths)
}

fn query(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.run(&[args, &["-o", "json"]].concat())).expect("parse JSON")
}

#[test]
fn volume_with_a_connected_host_is_deleted_only_if_forced() {
    let (cluster, _) = mirror([1, 1]);
    // The host stays connected while it waits for input.
    let mut write = cluster.command(&["io", "write", "--yes", "--volume", "db"]);
    let mut host = write.stdin(Stdio::piped()).spawn().expect("start host");
    wait_until("the host is connected", || {
        query(&cluster, &["host", "list"])["hosts"][0]["connected"] == true
    });
    let error = cluster.expect_failure(&["volume", "delete", "db", "--yes"], 5);
    assert!(error.contains("hosts are connected") && error.contains("--force"), "{error}");
    cluster.run(&["volume", "delete", "db", "--yes", "--force"]);
    host.kill().expect("kill host");
    host.wait().expect("wait for host");
    cluster.expect_failure(&["volume", "show", "db"], 3);
}

fn verify(cluster: &Cluster, offset: &str, phase: &str) {
    let options = ["--offset", offset, "--length", "2m", "--seed", "1", "--phase", phase];
    cluster.run(&[&["io", "verify", "--volume", "db"], &options[..]].concat());
}

#[test]
fn degraded_mirror_grows_and_is_resynced_when_its_device_returns() {
    let (cluster, [first, second]) = mirror([48, 40]);
    let aside = format!("{second}.aside");
    fs::rename(&second, &aside).expect("unplug device");
    wait_until("the device is reported missing", || {
        let events = query(&cluster, &["events"]).to_string();
        events.contains("DEVICE_FAILED") && events.contains("REPLICA_OUT_OF_SYNC")
    });
    cluster.expect_failure(&["volume", "resize", "db", "42g"], 5);
    cluster.run(&["volume", "resize", "db", "33g", "--yes"]);
    wait_until("hosts see the new size", || {
        let mut read =
            cluster.command(&["io", "read", "--volume", "db", "--offset", "32g", "--length", "4k"]);
        read.output().expect("run command").status.success()
    });
    // The range spans the segment that grew and the new one.
    verify(&cluster, "32767m", "write");
    fs::rename(&aside, &second).expect("plug in device");
    cluster.run(&["volume", "wait", "db"]);
    fs::remove_file(first).expect("unplug device");
    cluster.run(&["volume", "wait", "db", "--for", "degraded"]);
    verify(&cluster, "32767m", "check");
}

#[test]
fn working_device_is_replaced() {
    let (cluster, _) = mirror([1, 1]);
    verify(&cluster, "0", "write");
    let devices = query(&cluster, &["device", "list"]);
    let old = devices["devices"][0]["uid"].as_str().expect("device has an ID");
    let error = cluster.expect_failure(&["device", "remove", old], 5);
    assert!(error.contains("ashlar device add"), "{error}");
    let path = devices["devices"][0]["path"].as_str().expect("device has a path");
    let link = format!("{path}-by-id");
    std::os::unix::fs::symlink(path, &link).expect("create link");
    cluster.expect_failure(&["device", "replace", "/dev/null", path], 3);
    cluster.expect_failure(&["device", "replace", &link, path], 2);
    cluster.run(&["device", "replace", &link, &disk(&cluster, "third", 1)]);
    cluster.run(&["volume", "wait", "db"]);
    verify(&cluster, "0", "check");
    assert!(cluster.run(&["replica", "list"]).contains("auto-file-1"));
    let devices = cluster.run(&["device", "list"]);
    assert!(devices.contains("third") && !devices.contains(old) && !devices.contains("pool-3"), "{devices}");
}

#[test]
fn file_is_shown_with_a_volatile_cache() {
    let (cluster, [first, _]) = mirror([1, 1]);
    assert_eq!(query(&cluster, &["device", "show", &first])["write_cache"], "DEVICE_WRITE_CACHE_VOLATILE");
    let third = disk(&cluster, "third", 1);
    for args in [&["device", "list"][..], &["device", "show", &first], &["device", "add", &third]] {
        let output = cluster.run(args);
        assert!(output.contains(" volatile"), "{output}");
    }
}

#[test]
fn change_to_write_through_needs_confirmation() {
    let (cluster, _) = mirror([1, 1]);
    cluster.run(&["volume", "create", "log", "--size", "16m"]);
    let error = cluster.expect_failure(&["volume", "set", "log", "--write-cache", "write-through"], 2);
    assert!(error.contains("--yes"), "{error}");
    let output = cluster.run(&["volume", "set", "log", "--write-cache", "write-through", "--yes"]);
    assert!(output.contains("write-through"), "{output}");
}

#[test]
fn retargeted_link_selects_no_device() {
    let (cluster, [first, _]) = mirror([1, 1]);
    let link = format!("{first}-by-id");
    std::os::unix::fs::symlink(disk(&cluster, "third", 1), &link).expect("create link");
    cluster.run(&["device", "add", &link]);
    fs::remove_file(&link).expect("retarget link");
    std::os::unix::fs::symlink(&first, &link).expect("retarget link");
    let error = cluster.expect_failure(&["device", "remove", &link], 2);
    assert!(error.contains("several devices have had this path"), "{error}");
    assert_eq!(query(&cluster, &["device", "show", &first])["path"], *first);
}

#[test]
fn query_size_uses_the_default_failure_domain() {
    let (cluster, _) = mirror([1, 1]);
    let largest = query(&cluster, &["pool", "query-size"]);
    assert_eq!(largest["failure_domain"], "device");
    cluster.run(&["volume", "create", "big", "--dry-run", "--size", &largest["size_bytes"].to_string()]);
}

#[test]
fn volume_wait_covers_a_replica_count_change() {
    let (cluster, _) = mirror([1, 1]);
    cluster.run(&["volume", "set", "db", "--replicas", "1", "--yes"]);
    let output = cluster.run(&["volume", "wait", "db"]);
    assert!(output.contains("1 of 1 replicas in sync"), "{output}");
}

#[test]
fn decimal_sizes_are_rounded_up() {
    let (cluster, _) = mirror([1, 1]);
    let created = query(&cluster, &["volume", "create", "new", "--size", "10MB", "--allow-any-host"]);
    assert_eq!(created["size_bytes"], 10_002_432);
    for (size, bytes) in [("10MB", 10_002_432), ("20MB", 20_000_768)] {
        assert_eq!(query(&cluster, &["volume", "resize", "new", size])["size_bytes"], bytes);
    }
}

/// Fills the first block of `db` with `a`, and the second with `b`.
fn write_two_blocks(cluster: &Cluster) {
    let mut write = cluster.command(&["io", "write", "--yes", "--volume", "db"]);
    let mut host = write.stdin(Stdio::piped()).spawn().expect("start host");
    let data = [[b'a'; 4096], [b'b'; 4096]].concat();
    host.stdin.take().expect("stdin is piped").write_all(&data).expect("write");
    assert!(host.wait().expect("wait for host").success());
}

#[test]
fn removal_of_a_replica_is_an_operation_that_lost_blocks_hold_back() {
    let (cluster, devices) = mirror([1, 1]);
    write_two_blocks(&cluster);
    for device in &devices {
        assert_eq!(corrupt(device, b'b'), 1);
    }
    cluster.run(&["volume", "set", "db", "--replicas", "1", "--yes"]);
    let operations = || query(&cluster, &["operation", "list"]).to_string();
    wait_until("the removal is blocked", || operations().contains("it may have the only copy"));
    assert!(operations().contains("REMOVE_REPLICA"), "{}", operations());
    cluster.run(&["volume", "accept-lost-blocks", "db", "--accept-data-loss"]);
    assert!(cluster.run(&["volume", "wait", "db"]).contains("1 of 1 replicas in sync"));
    assert!(!operations().contains("REMOVE_REPLICA"), "{}", operations());
}

#[test]
fn scrub_lists_lost_blocks_until_they_are_accepted() {
    let (mut cluster, [first, second]) = mirror([1, 1]);
    write_two_blocks(&cluster);
    assert_eq!(corrupt(&first, b'a'), 1);
    assert_eq!(corrupt(&first, b'b'), 1);
    assert_eq!(corrupt(&second, b'b'), 1);
    let error = cluster.expect_failure(&["volume", "scrub", "db"], 1);
    assert!(error.contains("lost blocks"), "{error}");
    cluster.nodes[0].stop().expect("stop node");
    cluster.nodes[0].restart().expect("restart node");
    cluster.run(&["volume", "wait", "db", "--for", "available"]);
    let text = cluster.run(&["volume", "show", "db"]).split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in ["VolumeDataLost", "bytes 4096-8191", "accept-lost-blocks db", "1 repaired", "1 lost"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let accept = ["volume", "accept-lost-blocks", "db", "--accept-data-loss"];
    cluster.expect_failure(&accept[..3], 2);
    cluster.expect_failure(&[&accept[..], &["--offset", "8k"]].concat(), 3);
    cluster.run(&[&accept[..], &["--from", "a/auto-file-2"]].concat());
    cluster.run(&["volume", "wait", "db"]);
    let data = cluster.read("db");
    assert!(data[..4096] == [b'a'; 4096] && data[4096..].starts_with(second.as_bytes()));
    assert!(cluster.run(&["volume", "scrub", "db"]).contains("0 bad"));
    assert!(query(&cluster, &["events"]).to_string().contains("LOST_BLOCKS_ACCEPTED"));
}
