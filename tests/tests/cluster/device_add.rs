//! `ashlar device add`: formatting rules and default pools.

use std::fs::File;
use std::os::unix::fs::FileExt;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, succeed};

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
        ("fs", 0, b"XFSB", "xfs"),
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
        cluster.run(&["device", "add", &path, "--force"]);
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
