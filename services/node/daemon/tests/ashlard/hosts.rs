//! Resizes, revocation, shutdown and metrics with a connected host.

use std::net::SocketAddr;
use std::sync::mpsc;

use ashlar_initiator::{Controller, Fua, HostConfig, IoQueue, Payload};
use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::ids::{HostId, Lba, Nqn, Qid};
use ashlar_proto::v1::Volume;
use ashlar_reactor::IoBuf;

use crate::exposition::value;
use crate::host_core::HostCore;
use crate::process::text;
use crate::replication::{eventually, update};
use crate::single_node::SingleNode;
use crate::volume_deletion::delete;
use crate::volumes::{NSID, nqn};

const HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:47c4e13d-648a-4739-83f5-b6323569d949";

fn host_config() -> HostConfig {
    HostConfig::new(nqn(HOST), HostId([6; 16]))
}

/// Connects as the host, with one I/O queue.
async fn connect(portal: SocketAddr, subsystem: &Nqn) -> (Controller, IoQueue) {
    let controller =
        Controller::connect(portal, subsystem, &host_config()).await.expect("connect controller");
    let queue = IoQueue::connect(&controller.connector(), Qid(1)).await.expect("connect I/O queue");
    (controller, queue)
}

async fn disconnect(controller: Controller, queue: IoQueue) {
    queue.close();
    drop(queue);
    controller.shut_down().await.expect("shut down controller");
}

#[test]
fn connected_host_sees_the_new_size_and_its_data() {
    let mut node = SingleNode::in_memory(4096);
    let portal = node.daemon().portals()[0];
    let subsystem = nqn(&node.subsystem);
    let core = HostCore::start();
    let (connected, is_connected) = mpsc::channel();
    let (resized, is_resized) = async_flag();
    let host = core.run(move || async move {
        let (controller, queue) = connect(portal, &subsystem).await;
        let block = [0x5A; 4096];
        queue.write(NSID, Lba(9), 1, Payload::copy_of(&block), Fua::No).await.expect("write");
        let before = controller.namespace(NSID).await.expect("identify namespace").blocks;
        connected.send(()).expect("signal test thread");
        is_resized.await;
        let next_event = async || controller.next_event().await.expect("receive async event").decoded;
        let mut event = next_event().await;
        // The path is inaccessible while the primary reopens the volume.
        while event == Some(AsyncEvent::AnaChange) {
            event = next_event().await;
        }
        let after = controller.namespace(NSID).await.expect("identify namespace").blocks;
        let kept = queue.read(NSID, Lba(9), 1, IoBuf::heap(4096)).await.expect("read");
        let new =
            queue.read(NSID, Lba(after - 1), 1, IoBuf::heap(4096)).await.expect("read the new last block");
        let is_data_intact = kept[..] == block && new.iter().all(|byte| *byte == 0);
        disconnect(controller, queue).await;
        (before, event, after, is_data_intact)
    });
    is_connected.recv().expect("the host connects");
    node.resize(400 << 20).expect("resize volume");
    resized.set();
    let (blocks_before, event, blocks_after, is_data_intact) = host.wait();
    assert_eq!(blocks_before, 51_200);
    assert_eq!(event, Some(AsyncEvent::NamespaceAttributeChanged));
    assert_eq!(blocks_after, 102_400);
    assert!(is_data_intact);
    core.stop();
    node.stop();
}

#[test]
fn revoked_host_is_disconnected() {
    let mut node = SingleNode::in_memory(4096);
    let only = |host: &str| Volume { host_nqns: vec![host.to_owned()], ..Volume::default() };
    for field in ["host_nqns", "allow_any_host"] {
        update(&node.member, only(HOST), field).expect("update volume");
    }
    let portal = node.daemon().portals()[0];
    let subsystem = nqn(&node.subsystem);
    let core = HostCore::start();
    let (connected, is_connected) = mpsc::channel();
    let host = core.run(move || async move {
        let (controller, queue) = connect(portal, &subsystem).await;
        connected.send(()).expect("signal test thread");
        controller.lost().await;
        queue.lost().await;
        Controller::connect(portal, &subsystem, &host_config()).await.is_err()
    });
    is_connected.recv().expect("the host connects");
    update(&node.member, only("nqn.2026-01.io.x:other"), "host_nqns").expect("update volume");
    assert!(host.wait(), "the host must not be able to reconnect");
    // Host NQNs grant access, so logs redact them.
    let redacted = "nqn.2014-08.org.nvmexpress:uuid:47c4e13d…";
    let line = node.daemon().log_line("host connect rejected");
    let fields = ["host", "subsystem", "reason"].map(|field| text(&line, field));
    assert_eq!(fields, [redacted, &node.subsystem, "Connect Invalid Host"]);
    let is_connect = |line| text(line, "message") == "host connected" && text(line, "host") == redacted;
    assert!(node.daemon().seen().iter().any(is_connect));
    core.stop();
}

