//! Tests of failover and switchover planning.

use std::collections::BTreeSet;

use ashlar_io::{MembershipEpoch, PrimaryEpoch};

use super::*;
use crate::failover::PathState::{self, Connected, Disconnected};
use crate::failover::{FailoverCommand, PathChange, connectivity};
use crate::fixture::{apply_ok, cluster, id, nodes, set_scheduling, start, view};
use crate::gray_failure::{GrayFailureCommand, Impairment, Probe};
use crate::hosts::{GrantHost, HostCommand};
use crate::ids::{DeviceId, Instance, PoolId, ReplicaId};
use crate::nodes::{NodeCommand, SchedulingState};
use crate::replicas::ReplicaCommand;
use crate::report::{BlackHole, NodeReport, Reports};
use crate::{Entry, apply};

fn reconcile(state: &mut State, dead: &[u128]) -> Vec<u128> {
    reconcile_at(state, 0, dead)
}

pub(crate) fn reconcile_at(state: &mut State, now_ms: u64, dead: &[u128]) -> Vec<u128> {
    let live_nodes = &state.nodes.keys().copied().filter(|node| !dead.contains(&node.0.as_u128())).collect();
    let view = ClusterView { now_ms, ..crate::fixture::view(state, live_nodes) };
    let (moves, _) = Failover::default().plan_primaries(view, Duration::ZERO, |_| true);
    let nodes = moves.iter().filter_map(|item| Some(item.primary?.node.0.as_u128())).collect();
    let command = Command::Replica(ReplicaCommand::ChangePrimaries { moves });
    apply(state, &Entry { now_ms, request: None, command }).expect("change primaries");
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
    let drain = |node| {
        Command::Node(NodeCommand::SetScheduling {
            node: NodeId(id(node)),
            scheduling: SchedulingState::Draining,
        })
    };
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
        state.volumes.get_mut(&VolumeId(id(volume))).expect("entry exists").spec.preferred_topology =
            zone("b");
    }
    assert_eq!(reconcile(&mut state, &[]), [2, 2, 2]);
    assert_eq!(reconcile(&mut state, &[2]), [1, 1, 1]);
    assert_eq!(reconcile(&mut state, &[]), [0; 0], "topology alone does not trigger failback");
}

#[test]
fn device_drain_triggers_switchover() {
    let mut state = cluster(2);
    assert_eq!(reconcile(&mut state, &[]), [1, 2]);
    let device = DeviceId(id(7));
    let pool = PoolId(id(1));
    apply_ok(
        &mut state,
        Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path: "x".to_owned(),
            is_missing: false,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes: 0,
        }),
    );
    let replicas = Some(BTreeSet::from([ReplicaId(id(11))]));
    apply_ok(&mut state, Command::Node(NodeCommand::DrainDevice { device, replicas }));
    assert_eq!(reconcile(&mut state, &[2]), [1], "node 1 is the only candidate for volume 2");
    assert_eq!(reconcile(&mut state, &[]), [2], "only the volume on the draining device moves");
}

#[test]
fn volume_waits_for_missing_device_with_last_replica() {
    let mut state = cluster(1);
    assert_eq!(reconcile(&mut state, &[2]), [1]);
    let device = DeviceId(id(7));
    let pool = PoolId(id(1));
    let set_device = |is_missing| {
        Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path: "x".to_owned(),
            is_missing,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes: 0,
        })
    };
    let demote = |state: &mut State| {
        let volume = VolumeId(id(1));
        let epoch = state.volumes[&VolumeId(id(1))].primary_epoch;
        let moves =
            vec![PrimaryChange { volume, epoch, primary: None, cause: PrimaryChangeCause::DeviceMissing }];
        apply_ok(state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
    };
    demote(&mut state);
    assert_eq!(reconcile(&mut state, &[2]), [1], "no device is recorded as missing");
    apply_ok(&mut state, set_device(true));
    apply_ok(&mut state, Command::Node(NodeCommand::SetDown { node: NodeId(id(2)), is_down: true }));
    demote(&mut state);
    assert_eq!(reconcile(&mut state, &[2]), [0; 0]);
    assert_eq!(reconcile(&mut state.clone(), &[]), [2], "a node with another replica can take over");
    apply_ok(&mut state, set_device(false));
    assert_eq!(reconcile(&mut state, &[2]), [1]);
}

fn report(state: &mut State, now_ms: u64, host: &str, node: u128, path: PathState) {
    let changes =
        vec![PathChange { volume: VolumeId(id(1)), host: host.to_owned(), state: Some(path), origin: None }];
    let command = Command::Failover(FailoverCommand::ReportPaths { node: NodeId(id(node)), changes });
    apply(state, &Entry { now_ms, request: None, command }).expect("report path");
}

