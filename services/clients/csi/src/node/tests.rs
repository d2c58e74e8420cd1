//! Tests of the node plugin on a fake host, including a crash after every side effect and the status code table in
//! `docs/reference/csi.md`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use ashlar_attach::filesystem::FormatProgress;
use ashlar_attach::host::fake::{FakeHost, FakeState, HOST_NQN, STUCK, UNKNOWN, addresses, keys_of};
use ashlar_attach::host::{Controller, Mount};
use ashlar_proto::v1::{BindHostRequest, HostBinding, HostKeys, RequiredSecurity, Volume};
use tonic::{Code, Request, Status};
use uuid::Uuid;

use super::{Cluster, MultipathPolicy, Node, Service};
use ashlar_csi::v1::node_server::Node as _;
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use ashlar_csi::v1::{
    CapacityRange, NodeExpandVolumeRequest, NodeGetInfoRequest, NodeGetVolumeStatsRequest,
    NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest,
    VolumeCapability,
};

pub(super) const ID: Uuid = Uuid::from_u128(9);
const STAGED: &str = "/kubelet/staging";
pub(super) const TARGET: &str = "/kubelet/pod/volume";

impl Cluster for FakeHost {
    async fn attached_volume(&self, id: Uuid, host_nqn: &str) -> Result<Volume, Status> {
        let volume = self.state().volume.clone();
        if volume.uid == id.to_string() && volume.host_nqns.iter().any(|allowed| allowed == host_nqn) {
            return Ok(volume);
        }
        Err(Status::not_found("volume not found or not published to this host"))
    }

