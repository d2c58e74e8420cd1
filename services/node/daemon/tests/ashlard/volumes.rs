//! Single-node volumes across restarts, crashes and corruption, and host-side test functions.

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_initiator::{Controller, Fua, HostConfig, HostError, IoQueue, Payload};
use ashlar_io::{NodeId, PoolId};
use ashlar_nvme::identify::namespace::nsfeat;
use ashlar_nvme::ids::{HostId, Lba, Nqn, Nsid, Qid};
use ashlar_nvme::nvm::DsmRange;
use ashlar_proto::v1::VolumeHealth::{Degraded, Healthy, Unavailable};
use ashlar_reactor::IoBuf;
use ashlar_reactor::world::{AnyDevice, FileDevice, ReactorWorld};
use ashlar_store::device::{ExistingData, FormatOptions, TornBlocks, format};
use ashlar_store::format::{DeviceId, Label};
use uuid::Uuid;

use crate::host_core::HostCore;
use crate::process::Daemon;
use crate::single_node::{SingleNode, device_table};

pub(crate) const NSID: Nsid = Nsid(1);

/// Size of a test device.
const DEVICE_BYTES: u64 = 1 << 30;

pub(crate) fn nqn(text: &str) -> Nqn {
    Nqn::parse(text).expect("valid NQN")
}

/// Runs `work` on a temporary reactor core.
fn on_core<T: Send + 'static, F: Future<Output = T> + 'static>(
    work: impl FnOnce() -> F + Send + 'static,
) -> T {
    let core = HostCore::start();
    let result = core.run(work).wait();
    core.stop();
    result
}

/// NQN of the test host.
pub(crate) const HOST: &str = "nqn.2026-01.io.x:host";

/// Connects, runs `work` on an I/O queue, and disconnects. Returns `None` if the connection fails.
pub(crate) fn as_host_of<T: Send + 'static, F: Future<Output = T> + 'static>(
    subsystem: &str,
    portal: SocketAddr,
    work: impl FnOnce(std::rc::Rc<IoQueue>) -> F + Send + 'static,
) -> Option<T> {
    let volume = nqn(subsystem);
    on_core(move || async move {
        let config = HostConfig::new(nqn(HOST), HostId([7; 16]));
        let controller = Controller::connect(portal, &volume, &config).await.ok()?;
        // The node may remove the subsystem between the two Connect commands.
        let queue = std::rc::Rc::new(IoQueue::connect(&controller.connector(), Qid(1)).await.ok()?);
        let result = work(std::rc::Rc::clone(&queue)).await;
        queue.close();
        drop(queue);
        // The controller may already be gone if the volume has moved off the node.
        let _ = controller.shut_down().await;
        Some(result)
    })
}

/// Writes one block after the other, and counts them, until a write fails.
pub(crate) fn write_steadily(subsystem: &str, portal: SocketAddr, written: Arc<AtomicU64>) {
    let volume = nqn(subsystem);
    on_core(move || async move {
        let config = HostConfig::new(nqn("nqn.2026-01.io.x:steady"), HostId([9; 16]));
        let controller = Controller::connect(portal, &volume, &config).await.expect("connect controller");
        let queue = IoQueue::connect(&controller.connector(), Qid(1)).await.expect("connect I/O queue");
        // Stay clear of the blocks that other hosts verify.
        for block in (20_000..30_000).cycle() {
            if queue.write(NSID, Lba(block), 1, Payload::copy_of(&content(block, 1)), Fua::No).await.is_err()
            {
                return;
            }
            written.fetch_add(1, Ordering::Relaxed);
        }
    });
}

/// Returns the DNR bit of a rejected Connect, or `None` if the command was not rejected.
pub(crate) fn rejection_dnr(host: &'static str, subsystem: &str, portal: SocketAddr) -> Option<bool> {
    let volume = nqn(subsystem);
    on_core(move || async move {
        let config = HostConfig::new(nqn(host), HostId([8; 16]));
        match Controller::connect(portal, &volume, &config).await {
            Err(HostError::Command(rejection)) => Some(rejection.field.dnr()),
            _ => None,
        }
    })
}

/// Returns whether `host` can connect to the subsystem.
pub(crate) fn can_connect(host: &'static str, subsystem: &str, portal: SocketAddr) -> bool {
    can_connect_as(host, HostId([8; 16]), subsystem, portal)
}

/// Like [`can_connect`], with a given Host Identifier.
pub(crate) fn can_connect_as(host: &'static str, id: HostId, subsystem: &str, portal: SocketAddr) -> bool {
    let volume = nqn(subsystem);
    on_core(move || async move {
        let config = HostConfig::new(nqn(host), id);
        let Ok(controller) = Controller::connect(portal, &volume, &config).await else { return false };
        controller.shut_down().await.is_ok()
    })
}

/// Creates a file and formats it as a device.
pub(crate) fn device(directory: &Path, name: &str) -> PathBuf {
    sized_device(directory, name, DEVICE_BYTES)
}