/// Builds a volume with its primary on node 1, and hosts that connected to the given nodes at time 0.
fn connected(paths: &[(&str, u128)]) -> State {
    let mut state = cluster(1);
    assert_eq!(reconcile(&mut state, &[]), [1]);
    for &(host, node) in paths {
        apply_ok(&mut state, Command::Host(HostCommand::Grant(GrantHost::new(VolumeId(id(1)), host))));
        report(&mut state, 0, host, node, Connected);
    }
    state
}

/// Checks that the primary moves to `node` at `now_ms` and no earlier.
#[track_caller]
fn assert_moves_at(state: &mut State, now_ms: u64, node: u128) {
    assert_eq!(reconcile_at(state, now_ms - 1, &[]), [0; 0]);
    assert_eq!(reconcile_at(state, now_ms, &[]), [node]);
}

fn rebalance_targets(state: &State, now_ms: u64) -> Vec<NodeId> {
    let volume = VolumeId(id(1));
    let live_nodes = nodes([1, 2, 3]);
    let classifier = Classifier::new(ClusterView { now_ms, ..view(state, &live_nodes) });
    Candidates::new(&classifier, volume, &state.volumes[&volume]).rebalance_targets()
}

#[test]
fn new_host_has_time_to_connect_to_the_primary() {
    assert_moves_at(&mut connected(&[("a", 2)]), 3_000, 2);
}

#[test]
fn paths_from_before_a_failure_do_not_attract_the_primary() {
    let node = NodeId(id(2));
    let mut returned = connected(&[("a", 2)]);
    apply_ok(&mut returned, Command::Node(NodeCommand::SetDown { node, is_down: true }));
    apply_ok(&mut returned, Command::Node(NodeCommand::SetDown { node, is_down: false }));
    let mut restarted = connected(&[("a", 2)]);
    start(&mut restarted, 2, 99);
    for mut state in [returned, restarted] {
        assert_eq!(reconcile_at(&mut state, 60_000, &[]), [0; 0]);
        report(&mut state, 60_000, "a", 2, Connected);
        assert_moves_at(&mut state, 63_000, 2);
    }
}

#[test]
fn path_that_drops_data_counts_only_if_the_host_has_no_other() {
    // Returns the new primaries, and the nodes whose drain must wait for the host.
    let evaluate = |paths: &[(&str, u128)], black_holes: &[u128]| {
        let state = connected(paths);
        let live_nodes = nodes([1, 2, 3]);
        let mut reports = Reports::default();
        for node in black_holes.iter().map(|node| NodeId(id(*node))) {
            let mut report = NodeReport::default();
            report.summary.instance = Some(state.nodes[&node].instance);
            report.update_volume(VolumeId(id(1)), |volume| {
                volume.black_holes.insert("a".to_owned(), BlackHole::FromHost);
            });
            reports.insert(node, report);
        }
        let view = ClusterView { now_ms: 60_000, reports: &reports, ..view(&state, &live_nodes) };
        let (moves, _) = Failover::default().plan_primaries(view, Duration::ZERO, |_| true);
        let primaries = moves.iter().filter_map(|item| Some(item.primary?.node.0.as_u128()));
        let needed =
            (1..=3).filter(|node| !connectivity::replacement_paths(view, NodeId(id(*node))).is_empty());
        (Vec::from_iter(primaries), Vec::from_iter(needed))
    };
    let both = [("a", 1), ("a", 2)];
    assert_eq!(evaluate(&both, &[]), (vec![], vec![]));
    assert_eq!(evaluate(&both, &[1]), (vec![2], vec![2]));
    assert_eq!(evaluate(&both, &[2]), (vec![], vec![1]));
    assert_eq!(evaluate(&both, &[1, 2]), (vec![], vec![]));
    assert_eq!(evaluate(&[("a", 1)], &[1]), (vec![], vec![1]));
    assert_eq!(evaluate(&[("a", 1), ("a", 2), ("b", 1)], &[1]).0, [0; 0], "host b would lose the volume");
}

#[test]
fn failover_prefers_a_host_path_to_local_data() {
    let mut state = connected(&[("a", 1), ("a", 3)]);
    assert_eq!(reconcile(&mut state.clone(), &[1, 2]), [0; 0], "no replica is available");
    assert_eq!(reconcile(&mut state, &[1]), [3]);
    assert_eq!(reconcile(&mut state, &[]), [1], "the primary returns to its data");
}