    async fn bind(&self, request: BindHostRequest) -> Result<(), Status> {
        let BindHostRequest { host_nqn, addresses, any_address, generate_keys, keys, .. } = request;
        let bound = self.apply_effect(|state| {
            let volume = &mut state.volume;
            let has_keys = generate_keys || keys == Some(keys_of(&host_nqn));
            if has_keys {
                volume.keyed_host_nqns = vec![host_nqn.clone()];
            }
            let keys_lost = !has_keys && volume.host_bindings.iter().any(|binding| binding.keys_lost);
            volume.host_bindings =
                vec![HostBinding { host_nqn, addresses, any_address, keys_lost, claimable: false }];
        });
        bound.map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn host_keys(&self, host_nqn: &str) -> Result<HostKeys, Status> {
        Ok(keys_of(host_nqn))
    }

    async fn register(&self, node: &str) -> Result<(), Status> {
        let registered = self.apply_effect(|state| {
            state.registered.insert(node.to_owned());
        });
        registered.map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn record_format(
        &self,
        _: Uuid,
        _: &str,
        filesystem: &str,
        progress: FormatProgress,
    ) -> Result<(), Status> {
        let recorded = self.apply_effect(|state| {
            state.volume.filesystem = filesystem.to_owned();
            state.volume.formatting = progress == FormatProgress::Started;
        });
        recorded.map_err(|error| Status::unavailable(error.to_string()))
    }
}

/// The requested way of accessing a volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    /// The file system type, or `None` for raw block access.
    filesystem: Option<&'static str>,
    is_read_only: bool,
}

pub(super) const EXT4: Access = Access { filesystem: Some("ext4"), is_read_only: false };

fn capability(access: Access) -> Option<VolumeCapability> {
    let mount = |name: &str| MountVolume { fs_type: name.to_owned(), ..MountVolume::default() };
    let access_type =
        access.filesystem.map_or(AccessType::Block(BlockVolume {}), |name| AccessType::Mount(mount(name)));
    let access_mode = Some(AccessMode { mode: Mode::SingleNodeSingleWriter.into() });
    Some(VolumeCapability { access_type: Some(access_type), access_mode })
}

/// Calls a method for the volume with this id.
async fn call(fake: &FakeHost, method: &str, id: Uuid, access: Access) -> Result<(), Status> {
    call_on(&node(fake), method, id, access, TARGET).await
}

pub(super) fn node(fake: &FakeHost) -> Arc<Node<FakeHost, FakeHost>> {
    Arc::new(Node::new(
        "here".to_owned(),
        HashMap::new(),
        fake.clone(),
        fake.clone(),
        MultipathPolicy::Required,
    ))
}

pub(super) async fn call_on(
    node: &Node<FakeHost, FakeHost>,
    method: &str,
    id: Uuid,
    access: Access,
    target: &str,
) -> Result<(), Status> {
    let volume_id = id.to_string();
    let staging_target_path = STAGED.to_owned();
    let target_path = target.to_owned();
    let volume_capability = capability(access);
    match method {
        "NodeStageVolume" => {
            let publish_context = [("hostNqn".to_owned(), HOST_NQN.to_owned())].into();
            let volume_context = HashMap::new();
            let request = NodeStageVolumeRequest {
                volume_id,
                publish_context,
                staging_target_path,
                volume_capability,
                volume_context,
            };
            node.stage(request).await
        }
        "NodeUnstageVolume" => {
            node.unstage(NodeUnstageVolumeRequest { volume_id, staging_target_path }).await
        }
        "NodePublishVolume" => {
            let request = NodePublishVolumeRequest {
                volume_id,
                staging_target_path,
                target_path,
                volume_capability,
                readonly: access.is_read_only,
                publish_context: [("hostNqn".to_owned(), HOST_NQN.to_owned())].into(),
                ..NodePublishVolumeRequest::default()
            };
            node.publish(request).await
        }
        "NodeUnpublishVolume" => node.unpublish(NodeUnpublishVolumeRequest { volume_id, target_path }).await,
        "NodeExpandVolume" => {
            let capacity_range = Some(CapacityRange { required_bytes: 1 << 30, limit_bytes: 0 });
            let volume_path = target_path;
            let request = NodeExpandVolumeRequest {
                volume_id,
                volume_path,
                capacity_range,
                ..NodeExpandVolumeRequest::default()
            };
            node.expand(request).await.map(drop)
        }
        "NodeGetVolumeStats" => {
            let volume_path = target_path;
            let request = NodeGetVolumeStatsRequest { volume_id, volume_path, staging_target_path };
            node.stats(request).await.map(drop)
        }
        other => panic!("unknown method: {other}"),
    }
}

struct CrashRun {
    final_state: FakeState,
    /// False if the call completed before the crash was due.
    was_killed: bool,
}

/// Calls `method`, simulates a crash after `effects` side effects, if given, and retries.
async fn killed_after(state: &FakeState, effects: Option<usize>, method: &str, access: Access) -> CrashRun {
    let fake = FakeHost::from(FakeState { effects_left: effects, ..state.clone() });
    let was_killed = call(&fake, method, ID, access).await.is_err();
    fake.state().effects_left = None;
    if was_killed {
        call(&fake, method, ID, access).await.expect("retry after crash");
    }
    // Missing paths are connected in the background.
    node(&fake).reconcile_all().await.expect("reconcile paths");
    tokio::task::yield_now().await;
    let final_state = fake.state().clone();
    CrashRun { final_state, was_killed }
}

#[tokio::test]
async fn retry_after_crash_at_any_point_reaches_same_state() {
    let xfs = Access { filesystem: Some("xfs"), is_read_only: true };
    for access in [EXT4, xfs, Access { filesystem: None, is_read_only: false }] {
        let initial = FakeHost::new(ID).state().clone();
        let mut state = initial.clone();
        let mut kills = 0;
        for method in [
            "NodeStageVolume",
            "NodePublishVolume",
            "NodeExpandVolume",
            "NodeUnpublishVolume",
            "NodeUnstageVolume",
        ] {
            if method == "NodeExpandVolume" {
                state.volume.size_bytes *= 2;
            }
            let expected = killed_after(&state, None, method, access).await.final_state;
            for effects in 0.. {
                let run = killed_after(&state, Some(effects), method, access).await;
                assert_eq!(
                    run.final_state, expected,
                    "{method} for {access:?}, killed after {effects} effects"
                );
                if !run.was_killed {
                    break;
                }
                kills += 1;
            }
            state = expected;
            if access.filesystem.is_some() && method == "NodeExpandVolume" {
                assert_eq!(state.filesystem_bytes, state.volume.size_bytes);
            }
        }
        assert!(kills >= 7, "{kills}");
        assert_eq!(state.controllers, initial.controllers);
        assert_eq!(state.mounts, initial.mounts);
    }
}

#[tokio::test]
async fn clone_is_not_formatted_and_is_grown_unless_read_only() {
    for (read_only, expected_bytes) in [(false, 1 << 30), (true, 1 << 29)] {
        let mut state = FakeHost::new(ID).state().clone();
        state.volume.filesystem = "ext4".to_owned();
        state.volume.read_only = read_only;
        let content = Some(("ext4".to_owned(), FormatProgress::Finished));
        let fake = FakeHost::from(FakeState { content, has_files: true, filesystem_bytes: 1 << 29, ..state });
        call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
        let state = fake.state();
        assert_eq!(state.mounts[0].is_read_only, read_only);
        assert_eq!(state.filesystem_bytes, expected_bytes);
    }
}

#[tokio::test]
async fn reconciler_tracks_volume_addresses() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    let moved = "10.0.0.3:4420";
    fake.state().volume.addresses = vec!["10.0.0.1:4420".to_owned(), moved.to_owned()];
    let node = node(&fake);
    // The new path is connected in the background.
    while !addresses(&fake.state()).contains(&moved.parse().expect("parse address")) {
        node.reconcile_all().await.expect("reconcile paths");
        tokio::task::yield_now().await;
    }
    node.reconcile_all().await.expect("reconcile paths");
    assert_eq!(addresses(&fake.state()).len(), 2, "the old path should be removed");
    // After a detach, live paths are kept while the volume is mounted.
    fake.state().volume.host_nqns.clear();
    node.reconcile_all().await.expect("reconcile paths");
    assert_eq!(fake.state().controllers.len(), 2);
    fake.state().mounts.clear();
    node.reconcile_all().await.expect("reconcile paths");
    assert_eq!(fake.state().controllers.len(), 0);
}

