//! Volumes that are created from a snapshot, a backup or another volume.

use ashlar_csi::v1::volume_capability::AccessMode;
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use ashlar_csi::v1::{
    CapacityRange, CreateSnapshotRequest, CreateVolumeRequest, VolumeCapability, VolumeContentSource,
};
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::guest::{Guest, Kernel};
use tonic::Code;
use uuid::Uuid;

use crate::csi::fixture::{Plugin, create_request, publish_request, read_block, write_block};
use crate::csi::pods::{claim, mount_capability};
use crate::csi::snapshots::list;
use crate::csi::worker::{Claim, IPV4, Step, Worker, cluster, detach, settle, wait_for};

const MIB: i64 = 1 << 20;

pub(crate) fn of_snapshot(id: &str) -> Type {
    Type::Snapshot(SnapshotSource { snapshot_id: id.to_owned() })
}

pub(crate) fn of_volume(id: &str) -> Type {
    Type::Volume(VolumeSource { volume_id: id.to_owned() })
}

pub(crate) fn clone_request(name: &str, source: Type, required_bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        volume_content_source: Some(VolumeContentSource { r#type: Some(source) }),
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        ..create_request(name)
    }
}

fn with_parameter(mut request: CreateVolumeRequest, key: &str, value: &str) -> CreateVolumeRequest {
    request.parameters.insert(key.to_owned(), value.to_owned());
    request
}

#[test]
fn snapshot_class_makes_backups_that_a_new_cluster_restores() {
    let target = tempfile::tempdir().expect("create directory");
    let start = || {
        let cluster = Cluster::start(1);
        cluster.run(&["backup", "target", "add", "offsite", target.path().to_str().expect("valid UTF-8")]);
        (Plugin::with_credential(&cluster), cluster)
    };
    let (plugin, cluster) = start();
    let volume = plugin.create("source");
    let back_up = |name: &str| {
        let name = name.to_owned();
        let source_volume_id = volume.clone();
        let parameters = [("backupTarget".to_owned(), "offsite".to_owned())].into();
        let request = CreateSnapshotRequest { name, source_volume_id, parameters };
        let mut ids = Vec::new();
        wait_until("the backup is ready to use", || {
            let response =
                settle(|| plugin.call(async |mut client| client.create_snapshot(request.clone()).await));
            let snapshot = response.expect("create backup").snapshot.expect("field is set");
            ids.push(snapshot.snapshot_id);
            snapshot.ready_to_use
        });
        ids.dedup();
        <[_; 1]>::try_from(ids).expect("the ID is stable")
    };
    write_block(&cluster, &volume, 0, b'a');
    let [first] = back_up("first");
    write_block(&cluster, &volume, 0, b'b');
    let [second] = back_up("second");
    let parameters = [("backupTarget".to_owned(), "offsite".to_owned())].into();
    let reused = CreateSnapshotRequest {
        name: "second".to_owned(),
        source_volume_id: plugin.create("other"),
        parameters,
    };
    assert_eq!(plugin.code(async |mut client| client.create_snapshot(reused).await), Code::AlreadyExists);
    // Deletion is idempotent.
    plugin.delete_snapshot(&first);
    plugin.delete_snapshot(&first);
    assert_eq!(list(&plugin, "", &first), []);
    drop((plugin, cluster));

    let (plugin, cluster) = start();
    cluster.run(&["backup", "target", "set", "offsite", "--share-foreign", "kubernetes"]);
    assert!(list(&plugin, "", &second)[0].ready_to_use);
    let request = clone_request("restored", of_snapshot(&second), 32 * MIB);
    let restored = plugin.volume(&request);
    assert_eq!(restored.capacity_bytes, 32 * MIB);
    assert_eq!(plugin.volume(&request), restored);
    assert_eq!(read_block(&cluster, &restored.volume_id), [b'b'; 4096]);
    for other in [clone_request("restored", of_snapshot(&first), 0), create_request("restored")] {
        assert_eq!(plugin.code(async |mut client| client.create_volume(other).await), Code::AlreadyExists);
    }

    cluster.run(&["volume", "set", &restored.volume_id, "--require", "authentication"]);
    let clone = plugin.volume(&clone_request("clone", of_volume(&restored.volume_id), 0));
    let shown = cluster.run(&["volume", "show", &clone.volume_id]);
    assert!(shown.contains("authentication"), "a clone requires more than its class: {shown}");
}

#[test]
fn clones_have_the_data_of_their_source_and_outlive_it() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let source = plugin.create("source");
    write_block(&cluster, &source, 0, b'a');
    let snapshot = plugin.snapshot("snap", &source).expect("create snapshot").snapshot_id;
    write_block(&cluster, &source, 0, b'b');
    let requests = [
        with_parameter(clone_request("restored", of_snapshot(&snapshot), 0), "iopsLimit", "500"),
        clone_request("copy", of_volume(&source), 32 * MIB),
    ];
    let clones = requests.each_ref().map(|request| plugin.volume(request));
    assert_eq!(clones.each_ref().map(|clone| clone.capacity_bytes), [16 * MIB, 32 * MIB]);
    write_block(&cluster, &source, 0, b'c');

    plugin.delete_snapshot(&snapshot);
    plugin.delete(&source);
    assert_eq!(list(&plugin, "", ""), [], "no temporary snapshot remains");
    for ((request, clone), byte) in requests.iter().zip(clones).zip(*b"ab") {
        assert_eq!(clone.content_source, request.volume_content_source);
        assert_eq!(plugin.volume(request), clone, "a repeated call returns the same volume");
        assert_eq!(read_block(&cluster, &clone.volume_id), [byte; 4096]);
    }
}

