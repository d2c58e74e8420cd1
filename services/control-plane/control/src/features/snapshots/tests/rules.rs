//! Tests of individual rules for snapshots and clones, through requests and the reconcilers.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::PrimaryEpoch;

use super::model::{HELD_BYTES, Model};
use crate::cluster::ControlMember;
use crate::command::Command;
use crate::fixture::{SEGMENT_BYTES, apply_ok, id, minutely_policy, new_volume, set_own_policy, view};
use crate::health::Kind;
use crate::hosts::{GrantHost, HostCommand};
use crate::ids::{DeviceId, DiskId, Layer, MemberId, NodeId, PoolId, SegmentId, SnapshotId, VolumeId};
use crate::nodes::NodeCommand;
use crate::operator::{PlanError, Request};
use crate::policies::{Policy, Retention, Timing};
use crate::recovery::{self, Adoption, RecoveryCommand, VolumeRecord};
use crate::replicas::{PrimaryChange, ReplicaCommand};
use crate::revision::HistoryRevision;
use crate::snapshots::queries::history;
use crate::snapshots::{
    ANCESTORS_MAX, AbortCause, Access, CopyStage, SNAPSHOTS_MAX, SealStage, SnapshotCommand, SnapshotError,
    SnapshotRef, SnapshotState, SnapshotUsage, TEMPORARY_PREFIX, health,
};
use crate::state::{ClusterChange, PrimaryChangeCause, State};
use crate::volumes::{
    Deletion, FailureDomain, NewVolume, Source, SpecPatch, VolumeCommand, VolumePatch, adoption_condition,
};
use crate::{Entry, Rejection, apply};

/// The space for the head of one segment in packs.
pub(super) const PACKED_BYTES: u64 = SEGMENT_BYTES + (8 << 20);

/// Returns a cluster with one volume of one segment, in the first pools.
pub(super) fn cluster(capacities: &[u64], replica_count: u32) -> (Model, VolumeId) {
    let mut model = Model::new(capacities);
    let volume = model.create(1, replica_count).expect("create volume");
    model.fail_over();
    (model, volume)
}

#[track_caller]
pub(super) fn refusal<T: std::fmt::Debug>(result: Result<T, impl Into<PlanError>>) -> SnapshotError {
    match result.map_err(Into::into) {
        Err(PlanError::Rejected(Rejection::Snapshot(error))) => error,
        other => panic!("unexpected result {other:?}"),
    }
}

fn states(model: &Model, volume: VolumeId) -> Vec<(u32, SnapshotState)> {
    model.state.volumes[&volume].history.snapshots.iter().map(|(layer, item)| (layer.0, item.state)).collect()
}

fn provisioned(model: &Model) -> u64 {
    model.state.pools[&PoolId(id(1))].provisioned_bytes
}

fn last_event(model: &Model) -> String {
    model.state.events.values().next_back().expect("log has events").kind.to_string()
}

fn delete(model: &mut Model, source: SnapshotRef) {
    model
        .change(SnapshotCommand::Delete { snapshot: source.snapshot, volume: None })
        .expect("delete snapshot");
}

pub(super) fn update(
    model: &mut Model,
    volume: VolumeId,
    edit: impl FnOnce(&mut VolumePatch),
) -> Result<(), PlanError> {
    let mut patch = VolumePatch::default();
    edit(&mut patch);
    model.execute(&Request::UpdateVolume { volume, patch })
}