#[tokio::test]
async fn dead_paths_of_detached_volume_are_disconnected() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    fake.state().volume.host_nqns.clear();
    fake.state().is_unreachable = true;
    node(&fake).reconcile_all().await.expect("reconcile paths");
    assert!(fake.state().controllers.is_empty(), "dead paths would block I/O forever");
}

/// A forced detach bypasses the host, and the kubelet does not restage a volume that it never unstaged.
#[tokio::test]
async fn publish_restages_reattached_volume() {
    let fake = FakeHost::new(ID);
    let raw = Access { filesystem: None, ..EXT4 };
    call(&fake, "NodeStageVolume", ID, raw).await.expect("stage volume");
    let new_host_nqn = HOST_NQN.replace("0007", "0008");
    fake.state().volume.host_nqns = vec![new_host_nqn.clone()];
    let request = NodePublishVolumeRequest {
        volume_id: ID.to_string(),
        publish_context: [("hostNqn".to_owned(), new_host_nqn.clone())].into(),
        staging_target_path: STAGED.to_owned(),
        target_path: TARGET.to_owned(),
        volume_capability: capability(raw),
        ..NodePublishVolumeRequest::default()
    };
    node(&fake).publish(request).await.expect("publish volume");
    let state = fake.state();
    assert!(
        !state.controllers.is_empty()
            && state.controllers.iter().all(|controller| controller.host_nqn == new_host_nqn)
    );
}

#[tokio::test]
async fn reconciler_disables_loss_timeout_on_external_paths() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    let expected = fake.state().controllers.clone();
    fake.state().controllers[0].reconnects_forever = false;
    node(&fake).reconcile_all().await.expect("reconcile paths");
    assert_eq!(fake.state().controllers, expected);
}

/// Without multipath, a second path would be a separate disk, so the host cannot fail over.
#[tokio::test]
async fn replicated_volume_requires_multipath_unless_overridden() {
    let fake = FakeHost::new(ID);
    fake.state().multipath_disabled = true;
    fake.state().volume.spec_mut().replica_count = 2;
    let error =
        call(&fake, "NodeStageVolume", ID, EXT4).await.expect_err("staging without multipath should fail");
    assert_eq!(error.code(), Code::FailedPrecondition);
    let remedies = ["nvme_core.multipath=Y", "--allow-single-path"];
    assert!(remedies.iter().all(|remedy| error.message().contains(remedy)), "{error}");
    let single_path =
        Node::new("here".to_owned(), HashMap::new(), fake.clone(), fake.clone(), MultipathPolicy::Optional);
    let single_path = Arc::new(single_path);
    for _ in 0..2 {
        call_on(&single_path, "NodeStageVolume", ID, EXT4, TARGET)
            .await
            .expect("stage with single path allowed");
        single_path.reconcile_all().await.expect("reconcile paths");
        tokio::task::yield_now().await;
        assert_eq!(fake.state().controllers.len(), 1);
    }
    call(&fake, "NodeUnstageVolume", ID, EXT4).await.expect("unstage volume");
    fake.state().volume.spec_mut().replica_count = 1;
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage single-replica volume");
}

