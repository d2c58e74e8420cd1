//! Tests the Helm chart and its guide (`ops/scripts/check-helm`), the release files on Kubernetes, the Debian package's
//! lifecycle and systemd unit (`ops/deb/check`), and the README and the guides on clean systems.

use std::error::Error;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ashlar_tests::built;
use ashlar_tests::command::succeed;
use ashlar_tests::guest::{Guest, Kernel};
use ashlar_tests::minio::conda_program;

#[test]
fn helm_chart_and_guide_are_valid() {
    succeed(&mut Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/check-helm")));
}

/// Runs a script of this directory in new namespaces, so that neither its mounts nor its processes outlive it.
fn run_isolated(script: &str, more_namespaces: &[&str], directory: &Path) {
    let daemon = built::binary("ashlard").expect("build binary");
    built::binary("ashlar").expect("build binary");
    built::binary("ashlar-csi").expect("build binary");
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]).args(more_namespaces);
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/packaging").join(script)).arg(directory);
    command.env("ASHLAR_BIN_DIR", daemon.parent().expect("path has a parent"));
    println!("{}", succeed(&mut command));
}

/// Builds the release files, and runs a script that installs them on a new Kubernetes cluster.
fn run_on_kubernetes(script: &str) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    run_isolated("release.sh", &[], directory.path());
    run_isolated(script, &["--net", "--uts", "--ipc"], directory.path());
}

#[test]
#[ignore = "make test-long: builds the image and starts a Kubernetes cluster"]
fn released_image_and_chart_run_a_storage_cluster_on_kubernetes() {
    run_on_kubernetes("kubernetes.sh");
}

#[test]
#[ignore = "make test-long: runs a kubelet in an emulated guest"]
fn pod_keeps_its_data_and_is_fenced_on_kubernetes() {
    // Download while the network is reachable.
    succeed(
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/guest-kernel")).arg("6.12"),
    );
    run_on_kubernetes("kubernetes_worker.sh");
}

/// Runs a script that starts a Kubernetes control plane without nodes.
fn run_on_control_plane(script: &str) {
    // Download while the network is reachable.
    for tools in ["kubernetes-tools", "helm-tools"] {
        succeed(&mut Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts").join(tools)));
    }
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    run_isolated(script, &["--net"], directory.path());
}

#[test]
#[ignore = "make test-long: starts a Kubernetes control plane"]
fn claims_of_recovered_volumes_bind_on_kubernetes() {
    run_on_control_plane("kubernetes_claims.sh");
}

#[test]
#[ignore = "make test-long: starts a Kubernetes control plane"]
fn chart_limits_its_accounts_and_refuses_unsafe_changes() {
    run_on_control_plane("kubernetes_permissions.sh");
}

#[test]
#[ignore = "make test-long: builds everything again in a new Debian system"]
fn quick_start_and_package_work_on_a_clean_system() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    run_isolated("quick_start.sh", &[], directory.path());
}

#[test]
#[ignore = "make test-long: cross-builds the programs, and emulates an arm64 machine"]
fn demo_and_linux_host_work_on_arm64() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/packaging/arm64.sh"));
    println!("{}", succeed(script.arg(directory.path())));
}

/// Runs a script that sources `machines.sh`. Its machines have the system that `ops/deb/debian` unpacks when given
/// `options`, and more `packages`.
fn run_on_machines(script: &str, options: &[&str], kernel: &str, packages: &[&str]) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    // Download while the network is reachable.
    let ops = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops");
    succeed(Command::new(ops.join("scripts/guest-kernel")).arg(kernel));
    let debian = directory.path().join("debian");
    fs::create_dir(&debian).expect("create directory");
    succeed(Command::new(ops.join("deb/debian")).args(options).arg(&debian));
    if !packages.is_empty() {
        succeed(Command::new(ops.join("deb/add-packages")).arg(&debian).args(packages));
    }
    run_isolated(script, &["--net"], directory.path());
}

#[test]
#[ignore = "make test-long: boots three Debian servers and, twice, an emulated host"]
fn getting_started_guide_leads_to_a_mount_that_survives_a_reboot() {
    run_on_machines("getting_started.sh", &[], "6.12", &[]);
}

#[test]
#[ignore = "make test-long: boots four Debian servers and two emulated hosts"]
fn how_to_guides_work_on_the_cluster_of_the_first_guide() {
    // Download while the network is reachable.
    succeed(&mut Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/scripts/grpc-tools")));
    succeed(conda_program("minio").arg("--version"));
    run_on_machines("guides.sh", &[], "6.12", &["jq", "python3", "qemu-utils"]);
}

#[test]
#[ignore = "make test-long: boots an emulated Debian host four times"]
fn host_with_lvm_luks_and_md_starts_and_stops_with_or_without_the_cluster() {
    run_on_machines("host_lifecycle.sh", &[], "6.12", &[]);
}

#[test]
#[ignore = "make test-long: boots an emulated Debian host three times"]
fn nvme_cli_guide_works_on_debian_12() {
    run_on_machines("nvme_cli.sh", &[], "6.1", &[]);
}

#[test]
#[ignore = "make test-long: boots an emulated Debian host three times"]
fn nvme_cli_guide_works_with_keys_on_debian_13() {
    run_on_machines("nvme_cli.sh", &["--13"], "6.12", &[]);
}

#[test]
#[ignore = "make test-long: runs a virtual machine inside two emulated hosts"]
fn libvirt_guest_writes_through_a_failover_a_resize_a_snapshot_and_migrations() {
    let packages = ["dbus", "libvirt-clients", "libvirt-daemon-system", "openssh-server", "qemu-system-x86"];
    run_on_machines("libvirt.sh", &[], "6.12", &packages);
}

#[test]
#[ignore = "make test-long: boots an emulated storage node three times"]
fn migration_guide_moves_an_md_mirror_without_a_spare_disk() {
    run_on_machines("migrate.sh", &[], "6.12", &["fdisk", "rsync", "xfsprogs"]);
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

/// Runs the packaged daemon under systemd, on emulated NVMe drives, in a guest that mounts a mirror from it.
#[test]
#[ignore = "make test-long: boots a Debian system three times"]
fn storage_node_keeps_its_own_volume_mounted() -> Result<(), Box<dyn Error>> {
    const TIMEOUT: Duration = Duration::from_mins(20);
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let disks = ["system", "a", "b", "c"].map(|name| directory.path().join(name));
    succeed(package("disk").arg(&disks[0]));
    for path in &disks[1..] {
        File::create(path)?.set_len(1 << 30)?;
    }
    let boot = |name: &str, script: &str| {
        let mut guest = Guest::builder(Kernel::V6_12, name);
        for disk in &disks {
            guest = guest.disk(disk);
        }
        guest.memory_mib(1024).script(include_str!("systemd.sh")).script(script).start()
    };
    let mut guest = boot("systemd-install", include_str!("install.sh"))?;
    assert_eq!(guest.next_request(TIMEOUT)?.words(), ["wear-out"]);
    guest.set_critical_warning(1, 0x15)?;
    guest.reply("done")?;
    guest.finish(TIMEOUT, |words| panic!("unexpected {words:?}"))?;
    let mut guest = boot("systemd-reboot", include_str!("reboot.sh"))?;
    assert_eq!(guest.next_request(TIMEOUT)?.words(), ["cut-power"]);
    drop(guest);
    boot("systemd-power-cut", include_str!("power_cut.sh"))?
        .finish(TIMEOUT, |words| panic!("unexpected {words:?}"))?;
    Ok(())
}
