//! Device failure, removal and addition on running cluster nodes.

use std::path::Path;

use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::{
    AddDeviceRequest, Device, DeviceHealth, ListDevicesRequest, ListOperationsRequest, Node, Operation,
    RemoveDeviceRequest, Volume,
};
use tonic::Status;

use crate::cluster::Member;
use crate::devices::api;
use crate::replication::{
    cluster, cluster_of, create, create_named, drain, eventually, is_healthy, replica_nodes, switch_over,
    use_volume, volume, volume_named, wait_until_moved_off,
};
use crate::volumes::{device, temp_dir};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Lists the devices of all nodes.
pub(crate) fn devices(member: &Member) -> Result<Vec<Device>, Status> {
    api(&member.dir, async |channel| {
        let response = DeviceServiceClient::new(channel).list_devices(ListDevicesRequest::default()).await?;
        Ok(response.into_inner().devices)
    })
}

fn health(device: &str) -> impl Fn(&Result<Vec<Device>, Status>) -> Option<DeviceHealth> {
    let path = format!("/{device}");
    move |devices| Some(devices.as_ref().ok()?.iter().find(|entry| entry.path.ends_with(&path))?.health())
}

#[test]
fn lost_device_is_rebuilt_on_another_node_and_freed_on_return() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "[rebuild]\nafter_min = 0\n");
    let created = create(&members[0], 2).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let primary = use_volume(&members, subsystem, (0, 1));
    let other = replica_nodes(&created)
        .into_iter()
        .find(|owner| *owner != primary)
        .expect("find the other replica node");
    let third = 3 - primary - other;
    // Lose a secondary's device first, then the primary's.
    for (generation, lost, kept, new) in [(1, other, primary, third), (3, primary, third, other)] {
        let name = format!("{}.disk", NAMES[lost]);
        let (disk, aside) = (dir.path().join(&name), dir.path().join("aside"));
        std::fs::rename(&disk, &aside).expect("rename");
        eventually(
            "other nodes report the device as missing",
            || devices(&members[new]),
            |devices| health(&name)(devices) == Some(DeviceHealth::Missing),
        );
        let is_moved = |volume: &Result<Volume, Status>| {
            let all = |volume: &Volume| [kept, new].iter().all(|node| replica_nodes(volume).contains(node));
            is_healthy(volume) && volume.as_ref().is_ok_and(all)
        };
        eventually("the replica is rebuilt on another node", || volume(&members[lost]), is_moved);
        use_volume(&members, subsystem, (generation, generation + 1));
        // The primary's portal must stay listed even if the node no longer has a replica. Such a primary can move at
        // any time, so both come from one response.
        let Volume { primary_node, addresses, .. } = volume(&members[new]).expect("get volume");
        let node = NAMES.iter().position(|name| primary_node == *name).expect("the volume has a primary");
        let portal = members[node].daemon.as_ref().map(|daemon| daemon.portals()[0].to_string());
        assert!(portal.is_some_and(|portal| addresses.contains(&portal)), "{addresses:?}");
        std::fs::rename(&aside, &disk).expect("rename");
        eventually(
            "the stale replica is freed",
            || (devices(&members[new]), members[new].nodes()),
            |(devices, nodes)| {
                let mut pools = nodes.iter().flatten().flat_map(|node| &node.pools);
                health(&name)(devices) == Some(DeviceHealth::Healthy)
                    && pools.any(|pool| pool.provisioned_bytes == 0)
            },
        );
        use_volume(&members, subsystem, (generation + 1, generation + 2));
    }
    switch_over(&members, subsystem, other, (5, 6));
}

#[test]
fn lost_device_is_rebuilt_within_its_pool() {
    let dir = temp_dir();
    let members = cluster_of(dir.path(), "[rebuild]\nafter_min = 0\n", &["one", "two"]);
    // With three replicas, no other node is available for the rebuild.
    let created = create(&members[0], 3).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let primary = use_volume(&members, subsystem, (0, 1));
    for (generation, lost) in (1..).zip([(primary + 1) % 3, primary]) {
        let name = format!("{}.one", NAMES[lost]);
        std::fs::remove_file(dir.path().join(&name)).expect("remove");
        eventually(
            "the lost device is abandoned",
            || devices(&members[lost]),
            |devices| devices.as_ref().is_ok_and(|all| all.len() == 5 - usize::from(generation > 1)),
        );
        eventually("all replicas are in sync", || volume(&members[lost]), is_healthy);
        switch_over(&members, subsystem, lost, (generation, generation + 1));
    }
}