#[tokio::test]
async fn failing_volume_does_not_block_reconciliation_of_others() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    let stuck = Controller {
        name: STUCK.to_owned(),
        volume: Uuid::from_u128(1),
        ..fake.state().controllers[0].clone()
    };
    fake.state().controllers.push(stuck);
    // The stuck controller belongs to a detached volume that sorts before the healthy one.
    fake.state().volume.addresses.truncate(1);
    node(&fake).reconcile_all().await.expect("reconcile paths");
    assert_eq!(fake.state().controllers.len(), 2, "one path of the volume, and the one that is stuck");
}

#[tokio::test]
async fn unstage_completes_when_volume_is_unreachable() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    fake.state().is_unreachable = true;
    call(&fake, "NodeUnstageVolume", ID, EXT4).await.expect("unstage volume");
    let state = fake.state();
    assert!(state.mounts.is_empty() && state.controllers.is_empty());
    // Disconnecting takes up to 10 s of the 30 s budget.
    assert!(state.waited < Duration::from_secs(20), "{:?}", state.waited);
}

#[tokio::test]
async fn unstage_waits_for_writeback_on_live_volume() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    fake.state().flush_timeouts = 2;
    let staged = fake.state().clone();
    for _ in 0..2 {
        let error = call(&fake, "NodeUnstageVolume", ID, EXT4).await.expect_err("flush should time out");
        assert_eq!(error.code(), Code::Unavailable);
        let state = fake.state();
        assert_eq!(state.controllers, staged.controllers);
        assert_eq!(state.mounts, staged.mounts);
    }
    call(&fake, "NodeUnstageVolume", ID, EXT4).await.expect("unstage after flush");
    assert!(fake.state().controllers.is_empty());
}

#[tokio::test]
async fn data_of_an_unknown_kind_is_never_formatted() {
    let fake = FakeHost::new(ID);
    let data = Some((UNKNOWN.to_owned(), FormatProgress::Finished));
    fake.state().content.clone_from(&data);
    for filesystem in ["ext4", "xfs"] {
        let access = Access { filesystem: Some(filesystem), ..EXT4 };
        let error = call(&fake, "NodeStageVolume", ID, access).await.expect_err("staging should fail");
        assert_eq!(error.code(), Code::FailedPrecondition);
        assert!(error.message().contains("unknown"), "{error}");
        assert_eq!(fake.state().content, data);
    }
    // The exception is data left by an interrupted format.
    fake.state().volume.filesystem = "ext4".to_owned();
    fake.state().volume.formatting = true;
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("restart interrupted format");
}

/// A bind mount of a device node remains after the device is removed.
#[tokio::test]
async fn publish_replaces_stale_raw_block_mount() {
    let fake = FakeHost::new(ID);
    let raw = Access { filesystem: None, ..EXT4 };
    call(&fake, "NodeStageVolume", ID, raw).await.expect("stage volume");
    call(&fake, "NodePublishVolume", ID, raw).await.expect("publish volume");
    let expected = fake.state().mounts.clone();
    fake.state().mounts[0].root.push_str("//deleted");
    call(&fake, "NodePublishVolume", ID, raw).await.expect("publish over stale mount");
    assert_eq!(fake.state().mounts, expected);
}

