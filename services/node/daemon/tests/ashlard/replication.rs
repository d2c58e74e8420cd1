//! Volumes replicated across nodes: failover, switchover, resize, rebuild and drain.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ashlar_initiator::{Fua, IoQueue, Payload};
use ashlar_nvme::ids::Lba;
use ashlar_proto::confirmation::CONFIRM_ANY;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CreateVolumeRequest, DrainNodeRequest, GetVolumeRequest, MarkNodeLostRequest, MoveVolumeRequest, Node,
    RecoverVolumeRequest, UpdateVolumeRequest, Volume, VolumeHealth, VolumeSpec,
};
use ashlar_reactor::IoBuf;
use prost_types::FieldMask;
use tonic::{Code, Status};

use crate::cluster::{Member, TIMEOUT, three_voters_with};
use crate::devices::api;
use crate::volumes::{BLOCKS, NSID, as_host_of, content, device, rejection_dnr, temp_dir, write_steadily};

/// Starts a three-node cluster with one pool per node.
pub(crate) fn cluster(dir: &Path, extra: &str) -> [Member; 3] {
    cluster_of(dir, extra, &["disk"])
}

/// Like `cluster`, with the given devices in each pool. Files are named `NODE.DEVICE`.
pub(crate) fn cluster_of(dir: &Path, extra: &str, devices: &[&str]) -> [Member; 3] {
    let members = three_voters_with(dir, |name| {
        let device = |which: &&str| {
            let path = device(dir, &format!("{name}.{which}"));
            format!("[[device]]\npath = \"{}\"\npool = \"fast\"\n", path.display())
        };
        let devices: String = devices.iter().map(device).collect();
        format!("{extra}[[pool]]\nname = \"fast\"\n{devices}")
    });
    let all_have_pools =
        |nodes: &Vec<Node>| nodes.len() == 3 && nodes.iter().all(|node| !node.pools.is_empty());
    eventually(
        "all pools are registered",
        || members[0].nodes(),
        |nodes| nodes.as_ref().is_ok_and(all_have_pools),
    );
    members
}

/// Creates the volume `db` and waits until it is healthy.
pub(crate) fn create(member: &Member, replica_count: u32) -> Result<Volume, Status> {
    let created = create_named(member, "db", replica_count)?;
    eventually("all replicas are in sync", || volume(member), is_healthy);
    Ok(created)
}

pub(crate) fn create_named(member: &Member, name: &str, replica_count: u32) -> Result<Volume, Status> {
    let request = CreateVolumeRequest {
        display_name: name.to_owned(),
        size_bytes: 200 << 20,
        spec: Some(VolumeSpec { replica_count, ..VolumeSpec::default() }),
        allow_any_host: true,
        ..CreateVolumeRequest::default()
    };
    api(&member.dir, async |channel| {
        let response = VolumeServiceClient::new(channel).create_volume(request).await?;
        Ok(response.into_inner().volume.unwrap_or_default())
    })
}

pub(crate) fn volume(member: &Member) -> Result<Volume, Status> {
    volume_named(member, "db")
}

pub(crate) fn volume_named(member: &Member, name: &str) -> Result<Volume, Status> {
    let request = GetVolumeRequest { name: format!("volumes/{name}"), ..Default::default() };
    api(&member.dir, async |channel| {
        let response = VolumeServiceClient::new(channel).get_volume(request).await?;
        Ok(response.into_inner().volume.unwrap_or_default())
    })
}

pub(crate) fn update(member: &Member, desired: Volume, field: &str) -> Result<Volume, Status> {
    let volume = Volume { name: "volumes/db".to_owned(), ..desired };
    let update_mask = Some(FieldMask { paths: vec![field.to_owned()] });
    let request =
        UpdateVolumeRequest { volume: Some(volume), update_mask, confirmation: CONFIRM_ANY.to_owned() };
    api(&member.dir, async |channel| {
        let response = VolumeServiceClient::new(channel).update_volume(request).await?;
        Ok(response.into_inner().volume.unwrap_or_default())
    })
}

