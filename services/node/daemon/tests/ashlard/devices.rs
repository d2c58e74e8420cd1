//! Device failure, hotplug and replacement on a single node.

use std::fs::{self, File};
use std::path::Path;
use std::sync::mpsc;

use ashlar_initiator::{Fua, HostConfig, Payload, Session};
use ashlar_nvme::ids::{HostId, Lba};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::VolumeHealth::{Degraded, Healthy, Unavailable};
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::{Device, EventType, ImportDevicesRequest, RemoveDeviceRequest};
use ashlar_reactor::IoBuf;
use ashlar_tests::command::{TIMEOUT, wait_until};
use ashlar_tests::obsolete_device::make_obsolete;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::host_core::HostCore;
use crate::single_node::{SingleNode, device_table};
use crate::volumes::{BLOCKS, HOST, NSID, content, device, health, nqn, sized_device, temp_dir};
use crate::{cluster_devices, events};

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

fn list_devices(node: &SingleNode) -> Vec<Device> {
    cluster_devices::devices(&node.member).expect("list devices")
}

fn count_events(node: &SingleNode, kind: EventType) -> usize {
    events::list(&node.member, 0, String::new()).events.iter().filter(|event| event.r#type() == kind).count()
}

#[test]
fn failed_device_resyncs_on_return_without_interrupting_io() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    // Save the stale contents with which the device will return.
    fs::copy(&node.devices[1], node.aside(1)).expect("copy");
    node.write(2);
    fail(&node.devices[1]);
    // The failure is detected even without I/O.
    let line = node.daemon().log_line("device failed").to_string();
    // A late write can extend the empty file.
    assert!(line.contains("unplugged or truncated") || line.contains("device shrank"), "{line}");
    node.check(2);
    node.write(3);
    wait_until("the volume is degraded", || health(node.daemon(), "degraded") == Some(1.0));
    wait_until("the device is reported missing", || {
        list_devices(&node).iter().filter(|device| device.missing_since.is_some()).count() == 1
    });
    let before = count_events(&node, EventType::ReplicaInSync);
    node.plug_in(1);
    node.wait_for(Healthy);
    assert!(count_events(&node, EventType::ReplicaInSync) > before);
    node.check(3);
    node.stop();
    // The resynced device can serve the volume by itself.
    node.unplug(0);
    node.restart(Degraded);
    node.check(3);
    node.stop();
}

#[test]
fn replacement_device_is_rebuilt() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    // Replace the file without notifying the node.
    node.unplug(0);
    device(node.dir.path(), "device-0");
    let line = node.daemon().log_line("device failed").to_string();
    assert!(line.contains("deleted or moved"), "{line}");
    node.daemon().log_line("marked missing device as lost");
    node.wait_for(Healthy);
    node.stop();
    // The abandoned device must not rejoin with its old data (PROTOCOL R4). The new one has everything.
    node.member.config += &device_table(&node.aside(0), 0);
    node.unplug(1);
    node.restart(Degraded);
    assert!(node.daemon().seen().iter().any(|line| line.to_string().contains("rebuilt elsewhere")));
    node.check(1);
    node.stop();
}

/// Like Linux, the host requeues commands while the path is inaccessible. Any other error fails the read.
#[test]
fn requests_wait_for_the_last_device_to_return() {
    let mut node = SingleNode::with_files(1);
    node.write(1);
    let portals = node.daemon().portals();
    let subsystem = nqn(&node.subsystem);
    let (progress, reads) = mpsc::channel();
    let core = HostCore::start();
    let host = core.run(move || async move {
        let config = HostConfig::new(nqn(HOST), HostId([7; 16]));
        let session = Session::open(&portals, subsystem, NSID, config, TIMEOUT).await.expect("connect");
        while progress.send(()).is_ok() {
            let read = session.read(Lba(BLOCKS[1]), 4096).await.expect("read");
            assert!(read[..] == content(BLOCKS[1], 1));
        }
        session.close().await.expect("disconnect");
    });
    reads.recv().expect("the host starts reading");
    // A late write would extend a truncated file, whose zeroes are then rightly reported as damage.
    node.unplug(0);
    node.daemon().log_line("device failed");
    wait_until("the outage is reported", || count_events(&node, EventType::VolumeUnavailable) > 0);
    node.wait_for(Unavailable);
    node.plug_in(0);
    node.wait_for(Healthy);
    drop(reads);
    host.wait();
    core.stop();
    node.check(1);
    node.stop();
}