#[test]
fn operations_bytes_and_errors_are_counted() {
    let mut node = SingleNode::in_memory(4096);
    let portal = node.daemon().portals()[0];
    let subsystem = nqn(&node.subsystem);
    let core = HostCore::start();
    // The fixture has already read from the volume.
    let before = node.daemon().metrics();
    let (done, is_done) = mpsc::channel();
    let (checked, metrics_checked) = async_flag();
    let host = core.run(move || async move {
        let (controller, queue) = connect(portal, &subsystem).await;
        for lba in 0..3 {
            queue.write(NSID, Lba(lba), 1, Payload::copy_of(&[1; 4096]), Fua::No).await.expect("write");
        }
        queue.read(NSID, Lba(0), 2, IoBuf::heap(8192)).await.expect("read");
        queue.flush(NSID).await.expect("flush");
        let other = Payload::copy_of(&[2; 4096]);
        queue.compare(NSID, Lba(0), 1, other).await.expect_err("the data differs");
        done.send(()).expect("signal test thread");
        metrics_checked.await;
        disconnect(controller, queue).await;
    });
    is_done.recv().expect("the host completes its I/O");
    let daemon = &*node.daemon();
    for (name, labels, expected) in [
        ("ashlar_volume_operations_total", vec![("operation", "write")], 3.0),
        ("ashlar_volume_operations_total", vec![("operation", "flush")], 1.0),
        ("ashlar_volume_data_bytes_total", vec![("operation", "write")], 12288.0),
        ("ashlar_volume_data_bytes_total", vec![("operation", "read")], 8192.0),
        ("ashlar_volume_latency_seconds_count", vec![("operation", "read")], 1.0),
        ("ashlar_volume_errors_total", vec![], 1.0),
        ("ashlar_command_errors_total", vec![("status", "Compare Failure")], 1.0),
    ] {
        let initial = value(&before, name, &labels).unwrap_or(0.0);
        assert_eq!(daemon.metric(name, &labels), Some(initial + expected), "{name} {labels:?}");
    }
    for (name, expected) in
        [("ashlar_volume_commands", 0.0), ("ashlar_controllers", 1.0), ("ashlar_connections", 2.0)]
    {
        eventually(name, || daemon.metric(name, &[]), |gauge| *gauge == Some(expected));
    }
    let queues = |core| daemon.metric("ashlar_core_queues", &[("core", core), ("kind", "io")]);
    assert_eq!(queues("0").expect("metric is exported") + queues("1").expect("metric is exported"), 1.0);
    checked.set();
    host.wait();
    core.stop();
    // Per-volume series disappear with the volume, but node-wide counters keep their values.
    delete(&node.member, "db").expect("delete volume");
    let daemon = &*node.daemon();
    eventually(
        "the volume has no metrics",
        || daemon.metric("ashlar_volume_errors_total", &[]),
        Option::is_none,
    );
    assert_eq!(daemon.metric("ashlar_command_errors_total", &[("status", "Compare Failure")]), Some(1.0));
}

#[test]
fn daemon_exits_cleanly_with_a_connected_host() {
    let mut node = SingleNode::in_memory(4096);
    let portal = node.daemon().portals()[0];
    let subsystem = nqn(&node.subsystem);
    let core = HostCore::start();
    let (connected, is_connected) = mpsc::channel();
    let host = core.run(move || async move {
        let (controller, queue) = connect(portal, &subsystem).await;
        connected.send(()).expect("signal test thread");
        controller.lost().await;
        queue.lost().await;
    });
    is_connected.recv().expect("the host connects");
    assert_eq!(node.daemon().stop().code(), Some(0));
    host.wait();
    core.stop();
}

/// Set on one thread, awaited on a core.
fn async_flag() -> (Flag, impl Future<Output = ()> + Send) {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    (Flag(sender), async move {
        // Also proceed if the test panicked and dropped the sender.
        let _ = receiver.await;
    })
}

struct Flag(tokio::sync::oneshot::Sender<()>);

impl Flag {
    fn set(self) {
        // If the host task failed, its result reports the error.
        let _ = self.0.send(());
    }
}
