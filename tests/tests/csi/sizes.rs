//! Claims whose size is not a whole MiB: their volumes are rounded up, and the plugin reports what they requested.

use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_capability::{AccessType, MountVolume};
use ashlar_csi::v1::{
    CapacityRange, ControllerExpandVolumeRequest, CreateSnapshotRequest, CreateVolumeRequest,
    ListVolumesRequest, Snapshot,
};
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;

use crate::csi::clones::{clone_request, of_snapshot, of_volume};
use crate::csi::fixture::{Plugin, capability, create_request};
use crate::csi::snapshots::{create_group, list};
use crate::csi::worker::retry;

const MB: i64 = 1_000_000;
const MIB: i64 = 1 << 20;

fn claim(name: &str, required_bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        ..create_request(name)
    }
}

/// Returns the reported capacity.
fn expand(plugin: &Plugin, volume: &str, required_bytes: i64) -> i64 {
    let request = ControllerExpandVolumeRequest {
        volume_id: volume.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        ..Default::default()
    };
    let call = || plugin.call(async |mut client| client.controller_expand_volume(request.clone()).await);
    retry("the volume is expanded", call).capacity_bytes
}

fn snapshot(plugin: &Plugin, name: &str, volume: &str) -> Snapshot {
    plugin.snapshot(name, volume).expect("create snapshot")
}

fn actual_bytes(cluster: &Cluster, volume: &str) -> i64 {
    cluster.volume(volume)["size_bytes"].as_i64().expect("the volume has a size")
}

#[test]
fn snapshots_and_clones_keep_the_size_that_their_claim_had() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let created = plugin.volume(&claim("source", 20 * MB));
    let source = &created.volume_id;
    assert_eq!((created.capacity_bytes, actual_bytes(&cluster, source)), (20 * MB, 20 * MIB));
    assert_eq!(plugin.volume(&claim("source", 20 * MB)), created);
    assert_eq!(
        plugin.volume(&claim("source", 20 * MIB)).capacity_bytes,
        20 * MIB,
        "never less than required"
    );
    let early = snapshot(&plugin, "early", source);

    // The first expansion fits in the padding, and the last is a late retry.
    for (required, reported, actual) in
        [(20 * MB + 1, 20 * MB + 1, 20 * MIB), (30 * MB, 30 * MB, 29 * MIB), (25 * MB, 30 * MB, 29 * MIB)]
    {
        assert_eq!((expand(&plugin, source, required), actual_bytes(&cluster, source)), (reported, actual));
    }
    let copy = plugin.volume(&clone_request("copy", of_volume(source), 30 * MB));
    let group = create_group(&plugin, "group", &[source, &copy.volume_id]).expect("create group snapshot");
    assert_eq!(Vec::from_iter(group.snapshots.iter().map(|member| member.size_bytes)), [30 * MB; 2]);

    plugin.delete(source);
    cluster.run(&["trash", "purge", "--all", "--yes"]);
    assert_eq!(
        Vec::from_iter(list(&plugin, source, "").iter().map(|item| item.size_bytes)),
        [20 * MB, 30 * MB]
    );
    let request = clone_request("restored", of_snapshot(&early.snapshot_id), 20 * MB);
    let restored = plugin.volume(&request);
    assert_eq!(plugin.volume(&request), restored);
    assert_eq!(snapshot(&plugin, "again", &restored.volume_id).size_bytes, 20 * MB);

    let listed = plugin.call(async |mut client| client.list_volumes(ListVolumesRequest::default()).await);
    let volumes = listed.expect("list volumes").entries.into_iter().filter_map(|entry| entry.volume);
    assert_eq!(Vec::from_iter(volumes.map(|volume| volume.capacity_bytes)), [30 * MB, 20 * MB]);
}

#[test]
fn minimum_size_of_a_file_system_is_not_reported() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let mount = MountVolume { fs_type: "xfs".to_owned(), ..MountVolume::default() };
    let volume_capabilities = vec![capability(AccessType::Mount(mount), Mode::SingleNodeWriter)];
    let volume =
        plugin.volume(&CreateVolumeRequest { volume_capabilities, ..claim("small", 100 * MIB) }).volume_id;
    assert_eq!(snapshot(&plugin, "first", &volume).size_bytes, 100 * MIB);
    assert_eq!(expand(&plugin, &volume, 200 * MIB), 200 * MIB);
    assert_eq!(actual_bytes(&cluster, &volume), 300 * MIB);
}

#[test]
fn size_that_was_given_to_the_cli_is_reported() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    let uid = |name: &str| cluster.volume(name)["uid"].as_str().expect("the volume has an ID").to_owned();
    run("volume create kubernetes/static --size 20MB --replicas 1");
    cluster.wait_until_healthy("kubernetes/static");
    run("volume clone kubernetes/static kubernetes/inherited");
    assert_eq!(snapshot(&plugin, "inherited", &uid("kubernetes/inherited")).size_bytes, 20 * MB);

    let volume = plugin.volume(&claim("claimed", 20 * MB)).volume_id;
    run(&format!("volume resize {volume} 40M"));
    assert_eq!(snapshot(&plugin, "resized", &volume).size_bytes, 40 * MIB);
    assert_eq!(expand(&plugin, &volume, 30 * MB), 40 * MIB);
    // The provisioner compares a clone's claim only with that of its source.
    assert_eq!(plugin.volume(&clone_request("copy", of_volume(&volume), 30 * MB)).capacity_bytes, 40 * MIB);
}

#[test]
fn backup_keeps_the_size_of_its_claim_in_another_cluster() {
    let target = tempfile::tempdir().expect("create directory");
    let start = || {
        let cluster = Cluster::start(1);
        cluster.run(&["backup", "target", "add", "offsite", target.path().to_str().expect("valid UTF-8")]);
        (Plugin::with_credential(&cluster), cluster)
    };
    let (plugin, cluster) = start();
    let request = CreateSnapshotRequest {
        name: "first".to_owned(),
        source_volume_id: plugin.volume(&claim("source", 20 * MB)).volume_id,
        parameters: [("backupTarget".to_owned(), "offsite".to_owned())].into(),
    };
    let mut backup = Snapshot::default();
    wait_until("the backup is ready to use", || {
        let call = || plugin.call(async |mut client| client.create_snapshot(request.clone()).await);
        backup = retry("the backup is created", call).snapshot.expect("field is set");
        assert_eq!(backup.size_bytes, 20 * MB);
        backup.ready_to_use
    });
    drop((plugin, cluster));

    let (plugin, cluster) = start();
    assert_eq!(list(&plugin, "", &backup.snapshot_id), []);
    cluster.run(&["backup", "target", "set", "offsite", "--share-foreign", "kubernetes"]);
    assert_eq!(list(&plugin, "", &backup.snapshot_id)[0].size_bytes, 20 * MB);
    let restored = plugin.volume(&clone_request("restored", of_snapshot(&backup.snapshot_id), 20 * MB));
    assert_eq!((restored.capacity_bytes, actual_bytes(&cluster, &restored.volume_id)), (20 * MB, 20 * MIB));

    cluster.run(&["backup", "restore", "kubernetes/source@first", "kubernetes/manual"]);
    cluster.run(&["backup", "recover", "--yes", "--old-cluster-gone"]);
    for name in ["kubernetes/manual", "kubernetes/source"] {
        assert_eq!(cluster.volume(name)["padding_bytes"], 20 * (MIB - MB), "{name}");
    }
}
