//! Imports and exports through a cluster. The CLI's unit tests cover the image formats.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::{Command, Stdio};

use ashlar_sim::Random;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};

pub(super) const MIB: usize = 1 << 20;

pub(super) fn random_bytes(random: &mut Random, count: usize) -> Vec<u8> {
    std::iter::repeat_with(|| random.bits().to_le_bytes()).flatten().take(count).collect()
}

/// Builds a command from the words of `line`, to run in `directory`.
pub(super) fn command_in(cluster: &Cluster, node: usize, directory: &Path, line: &str) -> Command {
    let mut command = cluster.command_on(node, &Vec::from_iter(line.split_whitespace()));
    command.current_dir(directory);
    command
}

/// Checks that a command exits with `code` and mentions `cause`.
#[track_caller]
pub(super) fn expect_error(command: &mut Command, code: i32, cause: &str) {
    let output = command.output().expect("run command");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && text.contains(cause), "{}: {text}", output.status);
}

#[test]
fn images_survive_round_trips_through_any_node() {
    let cluster = Cluster::start(2);
    let mut random = Random::new(1);
    let directory = cluster.nodes[0].directory();
    let command = |node, line: &str| command_in(&cluster, node, directory, line);
    let qemu = |line: &str| succeed(Command::new("qemu-img").args(line.split(' ')).current_dir(directory));
    let raw = File::create(directory.join("disk.raw")).expect("create image");
    raw.write_all_at(b"EFI PART", 512).expect("write image");
    for (offset, bytes) in [(3 * MIB + 512, 5 * MIB), (200 * MIB - 512, 512)] {
        raw.write_all_at(&random_bytes(&mut random, bytes), offset as u64).expect("write image");
    }
    qemu("convert -O qcow2 disk.raw disk.qcow2");
    // One of the nodes is not the primary.
    for (node, format, other) in [(0, "raw", "qcow2"), (1, "qcow2", "raw")] {
        succeed(&mut command(node, &format!("volume import {format} disk.{format} --allow-any-host")));
        assert_eq!(cluster.volume(format)["spec"]["block_size"], 512);
        succeed(&mut command(1 - node, &format!("volume export {format} copy.{other}")));
        qemu(&format!("compare disk.raw copy.{other}"));
        let allocated =
            fs::metadata(directory.join(format!("copy.{other}"))).expect("get size").blocks() * 512;
        assert!(allocated < 6 * MIB as u64, "{allocated}");
    }
    assert!(!cluster.run(&["snapshot", "list"]).contains("export"));
    expect_error(&mut command(0, "volume export raw copy.raw"), 4, "--force");
    expect_error(&mut command(0, "io write --yes --volume raw --from disk.qcow2"), 2, "volume import");

    cluster.snapshot("before", &["raw"]);
    succeed(&mut command(0, "io write --yes --volume raw --from /dev/urandom --length 1M"));
    let mut export =
        command(0, "volume export raw@before -").stdout(Stdio::piped()).spawn().expect("run export");
    succeed(
        command(1, "volume import piped - --size 200M --provisioning thin")
            .stdin(export.stdout.take().expect("output is piped")),
    );
    assert!(export.wait().expect("wait for export").success());
    succeed(&mut command(0, "volume export piped copy.raw --force"));
    qemu("compare disk.raw copy.raw");
}

#[test]
fn unfinished_import_cannot_be_used() {
    let mut cluster = Cluster::start(1);
    let start = |cluster: &Cluster| {
        let import = ["volume", "import", "db", "-", "--size", "8M", "--replicas", "1", "--allow-any-host"];
        let mut import = cluster.command(&import).stdin(Stdio::piped()).spawn().expect("run import");
        import.stdin.as_ref().expect("input is piped").write_all(&[7; 2 * MIB]).expect("write to pipe");
        cluster.wait_until_healthy("db");
        let input = import.stdin.take();
        (import, input)
    };
    let check_unusable = |cluster: &Cluster| {
        assert!(cluster.run(&["volume", "list"]).contains("importing"));
        expect_error(&mut cluster.command(&["snapshot", "create", "db@early"]), 5, "has not finished");
        let read =
            cluster.command(&["io", "read", "--volume", "db", "--length", "4k", "--timeout", "2s"]).output();
        assert!(!read.expect("run command").status.success());
    };
    let (mut import, input) = start(&cluster);
    check_unusable(&cluster);
    drop(input);
    assert!(!import.wait().expect("wait for import").success(), "the pipe ended early");
    wait_until("the volume is deleted", || !cluster.run(&["volume", "list"]).contains("db"));

    let (mut import, _input) = start(&cluster);
    cluster.nodes[0].crash_and_restart().expect("restart node");
    assert!(!import.wait().expect("wait for import").success());
    cluster.wait_until_healthy("db");
    check_unusable(&cluster);
}