#[test]
fn impossible_clones_are_refused_and_leave_nothing_behind() {
    let cluster = Cluster::start(1);
    let plugin = Plugin::with_credential(&cluster);
    let source = plugin.create("source");
    let other = plugin.create("other");
    let snapshot = plugin.snapshot("snap", &source).expect("create snapshot");
    let id = &snapshot.snapshot_id;
    plugin.volume(&clone_request("taken", of_snapshot(id), 0));
    let new = |source| clone_request("new", source, 0);
    let too_small = Some(CapacityRange { required_bytes: 0, limit_bytes: MIB });
    for (request, code) in [
        (create_request("taken"), Code::AlreadyExists),
        (clone_request("taken", of_volume(&source), 0), Code::AlreadyExists),
        (clone_request("taken", of_snapshot(id), 32 * MIB), Code::AlreadyExists),
        (with_parameter(clone_request("taken", of_snapshot(id), 0), "iopsLimit", "500"), Code::AlreadyExists),
        (clone_request("other", of_snapshot(id), 0), Code::AlreadyExists),
        (new(of_snapshot("snap")), Code::NotFound),
        (new(of_snapshot(&id.replace(&source, &other))), Code::NotFound),
        (new(of_volume(&Uuid::from_u128(7).to_string())), Code::NotFound),
        (new(of_volume("")), Code::InvalidArgument),
        (with_parameter(new(of_volume(&source)), "replicas", "2"), Code::ResourceExhausted),
        (with_parameter(new(of_snapshot(id)), "blockSize", "512"), Code::InvalidArgument),
        (with_parameter(new(of_snapshot(id)), "class", "other"), Code::ResourceExhausted),
        (CreateVolumeRequest { capacity_range: too_small, ..new(of_snapshot(id)) }, Code::OutOfRange),
        (clone_request("new", of_volume(&source), 4096 * MIB), Code::ResourceExhausted),
    ] {
        let result = settle(|| plugin.call(async |mut client| client.create_volume(request.clone()).await));
        assert_eq!(result, Err(code), "{request:?}");
    }
    assert_eq!(list(&plugin, "", ""), [snapshot]);
    // The name is still free.
    plugin.create("new");
}