/// Like `device`, with a sparse file of the given size.
pub(crate) fn sized_device(directory: &Path, name: &str, bytes: u64) -> PathBuf {
    let path = directory.join(name);
    File::create(&path).and_then(|file| file.set_len(bytes)).expect("create file");
    let locked = AnyDevice::File(FileDevice::claim(&path).expect("lock device"));
    on_core(move || async move {
        let options = FormatOptions {
            device: DeviceId(Uuid::new_v4()),
            node: NodeId(Uuid::nil()),
            pool: PoolId(Uuid::nil()),
            lanes: 4,
            label: Label::default(),
            formatted_at: SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs(),
            torn: TornBlocks::Detect,
            existing: ExistingData::Refuse,
        };
        format(&ReactorWorld, &locked.open().expect("open"), &options).await.expect("format");
    });
    path
}

/// Creates a temporary directory on a file system that supports direct I/O.
pub(crate) fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create directory")
}

/// Returns the expected contents of a block at `generation`.
pub(crate) fn content(block: u64, generation: u8) -> Vec<u8> {
    let mut bytes = vec![generation; 4096];
    bytes[..8].copy_from_slice(&block.to_le_bytes());
    bytes
}

/// Returns the volume's health gauge for the given state.
pub(crate) fn health(daemon: &Daemon, state: &str) -> Option<f64> {
    daemon.metric("ashlar_volume_health", &[("health", state)])
}

/// Blocks in different shards, and therefore on both cores, including the volume's last block.
pub(crate) const BLOCKS: [u64; 7] = [0, 1, 1023, 1024, 5000, 9216, 51_199];

pub(crate) async fn write_all(queue: &IoQueue, generation: u8) -> Result<(), HostError> {
    for block in BLOCKS {
        let data = Payload::copy_of(&content(block, generation));
        queue.write(NSID, Lba(block), 1, data, Fua::No).await?;
    }
    queue.flush(NSID).await
}

pub(crate) async fn check_all(queue: &IoQueue, generation: u8) -> Result<(), HostError> {
    for block in BLOCKS {
        let read = queue.read(NSID, Lba(block), 1, IoBuf::heap(4096)).await?;
        assert!(read[..] == content(block, generation), "block {block} is not generation {generation}");
    }
    let between = queue.read(NSID, Lba(3000), 1, IoBuf::heap(4096)).await?;
    assert!(between.iter().all(|byte| *byte == 0), "unwritten blocks must read as zero");
    Ok(())
}

#[test]
fn memory_volume_reads_back_writes() {
    let mut node = SingleNode::in_memory(4096);
    node.as_host(|queue| async move {
        write_all(&queue, 1).await?;
        check_all(&queue, 1).await?;
        // A write that spans two shards.
        let mut across = content(2047, 9);
        across.extend(content(2048, 9));
        queue.write(NSID, Lba(2047), 2, Payload::copy_of(&across), Fua::Yes).await?;
        let read = queue.read(NSID, Lba(2047), 2, IoBuf::heap(8192)).await?;
        assert!(read[..] == across[..]);
        Ok(())
    });
    node.stop();
}

/// With 512-byte logical blocks, even maximum-size requests need not be aligned to 4 KiB.
#[test]
fn unaligned_requests_of_any_length_succeed() {
    let mut node = SingleNode::in_memory(512);
    node.as_host(|queue| async move {
        // Requests of about one full slice and of several. The last two cross an extent boundary.
        for (first, count) in [(1, 256), (7, 249), (3, 600), (8192 - 5, 256), (8192 - 257, 700)] {
            let bytes: Vec<u8> = (0..count * 512).map(|at| (at / 512 + first + at) as u8).collect();
            let lba = Lba(first as u64);
            let blocks = count as u32;
            queue.write(NSID, lba, blocks, Payload::copy_of(&bytes), Fua::No).await?;
            let read = queue.read(NSID, lba, blocks, IoBuf::heap(bytes.len())).await?;
            assert!(read[..] == bytes[..], "{count} from {first}");
        }
        Ok(())
    });
    node.stop();
}

/// Returns NUSE in 4 MiB extents, after checking that the namespace is thin and named.
fn used_extents(node: &mut SingleNode) -> u64 {
    let volume = nqn(&node.subsystem);
    let portal = node.daemon().portals()[0];
    let id = on_core(move || async move {
        let config = HostConfig::new(nqn(HOST), HostId([7; 16]));
        let controller = Controller::connect(portal, &volume, &config).await.expect("connect controller");
        let namespace = controller.namespace(NSID).await.expect("identify namespace");
        controller.shut_down().await.expect("shut down controller");
        namespace.identify
    });
    assert_eq!(id.nsfeat & nsfeat::THIN, nsfeat::THIN);
    assert_eq!(&id.vs[..3], &b"db\0"[..]);
    id.nuse.get() / 1024
}

