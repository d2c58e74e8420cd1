//! Tests of the replacement of replicas on slow or flapping nodes.

use super::*;
use crate::fixture::FLAPPING;
use crate::gray_failure::GrayFailureCommand;
use crate::replicas::ReplicaCommand;

#[test]
fn slow_replica_is_rebuilt_after_the_delay_but_not_on_a_slow_node() {
    let mut state = cluster(1);
    let live_nodes = nodes([1, 2, 3]);
    let delay = Duration::from_secs(60);
    let impair = |node| {
        Command::GrayFailure(GrayFailureCommand::SetImpairment {
            node: NodeId(id(node)),
            impairment: Some(Impairment::Network),
        })
    };
    let mut rebuild = Rebuild::new(Some(delay));
    let mut plan = |state: &State, elapsed| {
        let mut commands = rebuild.plan(view(state, &live_nodes), elapsed, &mut IdGenerator::new(0)).commands;
        commands.retain(|command| !matches!(command, Command::SetOutageAges { .. }));
        commands
    };
    set_primary(&mut state, 1, 1);
    change(&mut state, 1, ReplicaId(id(12)), None);
    apply_ok(&mut state, impair(2));
    assert_eq!(plan(&state, Duration::ZERO), []);
    let commands = plan(&state, delay);
    assert!(
        matches!(&commands[..], [Command::Replica(ReplicaCommand::Place { new, .. })] if new.pool == PoolId(id(3))),
        "{commands:?}"
    );
    apply_ok(&mut state, impair(3));
    assert_eq!(plan(&state, delay), []);
}

#[test]
fn slow_replica_that_is_in_sync_stays_until_its_replacement_is() {
    let mut state = cluster(1);
    let live_nodes = nodes([1, 2, 3]);
    let expired = ExpiredOutages { pools: [PoolId(id(2))].into(), ..ExpiredOutages::default() };
    let run_pass = |state: &mut State, expired: &ExpiredOutages| {
        for command in plan_pass(state, &live_nodes, expired) {
            apply_confirmed(state, command);
        }
        pools(state)
    };
    set_primary(&mut state, 1, 1);
    let impairment = Some(Impairment::CpuStarved);
    apply_ok(
        &mut state,
        Command::GrayFailure(GrayFailureCommand::SetImpairment { node: NodeId(id(2)), impairment }),
    );
    assert_eq!(run_pass(&mut state, &ExpiredOutages::default()), [1, 2].into());
    let without_room = plan_replicas(view(&state, &nodes([1, 2])), expired.clone(), &mut IdGenerator::new(0));
    assert!(without_room.plan.blocked.is_empty(), "a segment that has all its replicas is not failing");
    for _ in 0..2 {
        assert_eq!(run_pass(&mut state, &expired), [1, 2, 3].into());
    }
    let segment = &state.volumes[&VolumeId(id(1))].segments[0];
    let (&new, _) = segment.replicas.iter().find(|(_, item)| item.in_sync.is_none()).expect("new replica");
    change(&mut state, 1, new, Some(3));
    assert_eq!(run_pass(&mut state, &expired), [1, 3].into());
}

fn hold(state: &mut State, node: u128) {
    state.nodes.get_mut(&NodeId(id(node))).expect("node exists").stability.faults = FLAPPING;
}

/// Returns the volumes that get a new replica long before the rebuild delay ends.
fn early_replacements(view: ClusterView<'_>) -> Vec<u128> {
    let mut rebuild = Rebuild::new(Some(Duration::from_secs(1800)));
    let plan = rebuild.plan(view, Duration::ZERO, &mut IdGenerator::new(0));
    assert!(plan.blocked.is_empty(), "{:?}", plan.blocked);
    assert_eq!(rebuild.outlook().withheld_bytes, 0);
    let volume = |command: &Command| match command {
        Command::Replica(ReplicaCommand::Place { segment, old: None, .. }) => segment.volume.0.as_u128(),
        other => panic!("unexpected command: {other:?}"),
    };
    plan.commands.iter().map(volume).collect()
}

#[test]
fn slow_replica_of_a_mirror_is_replaced_at_once_if_it_delays_writes() {
    let mut state = cluster(2);
    set_primary(&mut state, 1, 1);
    set_primary(&mut state, 2, 1);
    let impairment = Some(Impairment::CpuStarved);
    apply_ok(
        &mut state,
        Command::GrayFailure(GrayFailureCommand::SetImpairment { node: NodeId(id(2)), impairment }),
    );
    let mut report = NodeReport::default();
    report.summary.instance = Some(Instance(id(1)));
    report.update_volume(VolumeId(id(2)), |volume| volume.delaying_pools = [PoolId(id(2))].into());
    let mut reports = Reports::default();
    reports.insert(NodeId(id(1)), report);
    let live_nodes = nodes([1, 2, 3]);
    assert_eq!(early_replacements(ClusterView { reports: &reports, ..view(&state, &live_nodes) }), [2]);
}

