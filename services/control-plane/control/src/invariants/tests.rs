//! Tests that each kind of damage is attributed to the entry that causes it, and to no other.

use ashlar_io::{MembershipEpoch, PrimaryEpoch};

use super::*;
use crate::fixture::{apply_ok, cluster, id};
use crate::ids::{Instance, Layer, NodeId, PoolId, ReplicaId};
use crate::recovery::ReportStatus;
use crate::replicas::{PrimaryChange, ReplicaCommand};
use crate::revision::StateRevision;
use crate::snapshots::Ancestor;
use crate::state::PrimaryChangeCause;
use crate::volumes::{Primary, Replica, Segment};
use crate::{Command, nodes};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));

/// Returns a cluster with one volume, whose primary is node 1.
fn served() -> State {
    let mut state = cluster(1);
    let primary = Some(Primary { node: NodeId(id(1)), instance: Instance(id(1)) });
    let cause = PrimaryChangeCause::Requested;
    let moves = vec![PrimaryChange { volume: VOLUME, epoch: PrimaryEpoch::ZERO, primary, cause }];
    apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
    state
}

fn volume(state: &mut State) -> &mut Volume {
    state.volumes.get_mut(&VOLUME).expect("volume exists")
}

fn segment(state: &mut State) -> &mut Segment {
    volume(state).segments.get_mut(0).expect("segment exists")
}

fn replica(state: &mut State, number: u128) -> &mut Replica {
    segment(state).replicas.get_mut(&ReplicaId(id(number))).expect("replica exists")
}

/// Checks an accepted command that has the effect `change`.
fn check(before: &State, change: impl FnOnce(&mut State)) -> Result<(), Violation> {
    let mut after = before.clone();
    after.revision.advance();
    change(&mut after);
    check_change(before, &after)
}

#[track_caller]
fn assert_violation(expected: &str, change: impl FnOnce(&mut State)) {
    let violation = check(&served(), change).expect_err("the change violates an invariant");
    assert!(violation.0.contains(expected), "{violation}");
}

#[test]
fn revision_advances_by_one_with_every_change() {
    assert_violation("the revision has changed", |state| state.revision.advance());
    assert_violation("the revision has changed", |state| state.revision = StateRevision::ZERO);
    assert_violation("a rejected command", |state| {
        state.revision.0 -= 1;
        volume(state).name.push('2');
    });
}

#[test]
fn epochs_never_decrease() {
    assert_violation("primary epoch of", |state| volume(state).primary_epoch = PrimaryEpoch::ZERO);
    assert_violation("membership epoch of", |state| segment(state).membership_epoch = MembershipEpoch(0));
}

#[test]
fn primaries_and_in_sync_sets_change_only_with_their_epochs() {
    assert_violation("has changed within epoch", |state| volume(state).primary = None);
    assert_violation("within membership epoch", |state| replica(state, 12).in_sync = None);
}

#[test]
fn in_sync_set_is_never_empty() {
    assert_violation("has no in-sync replica", |state| {
        replica(state, 11).in_sync = None;
        replica(state, 12).in_sync = None;
        segment(state).membership_epoch.advance();
    });
}

#[test]
fn references_lead_to_existing_records() {
    assert_violation("refers to unknown pool", |state| {
        state.pools.remove(&PoolId(id(2)));
    });
    assert_violation("refers to unknown node", |state| {
        state.nodes.remove(&NodeId(id(3)));
    });
    assert_violation("has lost its ancestor", |state| {
        segment(state).history.ancestors.push(Ancestor { volume: VolumeId(id(9)), layer: Layer(0) });
    });
}

#[test]
fn provisioned_bytes_follow_replicas_and_tombstones() {
    assert_violation("provisioned bytes", |state| {
        state.volumes.remove(&VOLUME);
    });
    assert_violation("provisioned bytes", |state| {
        state.pools.get_mut(&PoolId(id(3))).expect("pool exists").provisioned_bytes += 1;
    });
}

#[test]
fn entry_is_not_blamed_for_an_earlier_inconsistency() {
    let mut state = served();
    state.nodes.remove(&NodeId(id(1)));
    assert!(state.check_invariants().is_err());
    assert_eq!(check(&state, |state| volume(state).name.push('2')), Ok(()));
}

#[test]
fn adopted_volume_is_accepted_as_its_nodes_reported_it() {
    let mut before = served();
    let mut reported = before.volumes.remove(&VOLUME).expect("volume exists");
    nodes::recompute_provisioned(&mut before);
    reported.bytes *= 2;
    let add = |state: &mut State| {
        state.volumes.insert(VOLUME, reported.clone());
        nodes::recompute_provisioned(state);
    };
    assert!(check(&before, add).is_err(), "no command creates such a volume");
    let adopt = |state: &mut State| {
        add(state);
        state.node_reports = Some([(NodeId(id(1)), ReportStatus::Reported)].into());
    };
    assert_eq!(check(&before, adopt), Ok(()));
}
