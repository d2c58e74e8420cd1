//! Tests of when a rebuild gives up the absent replica (PROTOCOL R41).

use super::*;

#[test]
fn absent_replica_stays_until_its_replacement_is_in_sync_and_verified() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    change(&mut state, 1, ReplicaId(id(12)), None);
    place_replica(&mut state, 1, 3);
    let expired = ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() };
    let plan = |state: &State| plan_pass(state, &nodes([1, 3]), &expired);
    assert_eq!(plan(&state), []);
    change(&mut state, 1, ReplicaId(id(13)), Some(3));
    for command in plan(&state) {
        apply_ok(&mut state, command);
    }
    assert_eq!(plan(&state), [], "the primary has yet to confirm the request");
    assert_eq!(pools(&state), [1, 2, 3].into());
    for command in confirmations(&state) {
        apply_ok(&mut state, command);
    }
    assert_eq!(pools(&state), [1, 3].into());
}

#[test]
fn request_is_canceled_when_the_replica_is_needed_again() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    for (count, leaving) in [(1, Some(ReplicaId(id(12)))), (2, None)] {
        let patch = SpecPatch { replica_count: Some(count), ..SpecPatch::default() };
        apply_ok(&mut state, Command::update_volume(VolumeId(id(1)), patch));
        for command in steps(&state) {
            apply_ok(&mut state, command);
        }
        assert_eq!(state.volumes[&VolumeId(id(1))].segments[0].leaving_replica(), leaving);
    }
}

#[test]
fn nothing_new_is_proposed_before_an_upgrade_is_finalized() {
    let mut state = State { feature_level: FeatureLevel::OLDEST, ..cluster(1) };
    set_primary(&mut state, 1, 1);
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    place_replica(&mut state, 1, 3);
    change(&mut state, 1, ReplicaId(id(13)), Some(3));
    change(&mut state, 1, ReplicaId(id(12)), None);
    assert!(state.volumes[&VolumeId(id(1))].all_replicas().all(|replica| replica.left_at.is_none()));
    for command in steps(&state) {
        assert_eq!(command.feature_level(), FeatureLevel::OLDEST);
        apply_ok(&mut state, command);
    }
    assert_eq!(pools(&state), [1, 3].into());
}

#[test]
fn absent_replica_stays_until_lost_blocks_are_gone() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    change(&mut state, 1, ReplicaId(id(12)), None);
    let set_lost = |state: &mut State, lost| {
        state.volumes.get_mut(&VolumeId(id(1))).expect("volume exists").integrity.lost = lost;
    };
    let expired = ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() };
    let run_pass = |state: &mut State| {
        for command in plan_pass(state, &nodes([1, 3]), &expired) {
            apply_confirmed(state, command);
        }
        pools(state)
    };
    set_lost(&mut state, vec![(Layer(0), 7, 8, 1).into()]);
    place_replica(&mut state, 1, 3);
    change(&mut state, 1, ReplicaId(id(13)), Some(3));
    assert_eq!(run_pass(&mut state), [1, 2, 3].into());
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    assert_eq!(run_pass(&mut state), [1, 2, 3].into(), "a drained node may return");
    let blocked = nodes::drain_progress(view(&state, &nodes([1, 3])), NodeId(id(2))).blocked;
    assert!(matches!(blocked, Some(nodes::DrainBlocker::LostBlocks(_))), "{blocked:?}");
    assert!(cluster::check_removal(view(&state, &nodes([1, 2, 3])), NodeId(id(2))).is_err());
    set_lost(&mut state, Vec::new());
    assert_eq!(run_pass(&mut state), [1, 3].into());
}