#[test]
fn group_is_ready_after_its_last_seal_and_aborted_by_any_new_epoch() {
    let (mut model, first) = cluster(&[20, 20], 2);
    let second = model.create(1, 2).expect("create volume");
    assert!(matches!(refusal(model.request(&[first, second])), SnapshotError::NoPrimary(_)));
    model.fail_over();
    model.request(&[first, second]).expect("request group");
    model.seal(first);
    assert_eq!(states(&model, first), [(0, SnapshotState::Pending)]);
    assert!(matches!(refusal(model.request(&[first])), SnapshotError::Pending { .. }));
    let stale = model.proposer(second).expect("volume has a primary");
    let cause = PrimaryChangeCause::Requested;
    let moves =
        vec![PrimaryChange { volume: second, epoch: stale.epoch, primary: Some(stale.primary), cause }];
    model.apply(Command::Replica(ReplicaCommand::ChangePrimaries { moves })).expect("raise epoch");
    assert_eq!(states(&model, first), []);
    assert_eq!(states(&model, second), []);
    assert!(last_event(&model).ends_with("was aborted: a primary changed"));

    model.request(&[first, second]).expect("request group");
    let late = SnapshotCommand::Seal {
        proposer: stale,
        layer: Layer(1),
        segments: BTreeMap::new(),
        stage: SealStage::Persisted,
    };
    assert_eq!(model.change(late), Err(Rejection::NotPrimary(second)));
    model
        .change(SnapshotCommand::Abort { volume: first, layer: Layer(0), cause: AbortCause::Failed })
        .expect("abort");
    for volume in [first, second] {
        model.seal(volume);
    }
    assert_eq!([first, second].map(|volume| states(&model, volume)), [[(1, SnapshotState::Ready)]; 2]);
}

#[test]
fn creation_is_idempotent_by_name() {
    let (mut model, volume) = cluster(&[20, 20], 2);
    let other = model.create(1, 2).expect("create volume");
    let source = model.snapshot(volume);
    let again = |model: &mut Model, volume| {
        let snapshot = SnapshotId(id(9));
        let name = source.snapshot.to_string();
        model.change(SnapshotCommand::Create { snapshot, name, volumes: [volume].into(), policy: None })
    };
    assert_eq!(again(&mut model, volume), Ok(()));
    assert_eq!(states(&model, volume).len(), 1);
    model.fail_over();
    assert_eq!(again(&mut model, other), Ok(()));
    assert_eq!(states(&model, other).len(), 1);
    let snapshot = SnapshotId(id(10));
    let name = source.snapshot.to_string();
    let volumes = [volume, other].into();
    let group = model.change(SnapshotCommand::Create { snapshot, name, volumes, policy: None });
    assert!(matches!(group, Err(Rejection::AlreadyExists(_))), "two snapshots do not make a group");
}

#[test]
fn snapshot_reserves_the_worst_case_until_the_primary_reports() {
    let (mut model, volume) = cluster(&[3], 1);
    let first = model.request(&[volume]).expect("request snapshot");
    assert_eq!(provisioned(&model), 2 * PACKED_BYTES);
    model.seal(volume);
    assert_eq!(provisioned(&model), PACKED_BYTES + HELD_BYTES);
    let proposer = model.proposer(volume).expect("primary");
    let revision = model.state.volumes[&volume].history.revision;
    let report = |revision, held_bytes, cells| SnapshotCommand::ReportUsage {
        proposer,
        revision,
        segments: [(0, SnapshotUsage { held_bytes, cells, ..SnapshotUsage::default() })].into(),
    };
    assert!(matches!(
        model.change(report(HistoryRevision(revision.0 - 1), 0, 0)),
        Err(Rejection::StaleEpoch { .. })
    ));
    assert!(matches!(model.change(report(revision, u64::MAX, 0)), Err(Rejection::Invalid(_))));
    model.change(report(revision, SEGMENT_BYTES, 0)).expect("report usage");
    let text = refusal(model.request(&[volume])).to_string();
    assert!(
        text.contains("needs another 72 MiB in pool n1/p to stay fully writable, but only 56 MiB"),
        "{text}"
    );
    model.set_capacity(1, 6);
    let second = model.snapshot(volume);
    for source in [SnapshotRef { volume, snapshot: first }, second] {
        delete(&mut model, source);
    }
    assert_eq!(provisioned(&model), PACKED_BYTES + HELD_BYTES, "nothing has been reclaimed yet");
    model.serve(volume);
    assert_eq!(provisioned(&model), PACKED_BYTES);
}

