//! Tests of failover and switchover planning.

use super::*;
use crate::command::Placement;
use crate::fixture::{apply_ok, cluster, id, nodes, start, view};
use crate::ids::{DeviceId, Instance, PoolId};
use crate::state::SchedulingState;
use crate::{Entry, apply};

fn reconcile(state: &mut State, dead: &[u128]) -> Vec<u128> {
    reconcile_at(state, 0, dead)
}

pub(crate) fn reconcile_at(state: &mut State, now_ms: u64, dead: &[u128]) -> Vec<u128> {
    let live_nodes = &state.nodes.keys().copied().filter(|node| !dead.contains(&node.0.as_u128())).collect();
    let view = ClusterView { now_ms, ..crate::fixture::view(state, live_nodes) };
    let (moves, _) = Failover::default().plan_primaries(view, Duration::ZERO, |_| true);
    let nodes = moves.iter().filter_map(|item| Some(item.primary?.node.0.as_u128())).collect();
    apply_ok(state, Command::ChangePrimaries { moves });
    nodes
}

#[test]
fn primaries_are_spread_over_replica_nodes() {
    let mut state = cluster(4);
    assert_eq!(reconcile(&mut state, &[]), [1, 2, 1, 2]);
    assert_eq!(reconcile(&mut state, &[]), [0; 0], "every volume has a primary");
    assert_eq!(reconcile(&mut state, &[1]), [2, 2]);
    assert_eq!(reconcile(&mut state, &[1, 2]), [0; 0], "no replica is available");
}

#[test]
fn drain_switches_over_to_non_draining_node() {
    let mut state = cluster(2);
    assert_eq!(reconcile(&mut state, &[]), [1, 2]);
    let drain =
        |node| Command::SetScheduling { node: NodeId(id(node)), scheduling: SchedulingState::Draining };
    apply_ok(&mut state, drain(1));
    assert_eq!(reconcile(&mut state, &[2]), [1], "node 1 is the only candidate for volume 2");
    assert_eq!(reconcile(&mut state, &[]), [2, 2]);
    apply_ok(&mut state, drain(2));
    assert_eq!(reconcile(&mut state, &[]), [0; 0], "no switchover when both nodes are draining");
}

#[test]
fn primary_selection_honors_preferred_topology() {
    let mut state = cluster(3);
    let zone = |zone: &str| BTreeMap::from([("zone".to_owned(), zone.to_owned())]);
    for (node, name) in [(1, "a"), (2, "b")] {
        state.nodes.get_mut(&NodeId(id(node))).expect("entry exists").topology = zone(name);
    }
    for volume in 1..=3 {
        state.volumes.get_mut(&VolumeId(id(volume))).expect("entry exists").preferred_topology = zone("b");
    }
    assert_eq!(reconcile(&mut state, &[]), [2, 2, 2]);
    assert_eq!(reconcile(&mut state, &[2]), [1, 1, 1]);
    assert_eq!(reconcile(&mut state, &[]), [0; 0], "topology alone does not trigger failback");
}

#[test]
fn device_drain_triggers_switchover() {
    let mut state = cluster(2);
    assert_eq!(reconcile(&mut state, &[]), [1, 2]);
    let (device, pool) = (DeviceId(id(7)), PoolId(id(1)));
    apply_ok(
        &mut state,
        Command::SetDevice { device, pool, path: "x".to_owned(), is_missing: false, capacity_bytes: 0 },
    );
    let replicas = Some(BTreeSet::from([ReplicaId(id(11))]));
    apply_ok(&mut state, Command::DrainDevice { device, replicas });
    assert_eq!(reconcile(&mut state, &[2]), [1], "node 1 is the only candidate for volume 2");
    assert_eq!(reconcile(&mut state, &[]), [2], "only the volume on the draining device moves");
}

#[test]
fn volume_waits_for_missing_device_with_last_replica() {
    let mut state = cluster(1);
    assert_eq!(reconcile(&mut state, &[2]), [1]);
    let (device, pool) = (DeviceId(id(7)), PoolId(id(1)));
    let set_device =
        |is_missing| Command::SetDevice { device, pool, path: "x".to_owned(), is_missing, capacity_bytes: 0 };
    let demote = |state: &mut State| {
        let (volume, epoch) = (VolumeId(id(1)), state.volumes[&VolumeId(id(1))].primary_epoch);
        let moves =
            vec![PrimaryChange { volume, epoch, primary: None, cause: PrimaryChangeCause::DeviceMissing }];
        apply_ok(state, Command::ChangePrimaries { moves });
    };
    demote(&mut state);
    assert_eq!(reconcile(&mut state, &[2]), [1], "no device is recorded as missing");
    apply_ok(&mut state, set_device(true));
    apply_ok(&mut state, Command::SetNodeDown { node: NodeId(id(2)), is_down: true });
    demote(&mut state);
    assert_eq!(reconcile(&mut state, &[2]), [0; 0]);
    assert_eq!(reconcile(&mut state.clone(), &[]), [2], "a node with another replica can take over");
    apply_ok(&mut state, set_device(false));
    assert_eq!(reconcile(&mut state, &[2]), [1]);
}

