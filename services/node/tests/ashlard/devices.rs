//! Device failure, hotplug and replacement on a standalone node.

use std::fs::File;
use std::path::Path;

use ashlar_initiator::IoQueue;
use ashlar_node::state::StateDirectory;
use ashlar_nvme::ids::Lba;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{DeleteVolumeRequest, ListDevicesRequest, RemoveDeviceRequest};
use ashlar_reactor::IoBuf;
use ashlar_tests::command::wait_until;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::process::{Daemon, run, write};
use crate::volumes::{
    BLOCKS, NSID, as_host, check_all, config, content, device, health, pair, temp_dir, write_all,
};

/// Runs `work` on the API socket of the node in `dir`.
pub(crate) fn api<T>(dir: &Path, work: impl AsyncFnOnce(Channel) -> Result<T, Status>) -> Result<T, Status> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime");
    runtime.block_on(async {
        let socket = format!("unix:{}", dir.join("state").join(ashlar_proto::SOCKET).display());
        let endpoint = Endpoint::from_shared(socket).expect("valid address");
        work(endpoint.connect().await.expect("connect")).await
    })
}

/// Fails a device by truncating its backing file.
fn fail(device: &Path) {
    File::options().write(true).open(device).and_then(|file| file.set_len(0)).expect("truncate device");
}

/// Reads a block in a loop until `stop` is set. Every read must succeed.
async fn keep_reading(queue: &IoQueue, stop: &std::sync::atomic::AtomicBool) {
    while !stop.load(std::sync::atomic::Ordering::Acquire) {
        let read = queue.read(NSID, Lba(BLOCKS[1]), 1, IoBuf::heap(4096)).await.expect("read");
        assert!(read[..] == content(BLOCKS[1], 1));
    }
}

#[test]
fn failed_device_resyncs_on_return_without_interrupting_io() {
    let dir = temp_dir();
    let (devices, text) = pair(dir.path());
    let mut daemon = Daemon::start(&text);
    let portal = daemon.portals()[0];
    as_host(portal, |queue| async move { write_all(&queue, 1).await });
    // Save the stale contents with which the device will return.
    let aside = dir.path().join("aside");
    std::fs::copy(&devices[1], &aside).expect("copy");
    as_host(portal, |queue| async move { write_all(&queue, 2).await });
    fail(&devices[1]);
    // The failure is detected even without I/O.
    let line = daemon.log_line("device failed").to_string();
    assert!(line.contains("device shrank"), "{line}");
    as_host(portal, |queue| async move {
        check_all(&queue, 2).await;
        write_all(&queue, 3).await;
    });
    wait_until("the volume is degraded", || health(&daemon, "degraded") == Some(1.0));
    let missing = || {
        api(dir.path(), async |channel| {
            let mut client = DeviceServiceClient::new(channel);
            let devices = client.list_devices(ListDevicesRequest::default()).await?.into_inner().devices;
            Ok(devices.into_iter().filter(|entry| entry.missing_since.is_some()).count())
        })
    };
    wait_until("the device is reported missing", || missing().expect("list devices") == 1);
    std::fs::rename(&aside, &devices[1]).expect("rename");
    daemon.log_line("replica is in sync");
    assert_eq!(health(&daemon, "healthy"), Some(1.0));
    as_host(portal, |queue| async move { check_all(&queue, 3).await });
    assert!(daemon.stop().success());
    // The resynced device can serve the volume by itself.
    std::fs::remove_file(&devices[0]).expect("remove");
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { check_all(&queue, 3).await });
    assert!(daemon.stop().success());
}

#[test]
fn replacement_device_is_rebuilt() {
    let dir = temp_dir();
    let (devices, text) = pair(dir.path());
    let mut daemon = Daemon::start(&text);
    let portal = daemon.portals()[0];
    as_host(portal, |queue| async move { write_all(&queue, 1).await });
    let old = dir.path().join("old");
    std::fs::copy(&devices[0], &old).expect("copy");
    // Replace the file without notifying the node.
    std::fs::remove_file(&devices[0]).expect("remove");
    device(dir.path(), "a");
    let line = daemon.log_line("device failed").to_string();
    assert!(line.contains("deleted or moved"), "{line}");
    daemon.log_line("marked missing device as lost");
    daemon.log_line("replica is in sync");
    assert_eq!(health(&daemon, "healthy"), Some(1.0));
    assert!(daemon.stop().success());
    // The abandoned device must not rejoin with its old data (PROTOCOL R4). The new one has everything.
    let also = format!("{text}[[device]]\npath = \"{}\"\npool = \"p0\"\n", old.display());
    std::fs::remove_file(&devices[1]).expect("remove");
    let mut daemon = Daemon::start(&also);
    assert!(daemon.seen().iter().any(|line| line.to_string().contains("rebuilt elsewhere")));
    as_host(daemon.portals()[0], |queue| async move { check_all(&queue, 1).await });
    assert!(daemon.stop().success());
}