#[test]
fn limits_are_enforced() {
    let (mut model, volume) = cluster(&[100], 1);
    let group = Vec::from_iter((0..65).map(|number| VolumeId(id(number))));
    assert_eq!(refusal(model.request(&group)), SnapshotError::GroupSize(65));
    let mut source = model.snapshot(volume);
    for _ in 1..ANCESTORS_MAX {
        let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
        source = model.snapshot(clone);
    }
    let deepest = model.clone_snapshot(source, |_| {}).expect("every snapshot can be cloned");
    assert!(matches!(refusal(model.request(&[deepest])), SnapshotError::TooManyAncestors(_)));
    let history = &mut model.state.volumes.get_mut(&volume).expect("volume exists").history;
    let first = history.snapshots[&Layer(0)].clone();
    let layers = 0..SNAPSHOTS_MAX as u32;
    history.head = Layer(layers.end);
    history.snapshots = BTreeMap::from_iter(layers.map(|layer| (Layer(layer), first.clone()))).into();
    assert!(matches!(refusal(model.request(&[volume])), SnapshotError::TooManySnapshots(_)));
}

/// Creates a volume with one replica, and 32 shards per segment of 1 GiB.
fn create_sharded(model: &mut Model, number: u128, bytes: u64) -> VolumeId {
    let volume = VolumeId(id(number));
    let new = NewVolume {
        spec: SpecPatch { replica_count: Some(1), has_thick_snapshots: Some(true), ..SpecPatch::default() },
        segment_bytes: 1 << 30,
        shards: 32,
        ..new_volume(number, bytes)
    };
    model.execute(&Request::CreateVolume { volume, new }).expect("create volume");
    volume
}

#[test]
fn small_volume_provisions_packs_only_for_shards_with_data() {
    let mut model = Model::new(&[1]);
    let volume = create_sharded(&mut model, 1, 8 << 20);
    model.snapshot(volume);
    assert_eq!(provisioned(&model), (20 << 20) + HELD_BYTES);
}

#[test]
fn families_must_fit_the_devices_of_their_pool() {
    let mut model = Model::new(&[20]);
    let pool = PoolId(id(1));
    let add_device = |model: &mut Model, number, mib: u64| {
        let device = DeviceId(id(number));
        let path = String::new();
        let capacity_bytes = mib << 20;
        let command = Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path,
            is_missing: false,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes,
        });
        model.apply(command).expect("add device");
    };
    for number in 1..=10 {
        add_device(&mut model, number, if number == 1 { 70 } else { 30 });
    }
    // Each volume has two shards of 10 MiB, and a snapshot adds 4 MiB to each.
    let [root, unrelated] = [1, 2].map(|number| create_sharded(&mut model, number, 8 << 20));
    let source = model.snapshot(root);
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    model.clone_snapshot(source, |_| {}).expect("clone snapshot again");
    model.snapshot(unrelated);
    for error in [
        refusal(model.clone_snapshot(source, |_| {})),
        refusal(model.request(&[root])),
        refusal(model.request(&[clone])),
    ] {
        assert!(error.to_string().contains("needs 2 x 44 MiB, each on a single device"), "{error}");
    }
    let grow = update(&mut model, clone, |patch| patch.bytes = Some(256 << 20));
    assert!(matches!(refusal(grow), SnapshotError::FamilyTooLarge { .. }));
    model.change(SnapshotCommand::Flatten { volume: clone }).expect("start flatten");
    assert!(model.settle());
    model.clone_snapshot(source, |_| {}).expect("the flattened clone has left the family");
    add_device(&mut model, 11, 44);
    model.clone_snapshot(source, |_| {}).expect("the new device takes one family");
    assert!(matches!(refusal(model.clone_snapshot(source, |_| {})), SnapshotError::FamilyTooLarge { .. }));
}