#[test]
fn flapping_path_is_avoided_until_it_is_stable() {
    let mut state = connected(&[("a", 1), ("a", 2)]);
    report(&mut state, 5_000, "a", 1, Disconnected);
    assert_moves_at(&mut state, 6_000, 2);
    assert_eq!(rebalance_targets(&state, 60_000), []);
    report(&mut state, 7_000, "a", 1, Connected);
    assert_eq!([36_999, 37_000].map(|now_ms| rebalance_targets(&state, now_ms).len()), [0, 1]);
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    assert_moves_at(&mut state, 37_000, 1);
}

#[test]
fn switchover_avoids_a_node_that_is_shutting_down() {
    for mut state in [connected(&[]), connected(&[("a", 2)])] {
        set_scheduling(&mut state, 1, SchedulingState::Draining);
        assert_eq!(reconcile_at(&mut state.clone(), 60_000, &[]), [2]);
        apply_ok(
            &mut state,
            Command::Node(NodeCommand::AnnounceShutdown { node: NodeId(id(2)), instance: Instance(id(2)) }),
        );
        assert_eq!(reconcile_at(&mut state, 60_000, &[]), [0; 0]);
    }
}

/// Returns the new primaries while the large packets of node 1 are dropped.
fn plan_with_blocked_links(state: &State) -> Vec<NodeId> {
    let blocked = Probe { latency_us: 1_000_000, rate: 0 };
    let mut report = NodeReport::default();
    report.summary.instance = Some(Instance(id(1)));
    report.summary.measurements.links = nodes([2, 3]).into_iter().map(|node| (node, blocked)).collect();
    let mut reports = Reports::default();
    reports.insert(NodeId(id(1)), report);
    let live_nodes = nodes([1, 2, 3]);
    let view = ClusterView { reports: &reports, now_ms: 60_000, ..view(state, &live_nodes) };
    let (moves, _) = Failover::default().plan_primaries(view, Duration::ZERO, |_| true);
    moves.iter().filter_map(|change| Some(change.primary?.node)).collect()
}

/// Adds a segment that is in sync only on node 1.
fn add_segment_on_first_node(state: &mut State) {
    let volume = state.volumes.get_mut(&VolumeId(id(1))).expect("volume exists");
    let mut segment = volume.segments[0].clone();
    segment.replicas.get_mut(&ReplicaId(id(12))).expect("replica exists").in_sync = None;
    volume.segments.push(segment);
}

#[test]
fn impaired_primary_moves_only_to_a_node_that_reaches_every_segment() {
    let mut state = connected(&[]);
    state.bugs = std::env::var("ASHLAR_BUGS").unwrap_or_default().parse().expect("names of bugs");
    let impairment = Some(Impairment::Network);
    apply_ok(
        &mut state,
        Command::GrayFailure(GrayFailureCommand::SetImpairment { node: NodeId(id(1)), impairment }),
    );
    assert_eq!(plan_with_blocked_links(&state), [NodeId(id(2))]);
    add_segment_on_first_node(&mut state);
    assert_eq!(plan_with_blocked_links(&state), []);
    assert_eq!(reconcile_at(&mut state, 60_000, &[]), [0; 0], "a slow link to the data is no gain either");
}

#[test]
fn stranded_host_does_not_move_the_primary_across_a_blocked_link() {
    let mut state = connected(&[("a", 3)]);
    assert_eq!(reconcile_at(&mut state.clone(), 60_000, &[]), [3]);
    add_segment_on_first_node(&mut state);
    assert_eq!(plan_with_blocked_links(&state), []);
}

#[test]
fn flapping_host_rarely_pauses_the_others() {
    let mut state = connected(&[("a", 1), ("a", 2), ("b", 2)]);
    assert_moves_at(&mut state, 3_000, 2);
    report(&mut state, 4_000, "b", 1, Connected);
    report(&mut state, 4_000, "b", 2, Disconnected);
    assert_moves_at(&mut state, 13_000, 1);
}

#[test]
fn served_host_keeps_the_primary_until_it_is_revoked() {
    let mut state = connected(&[("a", 1), ("b", 2), ("c", 2)]);
    assert_eq!(reconcile_at(&mut state, 60_000, &[]), [0; 0]);
    assert_eq!(rebalance_targets(&state, 60_000), []);
    apply_ok(
        &mut state,
        Command::Host(HostCommand::Revoke { volume: VolumeId(id(1)), host: "a".to_owned() }),
    );
    assert_eq!(reconcile_at(&mut state, 60_000, &[]), [2]);
}

#[test]
fn drain_gives_a_host_time_to_reconnect() {
    let mut state = connected(&[("a", 1)]);
    set_scheduling(&mut state, 1, SchedulingState::Draining);
    report(&mut state, 60_000, "a", 1, Disconnected);
    assert_moves_at(&mut state, 65_000, 2);
}