#[test]
fn volume_becomes_available_when_its_device_appears() {
    let mut node = SingleNode::with_files(1);
    node.write(1);
    node.stop();
    node.unplug(0);
    node.restart(Unavailable);
    wait_until("the outage is visible in the metrics", || {
        node.daemon().metric("ashlar_cluster_volumes", &[("state", "unavailable")]) == Some(1.0)
    });
    node.plug_in(0);
    node.wait_for(Healthy);
    node.check(1);
    node.stop();
}

#[test]
fn device_of_an_earlier_version_is_refused_untouched() {
    const REFUSAL: &str = "formatted by Ashlar 0.5 or earlier";
    let mut node = SingleNode::with_files(1);
    node.stop();
    node.unplug(0);
    let path = node.aside(0);
    make_obsolete(&path);
    let modified = || fs::metadata(&path).and_then(|file| file.modified()).expect("read modification time");
    let before = modified();
    node.restart(Unavailable);

    node.plug_in(0);
    while !node.daemon().log_line("skipping device").to_string().contains(REFUSAL) {}
    node.stop();
    node.restart(Unavailable);
    let line = node.daemon().log_line_ever("skipping device").to_string();
    assert!(line.contains(REFUSAL) && line.contains("device-0"), "{line}");
    node.unplug(0);

    let added = cluster_devices::add(&node.member, &path, "other").expect_err("add device");
    let request = ImportDevicesRequest { paths: vec![path.display().to_string()], ..Default::default() };
    let imported = api(&node.member.dir, async |channel| {
        DeviceServiceClient::new(channel).import_devices(request).await
    });
    assert!(added.message().contains(REFUSAL), "{added}");
    // Unlike an addition, an import has several devices, so its error must say which one is refused.
    let imported = imported.expect_err("import device");
    assert!(imported.message().contains(REFUSAL) && imported.message().contains("device-0"), "{imported}");
    node.stop();
    assert_eq!(modified(), before);
}

#[test]
fn a_volume_grows_while_it_is_served() {
    let dir = temp_dir();
    let devices = ["left", "right"].map(|name| sized_device(dir.path(), name, 80 << 30));
    let mut node = SingleNode::start(dir, devices.into(), 4096);
    node.write(1);
    node.resize(70 << 30).expect("resize volume");
    node.check(1);
    node.as_host(|queue| async move {
        // A block in the third segment.
        let far = (69_u64 << 30) / 4096;
        queue.write(NSID, Lba(far), 1, Payload::copy_of(&content(far, 5)), Fua::Yes).await?;
        let read = queue.read(NSID, Lba(far), 1, IoBuf::heap(4096)).await?;
        assert!(read[..] == content(far, 5));
        Ok(())
    });
    node.stop();
}

#[test]
fn resize_after_resync_evicts_no_replica() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    node.unplug(1);
    node.wait_for(Degraded);
    node.write(2);
    node.plug_in(1);
    node.wait_for(Healthy);
    node.write(3);
    assert_eq!(count_events(&node, EventType::ReplicaOutOfSync), 1);
    node.resize(300 << 20).expect("resize volume");
    assert_eq!(count_events(&node, EventType::ReplicaOutOfSync), 1, "reopening evicted a replica");
    node.check(3);
    node.stop();
}

#[test]
fn device_removal_requires_a_replacement() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    let dir = node.member.dir.clone();
    let lost = list_devices(&node).remove(1).name;
    let remove = || {
        let request = RemoveDeviceRequest { name: lost.clone() };
        let removed =
            api(&dir, async |channel| DeviceServiceClient::new(channel).remove_device(request).await);
        removed.map(drop).map_err(|rejection| Reason::from_status(&rejection))
    };
    assert_eq!(remove(), Err(Some(Reason::NoSpace)));
    fail(&node.devices[1]);
    node.wait_for(Degraded);
    assert_eq!(remove(), Err(Some(Reason::NoSpace)));
    node.stop();
    // With a spare in the pool, the data is rebuilt there.
    node.member.config += &device_table(&device(node.dir.path(), "spare"), 1);
    node.restart(Degraded);
    remove().expect("remove device");
    node.wait_for(Healthy);
    assert_eq!(remove(), Err(Some(Reason::NoSuchResource)));
    node.stop();
}
