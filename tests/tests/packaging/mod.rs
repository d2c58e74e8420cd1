//! Tests the Helm chart and its guide (`ops/scripts/check-helm`), the release files on Kubernetes, and the Debian
//! package's lifecycle and systemd unit (`ops/deb/check`).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::command::succeed;
use ashlar_tests::guest::{Guest, Kernel};

#[test]
fn helm_chart_and_guide_are_valid() {
    succeed(&mut Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/check-helm")));
}

/// Runs a script of this directory in new namespaces, so that neither its mounts nor its processes outlive it.
fn run_isolated(script: &str, more_namespaces: &[&str], directory: &Path) {
    let [daemon, ..] =
        ["ashlard", "ashlar", "ashlar-csi"].map(|name| built::binary(name).expect("build binary"));
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]).args(more_namespaces);
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/packaging").join(script)).arg(directory);
    command.env("ASHLAR_BIN_DIR", daemon.parent().expect("path has a parent"));
    println!("{}", succeed(&mut command));
}

#[test]
#[ignore = "make test-long: builds the image and starts a Kubernetes cluster"]
fn released_image_and_chart_run_a_storage_cluster_on_kubernetes() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    // Download while the network is reachable.
    succeed(&mut Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/kubernetes-tools")));
    run_isolated("release.sh", &[], directory.path());
    run_isolated("kubernetes.sh", &["--net", "--uts", "--ipc"], directory.path());
}

/// Builds a command that runs a script in `ops/deb` on the built binaries.
fn package(script: &str) -> Command {
    let daemon = built::binary("ashlard").expect("build binary");
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/deb").join(script));
    // Cargo puts all binaries in one directory.
    command.arg(daemon.parent().expect("path has a parent"));
    command
}

#[test]
#[ignore = "make test-long: bootstraps a Debian system"]
fn package_is_installed_upgraded_removed_and_purged() {
    println!("{}", succeed(&mut package("check")));
}

/// Runs the daemon under systemd in a guest, to check that the unit's sandboxing allows everything it needs.
#[test]
#[ignore = "make test-long: bootstraps a Debian system"]
fn service_runs_with_all_restrictions_of_its_unit() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    let [system, device]: [PathBuf; 2] = ["system", "device"].map(|name| directory.path().join(name));
    succeed(package("disk").arg(&system));
    File::create(&device).and_then(|file| file.set_len(1 << 30)).expect("create file");
    let guest = Guest::builder(Kernel::V6_1, "systemd").disk(&system).disk(&device);
    let guest = guest.script(include_str!("systemd.sh")).memory_mib(2048).start();
    let limit = Duration::from_mins(15);
    guest.expect("boot guest").finish(limit, |_| String::new()).expect("the service runs");
}
