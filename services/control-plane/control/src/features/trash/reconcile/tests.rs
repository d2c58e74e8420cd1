//! Tests of the trash: its commands, its expiry, and the choice of what is purged early (CONTROL C62, C64).

use super::*;
use crate::cluster::{ClusterCommand, ClusterUpdate, TrashUpdate};
use crate::fixture::{
    SEGMENT_BYTES, apply_ok, cluster, id, new_volume, nodes, report_usage, set_scheduling, view,
};
use crate::ids::{Instance, NodeId, SnapshotId, VolumeId};
use crate::nodes::{self, SchedulingState};
use crate::operator::{self, Request};
use crate::rebuild::{DrainSet, Rebuild};
use crate::replicas::{PrimaryChange, ReplicaCommand};
use crate::report::{Reports, VolumeReport};
use crate::snapshots::{self, SnapshotCommand};
use crate::state::{PrimaryChangeCause, State};
use crate::trash::{forecast, queries};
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
        TrashCommand::Undelete { volume: volume(number), name: name.to_owned(), stays_closed: false },
    )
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
    match forecast::relief_for_request(view(state, &live), |view| {
        plan_creation(view, 99, segments, 3).is_some()
    }) {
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
fn full_trash_drops_its_oldest_volume() {
    let mut state = new_cluster(3);
    let trash = Some(TrashUpdate { retention_s: None, volumes_max: Some(2) });
    let update = ClusterUpdate { trash, ..ClusterUpdate::default() };
    apply_ok(&mut state, Command::Cluster(ClusterCommand::Update { update }));
    for number in [2, 3, 1] {
        delete(&mut state, number);
    }
    assert_eq!(trashed(&state), [3, 1]);
    assert!(!state.volumes.contains_key(&volume(2)));
}

#[test]
fn purged_volume_remains_for_its_snapshots() {
    let mut state = new_cluster(1);
    let assignment = PrimaryChange {
        volume: volume(1),
        epoch: state.volumes[&volume(1)].primary_epoch,
        primary: Some(Primary { node: NodeId(id(1)), instance: Instance(id(1)) }),
        cause: PrimaryChangeCause::Unassigned,
    };
    apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![assignment] }));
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
    for number in 1..=3 {
        delete(&mut state, number);
    }
    assert!(purged_for(&state, 5).is_empty());
    assert_eq!(purged_for(&state, 10), [1]);
    assert_eq!(purged_for(&state, 20), [2]);
    assert_eq!(purged_for(&state, 40), [1, 2]);
    assert_eq!(purged_for(&state, 60), [1, 2, 3]);
    assert!(purged_for(&state, 61).is_empty());
}

#[test]
fn request_waits_for_space_that_is_being_freed() {
    let mut state = cluster_with(&[50, 50], 3);
    delete(&mut state, 1);
    apply_ok(
        &mut state,
        Command::Volume(VolumeCommand::Delete { volume: volume(2), deletion: Deletion::Permanent }),
    );
    let live = nodes([1, 2, 3]);
    let relief =
        forecast::relief_for_request(view(&state, &live), |view| plan_creation(view, 99, 50, 3).is_some());
    assert_eq!(relief, Relief::Pending);
}

#[test]
fn nearly_full_pool_purges_only_volumes_with_data_in_it() {
    let mut state = cluster_with(&[10, 10, 10], 3);
    for number in 1..=3 {
        delete(&mut state, number);
    }
    let node = NodeId(id(1));
    let mut purged_with = |free_segments: u64| {
        let reports = report_usage(&mut state, 1, (100 - free_segments) * SEGMENT_BYTES);
        let mut report = reports.latest(node).expect("node has reported").0.clone();
        for device in report.summary.devices.values_mut() {
            device.free_bytes = free_segments * SEGMENT_BYTES;
        }
        for (number, segments) in [(1, 0), (2, 10), (3, 10)] {
            let trashed_bytes = [(PoolId(id(1)), segments * SEGMENT_BYTES)].into();
            report
                .set_volume(volume(number), Some(VolumeReport { trashed_bytes, ..VolumeReport::default() }));
        }
        let mut reports = Reports::default();
        reports.insert(node, report);
        let live = nodes([1, 2, 3]);
        purged_by(plan_relief(ClusterView { reports: &reports, ..view(&state, &live) }).as_slice())
    };
    assert!(purged_with(NEAR_FULL_FREE_PERCENT + 1).is_empty());
    assert_eq!(purged_with(NEAR_FULL_FREE_PERCENT - 1), [2]);
}

#[test]
fn drain_counts_the_trash_as_free_and_purges_what_it_needs() {
    let mut state = cluster_with(&[45, 30, 45], 2);
    let live = nodes([1, 2, 3]);
    let leaving = DrainSet::node(NodeId(id(3)));
    assert!(nodes::check_drain_capacity(view(&state, &live), &leaving).is_err());
    delete(&mut state, 2);
    delete(&mut state, 3);
    assert!(nodes::check_drain_capacity(view(&state, &live), &leaving).is_ok());

    set_scheduling(&mut state, 3, SchedulingState::Draining);
    let plan = Rebuild::new(None).plan(view(&state, &live), Duration::ZERO, &mut IdGenerator::new(77));
    assert_eq!(purged_by(&plan.commands), [2]);
}
