//! `ashlar device add` and `scan`: formatting rules, default pools, and the disks of other nodes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, succeed};
use ashlar_tests::loop_device::LoopDevice;
use serde_json::Value;

/// Creates a sparse 1 GiB file with `data` at `offset`, and returns it with its path.
fn disk(cluster: &Cluster, name: &str, offset: u64, data: &[u8]) -> (File, String) {
    let path = cluster.nodes[0].directory().join(name);
    let file = File::create_new(&path).expect("create file");
    file.set_len(1 << 30).expect("write file");
    file.write_all_at(data, offset).expect("write file");
    (file, path.display().to_string())
}

fn first_mib(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; 1 << 20];
    file.read_exact_at(&mut bytes, 0).expect("read file");
    bytes
}

#[test]
fn device_with_data_is_formatted_only_if_forced() {
    let cluster = Cluster::start(1);
    for (name, offset, data, expected) in [
        ("esxi", 1 << 20, &0xc001_d00d_u32.to_le_bytes(), "vmfs"),
        ("raw", 700_000, b"data", "unrecognized"),
        ("middle", 300 << 20, b"data", "unrecognized"),
        ("end", (1 << 30) - 4, b"data", "unrecognized"),
    ] {
        let (file, path) = disk(&cluster, name, offset, data);
        let before = first_mib(&file);
        let error = cluster.expect_failure(&["device", "add", &path], 5);
        assert!(error.to_lowercase().contains(expected) && error.contains("--force"), "{error}");
        cluster.expect_failure(&["device", "add", &path, "--force", "--pool", "Not a name"], 2);
        assert!(first_mib(&file) == before, "a refused device was modified");
        let refused = ashlar().args(["device", "format", &path]).output().expect("run command");
        let error = String::from_utf8_lossy(&refused.stderr).to_lowercase();
        assert!(refused.status.code() == Some(4) && error.contains(expected), "{error}");
        cluster.run(&["device", "add", &path, "--force"]);
        assert_eq!(succeed(Command::new("/sbin/wipefs").arg(&path)), "", "a signature remains");
    }
}

#[test]
fn blank_devices_can_mirror_each_other_and_are_never_reformatted_while_in_use() {
    let mut cluster = Cluster::start(1);
    let (_, one) = disk(&cluster, "one", 0, &[]);
    let (_, two) = disk(&cluster, "two", 0, &[]);
    let added = cluster.run(&["device", "add", &one, &two]);
    for pool in ["auto-file-1", "auto-file-2"] {
        assert!(added.contains(&format!("pool {pool} (write cache: volatile)\n")), "{added}");
    }
    cluster.run(&["volume", "create", "db", "--size", "16m", "--replicas", "3", "--allow-any-host"]);
    let verify = |phase| ["io", "verify", "--volume", "db", "--seed", "1", "--phase", phase];
    cluster.run(&verify("write"));

    assert_eq!(cluster.run(&["device", "add", &one, &two, "--force"]), added);
    let alias = format!("{one}-alias");
    std::os::unix::fs::symlink(&one, &alias).expect("create symlink");
    assert!(cluster.expect_failure(&["device", "add", &alias, "--force"], 5).contains("in use"));

    cluster.nodes[0].stop().expect("stop node");
    cluster.nodes[0].restart().expect("restart node");
    cluster.run(&["volume", "wait", "db"]);
    cluster.run(&verify("check"));
}

#[test]
fn lanes_must_match_a_formatted_device() {
    let cluster = Cluster::start(1);
    let (file, path) = disk(&cluster, "formatted", 0, &[]);
    succeed(ashlar().args(["device", "format", "--lanes", "2", &path]));
    let expect_mismatch = || {
        let error = cluster.expect_failure(&["device", "add", &path, "--lanes", "3"], 5);
        assert!(error.contains("lane count of 2, not 3"), "{error}");
    };
    let before = first_mib(&file);
    expect_mismatch();
    assert!(first_mib(&file) == before, "a refused device was modified");

    let added = cluster.run(&["device", "add", &path, "--lanes", "2"]);
    expect_mismatch();
    assert_eq!(cluster.run(&["device", "add", &path]), added);
}

