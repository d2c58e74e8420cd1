//! Runs `plugin.t`, the test of the Perl plugin, against a cluster.

use std::path::Path;
use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::cluster::Cluster;

/// Runs its arguments without the machine's own attachments and their service, which freeing a disk would touch.
const ISOLATE: &str = r#"
    for directory in /run /var/lib/ashlar-attach /etc/systemd/system; do
        [ ! -d $directory ] || mount -t tmpfs none $directory
    done
    exec "$0" "$@"
"#;

#[test]
fn plugin_manages_disks_in_taint_mode() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().expect("create directory");
    let limited = directory.path().join("limited").display().to_string();
    let unlimited = directory.path().join("unlimited").display().to_string();
    let foreign = directory.path().join("foreign").display().to_string();
    cluster.run(&["project", "create", "pve"]);
    cluster.run(&["project", "create", "shop"]);
    cluster.run(&["credential", "create", "foreign", &foreign, "--role", "admin", "--project", "shop"]);
    cluster.run(&["credential", "create", "limited", &limited, "--role", "admin", "--project", "pve"]);
    cluster.run(&["credential", "create", "unlimited", &unlimited, "--role", "admin"]);

    let output = Command::new("unshare")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/proxmox"))
        .args(["--user", "--map-root-user", "--mount", "sh", "-ec", ISOLATE])
        .args(["perl", "-T", "-I", "stand_in", "-I", "../../../ops/proxmox", "plugin.t"])
        .arg(built::binary("ashlar").expect("build binary"))
        .arg(directory.path())
        .output()
        .expect("run unshare");
    let results = String::from_utf8_lossy(&output.stdout);
    let diagnostics = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{results}{diagnostics}");
}
