//! Tests of how faults are counted, and of the probation that they cause.

use super::*;
use crate::State;
use crate::fixture::{apply_ok, cluster, id, nodes, start, view};
use crate::gray_failure::{Impairment, Stability, queries};
use crate::ids::{Instance, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::nodes::{MaintenanceStart, NodeCommand};
use crate::replicas::{InSyncChange, PrimaryChange, ReplicaCommand};
use crate::state::PrimaryChangeCause;
use crate::volumes::{Placement, Primary};

fn segment() -> SegmentId {
    SegmentId { volume: VolumeId(id(1)), index: 0 }
}

/// Returns a cluster whose volume has its primary on node 1, and a replica on every node.
fn three_replicas() -> State {
    let mut state = cluster(1);
    let volume = segment().volume;
    let primary = Some(Primary { node: NodeId(id(1)), instance: Instance(id(1)) });
    let epoch = state.volumes[&volume].primary_epoch;
    let moves = vec![PrimaryChange { volume, epoch, primary, cause: PrimaryChangeCause::Requested }];
    apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
    let epoch = state.volumes[&volume].segments[0].membership_epoch;
    let new = Placement { replica: ReplicaId(id(13)), pool: PoolId(id(3)) };
    apply_ok(
        &mut state,
        Command::Replica(ReplicaCommand::Place { segment: segment(), epoch, new, old: None }),
    );
    set_in_sync(&mut state, 3, true);
    state
}

fn set_in_sync(state: &mut State, node: u128, is_in_sync: bool) {
    let volume = &state.volumes[&segment().volume];
    let primary = volume.primary.expect("volume has a primary");
    let change = InSyncChange {
        segment: segment(),
        epoch: volume.segments[0].membership_epoch,
        primary_epoch: volume.primary_epoch,
        replica: ReplicaId(id(10 + node)),
        joins: is_in_sync.then(|| state.nodes[&NodeId(id(node))].instance),
        is_incomplete: false,
    };
    apply_ok(state, Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: vec![change] }));
}

fn set_down(state: &mut State, node: u128, is_down: bool) {
    apply_ok(state, Command::Node(NodeCommand::SetDown { node: NodeId(id(node)), is_down }));
}

/// Lets ten seconds pass, and then takes node 2 down and up again.
fn flap(state: &mut State) {
    state.now_ms += 10_000;
    set_down(state, 2, true);
    set_down(state, 2, false);
}

/// Registers a new process of a node.
fn restart(state: &mut State, node: u128) {
    start(state, node, 1000 + u128::from(state.revision.0));
}

fn faults(state: &State, node: u128) -> Faults {
    queries::faults_of(state, NodeId(id(node)))
}

fn is_spotless(state: &State) -> bool {
    state.nodes.values().all(|node| node.stability.faults == Faults::default())
}

fn flapping(state: &State) -> Vec<u128> {
    (1..=3).filter(|node| faults(state, *node).is_flapping()).collect()
}

/// Lets a new leader run for `seconds`.
fn lead(state: &mut State, seconds: u64) {
    let mut aging = Aging::default();
    let live_nodes = nodes([1, 2, 3]);
    let start_ms = state.now_ms;
    for second in 0..=seconds {
        state.now_ms = start_ms + 1000 * second;
        let plan =
            aging.plan(view(state, &live_nodes), Duration::from_secs(second), &mut IdGenerator::new(0));
        for command in plan.commands {
            apply_ok(state, command);
        }
    }
}

#[test]
fn probation_grows_with_each_fault_and_survives_changes_of_leader() {
    let mut state = cluster(0);
    for (count, minutes) in (1..).zip([2, 5, 10, 20, 40, 60, 60]) {
        flap(&mut state);
        for _ in 0..minutes {
            lead(&mut state, 60);
        }
        assert!(faults(&state, 2).is_on_probation());
        assert_eq!(faults(&state, 2).is_flapping(), count >= 3);
        lead(&mut state, 10);
        assert!(!faults(&state, 2).is_on_probation() && !faults(&state, 2).is_unstable());
    }
}

#[test]
fn counts_decay_until_the_leader_has_nothing_to_commit() {
    let mut state = cluster(0);
    for _ in 0..3 {
        flap(&mut state);
    }
    lead(&mut state, 7 * 3600);
    assert_eq!(faults(&state, 2).dropouts, 1);
    lead(&mut state, 6 * 3600);
    assert!(state.nodes.values().all(|node| node.stability == Stability::default()));
    let revision = state.revision;
    lead(&mut state, 3600);
    assert_eq!(state.revision, revision);
}

#[test]
fn neither_downtime_nor_a_step_of_the_clock_shortens_a_probation() {
    let mut state = cluster(0);
    set_down(&mut state, 2, true);
    lead(&mut state, 600);
    set_down(&mut state, 2, false);
    state.now_ms += 86_400_000;
    lead(&mut state, 100);
    assert!(faults(&state, 2).is_on_probation());
}

