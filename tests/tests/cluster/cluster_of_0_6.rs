//! Starts the daemons on the cluster in `tests/data/cluster-0.6`, whose README says what it holds.
//!
//! The state has addresses, paths and times of expiry. The tests therefore run in namespaces that have the same
//! addresses and paths, and the programs see a clock that starts shortly after the power cut.

use std::fs;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::namespaces::run_isolated;
use ashlar_tests::node::Node;
use ashlar_tests::{built, testbed};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use openssl::ssl::{SslAcceptor, SslFiletype, SslMethod};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::images::{MIB, expect_error};
use super::notifications::Server;
use super::stored_data::{Write, assert_contents, command, export, run, unpack};

/// Where the archive was made.
const ROOT: &str = "/run/sample";
/// Unix time of two minutes after the power cut. The first thing to expire is the join token, within an hour.
const START_TIME_S: i64 = 1_799_485_784 + 120;

const WEB: &str = "--host-nqn nqn.2026-01.com.example:web";
const HOLDER: &str =
    "--host-nqn nqn.2026-01.com.example:holder --host-id 5a3b1e0f-0000-4000-8000-000000000001";
const KEYED: &str = "--host-nqn nqn.2026-01.com.example:keyed";

const FIRST: Write = (MIB, 8192, b'a');
const SECOND: Write = (MIB + 4096, 4096, b'b');
/// It is only in the incremental backup, which the standby has not applied.
const THIRD: Write = (2 * MIB, 4096, b'l');
/// It followed all backups.
const LAST: Write = (5 * MIB, MIB, b'o');

/// The replica on node c has missed the second write of each.
const STALE_VOLUMES: &[(&str, &[Write])] = &[
    ("degraded", &[(0, 8192, b'g'), (4096, 8192, b'm')]),
    ("resyncing", &[(0, 8 * MIB, b'i'), (MIB, 6 * MIB, b'n')]),
];

const OTHER_VOLUMES: &[(&str, &[Write])] = &[
    ("db", &[FIRST, SECOND, THIRD, LAST]),
    ("db@first", &[FIRST]),
    ("copy", &[FIRST, (0, 4096, b'c')]),
    ("vault", &[(0, 4096, b'd')]),
    ("shop/cart", &[(512, 512, b'e')]),
    ("reserved", &[(0, 4096, b'h')]),
    ("secure", &[(0, 4096, b'k')]),
    ("disk", &[]),
    ("scratch", &[]),
];

/// The volume `full` has one written block at the start of each extent.
const FULL_EXTENTS: usize = 240;
const EXTENT_BYTES: usize = 4 * MIB;

/// The commands whose output is in the archive, each with the fields that are measured instead of stored. That
/// includes whether a device needs a write log, and so its capacity.
const LISTINGS: &[(&str, &[&str])] = &[
    ("backup list", &[]),
    ("backup target list", &[]),
    ("credential list", &[]),
    ("device list", &["free_bytes", "used_bytes", "reason", "health", "non_atomic_writes"]),
    ("host list", &["connected"]),
    ("key list", &[]),
    (
        "node list",
        &[
            "conditions",
            "probation_seconds",
            "unstable",
            "available_bytes",
            "capacity_bytes",
            "provisioned_bytes",
            "used_bytes",
        ],
    ),
    ("notification list", &["delivery_time", "error", "pending_count", "sender_node"]),
    ("policy list", &[]),
    ("project list", &["provisioned_bytes"]),
    ("rebalance status", &["operations"]),
    ("snapshot list db", &["space"]),
    ("snapshot list vault", &["space"]),
    ("trash list", &["expire_time", "health"]),
    (
        "volume show",
        &[
            "applied_backup",
            "applied_time",
            "blocks",
            "conditions",
            "connected_host_nqns",
            "locality_status",
            "primary_epoch",
            "primary_node",
            "reason",
            "resync",
            "scrub",
        ],
    ),
];

/// The listings with fields that are right only once all nodes have reported.
const REPORTED_LISTINGS: &[&str] = &["device list", "key list", "node list", "volume show"];

