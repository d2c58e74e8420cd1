//! Pod data on a Linux worker survives node failures, plugin crashes and network partitions.

use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_capability::{AccessType, BlockVolume, MountVolume};
use ashlar_csi::v1::{
    CapacityRange, ControllerExpandVolumeRequest, CreateVolumeRequest, NodeGetVolumeStatsRequest,
    VolumeCapability,
};
use ashlar_tests::cluster::{Cluster, NAMES};
use ashlar_tests::command::{ashlar, wait_until};
use ashlar_tests::guest::{Guest, HOST_ADDRESS, Kernel};
use tonic::Code;

use crate::csi::api;
use crate::csi::fixture::{Plugin, capability, publish_request};
use crate::csi::worker::{
    Claim, GROWN_BYTES, IPV4, NAME, Step, Worker, attach, cluster, detach, retry, wait_for,
};

const MIB: i64 = 1 << 20;

pub(crate) fn mount_capability(filesystem: &str) -> VolumeCapability {
    let mount_flags = vec!["noatime".to_owned()];
    let mount = MountVolume { fs_type: filesystem.to_owned(), mount_flags, ..MountVolume::default() };
    capability(AccessType::Mount(mount), Mode::SingleNodeMultiWriter)
}

pub(crate) fn claim(plugin: &Plugin, name: &str, bytes: i64, capability: VolumeCapability) -> Claim {
    let request = CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
        volume_capabilities: vec![capability.clone()],
        parameters: [("nr-io-queues", "1"), ("read_ahead_kb", "256")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        ..CreateVolumeRequest::default()
    };
    let created = plugin.volume(&request);
    Claim { volume: created.volume_id, context: created.volume_context, capability }
}

/// Asserts that the StorageClass's mount options, read-ahead and queue count were applied.
fn assert_settings_applied(worker: &mut Worker, claim: &Claim) {
    let mounts = format!("grep ' {} ' /proc/mounts", claim.staging_path());
    let read_ahead = "cat /sys/block/$(basename $disk)/queue/read_ahead_kb";
    // The count includes the admin queue.
    let queues = "cat /sys/class/nvme/nvme*/queue_count | sort -u";
    // Paths must reconnect indefinitely.
    let loss_timeout = "cat /sys/class/nvme/nvme*/ctrl_loss_tmo | sort -u";
    let response = worker.run(&format!(
        "disk=$({mounts} | cut -d' ' -f1); {mounts} | grep -o noatime; {read_ahead}; {queues}; {loss_timeout}"
    ));
    assert_eq!(response, "noatime 256 2 off");
}

/// Asserts that no mounts, target paths or controllers remain. Staging directories belong to the kubelet.
fn assert_cleaned_up(worker: &mut Worker) {
    assert_eq!(worker.run("ls -d /kubelet/pod-* 2> /dev/null; grep -c kubelet /proc/mounts || true"), "0");
    worker.run(&wait_for("[ -z \"$(ls /sys/class/nvme /sys/class/nvme-subsystem | grep ^nvme)\" ]"));
}

/// Checks that a second pod reads the first pod's data, so the volume is not reformatted.
fn check_data_persists(plugin: &Plugin, worker: &mut Worker) {
    let raw = capability(AccessType::Block(BlockVolume {}), Mode::SingleNodeMultiWriter);
    for (name, bytes, capability, file) in
        [("files", 320 * MIB, mount_capability("xfs"), "/words"), ("raw", 16 * MIB, raw, "")]
    {
        let claim = claim(plugin, name, bytes, capability);
        let file = format!("{}{file}", claim.target_path());
        worker.mount(plugin, &claim);
        worker.run(&format!("echo the words of {name} | dd of={file} conv=notrunc,fsync"));
        worker.unmount_and_detach(plugin, &claim);
        assert_cleaned_up(worker);
        worker.mount(plugin, &claim);
        let read = worker.run(&format!("dd if={file} bs=512 count=1 2> /dev/null | head -n 1"));
        assert_eq!(read, format!("the words of {name}"));
        worker.unmount_and_detach(plugin, &claim);
    }
}

/// Checks calls that the kubelet abandons, and calls that arrive after the volume was detached.
fn check_abandoned_calls(plugin: &Plugin, worker: &mut Worker, claim: &Claim) {
    let host = attach(plugin, claim);
    let stage = Step::Stage(&host);
    // The pod is deleted while mkfs is running.
    worker.race_and_abandon([stage, stage], claim);
    worker.complete(Step::Unstage, claim);
    assert_cleaned_up(worker);
    worker.race_and_abandon([stage, stage], claim);
    worker.mount(plugin, claim);
    worker.complete(Step::Unpublish, claim);
    worker.race_and_abandon([Step::Unstage, stage], claim);
    worker.complete(Step::Unstage, claim);
    assert_cleaned_up(worker);
    detach(plugin, claim);
    let late = |worker: &Worker| worker.step(stage, claim).map_err(|status| status.code());
    assert_eq!(late(worker), Err(Code::NotFound));
    // Reattaching assigns a new host NQN, so the old publish context stays invalid.
    attach(plugin, claim);
    assert_eq!(late(worker), Err(Code::NotFound));
    detach(plugin, claim);
    assert_cleaned_up(worker);
}