/// The kubelet's own bind mounts do not count as users, even when they outlive the published mount.
#[tokio::test]
async fn single_writer_check_ignores_kubelet_mounts() {
    let devices_dir = "/kubelet/plugins/kubernetes.io/csi/volumeDevices";
    let raw = Access { filesystem: None, ..EXT4 };
    for (access, target, kubelet_mount, other) in [
        (EXT4, TARGET.to_owned(), "/kubelet/pods/1/volume-subpaths/pv/app/0".to_owned(), "/kubelet/other"),
        (raw, format!("{devices_dir}/publish/pv/1"), format!("{devices_dir}/pv/dev/1"), "/kubelet/other"),
    ] {
        let fake = FakeHost::new(ID);
        let node = node(&fake);
        call_on(&node, "NodeStageVolume", ID, access, &target).await.expect("stage volume");
        call_on(&node, "NodePublishVolume", ID, access, &target).await.expect("publish volume");
        let published = fake.state().mounts.last().expect("find published mount").clone();
        fake.state().mounts.insert(0, Mount { mount_point: kubelet_mount.into(), ..published });
        call_on(&node, "NodePublishVolume", ID, access, &target).await.expect("repeat publish");
        let error = call_on(&node, "NodePublishVolume", ID, access, other)
            .await
            .expect_err("second writer should be rejected");
        assert_eq!(error.code(), Code::FailedPrecondition);
        call_on(&node, "NodeUnpublishVolume", ID, access, &target).await.expect("unpublish volume");
        call_on(&node, "NodePublishVolume", ID, access, &target).await.expect("publish after unpublish");
    }
}

fn code_name(result: &Result<(), Status>) -> &'static str {
    match result.as_ref().map_err(Status::code) {
        Ok(()) => "OK",
        Err(Code::NotFound) => "NOT_FOUND",
        Err(Code::AlreadyExists) => "ALREADY_EXISTS",
        Err(Code::FailedPrecondition) => "FAILED_PRECONDITION",
        Err(Code::Aborted) => "ABORTED",
        Err(_) => "something else",
    }
}

#[tokio::test]
async fn status_codes_match_documented_table() {
    let document = include_str!("../../../../../docs/reference/csi.md");
    let rows: Vec<Vec<&str>> = document
        .lines()
        .filter(|line| line.starts_with("| Node"))
        .map(|line| line.split('|').map(str::trim).filter(|cell| !cell.is_empty()).collect())
        .collect();
    assert_eq!(rows.len(), 6);
    let prerequisites = |method: &str| match method {
        "NodeStageVolume" => &[][..],
        "NodeUnstageVolume" | "NodePublishVolume" => &["NodeStageVolume"],
        _ => &["NodeStageVolume", "NodePublishVolume"],
    };
    for row in rows {
        let [method, repeated, other, unknown, in_use, concurrent] = row[..] else { panic!("{row:?}") };
        let fake = FakeHost::new(ID);
        for earlier in prerequisites(method) {
            call(&fake, earlier, ID, EXT4).await.expect("call method");
        }
        let check = |case: &str, expected: &str, result: Result<(), Status>| {
            assert!(
                expected == "-" || code_name(&result) == expected,
                "{method}, {case}: got {result:?}, expected {expected}"
            );
        };
        if in_use != "-" {
            // Publish the volume for another workload.
            let node = node(&fake);
            call_on(&node, "NodePublishVolume", ID, EXT4, "/kubelet/other").await.expect("publish volume");
            check("in use", in_use, call(&fake, method, ID, EXT4).await);
            call_on(&node, "NodeUnpublishVolume", ID, EXT4, "/kubelet/other")
                .await
                .expect("unpublish volume");
        }
        let node = node(&fake);
        let guard = node.locks.try_acquire(&ID.to_string()).expect("acquire lock");
        check("concurrent", concurrent, call_on(&node, method, ID, EXT4, TARGET).await);
        drop(guard);
        check("unknown", unknown, call(&fake, method, Uuid::from_u128(1), EXT4).await);
        if other != "-" {
            let first = Access { is_read_only: true, ..EXT4 };
            call(&fake, method, ID, first).await.expect("call method");
            let access =
                if method == "NodeStageVolume" { Access { filesystem: Some("xfs"), ..EXT4 } } else { EXT4 };
            check("other", other, call(&fake, method, ID, access).await);
        } else {
            call(&fake, method, ID, EXT4).await.expect("call method");
            check("repeated", repeated, call(&fake, method, ID, EXT4).await);
        }
    }
}