#[test]
fn requests_wait_for_the_last_device_to_return() {
    let dir = temp_dir();
    let only = device(dir.path(), "a");
    let text = config(&dir.path().join("state"), &[only.to_str().expect("valid UTF-8")]);
    let mut daemon = Daemon::start(&text);
    let portal = daemon.portals()[0];
    as_host(portal, |queue| async move { write_all(&queue, 1).await });
    let aside = dir.path().join("aside");
    std::fs::copy(&only, &aside).expect("copy");
    let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let reader_stop = std::sync::Arc::clone(&stop);
    let host = std::thread::spawn(move || {
        as_host(portal, |queue| async move { keep_reading(&queue, &reader_stop).await });
    });
    fail(&only);
    daemon.log_line("volume suspended");
    std::fs::rename(&aside, &only).expect("rename");
    daemon.log_line("volume opened");
    stop.store(true, std::sync::atomic::Ordering::Release);
    host.join().expect("no read failed");
    as_host(portal, |queue| async move { check_all(&queue, 1).await });
    assert!(daemon.stop().success());
}

#[test]
fn volume_becomes_available_when_its_device_appears() {
    let dir = temp_dir();
    let only = device(dir.path(), "a");
    let text = config(&dir.path().join("state"), &[only.to_str().expect("valid UTF-8")]);
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 1).await });
    assert!(daemon.stop().success());
    let aside = dir.path().join("aside");
    std::fs::rename(&only, &aside).expect("rename");
    let mut daemon = Daemon::start(&text);
    assert_eq!(health(&daemon, "unavailable"), Some(1.0));
    std::fs::rename(&aside, &only).expect("rename");
    daemon.log_line("applied: add namespace");
    as_host(daemon.portals()[0], |queue| async move { check_all(&queue, 1).await });
    assert!(daemon.stop().success());
}

#[test]
fn a_volume_grows_while_it_is_served() {
    let dir = temp_dir();
    let (_devices, text) = pair(dir.path());
    let mut daemon = Daemon::start(&text);
    let portal = daemon.portals()[0];
    as_host(portal, |queue| async move { write_all(&queue, 1).await });
    let larger = text.replace("200 MiB", "70 GiB");
    assert_eq!(daemon.reload(&larger), (1, 0));
    as_host(portal, |queue| async move {
        check_all(&queue, 1).await;
        // A block in the third segment.
        let far = (69_u64 << 30) / 4096;
        let data = ashlar_initiator::Payload::copy_of(&content(far, 5));
        queue.write(NSID, Lba(far), 1, data, ashlar_initiator::Fua::Yes).await.expect("write");
        let read = queue.read(NSID, Lba(far), 1, IoBuf::heap(4096)).await.expect("read");
        assert!(read[..] == content(far, 5));
    });
    assert!(daemon.stop().success());
}

#[test]
fn resize_after_resync_evicts_no_replica() {
    let dir = temp_dir();
    let (devices, text) = pair(dir.path());
    let mut daemon = Daemon::start(&text);
    let portal = daemon.portals()[0];
    as_host(portal, |queue| async move { write_all(&queue, 1).await });
    let aside = dir.path().join("aside");
    std::fs::rename(&devices[1], &aside).expect("rename");
    daemon.log_line("device failed");
    as_host(portal, |queue| async move { write_all(&queue, 2).await });
    std::fs::rename(&aside, &devices[1]).expect("rename");
    daemon.log_line("replica is in sync");
    as_host(portal, |queue| async move { write_all(&queue, 3).await });
    let membership_epoch = |daemon: &Daemon| {
        assert_eq!(health(daemon, "healthy"), Some(1.0));
        // Read a copy, because the daemon locks the state directory.
        let copy = temp_dir();
        for file in ["state", "state.changes"] {
            std::fs::copy(dir.path().join("state").join(file), copy.path().join(file)).expect("copy file");
        }
        let state =
            StateDirectory::lock(copy.path()).and_then(|directory| directory.load()).expect("load state");
        let state = state.expect("state exists");
        state.volumes.values().next().expect("volume exists").segments[0].membership_epoch
    };
    let before = membership_epoch(&daemon);
    assert_eq!(daemon.reload(&text.replace("200 MiB", "300 MiB")), (1, 0));
    // Any change to the in-sync set would raise the membership epoch.
    assert_eq!(membership_epoch(&daemon), before, "reopening the volume changed the in-sync set");
    as_host(portal, |queue| async move { check_all(&queue, 3).await });
    assert!(daemon.stop().success());
}