#[test]
fn failed_switchover_returns_to_the_previous_primary_at_once() {
    let mut state = connected(&[("a", 3)]);
    let mut failover = Failover::default();
    let volume = VolumeId(id(1));
    let mut pass = |state: &mut State| {
        let live_nodes = nodes([1, 2, 3]);
        let view = ClusterView { now_ms: 60_000, ..view(state, &live_nodes) };
        let plan = failover.plan(view, Duration::ZERO, &mut IdGenerator::new(0));
        for command in plan.commands {
            apply_ok(state, command);
        }
        state.volumes[&volume].primary.map(|primary| primary.node.0.as_u128())
    };
    assert_eq!(pass(&mut state), Some(3));
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch(2),
        primary: None,
        cause: PrimaryChangeCause::Failed,
    }];
    apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
    for _ in 0..2 {
        assert_eq!(pass(&mut state), Some(1), "node 3 is in backoff");
    }
}

#[test]
fn failed_failover_does_not_delay_a_later_switchover() {
    let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
    let pick = |earlier, cause| {
        let failed = [(primary, (Duration::ZERO, earlier))].into();
        Attempts { failed, count: 9, ..Attempts::default() }.pick(
            [primary].into_iter(),
            cause,
            Duration::ZERO,
        )
    };
    assert_eq!(pick(PrimaryChangeCause::Unassigned, PrimaryChangeCause::HostPath), Some(primary));
    assert_eq!(pick(PrimaryChangeCause::Unassigned, PrimaryChangeCause::Unassigned), None);
    assert_eq!(pick(PrimaryChangeCause::HostPath, PrimaryChangeCause::HostPath), None);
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
    let change = InSyncChange {
        segment,
        epoch: MembershipEpoch(1),
        primary_epoch,
        replica,
        joins: None,
        is_incomplete: false,
    };
    let primary = Primary { node: NodeId(id(2)), instance: Instance(id(2)) };
    apply_ok(
        &mut state,
        Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: vec![change] }),
    );
    start(&mut state, 2, 12);
    assert_eq!(reconcile(&mut state, &[2]), [0; 0], "the replica on node 1 is stale");
    assert_eq!(reconcile(&mut state, &[]), [2]);
}

#[test]
fn backoff_does_not_apply_to_new_instance() {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let primaries = [1, 2].map(|item| Primary { node: NodeId(id(item)), instance: Instance(id(item)) });
    let attempts = Attempts {
        failed: primaries.map(|primary| (primary, (Duration::ZERO, PrimaryChangeCause::Unassigned))).into(),
        count: 2,
        ..Attempts::default()
    };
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
        Command::Replica(ReplicaCommand::ChangePrimaries {
            moves: vec![PrimaryChange {
                volume,
                epoch: PrimaryEpoch::ZERO,
                primary: Some(primary),
                cause: PrimaryChangeCause::Requested,
            }],
        }),
    );
    let change = |epoch, joins| InSyncChange {
        segment,
        epoch: MembershipEpoch(epoch),
        primary_epoch: PrimaryEpoch(1),
        replica: ReplicaId(id(12)),
        joins,
        is_incomplete: false,
    };
    apply_ok(
        &mut state,
        Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: vec![change(1, None)] }),
    );
    apply_ok(
        &mut state,
        Command::Replica(ReplicaCommand::ChangeInSyncSets {
            primary,
            changes: vec![change(2, Some(Instance(id(12))))],
        }),
    );
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch(1),
        primary: None,
        cause: PrimaryChangeCause::Failed,
    }];
    apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
    let new = Primary { node: NodeId(id(2)), instance: Instance(id(12)) };
    assert_eq!(planned(&state), [Some(new)]);
}

#[test]
fn shutdown_never_removes_last_live_in_sync_replica() {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let node = NodeId(id(2));
    let leaves = in_sync_removals(&state, volume, node, |_| true);
    assert_eq!(leaves.iter().map(|item| (item.epoch.0, item.joins)).collect::<Vec<_>>(), [(1, None)]);
    let primary = Primary { node, instance: Instance(id(2)) };
    apply_ok(
        &mut state,
        Command::Replica(ReplicaCommand::ChangePrimaries {
            moves: vec![PrimaryChange {
                volume,
                epoch: PrimaryEpoch::ZERO,
                primary: Some(primary),
                cause: PrimaryChangeCause::Requested,
            }],
        }),
    );
    assert_eq!(
        in_sync_removals(&state, volume, node, |other| other == node),
        [],
        "the other node is unreachable"
    );
    let leaves = in_sync_removals(&state, volume, node, |_| true);
    apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: leaves }));
    assert_eq!(in_sync_removals(&state, volume, NodeId(id(1)), |_| true), []);
}
