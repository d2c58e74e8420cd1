//! Node state that is stale or lost, and rejected state changes.

use std::fs;
use std::io::Read as _;

use ashlar_initiator::HostError;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::AddDeviceRequest;
use ashlar_proto::v1::VolumeHealth::{Degraded, Healthy};
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::files::file_contents;

use crate::cluster::{Member, copy_directory};
use crate::devices::api;
use crate::process::{Daemon, run, write};
use crate::replication::{create_named, eventually};
use crate::single_node::SingleNode;
use crate::volumes::{NSID, device, temp_dir, write_all};

/// The first start after the rollback adopts the newer state from the devices and then fails. The next start must still
/// detect the rollback.
#[test]
fn state_rollback_stays_detected_after_a_failed_start() {
    let dir = temp_dir();
    let path = device(dir.path(), "disk");
    let pool =
        format!("[[pool]]\nname = \"fast\"\n[[device]]\npath = \"{}\"\npool = \"fast\"\n", path.display());
    let mut node = Member::start(dir.path(), "a", &pool);
    node.init_cluster().expect("create cluster");
    eventually("the pool is registered", || create_named(&node, "first", 1), Result::is_ok);
    node.kill();
    let state = node.dir.join("state");
    let copy = dir.path().join("copy");
    copy_directory(&state, &copy);
    node.restart();
    for name in ["second", "third"] {
        create_named(&node, name, 1).expect("create volume");
    }
    wait_until("the device has the newest state", || {
        let mut head = vec![0; 16 << 20];
        fs::File::open(&path).and_then(|mut file| file.read_exact(&mut head)).expect("read device");
        head.windows(5).any(|part| part == b"third")
    });
    node.kill();
    fs::remove_dir_all(&state).expect("remove directory");
    copy_directory(&copy, &state);
    let listen = node.config.split("[cluster]\nlisten = \"").nth(1).and_then(|rest| rest.split('"').next());
    let listener = std::net::TcpListener::bind(listen.expect("find the listen address")).expect("bind port");
    let failed = run(&["--config", write(&node.dir, &node.config).to_str().expect("valid UTF-8")]);
    assert!(!failed.status.success(), "startup must fail because the port is in use");
    drop(listener);
    node.restart();
    let rejection = node.status().expect_err("the Raft state was rolled back");
    assert!(rejection.message().contains("rolled back to an older copy"), "{rejection}");
}

/// Returns the contents of all files below `directory`.
#[test]
fn daemon_refuses_a_state_directory_without_a_format_version_untouched() {
    let dir = temp_dir();
    let mut node = Member::start(dir.path(), "a", "");
    node.init_cluster().expect("create cluster");
    node.kill();
    let state = node.dir.join("state");
    fs::remove_file(state.join("version")).expect("remove file");
    let before = file_contents(&state);
    let refused = run(&["--config", write(&node.dir, &node.config).to_str().expect("valid UTF-8")]);
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(error.contains("`ashlar backup recover`"), "{error}");
    assert_eq!(refused.status.code(), Some(78), "systemd would restart the daemon");
    let checked =
        run(&["--check", "--config", write(&node.dir, &node.config).to_str().expect("valid UTF-8")]);
    assert_eq!(checked.status.code(), Some(78));
    assert!(file_contents(&state) == before, "the state directory was modified");
}

/// Starts a node that has lost its state directory, and recovers its cluster from the devices.
fn recover(node: &mut SingleNode, options: &[&str]) {
    node.member.daemon = Some(Daemon::start_with_options(&node.member.config, options, &[]));
    succeed(ashlar().args(["cluster", "recover", "--api"]).arg(node.member.dir.join("state/api.sock")));
}

#[test]
fn lost_node_state_is_recovered_from_devices() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    node.stop();
    fs::remove_dir_all(node.member.dir.join("state")).expect("remove state");
    // Recovery is refused while a device is missing, because that device may hold newer state.
    node.unplug(1);
    let config = write(node.dir.path(), &node.member.config);
    let rejection = run(&["--config", config.to_str().expect("valid UTF-8")]);
    let stderr = String::from_utf8_lossy(&rejection.stderr);
    assert!(!rejection.status.success() && stderr.contains("--accept-missing-devices"), "{stderr}");
    node.plug_in(1);
    recover(&mut node, &[]);
    node.wait_for(Healthy);
    node.check(1);
    node.stop();
}

#[test]
fn forced_recovery_supersedes_the_state_on_a_missing_device() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    // A clean stop ensures that both devices have a backup of the state.
    node.stop();
    // Remove the first device and advance the primary epoch several times without it.
    node.unplug(0);
    for generation in 2..=4 {
        node.restart(Degraded);
        node.write(generation);
        node.stop();
    }
    // Lose the state and the second device, and force a recovery from the stale first device.
    fs::remove_dir_all(node.member.dir.join("state")).expect("remove state");
    node.unplug(1);
    node.plug_in(0);
    recover(&mut node, &["--accept-missing-devices"]);
    node.wait_for(Degraded);
    // Writes were lost. If the host was connected long enough to be on record, one Flush fails (PROTOCOL R37).
    node.as_host(|queue| async move {
        match queue.flush(NSID).await {
            Ok(()) | Err(HostError::Command(_)) => write_all(&queue, 5).await,
            Err(error) => Err(error),
        }
    });
    node.stop();
    node.plug_in(1);
    node.restart(Healthy);
    node.check(5);
    node.stop();
}

#[test]
fn failed_resize_leaves_the_volume_unchanged() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    let rejection = node.resize(100 << 40).expect_err("the devices are too small");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::NoSpace), "{rejection}");
    node.check(1);
    node.stop();
    node.restart(Healthy);
    node.check(1);
    node.stop();
}

#[test]
fn a_device_that_cannot_be_used_is_not_added() {
    let mut node = SingleNode::in_memory(4096);
    let path = device(node.dir.path(), "file");
    fs::File::options().write(true).open(&path).and_then(|file| file.set_len(24 << 20)).expect("truncate");
    let path = path.display().to_string();
    let added = api(&node.member.dir, async |channel| {
        let request = AddDeviceRequest { path, pool: "p0".to_owned(), ..Default::default() };
        DeviceServiceClient::new(channel).add_device(request).await
    });
    let rejection = added.expect_err("the device is truncated");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::DeviceUnusable), "{rejection}");
    node.stop();
}