#[test]
fn capacity_of_a_pool_limits_the_shards_of_its_clones() {
    // 256 GiB allow 8,192 shards, and each clone inherits in 512.
    let mut model = Model::new(&[4096]);
    let root = create_sharded(&mut model, 1, 17 << 30);
    model.unwritten.insert(SegmentId { volume: root, index: 16 });
    let source = model.snapshot(root);
    let attach = |model: &mut Model| {
        model.clone_snapshot(source, |new| {
            new.source = Source::Snapshot { snapshot: source, access: Access::ReadOnly }
        })
    };
    let clones: [_; 16] = std::array::from_fn(|count| {
        let mut found = Vec::new();
        health::check_health(view(&model.state, &model.live_nodes), &mut found);
        assert_eq!(found.iter().any(|condition| condition.kind == Kind::CloneCountHigh), count >= 13);
        attach(&mut model).expect("clone snapshot")
    });
    assert!(matches!(
        refusal(attach(&mut model)),
        SnapshotError::TooManyClones { shards: 8704, max: 8192, .. }
    ));
    model.execute(&Request::DeleteVolume { volume: clones[0] }).expect("delete clone");
    attach(&mut model).expect("clone snapshot");
}

#[test]
fn remedy_for_a_dependency_suits_the_kind_of_clone() {
    for (access, remedy) in [
        (Some(Access::ReadWrite), "flatten or delete the clone"),
        (Some(Access::ReadOnly), "delete the clone"),
        (None, "delete the snapshots from before"),
    ] {
        let (mut model, root) = cluster(&[20, 20], 2);
        let source = model.snapshot(root);
        let volume = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
        let source = model.snapshot(volume);
        let initial = access.unwrap_or(Access::ReadWrite);
        let leaf = model
            .clone_snapshot(source, |new| new.source = Source::Snapshot { snapshot: source, access: initial })
            .expect("clone snapshot");
        if access.is_none() {
            model.snapshot(leaf);
            model.execute(&Request::DeleteVolume { volume: leaf }).expect("delete volume");
        }
        let text = refusal(model.change(SnapshotCommand::Flatten { volume })).to_string();
        assert!(text.contains(&format!("; first {remedy}")), "{text}");
        let text =
            refusal(update(&mut model, volume, |patch| patch.spec.replica_count = Some(1))).to_string();
        assert!(text.contains(&format!(", or {remedy}")), "{text}");
    }
}

#[test]
fn clone_inherits_only_where_a_snapshot_had_shards() {
    let mut model = Model::new(&[40, 40, 40]);
    let root = model.create(3, 2).expect("create volume");
    model.unwritten.insert(SegmentId { volume: root, index: 2 });
    let source = model.snapshot(root);
    model.unwritten.clear();
    model.snapshot(root);
    assert!(model.clone_snapshot(source, |new| new.bytes = Some(SEGMENT_BYTES)).is_err());
    let child =
        model.clone_snapshot(source, |new| new.bytes = Some(4 * SEGMENT_BYTES)).expect("clone snapshot");
    model.unwritten.extend([1, 3].map(|index| SegmentId { volume: child, index }));
    let source = model.snapshot(child);
    let reader = model
        .clone_snapshot(source, |new| {
            new.source = Source::Snapshot { snapshot: source, access: Access::ReadOnly }
        })
        .expect("clone snapshot");
    let segments = model.state.volumes[&reader].segments.iter();
    let ancestors =
        segments.map(|segment| Vec::from_iter(segment.history.ancestors.iter().map(|item| item.volume)));
    assert_eq!(Vec::from_iter(ancestors), [vec![child, root], vec![root], vec![child], vec![]]);
    assert!(matches!(refusal(model.request(&[reader])), SnapshotError::ReadOnly(_)));
    let grow = update(&mut model, reader, |patch| patch.bytes = Some(5 * SEGMENT_BYTES));
    assert!(matches!(refusal(grow), SnapshotError::ReadOnly(_)));
}