#[tokio::test]
async fn node_info_reports_configured_topology() {
    let reported_topology = async |topology: &[(&str, &str)]| {
        let topology = topology.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let fake = FakeHost::new(ID);
        let node = Node::new("here".to_owned(), topology, fake.clone(), fake, MultipathPolicy::Optional);
        let result = Service(Arc::new(node)).node_get_info(Request::new(NodeGetInfoRequest {})).await;
        result.expect("get node info").into_inner().accessible_topology
    };
    assert_eq!(reported_topology(&[]).await, None, "no topology without labels");
    let zone =
        reported_topology(&[("topology.kubernetes.io/zone", "a")]).await.expect("topology is reported");
    assert_eq!(zone.segments["topology.kubernetes.io/zone"], "a");
}

#[tokio::test]
async fn missing_field_takes_precedence_over_unknown_volume() {
    let node = node(&FakeHost::new(ID));
    let id = || "unknown".to_owned();
    let path = || TARGET.to_owned();
    let mut results = Vec::new();
    for (path, volume_capability) in [(String::new(), capability(EXT4)), (path(), None)] {
        let stage = NodeStageVolumeRequest {
            volume_id: id(),
            staging_target_path: path.clone(),
            volume_capability: volume_capability.clone(),
            ..Default::default()
        };
        let publish = NodePublishVolumeRequest {
            volume_id: id(),
            target_path: path,
            volume_capability,
            ..Default::default()
        };
        results.extend([node.stage(stage).await, node.publish(publish).await]);
    }
    results.extend([
        node.unstage(NodeUnstageVolumeRequest { volume_id: id(), ..Default::default() }).await,
        node.unpublish(NodeUnpublishVolumeRequest { volume_id: id(), ..Default::default() }).await,
        node.stats(NodeGetVolumeStatsRequest { volume_id: id(), ..Default::default() }).await.map(drop),
        node.expand(NodeExpandVolumeRequest { volume_id: id(), ..Default::default() }).await.map(drop),
    ]);
    let codes: Vec<_> = results.into_iter().map(|result| result.map_err(|status| status.code())).collect();
    assert_eq!(codes, [Err(Code::InvalidArgument); 8]);

    let unstaged = NodePublishVolumeRequest {
        volume_id: ID.to_string(),
        target_path: path(),
        volume_capability: capability(EXT4),
        ..Default::default()
    };
    assert_eq!(node.publish(unstaged).await.map_err(|status| status.code()), Err(Code::FailedPrecondition));
}

#[tokio::test]
async fn volume_is_not_found_at_a_path_where_it_is_not_mounted() {
    let fake = FakeHost::new(ID);
    for method in ["NodeStageVolume", "NodePublishVolume"] {
        call(&fake, method, ID, EXT4).await.expect("mount volume");
    }
    for method in ["NodeGetVolumeStats", "NodeExpandVolume"] {
        for path in ["/kubelet/other", "some/path"] {
            let result = call_on(&node(&fake), method, ID, EXT4, path).await;
            assert_eq!(result.map_err(|status| status.code()), Err(Code::NotFound), "{method} at {path}");
        }
    }
}

#[tokio::test]
async fn node_info_registers_the_node_but_does_not_depend_on_the_cluster() {
    let fake = FakeHost::new(ID);
    for (effects_left, is_registered) in [(0, false), (1, true)] {
        fake.state().effects_left = Some(effects_left);
        Service(node(&fake)).node_get_info(Request::new(NodeGetInfoRequest {})).await.expect("get node info");
        assert_eq!(fake.state().registered.contains("here"), is_registered);
    }
}

#[tokio::test]
async fn read_only_attachment_is_mounted_without_writing() {
    let fake = FakeHost::new(ID);
    let code = async |method| call(&fake, method, ID, EXT4).await.map_err(|status| status.code());
    fake.state().volume.read_only_host_nqns = vec![HOST_NQN.to_owned()];
    fake.state().volume.set_health(ashlar_proto::v1::VolumeHealth::Healthy);
    assert_eq!(code("NodeStageVolume").await, Err(Code::FailedPrecondition), "the volume is blank");
    fake.state().content = Some(("ext4".to_owned(), FormatProgress::Finished));
    for method in ["NodeStageVolume", "NodeStageVolume", "NodePublishVolume", "NodePublishVolume"] {
        assert_eq!(code(method).await, Ok(()), "{method}");
    }
    assert!(fake.state().mounts.iter().all(|mount| mount.is_read_only));
    assert_eq!(code("NodeExpandVolume").await, Err(Code::FailedPrecondition));
    let is_abnormal = async || {
        let request = NodeGetVolumeStatsRequest {
            volume_id: ID.to_string(),
            volume_path: TARGET.to_owned(),
            ..Default::default()
        };
        node(&fake)
            .stats(request)
            .await
            .expect("get statistics")
            .volume_condition
            .expect("field is set")
            .abnormal
    };
    assert!(!is_abnormal().await);
    fake.state().volume.read_only_host_nqns.clear();
    assert!(is_abnormal().await, "a writable attachment has a read-only file system");
}