#[test]
fn crash_counts_once_whatever_reveals_it() {
    let evict = |state: &mut State| set_in_sync(state, 2, false);
    let down = |state: &mut State| set_down(state, 2, true);
    let up = |state: &mut State| set_down(state, 2, false);
    let register = |state: &mut State| restart(state, 2);
    let orders: [&[fn(&mut State)]; 4] =
        [&[register], &[evict, register], &[evict, down, up, register], &[down, evict, register, up]];
    for order in orders {
        let mut state = three_replicas();
        for crashes in 1..=3 {
            for step in order {
                step(&mut state);
            }
            set_in_sync(&mut state, 2, true);
            assert_eq!(faults(&state, 2).crashes, crashes);
            assert_eq!(faults(&state, 2).dropouts, 0);
            assert_eq!(faults(&state, 2).is_unstable(), crashes == 3);
            lead(&mut state, 1);
        }
        assert!(flapping(&state).is_empty());
    }
}

#[test]
fn graceful_restarts_and_maintenance_do_not_count() {
    let mut state = three_replicas();
    for node in [2, 3, 2, 3, 2, 3] {
        let instance = state.nodes[&NodeId(id(node))].instance;
        apply_ok(
            &mut state,
            Command::Node(NodeCommand::AnnounceShutdown { node: NodeId(id(node)), instance }),
        );
        set_in_sync(&mut state, node, false);
        set_down(&mut state, node, true);
        lead(&mut state, 60);
        restart(&mut state, node);
        set_down(&mut state, node, false);
        set_in_sync(&mut state, node, true);
        assert!(is_spotless(&state));
    }
    let node = NodeId(id(2));
    let start = Some(MaintenanceStart { reason: "new cables".to_owned(), others: nodes([]) });
    apply_ok(&mut state, Command::Node(NodeCommand::SetMaintenance { node, start }));
    flap(&mut state);
    restart(&mut state, 2);
    set_down(&mut state, 2, true);
    apply_ok(&mut state, Command::Node(NodeCommand::SetMaintenance { node, start: None }));
    lead(&mut state, 60);
    set_down(&mut state, 2, false);
    restart(&mut state, 2);
    assert!(is_spotless(&state));
}

#[test]
fn outage_of_most_nodes_counts_against_none() {
    let mut state = cluster(0);
    // Node 3 loses its power a moment before the others, and returns after them.
    set_down(&mut state, 3, true);
    state.now_ms += 3_600_000;
    restart(&mut state, 1);
    restart(&mut state, 2);
    lead(&mut state, 300);
    restart(&mut state, 3);
    set_down(&mut state, 3, false);
    assert!(is_spotless(&state));

    // After a loss of the quorum, the log shows only a node that is slow to return.
    lead(&mut state, 20);
    apply_ok(&mut state, Command::GrayFailure(GrayFailureCommand::ExcuseOutage {}));
    set_down(&mut state, 2, true);
    lead(&mut state, 20);
    set_down(&mut state, 2, false);
    assert!(is_spotless(&state));
    flap(&mut state);
    assert_eq!(faults(&state, 2).dropouts, 1);
}

#[test]
fn node_that_has_long_been_down_excuses_no_other() {
    let mut state = cluster(0);
    set_down(&mut state, 3, true);
    lead(&mut state, 20);
    restart(&mut state, 2);
    assert_eq!(faults(&state, 2).crashes, 1);
    assert_eq!(faults(&state, 3).dropouts, 1);
}

#[test]
fn probation_for_slowness_starts_again_at_the_recovery() {
    let mut state = cluster(0);
    let set = |state: &mut State, impairment| {
        apply_ok(
            state,
            Command::GrayFailure(GrayFailureCommand::SetImpairment { node: NodeId(id(2)), impairment }),
        );
    };
    set(&mut state, Some(Impairment::StateDisk));
    assert!(is_spotless(&state));
    set(&mut state, Some(Impairment::CpuStarved));
    set(&mut state, Some(Impairment::Network));
    lead(&mut state, 600);
    set(&mut state, None);
    assert_eq!(faults(&state, 2), Faults { slowdowns: 1, probation_s: 120, ..Faults::default() });
    set(&mut state, Some(Impairment::Network));
    assert!(faults(&state, 2).has_relapsed());
}

#[test]
fn evictions_are_blamed_on_the_node_that_they_have_in_common() {
    for (evicted, expected) in [(&[2][..], 2), (&[2, 3], 1)] {
        let mut state = three_replicas();
        for _ in 0..3 {
            assert!(flapping(&state).is_empty());
            state.now_ms += 10_000;
            for is_in_sync in [false, true] {
                for &node in evicted {
                    set_in_sync(&mut state, node, is_in_sync);
                }
            }
        }
        assert_eq!(flapping(&state), [expected]);
        let node = NodeId(id(expected));
        apply_ok(&mut state, Command::GrayFailure(GrayFailureCommand::ReleaseNode { node }));
        assert!(is_spotless(&state));
    }
}

#[test]
fn one_outage_counts_once_and_not_against_the_primary() {
    let mut state = three_replicas();
    set_in_sync(&mut state, 2, false);
    set_in_sync(&mut state, 3, false);
    set_down(&mut state, 2, true);
    set_down(&mut state, 2, false);
    set_in_sync(&mut state, 2, true);
    set_in_sync(&mut state, 2, false);
    lead(&mut state, 20);
    set_in_sync(&mut state, 2, true);
    set_in_sync(&mut state, 3, true);
    assert_eq!([1, 2, 3].map(|node| faults(&state, node).dropouts), [0, 1, 1]);
}
