//! Takeovers and forced recoveries after an outage on volatile write caches (PROTOCOL R3, R31, R32).

use ashlar_io::PrimaryEpoch;

use super::*;
use crate::fixture::{apply_ok, assume_verified, cluster, id, nodes, start, view};
use crate::hosts::{ANY_HOST, Grants};
use crate::ids::{DeviceId, IdGenerator, NodeId, PoolId};
use crate::nodes::{NodeCommand, ReplicaLoss};
use crate::operator::{self, PlanError, Request};
use crate::reconcile::{FailureKey, VOLUME_TASK};
use crate::recovery::RecoveryCommand;
use crate::replicas::state::latest_data;
use crate::replicas::{
    CacheReport, CacheUse, LeftInCache, PrimaryChange, RemovedPart, ReplicaCommand, WaitStage,
};
use crate::state::{EventKind, PrimaryChangeCause, VolumeChange};
use crate::volumes::{Primary, SpecPatch, VolumePatch, WriteCache};
use crate::{Command, Entry, FeatureLevel, Outcome, Rejection, apply};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));

/// The instance of node 1 after the outage.
const RETURNED: Instance = Instance(uuid::Uuid::from_u128(101));

fn report(state: &mut State, cache: &str, stage: WaitStage) {
    let instance = state.nodes[&NodeId(id(1))].instance;
    let devices = [(DeviceId(id(1)), Some(cache.to_owned()))];
    let report = CacheReport {
        instance,
        cache_use: CacheUse::Used,
        devices: devices.into(),
        flushed_by: Vec::new(),
        wait_s: Some(60),
        stage,
    };
    apply_ok(state, Command::Node(NodeCommand::ReportCache { pool: PoolId(id(1)), report }));
}

/// Returns a volume with replicas on nodes 1 and 2. Node 1 had the cache ID `old`, has restarted and is the primary.
fn after_outage() -> State {
    let mut state = cluster(1);
    for pool in [1, 2] {
        state.pools.get_mut(&PoolId(id(pool))).expect("pool exists").is_volatile = true;
    }
    apply_ok(
        &mut state,
        Command::update_volume(
            VOLUME,
            VolumePatch { hosts: Some([ANY_HOST.to_owned()].into()), ..VolumePatch::default() },
        ),
    );
    report(&mut state, "old", WaitStage::Expired);
    start(&mut state, 1, 101);
    let primary = Some(Primary { node: NodeId(id(1)), instance: RETURNED });
    let cause = PrimaryChangeCause::NodeDown;
    apply_ok(
        &mut state,
        Command::Replica(ReplicaCommand::ChangePrimaries {
            moves: vec![PrimaryChange { volume: VOLUME, epoch: PrimaryEpoch::ZERO, primary, cause }],
        }),
    );
    state
}

fn loss_events(state: &State) -> usize {
    let kinds = state.events.values().map(|event| &event.kind);
    kinds
        .filter(|kind| matches!(kind, EventKind::Volume { change: VolumeChange::PossibleWriteLoss, .. }))
        .count()
}

/// Returns whether the state machine removes the replica on node 2.
fn remove(state: &mut State, is_incomplete: bool) -> bool {
    let volume = &state.volumes[&VOLUME];
    let removal = change(VOLUME, volume, 0, volume.segments[0].membership_epoch, ReplicaId(id(12)), None);
    let primary = volume.primary.expect("volume has a primary");
    let changes = vec![InSyncChange { is_incomplete, ..removal }];
    let outcome = apply(
        state,
        &Entry {
            now_ms: 0,
            request: None,
            command: Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes }),
        },
    );
    outcome != Ok(Outcome::Items(vec![Err(Rejection::LastInSyncReplica)]))
}

#[test]
fn leader_primary_and_state_machine_agree_on_when_one_replica_suffices() {
    for (cache, stage, suffices, events) in [
        (None, WaitStage::Returned, false, 0),
        (Some("old"), WaitStage::Returned, false, 0),
        (Some("old"), WaitStage::Waiting, true, 0),
        (Some("old"), WaitStage::Expired, true, 0),
        (Some("new"), WaitStage::Waiting, false, 0),
        (Some("new"), WaitStage::Expired, true, 1),
    ] {
        let mut state = after_outage();
        if let Some(cache) = cache {
            report(&mut state, cache, stage);
        }
        let volume = &state.volumes[&VOLUME];
        let reached = [((0, ReplicaId(id(11))), RETURNED)].into();
        let is_promoted = latest_data::latest_data(&state, volume, &volume.segments[0])
            .is_available(|node| node == NodeId(id(1)));
        let begins = begin_takeover(&state, VOLUME, volume, &reached).is_ok();
        assert_eq!([is_promoted, begins, remove(&mut state, false)], [suffices; 3], "{cache:?} {stage:?}");
        assert_eq!(loss_events(&state), events, "{cache:?} {stage:?}");
    }
}