/// The listings that do not depend on secrets, which a backup of the control plane omits, or on the missing device.
const RESTORED_LISTINGS: &[&str] =
    &["credential list", "policy list", "project list", "rebalance status", "snapshot list db", "trash list"];

fn path(name: &str) -> PathBuf {
    Path::new(ROOT).join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(path(name)).expect("read a file of the archive")
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", script, "sh"]);
    command
}

/// Gives this process's namespaces the files and addresses of the archive. The files last as long as the result.
fn install() -> TempDir {
    let directory = tempfile::tempdir_in(ashlar_tests::target_directory()).expect("create directory");
    unpack("cluster-0.6/cluster.tar.zst", directory.path());
    succeed(shell(&format!(r#"mkdir {ROOT}; mount --bind "$1" {ROOT}"#)).arg(directory.path()));
    // The first address is the source of all connections, so that no host seems to run on a node.
    succeed(&mut shell(
        "ip link set lo up; for last in 9 1 2 3 4; do ip address add 192.0.2.$last/24 dev lo; done",
    ));
    install_programs();
    directory
}

/// Writes wrappers that run `ashlard` and `ashlar` at [`START_TIME_S`], and without this machine's proxy or contexts.
fn install_programs() {
    let uptime = fs::read_to_string("/proc/uptime").expect("read uptime");
    let uptime_s: i64 = uptime.split('.').next().and_then(|text| text.parse().ok()).expect("parse uptime");
    let library = path("shifted_clock.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/shifted_clock.c");
    let boot_time = format!("-DBOOT_TIME_S={}", START_TIME_S - uptime_s);
    succeed(Command::new("cc").args(["-shared", "-fPIC", &boot_time, source, "-o"]).arg(&library));
    for name in ["ashlard", "ashlar"] {
        // The host's mounts hide `/var/lib`, where the build may be.
        let program = path(&format!("{name}.built"));
        let built = built::binary(name).expect("build binary");
        succeed(shell(r#"touch "$2"; mount --bind "$1" "$2""#).args([&built, &program]));
        write_wrapper(name, &format!("env -i RUST_BACKTRACE=1 LD_PRELOAD={library:?} {program:?}"));
    }
}

/// Writes a script that runs `line` with its own arguments appended.
fn write_wrapper(name: &str, line: &str) -> PathBuf {
    let wrapper = path(name);
    fs::write(&wrapper, format!("#!/bin/sh\nexec {line} \"$@\"\n")).expect("write wrapper");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o700)).expect("make wrapper executable");
    wrapper
}

fn start(name: &str) -> Node {
    start_daemon(path("ashlard"), name)
}

/// Starts a node that has lost its state directory, and restores its metadata from its devices.
fn start_reinstalled(name: &str) -> Node {
    fs::remove_dir_all(path(name).join("state")).expect("remove the state directory");
    let line = format!("{ROOT}/ashlard --restore-from {ROOT}/{name}/added.img");
    start_daemon(write_wrapper("ashlard-restoring", &line), name)
}

fn start_daemon(daemon: PathBuf, name: &str) -> Node {
    let node = Node::start_binary(daemon, &[], |directory| {
        symlink(path(name).join("state"), directory.join("state")).expect("link the state directory");
        symlink(path("admin"), directory.join("admin")).expect("link the administrator's files");
        read(&format!("{name}/ashlard.toml"))
    });
    let mut node = node.expect("start process");
    node.set_cli(&path("ashlar"));
    node
}

/// Builds a command that uses no node's socket.
fn remote_command(line: &str) -> Command {
    let mut command = Command::new(path("ashlar"));
    command.args(line.split_whitespace()).current_dir(ROOT);
    command
}

/// Collects where `current` lacks a value of `recorded`. It may have more fields.
fn compare(recorded: &Value, current: &Value, ignored: &[&str], at: &str, differences: &mut Vec<String>) {
    match (recorded, current) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields.iter().filter(|(name, _)| !ignored.contains(&name.as_str())) {
                compare(value, &current[name], ignored, &format!("{at}/{name}"), differences);
            }
        }
        (Value::Array(before), Value::Array(now)) if before.len() == now.len() => {
            for (index, (before, now)) in before.iter().zip(now).enumerate() {
                compare(before, now, ignored, &format!("{at}/{index}"), differences);
            }
        }
        _ if recorded == current => {}
        _ => differences.push(format!("{at} was {recorded}, and is {current}")),
    }
}

/// Checks that a command prints what it did before the power cut.
fn check_listing(node: &Node, line: &str, ignored: &[&str]) {
    let recorded = read(&format!("listings/{}.json", line.replace(' ', "-")));
    let recorded = serde_json::from_str(&recorded).expect("parse JSON");
    let mut reported = Vec::new();
    wait_until(&format!("`{line}` prints what 0.6 did"), || {
        let current = testbed::json(&mut command(node, &format!("{line} -o json")));
        let mut differences = Vec::new();
        compare(&recorded, &current, ignored, "", &mut differences);
        assert!(differences.is_empty() || REPORTED_LISTINGS.contains(&line), "{line}: {differences:#?}");
        if differences != reported {
            println!("{line}: {differences:#?}");
            reported = differences;
        }
        reported.is_empty()
    });
}

fn check_volumes(node: &Node) {
    for (name, writes) in OTHER_VOLUMES.iter().chain(STALE_VOLUMES) {
        assert_contents(node, name, writes);
    }
    let digest = openssl::sha::sha256(&export(node, "files")).map(|byte| format!("{byte:02x}")).concat();
    assert_eq!(digest, read("admin/files.sha256").trim(), "the host's file system has other contents");

    run(node, "volume wait busy --for available");
    let verify = format!("io verify --volume busy {WEB} --state admin/busy.state --phase check -o json");
    let report = testbed::json(&mut command(node, &verify));
    assert_eq!(report["check"]["wrong_blocks"], 0, "{report}");
    assert_eq!(report["check"]["blocks"]["untouched"], 0, "{report}");
}

/// An export needs space for a snapshot, and a scrub takes 15 s, so this reads samples.
fn check_full_pool(node: &Node) {
    run(node, "volume wait full");
    for extent in (0..FULL_EXTENTS).step_by(59).chain([FULL_EXTENTS - 1]) {
        let range = format!("--offset {} --length 8K", extent * EXTENT_BYTES);
        let data = run(node, &format!("io read --volume full {WEB} {range}"));
        assert!(data == "j".repeat(4096) + &"\0".repeat(4096), "extent {extent} has other contents");
    }
    // The pool has no room for a write log, and still takes overwrites.
    run(node, &format!("io verify --volume full {WEB} --length 8K --yes"));
}

/// All devices are files, which 0.6 took for atomic. They log their overwrites now, the full one once it has room.
fn check_write_logs(node: &Node) {
    let devices = || testbed::json(&mut command(node, "device list -o json"))["devices"].clone();
    let unlogged = || devices().to_string().matches("too full for its write log").count();
    wait_until("only the full device lacks a write log", || unlogged() == 1);
    run(node, "volume delete full --purge --yes");
    wait_until("all devices have a write log", || unlogged() == 0);
    let listing = run(node, "device list");
    assert!(listing.contains(" twice ") && !listing.contains(" once "), "{listing}");
}

/// Forwards the connections to an address that a receiver has to the server that stands in for it.
fn forward(address: &str, to: SocketAddr) {
    let listener = TcpListener::bind(address).expect("listen");
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(to).expect("connect to the server");
            copy_in_background(&client, &server);
            copy_in_background(&server, &client);
        }
    });
}

