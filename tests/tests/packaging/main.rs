//! The Helm chart makes what Kubernetes takes, and its document's commands fit it: `ops/scripts/check-helm` tries each of them.
//! The Debian package comes and goes without a trace but for devices: `ops/deb/check`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::command::succeed;
use ashlar_tests::guest::{Guest, Kernel};

#[test]
fn chart_and_its_document_fit_kubernetes() {
    succeed(&mut Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/check-helm")));
}

/// A script of the package, with the programs that it is about.
fn package(script: &str) -> Command {
    let daemon = built::program("ashlard").expect("it builds");
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/deb").join(script));
    // Cargo puts all programs into one folder.
    command.arg(daemon.parent().expect("it is in a folder"));
    command
}

#[test]
#[ignore = "make test-long: it makes a whole Debian"]
fn package_is_installed_upgraded_removed_and_purged() {
    println!("{}", succeed(&mut package("check")));
}

/// Whatever the daemon needs must be allowed by its unit: a real systemd restricts it, on a kernel of its own.
#[test]
#[ignore = "make test-long: it makes a whole Debian"]
fn service_runs_with_all_restrictions_of_its_unit() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let [system, device]: [PathBuf; 2] = ["system", "device"].map(|name| folder.path().join(name));
    succeed(package("disk").arg(&system));
    File::create(&device).and_then(|file| file.set_len(1 << 30)).expect("a file");
    let guest = Guest::builder(Kernel::V6_1, "systemd").disk(&system).disk(&device);
    let guest = guest.script(include_str!("systemd.sh")).memory_mib(2048).start();
    let limit = Duration::from_mins(15);
    guest.expect("it boots").finish(limit, |_| String::new()).expect("the service runs");
}