#[test]
fn lost_node_state_is_recovered_from_devices() {
    let dir = temp_dir();
    let (devices, text) = pair(dir.path());
    let state = dir.path().join("state");
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 1).await });
    assert!(daemon.stop().success());
    std::fs::remove_dir_all(&state).expect("remove");
    // Recovery is refused while a device is missing, because that device may hold newer state.
    let aside = dir.path().join("aside");
    std::fs::rename(&devices[1], &aside).expect("rename");
    let rejection = run(&["--config", write(dir.path(), &text).to_str().expect("valid UTF-8")]);
    let stderr = String::from_utf8_lossy(&rejection.stderr).into_owned();
    assert!(!rejection.status.success() && stderr.contains("--accept-missing-devices"), "{stderr}");
    std::fs::rename(&aside, &devices[1]).expect("rename");
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { check_all(&queue, 1).await });
    assert_eq!(health(&daemon, "healthy"), Some(1.0));
    assert!(daemon.stop().success());
}

/// Returns the path and used bytes of each device.
fn used(dir: &Path) -> Vec<(String, u64)> {
    let listed = api(dir, async |channel| {
        DeviceServiceClient::new(channel).list_devices(ListDevicesRequest::default()).await
    });
    let devices = listed.expect("list devices").into_inner().devices;
    devices.into_iter().map(|device| (device.path, device.used_bytes)).collect()
}

#[test]
fn deleted_volume_is_freed_on_a_device_that_was_offline() {
    let dir = temp_dir();
    let (devices, text) = pair(dir.path());
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 1).await });
    let delete = || {
        api(dir.path(), async |channel| {
            let request = DeleteVolumeRequest { name: "volumes/db".to_owned() };
            VolumeServiceClient::new(channel).delete_volume(request).await
        })
    };
    let rejection = delete().expect_err("the volume is exported");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::VolumeInUse), "{rejection}");
    assert!(daemon.stop().success());
    let without = text.split("[[volume]]").next().expect("split configuration");
    let aside = dir.path().join("aside");
    std::fs::rename(&devices[1], &aside).expect("rename");
    let mut daemon = Daemon::start(without);
    assert!(used(dir.path())[0].1 > 0);
    delete().expect("delete volume");
    assert_eq!(used(dir.path())[0].1, 0);
    assert_eq!(
        Reason::from_status(&delete().expect_err("the volume was deleted")),
        Some(Reason::NoSuchResource)
    );
    std::fs::rename(&aside, &devices[1]).expect("rename");
    // The returning device's stale replica is garbage collected.
    wait_until("all space is freed", || {
        let devices = used(dir.path());
        devices.len() == 2 && devices.iter().all(|(_, used)| *used == 0)
    });
    assert!(daemon.stop().success());
}

#[test]
fn device_removal_requires_a_replacement() {
    let dir = temp_dir();
    let devices = [device(dir.path(), "a"), device(dir.path(), "b"), device(dir.path(), "c")];
    let paths = devices.each_ref().map(|path| path.to_str().expect("valid UTF-8"));
    let text = config(&dir.path().join("state"), &paths[..2]);
    let mut daemon = Daemon::start(&text);
    as_host(daemon.portals()[0], |queue| async move { write_all(&queue, 1).await });
    let listed = api(dir.path(), async |channel| {
        DeviceServiceClient::new(channel).list_devices(ListDevicesRequest::default()).await
    });
    let listed = listed.expect("list devices").into_inner().devices;
    let lost = listed.iter().find(|device| device.path == paths[1]).expect("find device").name.clone();
    let remove = || {
        api(dir.path(), async |channel| {
            let request = RemoveDeviceRequest { name: lost.clone() };
            DeviceServiceClient::new(channel).remove_device(request).await
        })
    };
    let reason = |rejection: Status| Reason::from_status(&rejection);
    assert_eq!(reason(remove().expect_err("the device is in use")), Some(Reason::DeviceInUse));
    fail(&devices[1]);
    // The device counts as in use until the failure is detected.
    wait_until("the pool has no replacement device", || {
        let rejection = reason(remove().expect_err("the pool has no replacement device"));
        assert!(matches!(rejection, Some(Reason::DeviceInUse | Reason::NoOtherDevice)), "{rejection:?}");
        rejection == Some(Reason::NoOtherDevice)
    });
    assert!(daemon.stop().success());
    // With a spare in the pool, the data is rebuilt there.
    let extra = format!("{text}[[device]]\npath = \"{}\"\npool = \"p1\"\n", paths[2]);
    let mut daemon = Daemon::start(&extra);
    remove().expect("remove device");
    daemon.log_line_ever("replica is in sync");
    assert_eq!(health(&daemon, "healthy"), Some(1.0));
    assert_eq!(reason(remove().expect_err("the device was removed")), Some(Reason::NoSuchResource));
    assert!(daemon.stop().success());
}