#[test]
fn a_device_changes_pools_only_if_it_is_reformatted() {
    let cluster = Cluster::start(1);
    let (_file, path) = disk(&cluster, "moved", 0, &[]);
    let added = cluster.run(&["device", "add", &path, "--pool", "one"]);
    let expect_mismatch = || {
        let error = cluster.expect_failure(&["device", "add", &path, "--pool", "two"], 5);
        assert!(error.contains("belongs to pool one, not two"), "{error}");
    };
    expect_mismatch();
    let id = added.split_whitespace().find(|word| word.len() == 36).expect("the output has the device ID");
    cluster.run(&["device", "remove", id]);
    expect_mismatch();
    let added = cluster.run(&["device", "add", &path, "--pool", "two", "--force"]);
    assert!(added.contains("added to pool two"), "{added}");
}

#[test]
#[ignore = "make test-long: needs loop devices and three nodes"]
fn disks_of_other_nodes_are_scanned_added_and_replaced() {
    let mut cluster = Cluster::start(3);
    // The nodes share this machine, so each sees both.
    let blank = LoopDevice::sparse(1024).expect("create loop device");
    let swap = LoopDevice::sparse(1024).expect("create loop device");
    succeed(Command::new("/sbin/mkswap").arg(swap.path()));
    let scan = |args: &[&str], path: &Path| {
        let output = cluster.run(&[&["device", "scan", "-o", "json"][..], args].concat());
        let response: Value = serde_json::from_str(&output).expect("parse JSON");
        let disks = response["disks"].as_array().into_iter().flatten();
        Vec::from_iter(disks.filter(|disk| disk["kernel_path"].as_str() == path.to_str()).cloned())
    };
    let found = scan(&[], blank.path());
    assert_eq!(found.len(), 3, "{found:?}");
    let node = found[1]["node"].as_str().expect("disk has a node");
    let last_node = found[2]["node"].as_str().expect("disk has a node");
    assert!(scan(&[], swap.path()).is_empty());
    assert_eq!(scan(&["--all", node], swap.path())[0]["reason"], "not blank: a signature of type swap");

    let old = format!("{node}:{}", found[1]["path"].as_str().expect("disk has a path"));
    let (_, spare) = disk(&cluster, "spare", 0, &[]);
    let added = cluster.run(&["device", "add", &old, &format!("{last_node}:{spare}")]);
    assert!(
        added.contains(&format!("on node {node}")) && added.contains(&format!("on node {last_node}")),
        "{added}"
    );
    assert!(scan(&[], blank.path()).is_empty());
    cluster.expect_failure(&["device", "add", &format!("unknown:{spare}")], 3);

    // A copy of the superblock stands for a second path to the same disk.
    let (alias, alias_path) = disk(&cluster, "alias", 0, &first_mib(&File::open(&spare).expect("open file")));
    let (image, image_path) = disk(&cluster, "image", 0, b"XFSB");
    for (file, path, expected) in
        [(alias, alias_path, "is using"), (image, image_path, "on that node itself")]
    {
        let before = first_mib(&file);
        let error = cluster.expect_failure(&["device", "add", &format!("{node}:{path}"), "--force"], 5);
        assert!(error.contains(expected), "{error}");
        assert!(first_mib(&file) == before, "a refused device was modified");
    }

    let new = swap.path().display().to_string();
    cluster.expect_failure(&["device", "replace", &old, &format!("{last_node}:{new}")], 2);
    cluster.run(&["device", "replace", &old, &new, "--force"]);
    cluster.run(&["device", "show", &format!("{node}:{new}")]);
    cluster.expect_failure(&["device", "show", &old], 3);

    cluster.nodes[2].stop().expect("stop node");
    let error = cluster.expect_failure(&["device", "scan"], 7);
    assert!(error.contains(&format!("node {last_node} did not answer")), "{error}");
    cluster.expect_failure(&["device", "add", &format!("{last_node}:{spare}")], 6);
    // The nodes must release the loop devices first.
    drop(cluster);
}