#[test]
fn flatten_releases_a_deleted_source() {
    let (mut model, root) = cluster(&[20, 20], 2);
    let source = model.snapshot(root);
    let name = model.state.volumes[&root].name.clone();
    model.execute(&Request::DeleteVolume { volume: root }).expect("delete volume");
    assert_eq!(model.state.find_volume(&name), None);
    assert_eq!(model.state.find_volume(&root.to_string()), None);
    assert!(model.apply(Command::Host(HostCommand::Grant(GrantHost::new(root, "h")))).is_err());
    let clone = model.clone_snapshot(source, |new| new.name = name).expect("reuse the name");
    delete(&mut model, source);
    assert_eq!(states(&model, root), [(0, SnapshotState::Hidden)]);
    let own = model.snapshot(clone);
    let leaf = model.clone_snapshot(own, |_| {}).expect("clone snapshot");
    let flatten = SnapshotCommand::Flatten { volume: clone };
    assert!(matches!(refusal(model.change(flatten.clone())), SnapshotError::HasClones { .. }));
    model.execute(&Request::DeleteVolume { volume: leaf }).expect("delete volume");
    model.change(flatten).expect("start flatten");
    assert!(matches!(refusal(model.clone_snapshot(own, |_| {})), SnapshotError::Flattening(_)));
    let proposer = model.proposer(clone).expect("primary");
    let segment = SegmentId { volume: clone, index: 0 };
    let advance = |completed| SnapshotCommand::AdvanceFlatten { proposer, completed };
    assert!(model.change(advance(CopyStage::Copied)).is_err(), "nothing has been copied");
    model.set_in_sync(segment, PoolId(id(2)), false).expect("evict replica");
    model.change(advance(CopyStage::Copying)).expect("report copy");
    let record = model.state.segment(segment).expect("segment exists");
    let (_, evicted) = record.replica_in(PoolId(id(2))).expect("replica exists");
    assert!(evicted.is_blank);
    assert!(model.state.volumes.contains_key(&root));
    assert!(model.settle());
    assert_eq!(model.state.volumes.len(), 1);
    assert_eq!(provisioned(&model), PACKED_BYTES + HELD_BYTES);
}

#[test]
fn revert_needs_a_detached_volume_and_keeps_its_size_and_snapshots() {
    let (mut model, volume) = cluster(&[20, 20, 20], 2);
    let older = model.snapshot(volume);
    let newer = model.snapshot(volume);
    update(&mut model, volume, |patch| {
        patch.bytes = Some(2 * SEGMENT_BYTES);
        patch.hosts = Some(["h".to_owned()].into());
    })
    .expect("update volume");
    let host = "h".to_owned();
    for command in [
        Command::Host(HostCommand::Revoke { volume, host: host.clone() }),
        Command::Host(HostCommand::CompleteRevocation { volume, host }),
    ] {
        assert!(matches!(refusal(model.revert(older)), SnapshotError::Attached { .. }));
        model.apply(command).expect("revoke host");
    }
    for source in [older, newer] {
        model.revert(source).expect("start revert");
        assert!(model.settle());
        assert_eq!(model.state.volumes[&volume].contents.revert(), None);
    }
    assert_eq!(model.state.volumes[&volume].bytes, 2 * SEGMENT_BYTES);
    assert_eq!(states(&model, volume), [(0, SnapshotState::Ready), (1, SnapshotState::Ready)]);
}

#[test]
fn data_loss_deletes_only_missed_snapshots_and_spares_clones() {
    let (mut model, volume) = cluster(&[20, 20], 2);
    let source = model.snapshot(volume);
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    model.fail_over();
    for volume in [volume, clone] {
        model.set_in_sync(SegmentId { volume, index: 0 }, PoolId(id(2)), false).expect("evict replica");
    }
    model.snapshot(volume);
    let node = NodeId(id(1));
    model.live_nodes.remove(&node);
    for command in [
        Command::Node(NodeCommand::SetDown { node, is_down: true }),
        Command::Recovery(RecoveryCommand::MarkNodeLost { node }),
    ] {
        model.apply(command).expect("declare the node lost");
    }
    let recover =
        |model: &mut Model, volume| model.execute(&Request::RecoverVolume { volume, from: NodeId(id(2)) });
    assert!(matches!(refusal(recover(&mut model, volume)), SnapshotError::ReplicaHasClone { .. }));
    for volume in [clone, volume] {
        recover(&mut model, volume).expect("recover volume");
    }
    assert_eq!(states(&model, volume), [(0, SnapshotState::Ready)]);
}

