//! Node state that is stale, lost or unwritable, and rejected state changes.

use std::fs;
use std::io::Read as _;

use ashlar_proto::reason::Reason;
use ashlar_proto::v1::AddDeviceRequest;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_tests::command::wait_until;

use crate::cluster::{Member, copy_directory};
use crate::devices::api;
use crate::process::{Daemon, run, write};
use crate::replication::{create_named, eventually};
use crate::volumes::{as_host, check_all, config, device, health, pair, temp_dir, write_all};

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
    let (state, copy) = (node.dir.join("state"), dir.path().join("copy"));
    copy_directory(&state, &copy);
    node.restart();
    for name in ["second", "third"] {
        create_named(&node, name, 1).expect("create volume");
    }
    wait_until("the device has the newest state", || {
        let mut head = vec![0; 16 << 20];
        fs::File::open(&path).and_then(|mut file| file.read_exact(&mut head)).expect("read device");
        head.windows(7).any(|part| part == b"\"third\"")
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

#[test]
fn forced_recovery_supersedes_the_state_on_a_missing_device() {
    let dir = temp_dir();
    let (devices, text) = pair(dir.path());
    let (state, [first, second]) =
        (dir.path().join("state"), ["first", "second"].map(|name| dir.path().join(name)));
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 1).await });
    // Remove the first device and advance the state several times without it.
    fs::rename(&devices[0], &first).expect("rename");
    daemon.log_line("device failed");
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 2).await });
    let larger = (3..9).map(|size| text.replace("200 MiB", &format!("{size}00 MiB")));
    larger.for_each(|larger| assert_eq!(daemon.reload(&larger), (1, 0)));
    assert!(daemon.stop().success());
    // Lose the state and the second device, and force a start from the stale first device.
    fs::remove_dir_all(&state).expect("remove");
    fs::rename(&devices[1], &second).expect("rename");
    fs::rename(&first, &devices[0]).expect("rename");
    let text = text.replace("200 MiB", "800 MiB");
    let mut daemon = Daemon::start_with_options(&text, &["--accept-missing-devices"], &[]);
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 5).await });
    assert!(daemon.stop().success());
    fs::rename(&second, &devices[1]).expect("rename");
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { check_all(&queue, 5).await });
    assert!(daemon.stop().success());
}

#[test]
fn failed_resize_leaves_the_volume_unchanged() {
    let dir = temp_dir();
    let (_devices, text) = pair(dir.path());
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 1).await });
    assert_eq!(daemon.reload(&text.replace("200 MiB", "100 TiB")), (0, 1));
    as_host(daemon.portals()[0], |queue| async move { check_all(&queue, 1).await });
    assert!(daemon.stop().success());
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { check_all(&queue, 1).await });
    assert!(daemon.stop().success());
}

#[test]
fn resync_resumes_once_the_state_is_writable() {
    let dir = temp_dir();
    let (devices, text) = pair(dir.path());
    let mut daemon = Daemon::start(&text);
    let aside = dir.path().join("aside");
    fs::rename(&devices[1], &aside).expect("rename");
    daemon.log_line("device failed");
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 2).await });
    let changes = dir.path().join("state/state.changes");
    fs::remove_file(&changes).expect("remove");
    fs::create_dir(&changes).expect("create directory");
    fs::rename(&aside, &devices[1]).expect("rename");
    daemon.log_line("failed to write node state");
    fs::remove_dir(&changes).expect("remove");
    daemon.log_line("replica is in sync");
    wait_until("the volume is healthy", || health(&daemon, "healthy") == Some(1.0));
    assert!(daemon.stop().success());
}

#[test]
fn a_device_that_cannot_be_used_is_not_added() {
    let dir = temp_dir();
    let mut daemon = Daemon::start(&config(&dir.path().join("state"), &["memory:1 GiB"]));
    let path = device(dir.path(), "file").display().to_string();
    let added = api(dir.path(), async |channel| {
        let request = AddDeviceRequest { path, pool: "p0".to_owned(), ..Default::default() };
        DeviceServiceClient::new(channel).add_device(request).await
    });
    let rejection = added.expect_err("the device has a volatile cache that was not advertised to hosts");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::DeviceUnusable), "{rejection}");
    assert!(daemon.stop().success());
}
