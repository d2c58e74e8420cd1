//! Tests of the trash: its commands, its expiry, and the choice of what is purged early (CONTROL C62, C64).

use super::*;
use crate::fixture::{
    SEGMENT_BYTES, apply_ok, cluster, id, new_volume, nodes, report_usage, set_scheduling, view,
};
use crate::ids::{Instance, NodeId, SnapshotId, VolumeId};
use crate::nodes::{self, SchedulingState};
use crate::operator::{self, Request};
use crate::rebuild::{DrainSet, Rebuild};
use crate::replicas::{PrimaryChange, ReplicaCommand};
use crate::report::{Consumer, SharedSpace};
use crate::snapshots::{Proposer, SnapshotCommand, SnapshotUsage};
use crate::state::PrimaryChangeCause;
use crate::trash::{Relief, relief_for_request};
use crate::volumes::{Deletion, NewVolume, Primary, SpecPatch, Volume, VolumeCommand, VolumePatch};
use crate::{Entry, Outcome, Rejection, apply};

const HOUR_S: u64 = 3600;

fn volume(number: u128) -> VolumeId {
    VolumeId(id(number))
}

/// Returns three pools of 100 segments each, with the bugs that `ops/scripts/check-bugs` injects.
fn new_cluster(volumes: u128) -> State {
    let mut state = cluster(volumes);
    state.bugs = std::env::var("ASHLAR_BUGS").unwrap_or_default().parse().expect("names of bugs");
    state
}

fn try_apply(state: &mut State, command: Command) -> Result<Outcome, Rejection> {
    apply(state, &Entry { now_ms: 0, request: None, command })
}

fn change(state: &mut State, change: TrashCommand) -> Result<Outcome, Rejection> {
    try_apply(state, Command::Trash(change))
}

fn delete(state: &mut State, number: u128) {
    apply_ok(
        state,
        Command::Volume(VolumeCommand::Delete { volume: volume(number), deletion: Deletion::ToTrash }),
    );
}

fn undelete(state: &mut State, number: u128, name: &str) -> Result<Outcome, Rejection> {
    change(
        state,
        TrashCommand::Undelete {
            volume: volume(number),
            name: name.to_owned(),
            stays_closed: false,
            becomes_thin: false,
        },
    )
}

/// Lets a trashed volume pass the minimum time.
fn age(state: &mut State, number: u128) {
    let reference =
        queries::trashed_volume(state, volume(number)).expect("volume is in the trash").reference();
    change(state, TrashCommand::RecordAges { ages_s: vec![(reference, HOUR_S as u32)] }).expect("record age");
}

fn assign_primary(state: &mut State, number: u128) -> Proposer {
    let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
    let assignment = PrimaryChange {
        volume: volume(number),
        epoch: state.volumes[&volume(number)].primary_epoch,
        primary: Some(primary),
        cause: PrimaryChangeCause::Unassigned,
    };
    apply_ok(state, Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![assignment] }));
    Proposer { volume: volume(number), primary, epoch: state.volumes[&volume(number)].primary_epoch }
}

/// Deletes a volume, whose primary then reports that its first `written` segments are full and the others empty.
fn delete_with_data(state: &mut State, number: u128, written: u32) {
    delete(state, number);
    let proposer = assign_primary(state, number);
    let usage = SnapshotUsage { allocated_bytes: SEGMENT_BYTES, ..SnapshotUsage::default() };
    let segments = (0..written).map(|index| (index, usage)).collect();
    let revision = state.volumes[&volume(number)].history.revision;
    apply_ok(state, Command::Snapshot(SnapshotCommand::ReportUsage { proposer, revision, segments }));
}

fn trashed(state: &State) -> Vec<u128> {
    queries::trashed(state).iter().map(|trashed| trashed.id.0.as_u128()).collect()
}

fn plan_creation(view: ClusterView<'_>, number: u128, segments: u64, replica_count: u32) -> Option<Command> {
    let new = NewVolume {
        spec: SpecPatch { replica_count: Some(replica_count), ..SpecPatch::default() },
        ..new_volume(number, segments * SEGMENT_BYTES)
    };
    let request = Request::CreateVolume { volume: volume(number), new };
    operator::plan(view, &request, &mut IdGenerator::new(number as u64)).ok()
}