#[test]
fn adoption_reconciles_records_of_different_ages() {
    let (mut model, root) = cluster(&[20, 20], 2);
    let backup = model.state.clone();
    let source = model.snapshot(root);
    let before_clone = model.state.clone();
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    model.fail_over();
    model.request(&[clone]).expect("request snapshot");
    let last = model.state.clone();
    model.restore(&backup, |id| if id == root { before_clone.clone() } else { last.clone() });
    assert_eq!(model.state.volumes[&clone].history.head, Layer(1));
    assert_eq!(states(&model, clone), [], "the pending snapshot is aborted");
    assert_eq!(states(&model, root), [(0, SnapshotState::Ready)]);

    // The source may be gone as soon as the copy is on record, but not earlier.
    model.execute(&Request::DeleteVolume { volume: root }).expect("delete volume");
    delete(&mut model, source);
    model.change(SnapshotCommand::Flatten { volume: clone }).expect("start flatten");
    let copying = model.state.clone();
    model.serve(clone);
    let copied = model.state.clone();
    model.serve(clone);
    let done = model.state.clone();
    for (records, is_adopted) in [(copied, true), (copying, false)] {
        model.state = done.clone();
        model.restore(&State { volumes: Default::default(), ..done.clone() }, |_| records.clone());
        assert_eq!(model.state.volumes.contains_key(&clone), is_adopted);
    }
}

#[test]
fn volume_is_not_given_up_while_its_source_or_any_node_awaits_a_report() {
    let (mut model, root) = cluster(&[20, 20, 20], 2);
    let source = model.snapshot(root);
    let volume =
        model.clone_snapshot(source, |new| new.spec.replica_count = Some(1)).expect("clone snapshot");
    assert_eq!([volume, root].map(|id| model.pools(id)), [[1].into(), [1, 2].into()]);
    let mut state = model.state.clone();
    let member = ControlMember::new(DiskId(id(1)), String::new());
    recovery::reset_for_recovery(&mut state, 1, MemberId(1), member, ClusterChange::Restored);
    let report = |node| {
        Command::Recovery(RecoveryCommand::ReportVolumes {
            node: NodeId(id(node)),
            volumes: Vec::new(),
            is_last: true,
        })
    };
    for (node, cause) in [(1, "waiting for nodes n2"), (2, "waiting for nodes n3")] {
        apply_ok(&mut state, report(node));
        let condition = adoption_condition(&state, volume).expect("the clone awaits adoption");
        assert!(condition.cause.ends_with(cause), "{condition:?}");
        let delete = Entry {
            now_ms: 0,
            request: None,
            command: Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent }),
        };
        assert!(apply(&mut state, &delete).is_err());
    }
    apply_ok(&mut state, report(3));
    assert!(state.known_volume(volume).is_none(), "no node has a replica, so the clone was deleted");
}

#[test]
fn clone_whose_deletion_is_undone_follows_the_settings_of_its_source() {
    let (mut model, root) = cluster(&[20, 20, 20], 3);
    let source = model.snapshot(root);
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    let backup = model.state.clone();
    model.execute(&Request::DeleteVolume { volume: clone }).expect("delete clone");
    update(&mut model, root, |patch| patch.spec.replica_count = Some(2)).expect("set replica count");
    update(&mut model, root, |patch| patch.spec.domain = Some(FailureDomain::Device)).expect("set domain");
    let last = std::mem::replace(&mut model.state, backup.clone());
    model.restore(&backup, |id| if id == root { last.clone() } else { backup.clone() });
    assert_eq!(model.state.volumes[&clone].spec.domain, FailureDomain::Device);
    assert!(model.settle());
    assert_eq!([root, clone].map(|id| model.pools(id).len()), [2, 2]);
}

#[test]
fn deleted_clone_is_not_revived_once_its_source_is_being_flattened() {
    for stages in 0..=3 {
        let (mut model, root) = cluster(&[20, 20], 2);
        let source = model.snapshot(root);
        let volume = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
        let source = model.snapshot(volume);
        let leaf = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
        let backup = model.state.clone();
        model.execute(&Request::DeleteVolume { volume: leaf }).expect("delete clone");
        if stages > 0 {
            model.change(SnapshotCommand::Flatten { volume }).expect("start flatten");
            for _ in 1..stages {
                model.serve(volume);
            }
        }
        let last = std::mem::replace(&mut model.state, backup.clone());
        model.restore(&backup, |id| if id == leaf { backup.clone() } else { last.clone() });
        assert_eq!(model.state.volumes.contains_key(&leaf), stages == 0);
        model
            .apply(Command::Volume(VolumeCommand::Delete { volume: leaf, deletion: Deletion::Permanent }))
            .expect("delete clone again");
        assert!(model.settle());
    }
}