/// A replacement device is rebuilt even though the lost one holds another volume's only replica. That volume recovers
/// when the lost device is added back.
#[test]
fn single_replica_volume_does_not_block_other_rebuilds() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "[rebuild]\nafter_min = 0\n");
    let everywhere = create(&members[0], 3).expect("create volume");
    use_volume(&members, &everywhere.subsystem_nqn, (0, 1));
    let single = create_named(&members[0], "single", 1).expect("create volume");
    use_volume(&members, &single.subsystem_nqn, (0, 1));
    let lost = replica_nodes(&single)[0];
    let other = (lost + 1) % 3;
    let (disk, aside) = (dir.path().join(format!("{}.disk", NAMES[lost])), dir.path().join("aside"));
    std::fs::rename(&disk, &aside).expect("rename");
    device(dir.path(), &format!("{}.disk", NAMES[lost]));
    let is_unhealthy = |volume: &Result<Volume, Status>| volume.is_ok() && !is_healthy(volume);
    eventually(
        "the single-replica volume is unhealthy",
        || volume_named(&members[other], "single"),
        is_unhealthy,
    );
    eventually("the three-replica volume is healthy", || volume(&members[other]), is_healthy);
    use_volume(&members, &everywhere.subsystem_nqn, (1, 2));

    eventually("the old device is added back", || add(&members[lost], &aside, "fast"), Result::is_ok);
    eventually("the single-replica volume recovers", || volume_named(&members[other], "single"), is_healthy);
    use_volume(&members, &single.subsystem_nqn, (1, 2));
    eventually("the three-replica volume is healthy", || volume(&members[other]), is_healthy);
    switch_over(&members, &everywhere.subsystem_nqn, lost, (2, 3));
}

/// Stale replicas on a removed node must not prevent it from hosting the same volumes after it rejoins.
#[test]
fn removed_node_hosts_replicas_again_after_rejoining() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let created = create(&members[0], 2).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let primary = use_volume(&members, subsystem, (0, 1));
    let other = replica_nodes(&created)
        .into_iter()
        .find(|owner| *owner != primary)
        .expect("find the other replica node");
    let third = 3 - primary - other;
    let rejection = members[primary].remove(other as u64 + 1).expect_err("the node is up and has a replica");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::NodeInUse), "{rejection}");
    members[other].kill();
    use_volume(&members, subsystem, (1, 2));
    // Removal is rejected until the node is detected as down.
    eventually("the node is removed", || members[primary].remove(other as u64 + 1), Result::is_ok);
    let is_at = |node: usize| {
        move |volume: &Result<Volume, Status>| {
            is_healthy(volume) && volume.as_ref().is_ok_and(|volume| replica_nodes(volume).contains(&node))
        }
    };
    eventually("the third node has a replica", || volume(&members[primary]), is_at(third));

    std::fs::remove_dir_all(members[other].dir.join("state/control")).expect("remove Raft state");
    members[other].restart();
    let token = members[primary].token().expect("create join token");
    members[other].join(&token).expect("join cluster");
    eventually("the third node can be drained", || drain(&members[primary], third), Result::is_ok);
    eventually("the rejoined node has a replica", || volume(&members[primary]), is_at(other));
    use_volume(&members, subsystem, (2, 3));
}

fn remove(member: &Member, device: &Device) -> Result<(), Status> {
    let request = RemoveDeviceRequest { name: device.name.clone() };
    api(&member.dir, async |channel| DeviceServiceClient::new(channel).remove_device(request).await.map(drop))
}

fn add(member: &Member, path: &Path, pool: &str) -> Result<Device, Status> {
    let request =
        AddDeviceRequest { path: path.display().to_string(), pool: pool.to_owned(), ..Default::default() };
    api(&member.dir, async |channel| {
        let response = DeviceServiceClient::new(channel).add_device(request).await?;
        Ok(response.into_inner().device.unwrap_or_default())
    })
}