/// Returns a cluster whose volumes have these numbers of segments, and are numbered from 1.
fn cluster_with(segments: &[u64], replica_count: u32) -> State {
    let mut state = new_cluster(0);
    for (number, segments) in (1..).zip(segments) {
        let command = plan_creation(view(&state, &nodes([1, 2, 3])), number, *segments, replica_count);
        apply_ok(&mut state, command.expect("volume fits"));
    }
    state
}

/// Returns the volumes that `commands` purge.
fn purged_by(commands: &[Command]) -> Vec<u128> {
    let mut numbers = Vec::new();
    for command in commands {
        if let Command::Trash(TrashCommand::Purge { volumes, .. }) = command {
            numbers.extend(volumes.iter().map(|reference| reference.volume.0.as_u128()));
        }
    }
    numbers
}

/// Returns the volumes that are purged for a new one of `segments` on all nodes.
fn purged_for(state: &State, segments: u64) -> Vec<u128> {
    let live = nodes([1, 2, 3]);
    match relief_for_request(view(state, &live), None, |view| plan_creation(view, 99, segments, 3).is_some())
    {
        Relief::Purge(command) => purged_by(&[*command]),
        Relief::Pending | Relief::Impossible => Vec::new(),
    }
}

/// Runs a pass of a leader that has led for `elapsed_s`, and applies its commands.
fn reconcile(trash: &mut Trash, state: &mut State, elapsed_s: u64, now_ms: u64) {
    let live = nodes([1, 2, 3]);
    let view = ClusterView { now_ms, ..view(state, &live) };
    for command in trash.plan(view, Duration::from_secs(elapsed_s), &mut IdGenerator::new(0)).commands {
        apply_ok(state, command);
    }
}

#[test]
fn undeleted_volume_has_its_replicas_and_grants_but_no_attachment() {
    let mut state = new_cluster(1);
    let granted = "nqn.2014-08.org.example:web".to_owned();
    let attached = format!("nqn.2026-01.io.ashlar:host.web.0000000000000000.{}", id(7));
    apply_ok(
        &mut state,
        Command::update_volume(
            volume(1),
            VolumePatch { hosts: Some([granted.clone(), attached].into()), ..VolumePatch::default() },
        ),
    );
    let before = state.volumes[&volume(1)].clone();

    delete(&mut state, 1);
    assert!(state.find_volume("v1").is_none());
    assert!(state.volumes[&volume(1)].grants.is_empty());
    undelete(&mut state, 1, "v1").expect("undelete volume");

    let after = &state.volumes[&volume(1)];
    assert_eq!(after.segments, before.segments);
    assert!(after.grants.all_hosts().eq([&granted]));
}

#[test]
fn name_is_free_while_its_volumes_are_in_the_trash() {
    let mut state = new_cluster(2);
    delete(&mut state, 1);
    delete(&mut state, 2);
    undelete(&mut state, 2, "v1").expect("take the name of the other volume");
    assert!(undelete(&mut state, 1, "v1").is_err());
    delete(&mut state, 2);
    assert_eq!(trashed(&state), [1, 2]);
    undelete(&mut state, 1, "v1").expect("undelete volume");
}

#[test]
fn protected_volume_is_not_deleted_in_any_way() {
    let mut state = new_cluster(1);
    let protect = |is_protected| {
        Command::update_volume(
            volume(1),
            SpecPatch { is_protected: Some(is_protected), ..SpecPatch::default() },
        )
    };
    apply_ok(&mut state, protect(true));
    let to_trash = Command::Volume(VolumeCommand::Delete { volume: volume(1), deletion: Deletion::ToTrash });
    for command in [
        Command::Volume(VolumeCommand::Delete { volume: volume(1), deletion: Deletion::Permanent }),
        to_trash,
    ] {
        assert!(matches!(try_apply(&mut state, command), Err(Rejection::Protected(_))));
    }
    apply_ok(&mut state, protect(false));
    delete(&mut state, 1);
}