/// Drains each of the volume's original nodes and checks that the worker's paths follow the replicas.
fn move_all_replicas(cluster: &Cluster, worker: &mut Worker) {
    let original = cluster.replica_nodes("db");
    let primary = cluster.primary("db");
    let others = original.iter().copied().filter(|node| *node != primary);
    for node in [primary].into_iter().chain(others) {
        cluster.run(&["node", "drain", NAMES[node]]);
        wait_until("the replica has moved off the node", || !cluster.replica_nodes("db").contains(&node));
        cluster.wait_until_healthy("db");
        let response = cluster.volume("db");
        let follows = response["addresses"].as_array().into_iter().flatten().filter_map(|address| {
            let (_, port) = address.as_str()?.rsplit_once(':')?;
            Some(format!("grep -q trsvcid={port} /sys/class/nvme/*/address"))
        });
        let follows = follows.collect::<Vec<_>>().join(" && ");
        worker.run(&wait_for(&format!("{follows} && [ $(ls -d /sys/class/nvme/nvme* | wc -l) = 2 ]")));
    }
    assert!(cluster.replica_nodes("db").is_disjoint(&original));
    for node in original {
        cluster.run(&["node", "uncordon", NAMES[node]]);
    }
}

/// Checks that the plugin corrects a path that nvme-cli connected with the default 10-minute `ctrl_loss_tmo`.
fn check_loss_timeout_is_corrected(worker: &mut Worker) {
    worker.run("kill -STOP $(cat /csi.pid) && connect_by_default && kill -CONT $(cat /csi.pid)");
    worker.run(&wait_for("[ \"$(cat /sys/class/nvme/nvme*/ctrl_loss_tmo | sort -u)\" = off ]"));
}

/// Verifies file I/O across a failover, a plugin restart, replica moves and an expansion.
fn check_io_during_disruptions(cluster: &mut Cluster, plugin: &Plugin, worker: &mut Worker, claim: &Claim) {
    let path = claim.target_path();
    worker.mount(plugin, claim);
    assert_settings_applied(worker, claim);
    worker.run(&format!(
        "(verify_until /enough {path}/verified 16M > /fio.out 2>&1; echo $? > /fio.status) > /dev/null 2>&1 &"
    ));
    worker.run(&wait_for("fio_started"));
    let primary = cluster.primary("db");
    cluster.nodes[primary].crash_and_restart().expect("restart node");
    cluster.wait_until_healthy("db");
    worker.run("kill -9 $(cat /csi.pid); rm /csi.sock");
    worker.start_plugin();
    // Repeat the calls, as a restarted kubelet would.
    worker.mount(plugin, claim);
    check_loss_timeout_is_corrected(worker);
    move_all_replicas(cluster, worker);
    expand_online(plugin, worker, claim);
    worker.run(&format!("touch /enough; {}", wait_for("[ -s /fio.status ]")));
    assert_eq!(worker.run("cat /fio.status"), "0", "{}", worker.run("tail -n 30 /fio.out"));
    worker.unmount_and_detach(plugin, claim);
    assert_cleaned_up(worker);
}

/// Calls `ControllerExpandVolume`.
pub(crate) fn expand_volume(plugin: &Plugin, claim: &Claim) {
    let request = ControllerExpandVolumeRequest {
        volume_id: claim.volume.clone(),
        capacity_range: Some(CapacityRange { required_bytes: GROWN_BYTES, limit_bytes: 0 }),
        ..ControllerExpandVolumeRequest::default()
    };
    retry("the volume is expanded", || {
        plugin.call(async |mut client| client.controller_expand_volume(request.clone()).await)
    });
}

/// Expands a mounted volume and its file system.
fn expand_online(plugin: &Plugin, worker: &Worker, claim: &Claim) {
    expand_volume(plugin, claim);
    worker.complete(Step::Expand, claim);
    let request = NodeGetVolumeStatsRequest {
        volume_id: claim.volume.clone(),
        volume_path: claim.target_path(),
        ..NodeGetVolumeStatsRequest::default()
    };
    let response = worker
        .call_node(async |mut client| client.node_get_volume_stats(request).await)
        .expect("get volume stats");
    let bytes = &response.usage[0];
    let condition = response.volume_condition.expect("field is set");
    assert!(bytes.total > 100 * MIB && bytes.used >= 16 * MIB && bytes.available < bytes.total, "{bytes:?}");
    assert!(!condition.abnormal, "{condition:?}");
}