/// Requests a switchover to `node`.
fn move_to(member: &Member, node: &str) -> Result<(), Status> {
    let request =
        MoveVolumeRequest { name: "volumes/db".to_owned(), node: format!("nodes/{node}"), force: false };
    api(&member.dir, async |channel| VolumeServiceClient::new(channel).move_volume(request).await).map(drop)
}

/// Makes node `to` the primary and runs `verify_and_overwrite` on it. Repeats the request, because a failover on a
/// loaded machine can undo it.
pub(crate) fn switch_over(members: &[Member], subsystem: &str, to: usize, overwrite: Overwrite) {
    let attempt =
        || move_to(&members[to], ["a", "b", "c"][to]).map(|()| use_volume(members, subsystem, overwrite));
    // The old primary may briefly keep serving.
    eventually("the primary has moved", attempt, |node| node.as_ref().is_ok_and(|node| *node == to));
}

/// Polls until `predicate` accepts the result.
pub(crate) fn eventually<T: std::fmt::Debug>(
    description: &str,
    poll: impl Fn() -> T,
    predicate: impl Fn(&T) -> bool,
) {
    let start_time = Instant::now();
    loop {
        let seen = poll();
        if predicate(&seen) {
            return;
        }
        assert!(start_time.elapsed() < TIMEOUT, "{description}: {seen:#?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Replaces the contents of the test blocks.
#[derive(Clone, Copy)]
pub(crate) struct Overwrite {
    /// The generation that the blocks must have, if it is known.
    before: Option<u8>,
    after: u8,
}

impl Overwrite {
    /// Writes generation `after`, whatever the blocks contain.
    pub(crate) fn any(after: u8) -> Self {
        Self { before: None, after }
    }

    /// Verifies generation `before`, and then writes generation `after`.
    pub(crate) fn verified(before: u8, after: u8) -> Self {
        Self { before: Some(before), after }
    }
}

/// Returns false if the path fails, in which case the caller retries on another.
async fn verify_and_overwrite(queue: &IoQueue, overwrite: Overwrite) -> bool {
    let Overwrite { before, after } = overwrite;
    for block in BLOCKS {
        let Ok(read) = queue.read(NSID, Lba(block), 1, IoBuf::heap(4096)).await else { return false };
        if let Some(before) = before {
            // An earlier attempt may have written some of the blocks.
            let is_expected = read[..] == content(block, before) || read[..] == content(block, after);
            assert!(is_expected, "block {block} is neither generation {before} nor {after}");
        }
    }
    for block in BLOCKS {
        let data = Payload::copy_of(&content(block, after));
        if queue.write(NSID, Lba(block), 1, data, Fua::No).await.is_err() {
            return false;
        }
    }
    queue.flush(NSID).await.is_ok()
}

/// Runs `verify_and_overwrite` over each path until one works, like a multipath host. Returns the primary's index.
pub(crate) fn use_volume(members: &[Member], subsystem: &str, overwrite: Overwrite) -> usize {
    let start_time = Instant::now();
    loop {
        for (index, member) in members.iter().enumerate() {
            let Some(daemon) = &member.daemon else { continue };
            let used = as_host_of(subsystem, daemon.portals()[0], move |queue| async move {
                verify_and_overwrite(&queue, overwrite).await
            });
            if used == Some(true) {
                return index;
            }
        }
        assert!(start_time.elapsed() < TIMEOUT, "no path to the volume works: {:#?}", volume(&members[0]));
    }
}

fn health(volume: &Result<Volume, Status>) -> VolumeHealth {
    volume.as_ref().map_or(VolumeHealth::Unspecified, Volume::health)
}

pub(crate) fn is_healthy(volume: &Result<Volume, Status>) -> bool {
    health(volume) == VolumeHealth::Healthy
}

/// Linux stops reconnecting to a portal that reports an unknown subsystem with DNR set (NVME N12).
#[test]
fn connect_is_retryable_on_a_node_without_raft_state() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let created = create(&members[0], 3).expect("create volume");
    eventually("all replicas are in sync", || volume(&members[0]), is_healthy);
    let current = members[1].dir.join("state/control/log/CURRENT");
    let intact = std::fs::read(&current).expect("read file");
    // Without this node, the damaged one cannot be repaired.
    members[2].kill();
    for damage in ["damaged", "gone"] {
        members[1].kill();
        let control = members[1].dir.join("state/control");
        match damage {
            "damaged" => std::fs::write(&current, "xx").expect("write file"),
            _ => std::fs::remove_dir_all(&control).expect("remove directory"),
        }
        members[1].restart();
        let portal = members[1].daemon.as_ref().map(|daemon| daemon.portals()[0]).expect("daemon is running");
        assert_eq!(
            rejection_dnr("nqn.2026-01.io.x:any", &created.subsystem_nqn, portal),
            Some(false),
            "{damage}"
        );
        if damage == "damaged" {
            let shown = volume(&members[1]).expect_err("the node has no control plane state");
            assert_ne!(shown.code(), Code::NotFound, "{shown}");
            members[1].kill();
            std::fs::write(&current, &intact).expect("write file");
        }
    }
}

#[test]
fn graceful_shutdown_switches_volumes_over() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let created = create(&members[1], 3).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let mut primary = use_volume(&members, subsystem, Overwrite::any(1));
    for generation in 1..6 {
        let mut daemon = members[primary].daemon.take().expect("daemon is running");
        let portal = daemon.portals()[0];
        let written = Arc::<AtomicU64>::default();
        std::thread::scope(|scope| {
            // The host reconnects if a stalled core closes its connection before the shutdown (PROTOCOL R9).
            let write = || {
                write_steadily(subsystem, portal, Arc::clone(&written));
                written.load(Ordering::Relaxed)
            };
            let writer = scope.spawn(move || eventually("the host has written", write, |count| *count > 100));
            eventually("a host writes", || written.load(Ordering::Relaxed), |count| *count > 100);
            assert!(daemon.stop().success());
            writer.join().expect("join writer");
        });
        let next = use_volume(&members, subsystem, Overwrite::verified(generation, generation + 1));
        assert_ne!(next, primary);
        members[primary].restart();
        eventually("all replicas are in sync", || volume(&members[next]), is_healthy);
        // A failover on a loaded machine may have moved the primary again.
        primary = use_volume(&members, subsystem, Overwrite::verified(generation + 1, generation + 1));
    }
}

/// Creates a two-replica volume and leaves only the stale replica online. Returns the subsystem NQN and the nodes with
/// the newest data, stale data and no data.
fn lose_newest(members: &mut [Member; 3]) -> (String, [usize; 3]) {
    let created = create(&members[0], 2).expect("create volume");
    let subsystem = created.subsystem_nqn.clone();
    let newest = use_volume(members, &subsystem, Overwrite::any(1));
    let older = replica_nodes(&created)
        .into_iter()
        .find(|owner| *owner != newest)
        .expect("find the other replica node");
    let nodes = [newest, older, 3 - newest - older];
    members[older].kill();
    let is_degraded = |volume: &Result<Volume, Status>| health(volume) == VolumeHealth::Degraded;
    eventually("the volume is degraded", || volume(&members[newest]), is_degraded);
    assert_eq!(use_volume(members, &subsystem, Overwrite::verified(1, 2)), newest);
    members[newest].kill();
    members[older].restart();
    let waits = format!("latest data is on node {}", ["a", "b", "c"][newest]);
    for contacted in &nodes[1..] {
        let reports_reason = |volume: &Result<Volume, Status>| {
            health(volume) == VolumeHealth::Unavailable
                && volume.as_ref().is_ok_and(|volume| volume.reason.ends_with(&waits))
        };
        eventually(
            "the status names the node with the newest data",
            || volume(&members[*contacted]),
            reports_reason,
        );
    }
    (subsystem, nodes)
}

#[test]
fn recovery_from_a_stale_replica_requires_accepting_data_loss() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let (subsystem, [newest, older, third]) = lose_newest(&mut members);
    let recover = |from: usize, accept_data_loss| {
        let node = format!("nodes/{}", ["a", "b", "c"][from]);
        let request = RecoverVolumeRequest { name: "volumes/db".to_owned(), node, accept_data_loss };
        api(&members[third].dir, async |channel| {
            VolumeServiceClient::new(channel).recover_volume(request).await.map(drop)
        })
    };
    // The leader may not have heard from the restarted node yet.
    let is_unreachable = |nodes: &Result<Vec<Node>, Status>| {
        let unreachable = nodes.iter().flatten().filter(|node| node.unreachable);
        unreachable.map(|node| node.display_name.as_str()).eq([["a", "b", "c"][newest]])
    };
    eventually(
        "only the node with the newest data is unreachable",
        || members[third].nodes(),
        is_unreachable,
    );
    assert_eq!(recover(older, false).expect_err("data loss was not accepted").code(), Code::InvalidArgument);
    let refusal = recover(older, true).expect_err("the node with the newest data may return");
    assert!(refusal.message().contains("ashlar node mark-lost"), "{refusal}");
    let mark_lost = || {
        let request =
            MarkNodeLostRequest { name: format!("nodes/{}", ["a", "b", "c"][newest]), replaced: false };
        api(&members[third].dir, async |channel| {
            NodeServiceClient::new(channel).mark_node_lost(request).await.map(drop)
        })
    };
    eventually("the node is declared lost", mark_lost, Result::is_ok);
    assert_eq!(recover(third, true).expect_err("the node has no replica").code(), Code::InvalidArgument);
    recover(older, true).expect("recover from the stale replica");
    let rejection = recover(older, true).expect_err("the volume is already recovered");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::VolumeInUse), "{rejection}");
    assert_eq!(use_volume(&members, &subsystem, Overwrite::verified(1, 3)), older);
    members[newest].restart();
    eventually("both replicas are in sync", || volume(&members[third]), is_healthy);
    use_volume(&members, &subsystem, Overwrite::verified(3, 4));
}