#[test]
fn late_purge_spares_a_volume_that_was_undeleted() {
    let mut state = new_cluster(1);
    delete(&mut state, 1);
    let purge = TrashCommand::Purge {
        volumes: vec![queries::trashed(&state)[0].reference()],
        cause: PurgeCause::Expired,
    };
    undelete(&mut state, 1, "v1").expect("undelete volume");
    assert!(change(&mut state, purge.clone()).is_err());
    delete(&mut state, 1);
    assert!(change(&mut state, purge).is_err());
    assert_eq!(trashed(&state), [1]);
}

#[test]
fn full_trash_drops_empty_and_old_volumes_but_no_recent_data() {
    let mut state = new_cluster(4);
    for (number, written) in [(1, 1), (2, 1), (3, 0), (4, 1)] {
        delete_with_data(&mut state, number, written);
    }
    age(&mut state, 2);
    // Copies of the last one fill the trash. Their replicas do not matter here.
    let template = state.volumes[&volume(4)].clone();
    let mut purged_with = |count: usize| {
        for number in 5..=count as u128 {
            state.volumes.insert(volume(number), template.clone());
        }
        purged_by(plan_surplus(&state).as_slice())
    };
    assert!(purged_with(TRASH_VOLUMES_MAX).is_empty());
    assert_eq!(purged_with(TRASH_VOLUMES_MAX + 1), [3]);
    assert_eq!(purged_with(TRASH_VOLUMES_MAX + 9), [3, 2]);
}

#[test]
fn only_a_request_purges_data_during_the_minimum_time() {
    let mut state = cluster_with(&[60], 3);
    delete_with_data(&mut state, 1, 60);
    assert!(purged_for(&state, 60).is_empty());
    let volumes = vec![queries::trashed(&state)[0].reference()];
    for cause in [
        PurgeCause::TrashFull,
        PurgeCause::PoolNearFull,
        PurgeCause::BlockedRequest,
        PurgeCause::BlockedRebuild,
    ] {
        assert!(change(&mut state, TrashCommand::Purge { volumes: volumes.clone(), cause }).is_err());
    }
    let mut leader = Trash::default();
    reconcile(&mut leader, &mut state, 0, 0);
    reconcile(&mut leader, &mut state, HOUR_S, 0);
    assert_eq!(purged_for(&state, 60), [1]);
}

#[test]
fn volume_returns_thin_only_if_its_reservation_is_taken() {
    for (other_segments, is_thin) in [(40, false), (60, true)] {
        let mut state = cluster_with(&[60], 3);
        delete_with_data(&mut state, 1, 1);
        let other = plan_creation(view(&state, &nodes([1, 2, 3])), 2, other_segments, 3);
        apply_ok(&mut state, other.expect("the trash is charged only for its data"));
        undelete(&mut state, 1, "v1").expect("undelete volume");
        assert_eq!(state.volumes[&volume(1)].spec.is_thin, is_thin);
        assert!(state.pools.values().all(|pool| pool.provisioned_bytes <= pool.capacity_bytes));
    }
}

#[test]
fn purged_volume_remains_for_its_snapshots() {
    let mut state = new_cluster(1);
    assign_primary(&mut state, 1);
    let volumes = [volume(1)].into();
    let create =
        SnapshotCommand::Create { snapshot: SnapshotId(id(5)), name: "s".into(), volumes, policy: None };
    apply_ok(&mut state, Command::Snapshot(create));
    snapshots::assume_sealed(&mut state, volume(1));
    delete(&mut state, 1);
    let volumes = vec![queries::trashed(&state)[0].reference()];
    change(&mut state, TrashCommand::Purge { volumes, cause: PurgeCause::Requested }).expect("purge volume");
    assert_eq!(state.volumes.get(&volume(1)).map(Volume::has_head), Some(false));
    assert!(undelete(&mut state, 1, "v1").is_err());
}

