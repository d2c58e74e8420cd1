//! Tests of the division of the slots between repairs and other copies, and between projects.

use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use super::*;
use crate::projects::{ProjectChange, ProjectCommand};

/// Volumes that can take all slots, with four left waiting.
const FIRST: RangeInclusive<u128> = 1..=20;
const SECOND: RangeInclusive<u128> = 21..=40;

/// Returns a cluster whose volumes are on nodes 1 and 2, with nodes 3 and 4 to copy to.
fn two_groups() -> State {
    let mut state = cluster(*SECOND.end());
    start(&mut state, 4, 4);
    add_pool(&mut state, 4, 4);
    for volume in FIRST.chain(SECOND) {
        set_primary(&mut state, volume, 1);
    }
    state
}

fn update(state: &mut State, volumes: RangeInclusive<u128>, patch: &SpecPatch) {
    for volume in volumes {
        apply_ok(state, Command::update_volume(VolumeId(id(volume)), patch.clone()));
    }
}

fn add_replicas(state: &mut State, volumes: RangeInclusive<u128>) {
    update(state, volumes, &SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
}

fn throttle(state: &mut State, volumes: RangeInclusive<u128>) {
    update(state, volumes, &SpecPatch { resync_limit: Some(NonZeroU64::new(1)), ..SpecPatch::default() });
}

fn lose_replicas(state: &mut State, volumes: RangeInclusive<u128>) {
    for volume in volumes {
        change(state, volume, ReplicaId(id(volume * 10 + 2)), None);
    }
}

fn move_to_project(state: &mut State, volumes: RangeInclusive<u128>) {
    let change = ProjectChange::Create { quota_bytes: None };
    apply_ok(state, Command::Project(ProjectCommand { name: "lab".to_owned(), change }));
    for volume in volumes {
        let patch = VolumePatch { name: Some(format!("lab/v{volume}")), ..VolumePatch::default() };
        apply_ok(state, Command::update_volume(VolumeId(id(volume)), patch));
    }
}

/// Runs a pass, and returns how many copies start in each group. None of them ever ends.
fn start_copies(state: &mut State) -> [usize; 2] {
    let expired = ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() };
    let mut started = [0, 0];
    for command in plan_pass(state, &nodes([1, 3, 4]), &expired) {
        if let Command::Replica(ReplicaCommand::Place { segment, .. }) = &command {
            started[usize::from(SECOND.contains(&segment.volume.0.as_u128()))] += 1;
        }
        apply_confirmed(state, command);
    }
    started
}

#[test]
fn throttled_copies_do_not_hold_up_the_repairs_of_their_own_project() {
    for cause in [add_replicas, lose_replicas] {
        let mut state = two_groups();
        throttle(&mut state, FIRST);
        cause(&mut state, FIRST);
        assert_eq!(start_copies(&mut state), [REBUILDS_MAX, 0]);
        lose_replicas(&mut state, SECOND);
        assert_eq!(start_copies(&mut state), [0, REBUILDS_MAX]);
        assert_eq!(start_copies(&mut state), [0, 0]);
    }
}

#[test]
fn project_gets_its_share_while_another_has_all_slots() {
    for cause in [add_replicas, lose_replicas] {
        let mut state = two_groups();
        move_to_project(&mut state, FIRST);
        cause(&mut state, FIRST);
        assert_eq!(start_copies(&mut state), [REBUILDS_MAX, 0], "an idle project takes nothing away");
        lose_replicas(&mut state, SECOND);
        assert_eq!(start_copies(&mut state), [0, REBUILDS_MAX / 2]);
        assert_eq!(start_copies(&mut state), [0, 0]);
    }
}

#[test]
fn repairs_start_before_added_replicas() {
    let mut state = two_groups();
    // Afterward, every volume has one replica in sync and needs two.
    update(&mut state, FIRST, &SpecPatch { replica_count: Some(1), ..SpecPatch::default() });
    lose_replicas(&mut state, FIRST);
    assert_eq!(start_copies(&mut state), [0, 0]);
    update(&mut state, FIRST, &SpecPatch { replica_count: Some(2), ..SpecPatch::default() });
    lose_replicas(&mut state, SECOND);
    assert_eq!(start_copies(&mut state), [0, REBUILDS_MAX]);
}

#[test]
fn other_copies_get_one_slot_per_project_while_repairs_wait() {
    let mut state = two_groups();
    move_to_project(&mut state, FIRST);
    add_replicas(&mut state, FIRST);
    lose_replicas(&mut state, SECOND);
    assert_eq!(start_copies(&mut state), [1, REBUILDS_MAX]);
    assert_eq!(start_copies(&mut state), [0, 0]);
}

#[test]
fn repairs_do_not_wait_for_a_drain() {
    let mut state = two_groups();
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    assert_eq!(start_copies(&mut state), [REBUILDS_MAX, 0]);
    lose_replicas(&mut state, SECOND);
    assert_eq!(start_copies(&mut state), [0, REBUILDS_MAX]);
    assert_eq!(start_copies(&mut state), [0, 0]);
}