#[tokio::test]
async fn journal_of_a_read_only_attachment_is_replayed_in_an_overlay_that_no_crash_leaks() {
    for (effects, is_retried) in (0..9).flat_map(|effects| [(effects, false), (effects, true)]) {
        let fake = FakeHost::new(ID);
        fake.state().volume.read_only_host_nqns = vec![HOST_NQN.to_owned()];
        fake.state().content = Some(("ext4".to_owned(), FormatProgress::Finished));
        fake.state().needs_recovery = true;
        fake.state().effects_left = Some(effects);
        let staged = call(&fake, "NodeStageVolume", ID, EXT4).await;
        assert!(staged.is_ok() || effects < 8, "staging has more side effects than are tested");
        fake.state().effects_left = None;
        if is_retried {
            call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
            call(&fake, "NodePublishVolume", ID, EXT4).await.expect("publish volume");
            assert!(fake.state().mounts.iter().all(|mount| mount.is_read_only && mount.device == "254:0"));
            call(&fake, "NodeUnpublishVolume", ID, EXT4).await.expect("unpublish volume");
        }
        call(&fake, "NodeUnstageVolume", ID, EXT4).await.expect("unstage volume");
        let state = fake.state();
        assert_eq!(state.overlay, None);
        assert!(state.mounts.is_empty());
        assert!(state.controllers.is_empty());
    }
}

#[tokio::test]
async fn staged_file_system_conflicts_with_raw_access() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    let result = call(&fake, "NodeStageVolume", ID, Access { filesystem: None, ..EXT4 }).await;
    assert_eq!(code_name(&result), "ALREADY_EXISTS");
}

#[tokio::test]
async fn failed_mount_does_not_reveal_its_flags() {
    let fake = FakeHost::new(ID);
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    fake.state().mounts.clear();
    // The check of the file system and the creation of the mount point succeed.
    fake.state().effects_left = Some(2);
    let mount = MountVolume { mount_flags: vec!["secret".to_owned()], ..MountVolume::default() };
    let request = NodeStageVolumeRequest {
        volume_id: ID.to_string(),
        publish_context: [("hostNqn".to_owned(), HOST_NQN.to_owned())].into(),
        staging_target_path: STAGED.to_owned(),
        volume_capability: capability(EXT4)
            .map(|capability| VolumeCapability { access_type: Some(AccessType::Mount(mount)), ..capability }),
        ..Default::default()
    };
    let error = node(&fake).stage(request).await.expect_err("the mount fails");
    assert!(error.message().contains("run mount") && !error.message().contains("secret"), "{error}");
}

#[tokio::test]
async fn every_path_of_a_keyed_attachment_authenticates() {
    let fake = FakeHost::new(ID);
    fake.state().volume.keyed_host_nqns.push(HOST_NQN.to_owned());
    fake.state().volume.spec_mut().required_security =
        Some(RequiredSecurity { authentication: true, tls: true });
    for (option, remedy) in [("dhchap_secret", "CONFIG_NVME_HOST_AUTH"), ("concat", "CONFIG_NVME_TCP_TLS")] {
        fake.state().missing_option = Some(option);
        let refusal = call(&fake, "NodeStageVolume", ID, EXT4).await.expect_err("the kernel has no support");
        assert_eq!(refusal.code(), Code::FailedPrecondition);
        assert!(refusal.message().contains(remedy), "{refusal}");
    }
    fake.state().missing_option = None;
    call(&fake, "NodeStageVolume", ID, EXT4).await.expect("stage volume");
    fake.state().volume.addresses.push("10.0.0.3:4420".to_owned());
    node(&fake).reconcile_all().await.expect("reconcile paths");
    tokio::task::yield_now().await;
    assert_eq!(addresses(&fake.state()).len(), 3);
}