#[test]
fn retention_survives_a_new_leader_and_ignores_the_wall_clock() {
    let mut state = new_cluster(1);
    delete(&mut state, 1);
    let next_year_ms = 365 * 24 * HOUR_S * 1000;
    let mut first = Trash::default();
    reconcile(&mut first, &mut state, 0, next_year_ms);
    reconcile(&mut first, &mut state, 20 * HOUR_S, next_year_ms);
    let mut second = Trash::default();
    reconcile(&mut second, &mut state, 0, 0);
    reconcile(&mut second, &mut state, 4 * HOUR_S - 1, 0);
    assert_eq!(trashed(&state), [1]);
    reconcile(&mut second, &mut state, 4 * HOUR_S, 0);
    assert!(state.volumes.is_empty());
}

#[test]
fn request_purges_the_oldest_volumes_that_it_needs_and_none_if_it_fails_anyway() {
    let mut state = cluster_with(&[5, 30, 20, 40], 3);
    for (number, written) in [(1, 5), (2, 30), (3, 20)] {
        delete_with_data(&mut state, number, written);
        age(&mut state, number);
    }
    assert!(purged_for(&state, 5).is_empty());
    assert_eq!(purged_for(&state, 10), [1]);
    assert_eq!(purged_for(&state, 40), [1, 2]);
    assert_eq!(purged_for(&state, 60), [1, 2, 3]);
    assert!(purged_for(&state, 61).is_empty());
}

#[test]
fn request_waits_for_space_that_is_being_freed() {
    for deletion in [Deletion::Permanent, Deletion::ToTrash] {
        let mut state = cluster_with(&[50, 50], 3);
        delete_with_data(&mut state, 1, 50);
        age(&mut state, 1);
        apply_ok(&mut state, Command::Volume(VolumeCommand::Delete { volume: volume(2), deletion }));
        let live = nodes([1, 2, 3]);
        let relief =
            relief_for_request(view(&state, &live), None, |view| plan_creation(view, 99, 40, 3).is_some());
        assert_eq!(relief, Relief::Pending);
    }
}

#[test]
fn low_unreserved_space_purges_only_old_volumes_with_data_in_the_pool() {
    let mut state = cluster_with(&[10; 5], 3);
    for (number, written) in [(1, 10), (2, 0), (3, 10), (4, 10)] {
        delete_with_data(&mut state, number, written);
    }
    for number in 2..=4 {
        age(&mut state, number);
    }
    let node = NodeId(id(1));
    let mut purged_with = |free_segments: u64, largest| {
        let mut reports = report_usage(&mut state, 1, 0);
        let mut report = reports.latest(node).expect("node has reported").0.clone();
        let limit_bytes = 100 * SEGMENT_BYTES;
        let used_bytes = limit_bytes - free_segments * SEGMENT_BYTES;
        let space = SharedSpace { limit_bytes, used_bytes, unprovisioned_bytes: 0, largest };
        report.summary.shared_space.insert(PoolId(id(1)), space);
        reports.insert(node, report);
        let live = nodes([1, 2, 3]);
        purged_by(plan_relief(ClusterView { reports: &reports, ..view(&state, &live) }).as_slice())
    };
    let writer = Some(Consumer { volume: volume(5), bytes: SEGMENT_BYTES });
    assert!(purged_with(11, writer).is_empty());
    assert_eq!(purged_with(9, writer), [3]);
    assert!(purged_with(0, None).is_empty(), "no write can lack space");
}

#[test]
fn drain_counts_old_trash_as_free_and_purges_what_it_needs() {
    let mut state = cluster_with(&[45, 30, 45], 2);
    let live = nodes([1, 2, 3]);
    let leaving = DrainSet::node(NodeId(id(3)));
    assert!(nodes::check_drain_capacity(view(&state, &live), &leaving).is_err());
    delete_with_data(&mut state, 2, 30);
    delete_with_data(&mut state, 3, 45);
    assert!(nodes::check_drain_capacity(view(&state, &live), &leaving).is_err());
    age(&mut state, 2);
    age(&mut state, 3);
    assert!(nodes::check_drain_capacity(view(&state, &live), &leaving).is_ok());

    set_scheduling(&mut state, 3, SchedulingState::Draining);
    let plan = Rebuild::new(None).plan(view(&state, &live), Duration::ZERO, &mut IdGenerator::new(77));
    assert_eq!(purged_by(&plan.commands), [2]);
}