/// The source is mounted while it is cloned, so the clone also needs journal recovery.
#[test]
#[ignore = "make test-long: formats and grows file systems in an emulated guest"]
fn larger_clone_mounts_beside_its_source_and_is_grown() {
    let cluster = cluster(2, IPV4);
    let plugin = Plugin::with_credential_for(&cluster, "default");
    let mut worker = Worker::start(&cluster, Guest::builder(Kernel::V6_12, "csi-clones"));
    for (filesystem, bytes) in [("xfs", 320 * MIB), ("ext4", 64 * MIB)] {
        let source = claim(&plugin, filesystem, bytes, mount_capability(filesystem));
        // The pools cannot reserve the clone, which inherits this setting.
        cluster.run(&["volume", "set", &source.volume, "--provisioning", "thin"]);
        let source_file = format!("{}/note", source.target_path());
        worker.mount(&plugin, &source);
        worker.run(&format!("echo shared | dd of={source_file} conv=fsync"));
        let created = plugin.volume(&CreateVolumeRequest {
            volume_capabilities: vec![source.capability.clone()],
            ..clone_request(&format!("{filesystem}-clone"), of_volume(&source.volume), 2 * bytes)
        });
        let capability = source.capability.clone();
        let clone = Claim { volume: created.volume_id, context: created.volume_context, capability };
        let clone_file = format!("{}/note", clone.target_path());
        worker.run(&format!("echo source >> {source_file}; sync"));
        worker.mount(&plugin, &clone);
        worker.run(&format!("echo clone >> {clone_file}; sync"));
        let kib = worker.run(&format!("df -Pk {} | awk 'END {{ print $2 }}'", clone.target_path()));
        assert!(kib.parse::<i64>().expect("parse size") * 1024 > bytes, "{filesystem}: {kib} KiB");
        // Each is mounted second once, and is then read from its device.
        for claim in [&source, &clone] {
            worker.unmount(claim);
            worker.mount(&plugin, claim);
        }
        assert_eq!(worker.run(&format!("cat {source_file} {clone_file}")), "shared source shared clone");
        for claim in [&source, &clone] {
            worker.unmount_and_detach(&plugin, claim);
        }
    }
    worker.finish();
}

/// The file is only in the journal of the snapshot, so a mount that skips the journal does not show it.
#[test]
#[ignore = "make test-long: formats file systems in an emulated guest"]
fn snapshot_of_a_mounted_file_system_is_readable_on_many_nodes() {
    let cluster = cluster(2, IPV4);
    let plugin = Plugin::with_credential_for(&cluster, "default");
    let mut worker = Worker::start(&cluster, Guest::builder(Kernel::V6_12, "csi-read-only-many"));
    worker.run("modprobe -a loop dm-snapshot");
    Plugin::start(&crate::csi::api(&cluster)).register(&["other"]);
    for (filesystem, bytes) in [("xfs", 320 * MIB), ("ext4", 64 * MIB)] {
        let source = claim(&plugin, filesystem, bytes, mount_capability(filesystem));
        worker.mount(&plugin, &source);
        worker.run(&format!("echo synced | dd of={}/note conv=fsync", source.target_path()));
        let snapshot = plugin.snapshot(filesystem, &source.volume).expect("create snapshot").snapshot_id;
        let access_mode = Some(AccessMode { mode: Mode::MultiNodeReaderOnly.into() });
        let capability = VolumeCapability { access_mode, ..source.capability.clone() };
        let request = CreateVolumeRequest {
            volume_capabilities: vec![capability.clone()],
            ..clone_request(&format!("{filesystem}-shared"), of_snapshot(&snapshot), bytes)
        };
        let empty = CreateVolumeRequest { volume_content_source: None, ..request.clone() };
        assert_eq!(plugin.code(async |mut client| client.create_volume(empty).await), Code::InvalidArgument);
        let created = plugin.volume(&request);
        let other = publish_request(&created.volume_id, "other", capability.clone());
        assert_eq!(plugin.code(async |mut client| client.controller_publish_volume(other).await), Code::Ok);
        let shared = Claim { volume: created.volume_id, context: created.volume_context, capability };
        worker.mount(&plugin, &shared);
        assert_eq!(
            worker.run(&format!("cat {0}/note; ! touch {0}/new 2> /dev/null", shared.target_path())),
            "synced"
        );
        // The first attachment is revoked while it is mounted, as after a forced detach.
        detach(&plugin, &shared);
        worker.complete(Step::Unpublish, &shared);
        worker.run(&wait_for(&format!("! grep -q {} /sys/block/nvme*/uuid", shared.volume)));
        worker.mount(&plugin, &shared);
        assert_eq!(worker.run(&format!("cat {}/note", shared.target_path())), "synced");
        worker.unmount_and_detach(&plugin, &shared);
        worker.unmount_and_detach(&plugin, &source);
        worker.run(&wait_for("! ls /sys/block/dm-* && ! ls /sys/block/loop*/loop"));
        // The pools cannot reserve the volumes of both file systems.
        plugin.delete(&shared.volume);
        plugin.delete(&source.volume);
    }
    worker.finish();
}