/// Returns the indices of the nodes that store a replica.
pub(crate) fn replica_nodes(volume: &Volume) -> Vec<usize> {
    let nodes = volume.replicas.iter().filter_map(|replica| replica.pool.split('/').next());
    nodes.filter_map(|node| ["a", "b", "c"].iter().position(|name| *name == node)).collect()
}

pub(crate) fn drain(member: &Member, node: usize) -> Result<(), Status> {
    drain_with(member, node, false)
}

fn drain_with(member: &Member, node: usize, force: bool) -> Result<(), Status> {
    let request = DrainNodeRequest { force, name: format!("nodes/{}", ["a", "b", "c"][node]) };
    api(&member.dir, async |channel| NodeServiceClient::new(channel).drain_node(request).await.map(drop))
}

/// Waits until the volume is healthy and `node` has no replica and is not the primary.
///
/// The primary may move last, because a host that has just disconnected delays the switchover (CONTROL C17, C18).
/// Polling with I/O would renew that delay.
pub(crate) fn wait_until_moved_off(contacted: &Member, node: usize) {
    let is_elsewhere =
        |now: &Volume| now.primary_node != ["a", "b", "c"][node] && !replica_nodes(now).contains(&node);
    eventually(
        "the primary and all replicas are on other nodes",
        || volume(contacted),
        |now| is_healthy(now) && now.as_ref().is_ok_and(is_elsewhere),
    );
}