/// Checks that a force-detached worker cannot write back its dirty pages.
fn check_force_detach(plugin: &Plugin, worker: &mut Worker, claim: &Claim) {
    let path = claim.target_path();
    worker.mount(plugin, claim);
    worker.run(&format!("echo first > {path}/note; sync; sysctl -w vm.dirty_writeback_centisecs=0"));
    worker.run(&format!("echo second > {path}/note"));
    detach(plugin, claim);
    plugin.register(&["worker-2"]);
    let elsewhere = publish_request(&claim.volume, "worker-2", claim.capability.clone());
    plugin
        .call(async |mut client| client.controller_publish_volume(elsewhere).await)
        .expect("publish volume");
    worker.run("timeout 5 sync || true");
    plugin.unpublish(&claim.volume, "worker-2");
    // The volume is reattached before the kubelet has cleaned up the old mount.
    worker.mount(plugin, claim);
    assert_eq!(worker.run(&format!("cat {path}/note")), "first");
    worker.unmount(claim);
    detach(plugin, claim);
    assert_cleaned_up(worker);
}

/// Size of the test pattern at the start of the volume.
const PATTERN_BYTES: usize = 4 << 20;

/// Partitions the worker during writes and moves the volume to another worker. The writes queued in the first worker's
/// kernel must never be applied, even after it reconnects and is given the volume again.
fn check_partitioned_worker_is_fenced(cluster: &Cluster, plugin: &Plugin, worker: &mut Worker) {
    let raw = capability(AccessType::Block(BlockVolume {}), Mode::SingleNodeMultiWriter);
    let claim = claim(plugin, "fenced", 16 * MIB, raw);
    worker.mount(plugin, &claim);
    let path = claim.target_path();
    worker.run(&format!("for word in old new; do yes $word | head -c {PATTERN_BYTES} > /tmp/$word; done"));
    let write = format!("dd if=/tmp/old of={path} bs=64k oflag=direct conv=notrunc");
    worker.run(&format!("{write}; (while {write}; do :; done; touch /failed) > /dev/null 2>&1 &"));
    worker.run("ip link set eth0 down");
    detach(plugin, &claim);

    plugin.register(&["worker-2"]);
    let elsewhere = publish_request(&claim.volume, "worker-2", claim.capability.clone());
    let published = plugin.call(async |mut client| client.controller_publish_volume(elsewhere).await);
    let host = published.expect("publish volume").publish_context["hostNqn"].clone();
    plugin.bind(&claim.volume, &host, "127.0.0.1");
    let response = cluster.volume("fenced");
    let addresses =
        response["addresses"].as_array().into_iter().flatten().filter_map(|address| address.as_str());
    let addresses = addresses.collect::<Vec<_>>().join(",").replace(HOST_ADDRESS, "127.0.0.1");
    let pattern = tempfile::NamedTempFile::new().expect("create file");
    std::fs::write(pattern.path(), "new\n".repeat(PATTERN_BYTES / 4)).expect("write file");
    let mut write = ashlar();
    write.args(["io", "write", "--yes", "-a", &addresses, "--host-nqn", &host, "-n"]);
    write.arg(response["subsystem_nqn"].as_str().expect("field is set")).arg("--from").arg(pattern.path());
    // The nodes apply the grant after the call has returned.
    wait_until("the second worker has written", || write.status().expect("run command").success());
    plugin.unpublish(&claim.volume, "worker-2");

    let again = publish_request(&claim.volume, NAME, claim.capability.clone());
    plugin.call(async |mut client| client.controller_publish_volume(again).await).expect("publish volume");
    worker.run("ip link set eth0 up");
    worker.mount(plugin, &claim);
    // The writer must fail; it would keep running if its writes still reached the volume.
    worker.run(&format!("timeout 60 sh -c '{}'", wait_for("[ -e /failed ]")));
    worker.run(&format!("cmp -n {PATTERN_BYTES} /tmp/new {path}"));
    worker.unmount_and_detach(plugin, &claim);
    assert_cleaned_up(worker);
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn pod_data_survives_node_plugin_and_network_failures() {
    let mut cluster = cluster(4, IPV4);
    let plugin = Plugin::start(&api(&cluster));
    let mut worker = Worker::start(&cluster, Guest::builder(Kernel::V6_12, "csi"));
    check_data_persists(&plugin, &mut worker);
    let claim = claim(&plugin, "db", 64 * MIB, mount_capability("ext4"));
    check_abandoned_calls(&plugin, &mut worker, &claim);
    check_io_during_disruptions(&mut cluster, &plugin, &mut worker, &claim);
    check_force_detach(&plugin, &mut worker, &claim);
    check_partitioned_worker_is_fenced(&cluster, &plugin, &mut worker);

    // Pod deletion must succeed even if all storage nodes are down.
    worker.mount(&plugin, &claim);
    worker.run(&format!("echo third > {}/note", claim.target_path()));
    for node in &mut cluster.nodes {
        node.crash().expect("kill node");
    }
    worker.unmount(&claim);
    assert_cleaned_up(&mut worker);
    worker.finish();
}