#[test]
fn flapping_replica_is_replaced_at_once_only_where_it_is_needed() {
    let mut state = cluster(2);
    start(&mut state, 4, 4);
    add_pool(&mut state, 4, 4);
    set_primary(&mut state, 1, 1);
    set_primary(&mut state, 2, 1);
    let segment = SegmentId { volume: VolumeId(id(2)), index: 0 };
    let epoch = state.volumes[&segment.volume].segments[0].membership_epoch;
    let new = Placement { replica: ReplicaId(id(23)), pool: PoolId(id(3)) };
    apply_ok(&mut state, Command::Replica(ReplicaCommand::Place { segment, epoch, new, old: None }));
    state.volumes.get_mut(&segment.volume).expect("volume exists").spec.replica_count = 3;
    hold(&mut state, 2);
    let live_nodes = nodes([1, 2, 3, 4]);
    assert_eq!(early_replacements(view(&state, &live_nodes)), [1]);
    assert!(early_replacements(view(&state, &nodes([1, 2]))).is_empty());
    let disabled =
        Rebuild::new(None).plan(view(&state, &live_nodes), Duration::ZERO, &mut IdGenerator::new(0));
    assert_eq!(disabled.commands, []);
}

#[test]
fn last_copy_is_rebuilt_on_a_flapping_node_if_there_is_no_other() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    change(&mut state, 1, ReplicaId(id(12)), None);
    hold(&mut state, 3);
    let live_nodes = nodes([1, 3]);
    let expired = ExpiredOutages { nodes: nodes([2]), pools: [PoolId(id(3))].into(), allows_early: true };
    for command in plan_pass(&state, &live_nodes, &expired) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(pools(&state), [1, 2, 3].into());
    assert_eq!(plan_pass(&state, &live_nodes, &expired), []);
}

#[test]
fn rebuild_uses_a_node_on_probation_only_if_no_other_is_eligible() {
    for (live_nodes, expected) in [(nodes([1, 3, 4]), 4), (nodes([1, 3]), 3)] {
        let mut state = cluster(1);
        start(&mut state, 4, 4);
        add_pool(&mut state, 4, 4);
        set_primary(&mut state, 1, 1);
        start(&mut state, 3, 103);
        change(&mut state, 1, ReplicaId(id(12)), None);
        let expired = ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() };
        for command in plan_pass(&state, &live_nodes, &expired) {
            apply_confirmed(&mut state, command);
        }
        assert_eq!(pools(&state), [1, 2, expected].into());
    }
}

/// Lets a new leader run for `seconds`, with a rebuild delay of 100 s.
fn lead(state: &mut State, live_nodes: &BTreeSet<NodeId>, seconds: u64) {
    let mut rebuild = Rebuild::new(Some(Duration::from_secs(100)));
    for second in 0..=seconds {
        let plan =
            rebuild.plan(view(state, live_nodes), Duration::from_secs(second), &mut IdGenerator::new(0));
        for command in plan.commands {
            apply_confirmed(state, command);
        }
    }
}

#[test]
fn rebuild_delay_survives_a_change_of_leader_and_the_brief_return_of_an_unstable_node() {
    for (crashes, expected) in [(0, 2), (3, 3)] {
        let mut state = cluster(1);
        set_primary(&mut state, 1, 1);
        change(&mut state, 1, ReplicaId(id(12)), None);
        for instance in 0..crashes {
            start(&mut state, 2, 100 + instance);
        }
        lead(&mut state, &nodes([1, 3]), 60);
        lead(&mut state, &nodes([1, 2, 3]), 10);
        lead(&mut state, &nodes([1, 3]), 25);
        assert_eq!(pools(&state), [1, 2].into());
        lead(&mut state, &nodes([1, 3]), 25);
        assert_eq!(pools(&state), [1, 2, expected].into());
        lead(&mut state, &nodes([1, 3]), 50);
        assert_eq!(pools(&state), [1, 2, 3].into());
        let revision = state.revision;
        lead(&mut state, &nodes([1, 3]), 50);
        assert_eq!(state.revision, revision, "the age stops at the delay");
    }
}

#[test]
fn several_flapping_nodes_do_not_fill_the_others() {
    let mut state = cluster(10);
    state.pools.get_mut(&PoolId(id(3))).expect("pool exists").capacity_bytes = 10 * SEGMENT_BYTES;
    let live_nodes = nodes([1, 2, 3]);
    hold(&mut state, 2);
    assert_eq!(early_replacements(view(&state, &live_nodes)).len(), 10);
    hold(&mut state, 1);
    assert_eq!(early_replacements(view(&state, &live_nodes)).len(), 8);
}

#[test]
fn drain_ends_although_only_a_slow_pool_can_take_the_replica() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    hold(&mut state, 3);
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    let live_nodes = nodes([1, 2, 3]);
    let expired = ExpiredOutages { pools: [PoolId(id(3))].into(), ..ExpiredOutages::default() };
    for command in plan_pass(&state, &live_nodes, &expired) {
        apply_confirmed(&mut state, command);
    }
    let segment = &state.volumes[&VolumeId(id(1))].segments[0];
    let (&new, _) = segment.replicas.iter().find(|(_, item)| item.in_sync.is_none()).expect("new replica");
    change(&mut state, 1, new, Some(3));
    for command in plan_pass(&state, &live_nodes, &expired) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(pools(&state), [1, 3].into());
    assert_eq!(plan_pass(&state, &live_nodes, &expired), []);
}