fn copy_in_background(from: &TcpStream, to: &TcpStream) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("clone socket"));
    thread::spawn(move || io::copy(&mut from, &mut to).and_then(|_| to.shutdown(Shutdown::Write)));
}

/// The servers of the receivers of the same names.
struct Receivers {
    chat: Server,
    ops: Server,
    relay: Server,
}

impl Receivers {
    fn start() -> Self {
        let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls()).expect("configure TLS");
        tls.set_certificate_chain_file(path("admin/mail.pem")).expect("read certificate");
        tls.set_private_key_file(path("admin/mail.key"), SslFiletype::PEM).expect("read key");
        let tls = tls.build();
        let receivers =
            Self { chat: Server::webhook(), ops: Server::mail(tls.clone()), relay: Server::mail(tls) };
        forward("192.0.2.9:8080", receivers.chat.address);
        forward("127.0.0.1:587", receivers.ops.address);
        forward("192.0.2.9:587", receivers.relay.address);
        receivers
    }

    /// The power cut is an incident, so each receiver gets a message.
    fn check(&self) {
        self.chat.wait_for(&["POST /hooks/secret-path ", "all nodes were down"]);
        let login = STANDARD_NO_PAD.encode("\0ashlar@example.com\0secret-password");
        self.ops.wait_for(&["encrypted\n", &login, "RCPT TO:<ops@example.com>", "all nodes were down"]);
        self.relay.wait_for(&["RCPT TO:<oncall@example.com>"]);
    }
}