#[test]
fn policy_keeps_its_newest_snapshots_across_a_revert() {
    let (mut model, volume) = cluster(&[20], 1);
    let set = |model: &mut Model, interval_s, keep| {
        let policy = Policy {
            timing: Timing::Interval(interval_s),
            retention: Retention { last: keep, ..Retention::default() },
            ..minutely_policy("often", None)
        };
        model.apply(set_own_policy(volume, policy))
    };
    for (interval_s, keep) in [(59, 1), (60, 0), (60, 1024)] {
        assert!(set(&mut model, interval_s, keep).is_err());
    }
    set(&mut model, 60, 2).expect("set policy");
    let manual = model.snapshot(volume);
    let times = |model: &mut Model, steps| {
        for _ in 0..steps {
            model.step();
        }
        BTreeSet::from_iter(
            history::all_snapshots(&model.state).map(|(.., snapshot)| snapshot.created_ms / 1000),
        )
    };
    assert_eq!(times(&mut model, 19), [0, 120, 180].into());
    model.revert(manual).expect("start revert");
    assert_eq!(times(&mut model, 6), [0, 180, 240].into());
    model.set_capacity(1, 2);
    assert_eq!(times(&mut model, 12), [0, 180, 240].into(), "nothing expires without a successor");
    assert!(model.blocked[&volume].contains("@often cannot take a snapshot: volume"));
    model.set_capacity(1, 20);
    assert_eq!(times(&mut model, 4), [0, 240, 380].into());
    assert_eq!(model.blocked.len(), 0);
}

#[test]
fn leader_deletes_an_abandoned_temporary_snapshot() {
    let (mut model, volume) = cluster(&[20], 1);
    model.snapshot(volume);
    let snapshot = SnapshotId(id(1));
    let name = format!("{TEMPORARY_PREFIX}1");
    let create = SnapshotCommand::Create { snapshot, name, volumes: [volume].into(), policy: None };
    model.change(create).expect("request snapshot");
    model.seal(volume);
    for _ in 0..6 {
        model.reconcile();
    }
    assert_eq!(states(&model, volume).len(), 2);
    model.reconcile();
    assert_eq!(states(&model, volume), [(0, SnapshotState::Ready)]);
}

#[test]
fn remedy_for_a_lost_hidden_volume_does_not_name_its_namesake() {
    let (mut model, root) = cluster(&[20], 1);
    let source = model.snapshot(root);
    let name = model.state.volumes[&root].name.clone();
    model.execute(&Request::DeleteVolume { volume: root }).expect("delete volume");
    model.clone_snapshot(source, |new| new.name = name).expect("reuse the name");
    let mut state = model.state.clone();
    let volume = state.volumes[&root].clone();
    state.volumes.remove(&root);
    let newest = VolumeRecord { as_of: Default::default(), volume };
    state.adoptions.insert(
        root,
        Adoption { newest, epoch: PrimaryEpoch::ZERO, fence: None, stored_replicas: BTreeMap::new() },
    );
    let remedy = adoption_condition(&state, root).expect("volume awaits adoption").remedy;
    let name = remedy.trim_end_matches('`').rsplit(' ').next().expect("remedy ends with a name");
    assert_eq!(state.find_volume(name), None);
    assert_eq!(history::find_hidden(&state, name), Some(root));
}

#[test]
fn leader_aborts_a_snapshot_that_stays_pending() {
    let (mut model, volume) = cluster(&[20], 1);
    model.request(&[volume]).expect("request snapshot");
    for _ in 0..30 {
        model.reconcile();
    }
    assert_eq!(states(&model, volume), [(0, SnapshotState::Pending)]);
    model.reconcile();
    assert!(states(&model, volume).is_empty());
    assert!(last_event(&model).ends_with("did not become ready in time"));
}
