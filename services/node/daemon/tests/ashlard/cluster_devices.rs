//! Device failure, removal and addition on running cluster nodes.

use std::path::Path;

use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    AddDeviceRequest, CancelDeviceRemovalRequest, Device, ListDevicesRequest, ListOperationsRequest,
    Operation, RemoveDeviceRequest, UpdateVolumeRequest, Volume, VolumeSpec,
};
use prost_types::FieldMask;
use tonic::Status;

use crate::cluster::Member;
use crate::devices::api;
use crate::replication::{
    Overwrite, cluster, create, create_named, drain, eventually, is_healthy, replica_nodes, switch_over,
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

/// A replacement device is rebuilt even though the lost one holds another volume's only replica. That volume recovers
/// when the lost device is added back.
#[test]
#[ignore = "make test-long: loses and replaces a device"]
fn single_replica_volume_does_not_block_other_rebuilds() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "[rebuild]\nafter_min = 0\n");
    let everywhere = create(&members[0], 3).expect("create volume");
    use_volume(&members, &everywhere.subsystem_nqn, Overwrite::any(1));
    let single = create_named(&members[0], "single", 1).expect("create volume");
    use_volume(&members, &single.subsystem_nqn, Overwrite::any(1));
    let lost = replica_nodes(&single)[0];
    let other = (lost + 1) % 3;
    let disk = dir.path().join(format!("{}.disk", NAMES[lost]));
    let aside = dir.path().join("aside");
    std::fs::rename(&disk, &aside).expect("rename");
    device(dir.path(), &format!("{}.disk", NAMES[lost]));
    let is_unhealthy = |volume: &Result<Volume, Status>| volume.is_ok() && !is_healthy(volume);
    eventually(
        "the single-replica volume is unhealthy",
        || volume_named(&members[other], "single"),
        is_unhealthy,
    );
    eventually("the three-replica volume is healthy", || volume(&members[other]), is_healthy);
    use_volume(&members, &everywhere.subsystem_nqn, Overwrite::verified(1, 2));

    eventually("the old device is added back", || add(&members[lost], &aside, "fast"), Result::is_ok);
    eventually("the single-replica volume recovers", || volume_named(&members[other], "single"), is_healthy);
    use_volume(&members, &single.subsystem_nqn, Overwrite::verified(1, 2));
    eventually("the three-replica volume is healthy", || volume(&members[other]), is_healthy);
    switch_over(&members, &everywhere.subsystem_nqn, lost, Overwrite::verified(2, 3));
}

/// Stale replicas on a removed node must not prevent it from hosting the same volumes after it rejoins.
#[test]
#[ignore = "make test-long: drains a node and rebuilds onto it"]
fn removed_node_hosts_replicas_again_after_rejoining() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "");
    let created = create(&members[0], 2).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let primary = use_volume(&members, subsystem, Overwrite::any(1));
    let other = replica_nodes(&created)
        .into_iter()
        .find(|owner| *owner != primary)
        .expect("find the other replica node");
    let third = 3 - primary - other;
    let rejection = members[primary].remove(other as u64 + 1).expect_err("the node is up and has a replica");
    assert_eq!(Reason::from_status(&rejection), Some(Reason::NodeInUse), "{rejection}");
    members[other].kill();
    use_volume(&members, subsystem, Overwrite::verified(1, 2));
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
    let is_removed = |status: &Status| status.message().contains("the node was removed from the cluster");
    eventually(
        "the removal is noticed",
        || members[other].status(),
        |shown| shown.as_ref().is_err_and(is_removed),
    );
    let token = members[primary].token().expect("create join token");
    members[other].join_with(&token, true).expect("join cluster");
    eventually("the third node can be drained", || drain(&members[primary], third), Result::is_ok);
    eventually("the rejoined node has a replica", || volume(&members[primary]), is_at(other));
    use_volume(&members, subsystem, Overwrite::verified(2, 3));
}

fn remove(member: &Member, device: &Device) -> Result<(), Status> {
    let request = RemoveDeviceRequest { name: device.name.clone() };
    api(&member.dir, async |channel| DeviceServiceClient::new(channel).remove_device(request).await.map(drop))
}

pub(crate) fn add(member: &Member, path: &Path, pool: &str) -> Result<Device, Status> {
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
fn removal_is_canceled_through_another_node() {
    let dir = temp_dir();
    let members = cluster(dir.path(), "[rebuild]\nenabled = false\n");
    let created = create(&members[0], 2).expect("create volume");
    let primary = use_volume(&members, &created.subsystem_nqn, Overwrite::any(1));
    let other =
        replica_nodes(&created).into_iter().find(|node| *node != primary).expect("find other replica");
    let device = device_of(&members[primary], other);
    // At one byte per second, the drain cannot finish.
    let volume = Some(Volume {
        name: created.name.clone(),
        spec: Some(VolumeSpec { resync_limit: 1, ..VolumeSpec::default() }),
        ..Volume::default()
    });
    let request = UpdateVolumeRequest {
        volume,
        update_mask: Some(FieldMask { paths: vec!["spec.resync_limit".to_owned()] }),
        ..Default::default()
    };
    api(&members[primary].dir, async |channel| {
        VolumeServiceClient::new(channel).update_volume(request).await
    })
    .expect("limit resyncs");
    remove(&members[other], &device).expect("start removal");
    let cancel = || {
        let request = CancelDeviceRemovalRequest { name: device.name.clone() };
        api(&members[primary].dir, async |channel| {
            DeviceServiceClient::new(channel).cancel_device_removal(request).await.map(drop)
        })
    };
    cancel().expect("cancel removal");
    eventually("the removal has ended", || device_of(&members[primary], other).removal, Option::is_none);
    assert_eq!(cancel().map_err(|status| Reason::from_status(&status)), Err(Some(Reason::DeviceUnusable)));
}

#[test]
#[ignore = "make test-long: make test has cli_replaces_a_device and the script drain_drive"]
fn device_is_drained_before_removal_and_can_be_replaced() {
    let dir = temp_dir();
    let mut members = cluster(dir.path(), "[rebuild]\nenabled = false\n");
    let created = create(&members[0], 2).expect("create volume");
    let subsystem = &created.subsystem_nqn;
    let primary = use_volume(&members, subsystem, Overwrite::any(1));
    let other = replica_nodes(&created)
        .into_iter()
        .find(|owner| *owner != primary)
        .expect("find the other replica node");
    let third = 3 - primary - other;
    remove(&members[third], &device_of(&members[third], primary)).expect("remove device");
    wait_until_gone(&members[third], primary);
    assert_ne!(use_volume(&members, subsystem, Overwrite::verified(1, 2)), primary);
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
    assert_ne!(use_volume(&members, subsystem, Overwrite::verified(2, 3)), other);
}
