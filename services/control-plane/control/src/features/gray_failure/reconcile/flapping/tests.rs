//! Tests of how dropouts are counted, and of the holds that they cause.

use super::*;
use crate::State;
use crate::fixture::{apply_ok, cluster, id, nodes, start, view};
use crate::gray_failure::{GrayFailureCommand, PastDropouts, queries};
use crate::ids::{Instance, PoolId, ReplicaId, SegmentId, VolumeId};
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

fn held(state: &State) -> Vec<u128> {
    (1..=3).filter(|node| queries::is_flapping(state, NodeId(id(*node)))).collect()
}

/// Runs a new reconciler until it acts, and returns the seconds that this took.
fn wait(state: &mut State) -> u64 {
    let mut flapping = Flapping::new();
    for seconds in 0..3600 {
        let elapsed = Duration::from_secs(seconds);
        let mut plan = flapping.plan(view(state, &nodes([1, 2, 3])), elapsed, &mut IdGenerator::new(0));
        if let Some(command) = plan.commands.pop() {
            apply_ok(state, command);
            return seconds;
        }
    }
    panic!("the reconciler did nothing for an hour");
}

#[test]
fn hold_grows_with_each_relapse_until_the_node_is_forgotten() {
    let mut state = cluster(0);
    flap(&mut state);
    flap(&mut state);
    assert!(held(&state).is_empty());
    for expected_s in [30, 60, 120, 240, 480, 960, 960] {
        flap(&mut state);
        assert_eq!(held(&state), [2]);
        flap(&mut state);
        assert_eq!(wait(&mut state), expected_s);
        assert!(held(&state).is_empty());
    }
    assert_eq!(wait(&mut state), FORGET_AFTER.as_secs());
    flap(&mut state);
    assert!(held(&state).is_empty());
}

#[test]
fn restarts_and_maintenance_are_not_flapping() {
    let mut state = cluster(0);
    for instance in 100..110 {
        flap(&mut state);
        assert!(held(&state).is_empty());
        start(&mut state, 2, instance);
    }
    let start = Some(MaintenanceStart { reason: "new cables".to_owned(), others: nodes([]) });
    apply_ok(&mut state, Command::Node(NodeCommand::SetMaintenance { node: NodeId(id(2)), start }));
    for _ in 0..10 {
        flap(&mut state);
    }
    assert!(held(&state).is_empty());
}

#[test]
fn evictions_are_blamed_on_the_node_that_they_have_in_common() {
    for (evicted, expected) in [(&[2][..], 2), (&[2, 3], 1)] {
        let mut state = three_replicas();
        for _ in 0..3 {
            assert!(held(&state).is_empty());
            state.now_ms += 10_000;
            for is_in_sync in [false, true] {
                for &node in evicted {
                    set_in_sync(&mut state, node, is_in_sync);
                }
            }
        }
        assert_eq!(held(&state), [expected]);
        let node = NodeId(id(expected));
        apply_ok(
            &mut state,
            Command::GrayFailure(GrayFailureCommand::ReleaseNode { node, dropouts: PastDropouts::Forget }),
        );
        assert!(held(&state).is_empty());
    }
}

#[test]
fn one_outage_counts_once_and_not_against_the_primary() {
    let mut state = three_replicas();
    set_in_sync(&mut state, 2, false);
    set_in_sync(&mut state, 3, false);
    for is_down in [true, false] {
        set_down(&mut state, 2, is_down);
        set_down(&mut state, 3, is_down);
    }
    set_in_sync(&mut state, 2, true);
    set_in_sync(&mut state, 2, false);
    state.now_ms += 10_000;
    set_in_sync(&mut state, 2, true);
    set_in_sync(&mut state, 3, true);
    assert_eq!(Vec::from_iter(state.nodes.values().map(|node| node.dropouts.count)), [0, 1, 1]);
}