#[test]
fn volume_without_unflushed_writes_neither_waits_nor_reports_a_loss() {
    let changes: [fn(&mut Volume); 4] = [
        |volume| volume.spec.write_cache = WriteCache::WriteThrough,
        |volume| volume.unflushed.left = LeftInCache::Nothing,
        |volume| volume.grants = Grants::default(),
        |volume| volume.grants.add(ANY_HOST).is_read_only = true,
    ];
    let reached = [((0, ReplicaId(id(11))), RETURNED)].into();
    for (index, change) in changes.into_iter().enumerate() {
        let mut state = after_outage();
        assert_eq!(retained_writes(&state, &state.volumes[&VOLUME], &reached), Retained::Unreported);
        report(&mut state, "new", WaitStage::Returned);
        assert_eq!(retained_writes(&state, &state.volumes[&VOLUME], &reached), Retained::Flushed);
        change(state.volumes.get_mut(&VOLUME).expect("volume exists"));
        let volume = &state.volumes[&VOLUME];
        assert_eq!(retained_writes(&state, volume, &reached), Retained::All, "{index}");
        assert!(begin_takeover(&state, VOLUME, volume, &reached).is_ok(), "{index}");
    }
}

#[test]
fn takeover_assumes_a_loss_for_an_unknown_cache_history_at_every_feature_level() {
    for feature_level in [FeatureLevel::OLDEST, FeatureLevel::NEWEST] {
        let mut state = State { feature_level, ..after_outage() };
        state.pools.get_mut(&PoolId(id(1))).expect("pool exists").cache = None;
        report(&mut state, "new", WaitStage::Returned);
        state.pools.get_mut(&PoolId(id(1))).expect("pool exists").is_volatile = false;
        let reached = [((0, ReplicaId(id(11))), RETURNED)].into();
        assert_eq!(retained_writes(&state, &state.volumes[&VOLUME], &reached), Retained::Flushed);
    }
}

#[test]
fn replica_with_an_unknown_cache_history_waits_although_no_drive_has_a_cache_now() {
    let mut state = after_outage();
    let pools = [1, 2].map(|number| PoolId(id(number)));
    for pool in pools {
        state.pools.get_mut(&pool).expect("pool exists").cache = None;
    }
    report(&mut state, "new", WaitStage::Waiting);
    for pool in pools {
        state.pools.get_mut(&pool).expect("pool exists").is_volatile = false;
    }
    let reached = [((0, ReplicaId(id(11))), RETURNED)].into();
    assert_eq!(
        begin_takeover(&state, VOLUME, &state.volumes[&VOLUME], &reached),
        Err(TakeoverBlocked::RequiredReplicaUnreachable { segment: 0, replica: ReplicaId(id(12)) })
    );
}

#[test]
fn running_replica_is_not_trusted_after_its_device_was_reopened() {
    let mut state = after_outage();
    let instance = state.nodes[&NodeId(id(2))].instance;
    report(&mut state, "new", WaitStage::Returned);
    let reached = [((0, ReplicaId(id(11))), RETURNED), ((0, ReplicaId(id(12))), instance)].into();
    assert_eq!(
        begin_takeover(&state, VOLUME, &state.volumes[&VOLUME], &reached).map(|removals| removals.len()),
        Ok(1)
    );
    let replicas = vec![(SegmentId { volume: VOLUME, index: 0 }, ReplicaId(id(12)))];
    apply_ok(
        &mut state,
        Command::Node(NodeCommand::ReportReplicaLoss { replicas, loss: ReplicaLoss::Cache }),
    );
    let volume = &state.volumes[&VOLUME];
    assert_eq!(
        begin_takeover(&state, VOLUME, volume, &reached),
        Ok(Vec::new()),
        "each may have writes that the other lost"
    );
    assert_ne!(retained_writes(&state, volume, &reached), Retained::All);
}