#[test]
fn a_volume_and_its_utilization_survive_restarts() {
    let mut node = SingleNode::with_files(2);
    assert_eq!(used_extents(&mut node), 0);
    for generation in 1..=2 {
        node.write(generation);
        assert_eq!(used_extents(&mut node), 5);
        node.stop();
        node.restart(Healthy);
        node.check(generation);
        assert_eq!(used_extents(&mut node), 5);
    }
    // Two whole extents and a part of a third.
    let range = DsmRange::new(Lba(0), 5001);
    node.as_host(move |queue| async move { queue.deallocate(NSID, &[range]).await });
    assert_eq!(used_extents(&mut node), 3);
    node.stop();
}

#[test]
fn acknowledged_writes_survive_kills() {
    let mut node = SingleNode::with_files(2);
    for generation in 1..=3 {
        node.write(generation);
        node.member.kill();
        node.restart(Healthy);
        node.check(generation);
    }
    node.stop();
}

#[test]
fn devices_are_found_at_new_paths_and_resynced() {
    let mut node = SingleNode::with_files(2);
    node.write(1);
    node.stop();
    // With the second device offline, the first serves the volume.
    node.unplug(1);
    node.restart(Degraded);
    node.check(1);
    node.write(2);
    assert_eq!(health(node.daemon(), "degraded"), Some(1.0));
    node.stop();
    // Both devices return with their paths swapped.
    std::fs::rename(&node.devices[0], &node.devices[1]).expect("rename");
    std::fs::rename(node.aside(1), &node.devices[0]).expect("rename");
    node.restart(Healthy);
    assert_eq!(health(node.daemon(), "healthy"), Some(1.0));
    node.stop();
    // The resynced device can serve the volume by itself.
    node.unplug(1);
    node.restart(Degraded);
    node.check(2);
    node.stop();
}

#[test]
fn devices_with_duplicate_ids_are_not_used() {
    let mut node = SingleNode::with_files(1);
    node.stop();
    let twin = node.dir.path().join("twin");
    std::fs::copy(&node.devices[0], &twin).expect("copy");
    node.member.config += &device_table(&twin, 0);
    node.restart(Unavailable);
    let mut lines = node.daemon().seen().iter().map(ToString::to_string);
    let line = lines.find(|line| line.contains("have the same device ID")).expect("the duplicate is logged");
    assert!(line.contains("twin") && line.contains("device-0"), "{line}");
    node.stop();
}

/// Corrupts every block on the device that equals `content`, and returns their number.
fn corrupt(device: &Path, content: &[u8]) -> usize {
    let file = File::options().read(true).write(true).open(device).expect("open device");
    let mut piece = vec![0; 1 << 20];
    let mut found = 0;
    for at in (0..DEVICE_BYTES).step_by(piece.len()) {
        file.read_exact_at(&mut piece, at).expect("read");
        for (index, _) in
            piece.as_chunks::<4096>().0.iter().enumerate().filter(|(_, block)| *block == content)
        {
            file.write_all_at(b"rot", at + index as u64 * 4096 + 100).expect("write");
            found += 1;
        }
    }
    found
}

#[test]
fn scrub_repairs_corruption_in_unread_blocks() {
    let mut node = SingleNode::with_files(2);
    node.write(7);
    node.stop();
    let devices = &node.devices;
    let config = node.member.config.clone();
    assert_eq!(corrupt(&devices[0], &content(5000, 7)), 1);
    assert_eq!(corrupt(&devices[1], &content(1023, 7)), 1);
    node.member.config += "[scrub]\nrate = \"1 GiB\"\ninterval_h = 0\n";
    node.restart(Healthy);
    let daemon = node.daemon();
    daemon.log_line_ever("scrub completed");
    let blocks = |event| daemon.metric("ashlar_volume_blocks_total", &[("event", event)]);
    assert_eq!(blocks("repaired"), Some(2.0));
    assert_eq!(blocks("lost"), Some(0.0));
    // Blocks were written in five extents.
    assert_eq!(daemon.metric("ashlar_volume_used_bytes", &[]), Some(f64::from(5 * (4 << 20))));
    assert!(
        daemon.metric("ashlar_volume_last_scrub_timestamp_seconds", &[]).is_some_and(|ended_s| ended_s > 0.0)
    );
    // The scrub covers the written extents of both replicas.
    let verified = daemon.metric("ashlar_volume_scrub_verified_bytes_total", &[]);
    assert!(verified.is_some_and(|bytes| bytes >= f64::from(2 * 4 * (4 << 20))), "{verified:?}");
    node.stop();
    // Each replica is now intact by itself.
    node.member.config = config;
    for device in 0..2 {
        node.unplug(device);
        node.restart(Degraded);
        node.check(7);
        node.stop();
        node.plug_in(device);
        node.restart(Healthy);
        node.stop();
    }
}