fn check_host_keys(node: &Node) {
    let others = "--tls-key-file admin/tls.key --dhchap-controller-key-file admin/controller.key";
    let read_with = format!("io read --volume secure --length 4 {KEYED} {others} --dhchap-key-file");
    // The rotation is not finished.
    for key in ["host", "previous"] {
        assert_eq!(run(node, &format!("{read_with} admin/{key}.key")), "kkkk");
    }
    expect_error(
        &mut command(node, &format!("{read_with} admin/controller.key")),
        5,
        "authentication failed",
    );
}

fn check_reservation(node: &Node) {
    let write = "io verify --volume reserved --length 4K --yes";
    expect_error(&mut command(node, &format!("{write} {WEB}")), 5, "Reservation Conflict");
    run(node, &format!("{write} {HOLDER}"));
}

fn check_credentials() {
    succeed(&mut remote_command("volume set db --label checked=yes --api admin/alice.json"));
    succeed(&mut remote_command("volume show db --api admin/bob.json"));
    expect_error(&mut remote_command("volume set db --unprotect --api admin/bob.json"), 5, "role viewer");
    let listed = testbed::json(&mut remote_command("volume list -o json --api admin/carol.json"));
    let volumes = listed["volumes"].as_array().expect("value is an array");
    assert_eq!(Vec::from_iter(volumes.iter().map(|volume| &volume["display_name"])), ["cart"]);
    expect_error(&mut remote_command("volume list --api admin/deleted.json"), 5, "unknown credential");
}

/// Runs `ashlar status` with the files of the host, whose kernel has connected nothing since its reboot.
fn check_attachments(node: &Node) {
    let script = "mount --bind web/var/lib /var/lib; mount -t tmpfs none /sys; mount --bind web/etc /etc; \
                  exec ./ashlar status -o json";
    let status =
        testbed::json(Command::new("unshare").args(["--mount", "sh", "-ec", script]).current_dir(ROOT));
    let expected = json!([
        {
            "volume": "disk",
            "device": "/dev/ashlar/disk",
            "health": "VOLUME_HEALTH_HEALTHY",
            "options": ["--shared", "--read-only"],
            "paths": [{ "address": "192.0.2.1:4420" }, { "address": "192.0.2.2:4420" }],
        },
        {
            "volume": "files",
            "device": "/dev/ashlar/files",
            "health": "VOLUME_HEALTH_HEALTHY",
            "options": ["--mount /data", "--mount-options noatime,noinit_itable"],
            "paths": [{ "address": "192.0.2.2:4420" }, { "address": "192.0.2.3:4420" }],
        },
    ]);
    let mut differences = Vec::new();
    compare(&expected, &status["attachments"], &[], "", &mut differences);
    assert!(differences.is_empty(), "{differences:#?}");
    // The cluster takes the host for a new boot of the machine that holds the volume, not for a copy.
    assert!(status["attachments"][1]["problems"].to_string().contains("the previous boot"), "{status}");

    let volume = status["attachments"][0]["uid"].as_str().expect("attachment has a volume ID");
    let record = read(&format!("web/var/lib/ashlar-attach/volumes/{volume}"));
    let record: Value = serde_json::from_str(&record).expect("parse JSON");
    for kind in ["host", "controller"] {
        let key = record["keys"][kind].as_str().expect("record has keys");
        fs::write(node.directory().join(kind), key).expect("write key");
    }
    let nqn = record["nqn"].as_str().expect("record has an NQN");
    let host = format!("--host-nqn {nqn} --dhchap-key-file host --dhchap-controller-key-file controller");
    assert_eq!(run(node, &format!("io read --volume disk --length 4 {host}")), "\0\0\0\0");
}