/// Returns a node's only device.
fn device_of(member: &Member, node: usize) -> Device {
    let all = devices(member).expect("call API");
    all.into_iter().find(|device| device.node == NAMES[node]).expect("find device")
}

fn operations(member: &Member) -> Result<Vec<Operation>, Status> {
    api(&member.dir, async |channel| {
        let mut client = OperationServiceClient::new(channel);
        Ok(client.list_operations(ListOperationsRequest::default()).await?.into_inner().operations)
    })
}

/// Waits until `node` has no device and the volume is healthy on other nodes.
fn wait_until_gone(contacted: &Member, node: usize) {
    let is_gone = |devices: &Result<Vec<Device>, Status>| {
        devices.as_ref().is_ok_and(|all| all.iter().all(|device| device.node != NAMES[node]))
    };
    eventually("the device is removed", || devices(contacted), is_gone);
    wait_until_moved_off(contacted, node);
    eventually(
        "all operations have finished",
        || operations(contacted),
        |all| all.as_ref().is_ok_and(Vec::is_empty),
    );
}

#[test]
fn device_is_drained_before_removal_and_can_be_replaced() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "[rebuild]\nenabled = false\n");
    let created = create(&members[0], 2).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let primary = use_volume(&members, subsystem, (0, 1));
    let other = replica_nodes(&created)
        .into_iter()
        .find(|owner| *owner != primary)
        .expect("find the other replica node");
    let third = 3 - primary - other;
    remove(&members[third], &device_of(&members[third], primary)).expect("remove device");
    wait_until_gone(&members[third], primary);
    assert_ne!(use_volume(&members, subsystem, (1, 2)), primary);
    let rejection =
        remove(&members[primary], &device_of(&members[primary], other)).expect_err("only one node is left");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::NoSpace), "{rejection}");

    let new = device(dir.path(), "new");
    let rejection = add(&members[primary], &new, "not a name").expect_err("the pool name is invalid");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::InvalidField), "{rejection}");
    let added = add(&members[primary], &new, "fast").expect("add device");
    assert_eq!(add(&members[primary], &new, "fast").expect("adding is idempotent").uid, added.uid);
    // The changes must survive a restart, although the configuration lists only the removed device.
    members[primary].kill();
    members[primary].restart();
    eventually(
        "only the new device is listed",
        || devices(&members[third]),
        |devices| {
            let own = devices.iter().flatten().filter(|device| device.node == NAMES[primary]);
            own.map(|device| &device.uid).eq([&added.uid])
        },
    );
    eventually(
        "the removal is accepted",
        || remove(&members[primary], &device_of(&members[primary], other)),
        Result::is_ok,
    );
    wait_until_gone(&members[third], other);
    assert_ne!(use_volume(&members, subsystem, (2, 3)), other);
}

#[test]
fn a_lost_device_can_be_removed_at_once() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "[rebuild]\nenabled = false\n");
    let created = create(&members[0], 2).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let primary = use_volume(&members, subsystem, (0, 1));
    let lost = device_of(&members[0], primary);
    std::fs::remove_file(&lost.path).expect("remove");
    let name = format!("{}.disk", NAMES[primary]);
    eventually(
        "the device is reported missing",
        || devices(&members[0]),
        |devices| health(&name)(devices) == Some(DeviceHealth::Missing),
    );
    // The replica may briefly remain in the in-sync set.
    eventually("the removal is accepted", || remove(&members[0], &lost), Result::is_ok);
    let is_moved = |volume: &Result<Volume, Status>| {
        is_healthy(volume) && volume.as_ref().is_ok_and(|volume| !replica_nodes(volume).contains(&primary))
    };
    eventually("the replica is rebuilt on another node", || volume(&members[0]), is_moved);
    eventually(
        "the device is no longer listed",
        || devices(&members[0]),
        |all| all.as_ref().is_ok_and(|all| all.len() == 2),
    );
    // A pool without devices is listed until nothing is provisioned in it.
    let is_free = |nodes: &Result<Vec<Node>, Status>| {
        nodes.iter().flatten().any(|node| node.display_name == NAMES[primary] && node.pools.is_empty())
    };
    eventually("the pool's space is released", || members[0].nodes(), is_free);
    use_volume(&members, subsystem, (1, 2));
}