#[test]
fn switchover_requires_established_host_path() {
    let mut state = cluster(1);
    assert_eq!(reconcile(&mut state, &[]), [1]);
    // Add a third replica one minute after the others.
    let segment = SegmentId { volume: VolumeId(id(1)), index: 0 };
    let new = Placement { replica: ReplicaId(id(13)), pool: PoolId(id(3)) };
    let command = Command::PlaceReplica { segment, epoch: 1, new, old: None };
    apply(&mut state, &Entry { now_ms: 60_000, request: None, command }).expect("place replica");
    let (replica, joins) = (new.replica, Some(Instance(id(3))));
    let change = InSyncChange { segment, epoch: 2, primary_epoch: 1, replica, joins, is_incomplete: false };
    let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
    apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: vec![change] });
    for node in [1, 2] {
        apply_ok(
            &mut state,
            Command::SetScheduling { node: NodeId(id(node)), scheduling: SchedulingState::Draining },
        );
    }
    assert_eq!(reconcile_at(&mut state.clone(), 61_000, &[]), [0; 0], "hosts may have no path yet");
    assert_eq!(reconcile_at(&mut state.clone(), 61_000, &[1]), [2], "failover prefers an established path");
    assert_eq!(
        reconcile_at(&mut state.clone(), 61_000, &[1, 2]),
        [3],
        "failover uses a new path as a last resort"
    );
    assert_eq!(reconcile_at(&mut state, 70_000, &[]), [3]);
}

#[test]
fn restarted_node_is_promoted_only_as_last_resort() {
    let mut state = cluster(1);
    assert_eq!(reconcile(&mut state, &[]), [1]);
    start(&mut state, 1, 11);
    assert_eq!(reconcile(&mut state, &[]), [2]);
    // Leave node 2 as the only in-sync replica.
    let segment = SegmentId { volume: VolumeId(id(1)), index: 0 };
    let primary_epoch = state.volumes[&VolumeId(id(1))].primary_epoch;
    let replica = ReplicaId(id(11));
    let change =
        InSyncChange { segment, epoch: 1, primary_epoch, replica, joins: None, is_incomplete: false };
    let primary = Primary { node: NodeId(id(2)), instance: Instance(id(2)) };
    apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: vec![change] });
    start(&mut state, 2, 12);
    assert_eq!(reconcile(&mut state, &[2]), [0; 0], "the replica on node 1 is stale");
    assert_eq!(reconcile(&mut state, &[]), [2]);
}

#[test]
fn backoff_does_not_apply_to_new_instance() {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let primaries = [1, 2].map(|item| Primary { node: NodeId(id(item)), instance: Instance(id(item)) });
    let attempts = Attempts { primaries: primaries.into(), count: 2, last: Duration::ZERO };
    let failover = Failover { attempts: [(volume, attempts)].into() };
    let planned = |state: &State| {
        let (moves, _) = failover.plan_primaries(view(state, &nodes([1, 2, 3])), Duration::ZERO, |_| true);
        moves.iter().map(|item| item.primary).collect::<Vec<_>>()
    };
    assert_eq!(planned(&state), [], "both instances are in backoff");
    start(&mut state, 2, 12);
    let segment = SegmentId { volume, index: 0 };
    let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
    apply_ok(
        &mut state,
        Command::ChangePrimaries {
            moves: vec![PrimaryChange {
                volume,
                epoch: 0,
                primary: Some(primary),
                cause: PrimaryChangeCause::Requested,
            }],
        },
    );
    let change = |epoch, joins| InSyncChange {
        segment,
        epoch,
        primary_epoch: 1,
        replica: ReplicaId(id(12)),
        joins,
        is_incomplete: false,
    };
    apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: vec![change(1, None)] });
    apply_ok(
        &mut state,
        Command::ChangeInSyncSets { primary, changes: vec![change(2, Some(Instance(id(12))))] },
    );
    let moves = vec![PrimaryChange { volume, epoch: 1, primary: None, cause: PrimaryChangeCause::Failed }];
    apply_ok(&mut state, Command::ChangePrimaries { moves });
    let new = Primary { node: NodeId(id(2)), instance: Instance(id(12)) };
    assert_eq!(planned(&state), [Some(new)]);
}

#[test]
fn shutdown_never_removes_last_live_in_sync_replica() {
    let mut state = cluster(1);
    let (volume, node) = (VolumeId(id(1)), NodeId(id(2)));
    let leaves = in_sync_removals(&state, volume, node, |_| true);
    assert_eq!(leaves.iter().map(|item| (item.epoch, item.joins)).collect::<Vec<_>>(), [(1, None)]);
    let primary = Primary { node, instance: Instance(id(2)) };
    apply_ok(
        &mut state,
        Command::ChangePrimaries {
            moves: vec![PrimaryChange {
                volume,
                epoch: 0,
                primary: Some(primary),
                cause: PrimaryChangeCause::Requested,
            }],
        },
    );
    assert_eq!(
        in_sync_removals(&state, volume, node, |other| other == node),
        [],
        "the other node is unreachable"
    );
    let leaves = in_sync_removals(&state, volume, node, |_| true);
    apply_ok(&mut state, Command::ChangeInSyncSets { primary, changes: leaves });
    assert_eq!(in_sync_removals(&state, volume, NodeId(id(1)), |_| true), []);
}