#[test]
fn surplus_replica_stays_while_it_may_have_the_only_cache() {
    for (cache, is_removed) in [("new", false), ("old", true)] {
        let mut state = after_outage();
        report(&mut state, cache, WaitStage::Expired);
        apply_ok(
            &mut state,
            Command::update_volume(VOLUME, SpecPatch { replica_count: Some(1), ..SpecPatch::default() }),
        );
        let epoch = state.volumes[&VOLUME].segments[0].membership_epoch;
        let segment = SegmentId { volume: VOLUME, index: 0 };
        let replica = ReplicaId(id(12));
        assume_verified(&mut state, segment, replica, RemovedPart::Replica);
        let command = Command::Replica(ReplicaCommand::Remove { segment, epoch, replica });
        let outcome = apply(&mut state, &Entry { now_ms: 0, request: None, command });
        assert_eq!(outcome.err(), (!is_removed).then_some(Rejection::LastInSyncReplica), "{cache}");
    }
}

#[test]
fn damaged_member_is_not_awaited_once_it_has_restarted() {
    let mut state = after_outage();
    assert!(!remove(&mut state, true), "its device may return with the cache");
    start(&mut state, 2, 102);
    assert!(remove(&mut state, true));
    assert_eq!(loss_events(&state), 1);
}

#[test]
fn recovery_gives_up_a_node_only_once_it_is_declared_lost() {
    let mut state = after_outage();
    let node = NodeId(id(2));
    let recover = |state: &mut State, live| -> Result<Outcome, PlanError> {
        let request = Request::RecoverVolume { volume: VOLUME, from: NodeId(id(1)) };
        let command = operator::plan(view(state, &live), &request, &mut IdGenerator::new(1))?;
        Ok(apply(state, &Entry { now_ms: 0, request: None, command })?)
    };
    let key = FailureKey { volume: Some(VOLUME), node: Some(NodeId(id(1))), task: VOLUME_TASK.to_owned() };
    apply_ok(&mut state, Command::SetFailure { key, message: Some("unreachable".to_owned()) });
    recover(&mut state, nodes([1, 2, 3])).expect_err("a failing takeover does not make a running node lost");
    apply_ok(&mut state, Command::Node(NodeCommand::SetDown { node, is_down: true }));
    let refusal = recover(&mut state, nodes([1, 3])).expect_err("the node may return");
    assert!(refusal.to_string().contains("`ashlar node mark-lost n2`"), "{refusal}");
    apply_ok(&mut state, Command::Recovery(RecoveryCommand::MarkNodeLost { node }));
    assert_eq!(recover(&mut state, nodes([1, 3])), Ok(Outcome::Done));
    let segment = &state.volumes[&VOLUME].segments[0];
    assert!(segment.in_sync().eq([ReplicaId(id(11))]), "{segment:?}");
    assert_eq!(segment.replicas.len(), 2, "{segment:?}");
    assert_eq!(loss_events(&state), 1);
}

#[test]
fn mirror_is_recovered_although_its_failed_pool_has_another_device() {
    let mut state = cluster(1);
    let live = nodes([1, 2, 3]);
    let node = NodeId(id(1));
    state.pools.get_mut(&PoolId(id(2))).expect("pool exists").node = node;
    for (device, is_missing) in [(21, true), (22, false)] {
        let row =
            serde_json::json!({ "pool": id(1), "path": "/x", "is_missing": is_missing, "capacity_bytes": 0 });
        state.devices.insert(DeviceId(id(device)), serde_json::from_value(row).expect("valid device"));
    }
    let volume = state.volumes.get_mut(&VOLUME).expect("volume exists");
    let stale = volume.segments.get_mut(0).and_then(|segment| segment.replicas.get_mut(&ReplicaId(id(12))));
    if let Some(replica) = stale {
        replica.in_sync = None;
        replica.is_blank = false;
    }
    volume.blocked_nodes.insert(node);
    let request = Request::RecoverVolume { volume: VOLUME, from: node };
    operator::plan(view(&state, &live), &request, &mut IdGenerator::new(1))
        .expect_err("the device may return");
    apply_ok(&mut state, Command::Node(NodeCommand::MarkDeviceLost { device: DeviceId(id(21)) }));
    let command =
        operator::plan(view(&state, &live), &request, &mut IdGenerator::new(1)).expect("plan recovery");
    assert_eq!(apply(&mut state, &Entry { now_ms: 0, request: None, command }), Ok(Outcome::Done));
    assert!(state.volumes[&VOLUME].segments[0].in_sync().eq([ReplicaId(id(12))]));
}