fn check_trash(node: &Node) {
    assert!(run(node, "volume undelete trashed").contains("nqn.2026-01.com.example:web"));
    assert_contents(node, "trashed", &[(4 * MIB, 4096, b'f')]);
    assert!(run(node, "policy show trashed@daily").contains("03:00"));
}

fn check_backups(node: &Node) {
    run(node, "volume promote spare");
    assert_contents(node, "spare", &[FIRST, SECOND, THIRD]);
    run(node, "backup restore vault@full restored");
    assert_contents(node, "restored", &[(0, 4096, b'd')]);
    assert!(run(node, "backup create db@next").contains("incremental"));
    run(node, "backup verify db@next");
}

/// Puts back the device with the stale replica of the volume `degraded`.
fn plug_device_in() {
    fs::rename(path("c/unplugged.img"), path("c/configured.img")).expect("rename the device");
}

fn finish_resyncs(node: &Node) {
    run(node, "volume set resyncing --resync-limit 0");
    plug_device_in();
    for (name, _) in STALE_VOLUMES {
        run(node, &format!("volume wait {name} --for healthy"));
    }
}

fn check_join_token() {
    fs::create_dir(path("d")).expect("create directory");
    let configuration = r#"
        state.directory = "/run/sample/d/state"
        encryption.keyring = "/run/sample/a/keyring"
        cores = { count = 1, pin = false }
        buffers = { blocks = 16, capsules = 16, slices = 16 }
        metrics.enabled = false
        portal = [{ listen = "192.0.2.4" }]
        cluster = { name = "d", listen = "192.0.2.4" }
    "#;
    fs::write(path("d/ashlard.toml"), configuration).expect("write configuration");
    run(&start("d"), &format!("cluster join {}", read("admin/token")));
}

#[test]
fn cluster_of_0_6_has_everything_after_a_power_cut() {
    run_isolated("cluster::cluster_of_0_6::cluster_of_0_6_has_everything_after_a_power_cut", || {
        let _files = install();
        let receivers = Receivers::start();
        let [a, mut b, _c] = ["a", "b", "c"].map(start);
        run(&a, "cluster wait");
        receivers.check();
        for (line, ignored) in LISTINGS {
            check_listing(&a, line, ignored);
        }
        check_volumes(&a);
        check_full_pool(&a);
        check_write_logs(&a);
        check_host_keys(&a);
        check_reservation(&a);
        check_credentials();
        check_attachments(&a);
        check_trash(&a);
        check_backups(&a);

        finish_resyncs(&a);
        // That leaves only the replicas that were stale.
        b.stop().expect("stop node");
        for (name, writes) in STALE_VOLUMES {
            assert_contents(&a, name, writes);
        }
        check_join_token();
    });
}

#[test]
fn control_plane_backup_of_a_cluster_of_0_6_is_restored() {
    run_isolated("cluster::cluster_of_0_6::control_plane_backup_of_a_cluster_of_0_6_is_restored", || {
        let _files = install();
        plug_device_in();
        let nodes = ["a", "b", "c"].map(start_reinstalled);
        let [a, others @ ..] = &nodes;
        run(a, "cluster restore admin/cluster.backup");
        for node in others {
            run(node, &format!("cluster join {}", run(a, "cluster token")));
        }
        run(a, "cluster wait --for recovered");
        for (line, ignored) in LISTINGS.iter().filter(|(line, _)| RESTORED_LISTINGS.contains(line)) {
            check_listing(a, line, ignored);
        }
        check_volumes(a);
        check_reservation(a);
        check_trash(a);
        // The cluster has a new CA.
        run(a, "credential refresh admin/bob.json");
        succeed(&mut remote_command("volume show db --api admin/bob.json"));
    });
}
