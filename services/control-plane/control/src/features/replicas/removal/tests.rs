//! Tests of the state machine's guard on removals.

use super::*;
use crate::fixture::{apply_ok, cluster, confirmations, id};
use crate::ids::{DeviceId, Instance, NodeId, PoolId};
use crate::nodes::{NodeCommand, ReplicaLoss};
use crate::replicas::{InSyncChange, PrimaryChange, ReplicaCommand};
use crate::state::{Outcome, PrimaryChangeCause};
use crate::volumes::{Placement, Primary, SpecPatch};
use crate::{Command, Entry, apply};

fn segment_id() -> SegmentId {
    SegmentId { volume: VolumeId(id(1)), index: 0 }
}

fn segment(state: &State) -> &Segment {
    state.segment(segment_id()).expect("segment exists")
}

fn is_applied(state: &mut State, command: Command) -> bool {
    match apply(state, &Entry { now_ms: 0, request: None, command }) {
        Ok(Outcome::Items(items)) => items.iter().all(Result::is_ok),
        result => result.is_ok(),
    }
}

/// Returns a volume that is served by node 1, and needs only one of its replicas 11 and 12.
fn with_surplus() -> State {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let primary = Some(Primary { node: NodeId(id(1)), instance: Instance(id(1)) });
    let epoch = state.volumes[&volume].primary_epoch;
    let moves = vec![PrimaryChange { volume, epoch, primary, cause: PrimaryChangeCause::Requested }];
    apply_ok(&mut state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
    apply_ok(
        &mut state,
        Command::update_volume(volume, SpecPatch { replica_count: Some(1), ..SpecPatch::default() }),
    );
    state
}

fn evict(state: &mut State, replica: u128) {
    let volume = &state.volumes[&VolumeId(id(1))];
    let change = InSyncChange {
        segment: segment_id(),
        epoch: segment(state).membership_epoch,
        primary_epoch: volume.primary_epoch,
        replica: ReplicaId(id(replica)),
        joins: None,
        is_incomplete: false,
    };
    let primary = volume.primary.expect("volume has a primary");
    apply_ok(state, Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: vec![change] }));
}

/// Requests a removal, and returns its confirmation.
fn request(state: &mut State, replica: u128, part: RemovedPart) -> Command {
    let removals = vec![RemovalRef::new(segment_id(), segment(state), ReplicaId(id(replica)), part)];
    apply_ok(state, Command::Replica(ReplicaCommand::RequestRemovals { removals }));
    confirmations(state).pop().expect("a removal is requested")
}

fn lose_shards() -> Command {
    let replicas = vec![(segment_id(), ReplicaId(id(12)))];
    Command::Node(NodeCommand::ReportReplicaLoss { replicas, loss: ReplicaLoss::Data })
}

#[test]
fn no_command_destroys_a_replica_without_proof_or_a_declaration() {
    let mut state = with_surplus();
    evict(&mut state, 12);
    request(&mut state, 12, RemovedPart::Replica);
    let epoch = segment(&state).membership_epoch;
    let replica = ReplicaId(id(12));
    let new = Placement { replica: ReplicaId(id(13)), pool: PoolId(id(3)) };
    let device = DeviceId(id(5));
    let missing = NodeCommand::SetDevice {
        device,
        pool: PoolId(id(2)),
        path: "/dev/x".to_owned(),
        is_missing: true,
        is_read_only: false,
        is_volatile: false,
        capacity_bytes: 0,
    };
    apply_ok(&mut state, Command::Node(missing));
    state.pools.get_mut(&PoolId(id(2))).expect("pool exists").capacity_bytes = 0;
    state.nodes.get_mut(&NodeId(id(2))).expect("node exists").is_lost = true;
    for command in [
        Command::Replica(ReplicaCommand::Remove { segment: segment_id(), epoch, replica }),
        Command::Replica(ReplicaCommand::Place { segment: segment_id(), epoch, new, old: Some(replica) }),
        lose_shards(),
    ] {
        let mut state = state.clone();
        assert!(!is_applied(&mut state, command.clone()), "{command:?}");
        apply_ok(&mut state, Command::Node(NodeCommand::MarkDeviceLost { device }));
        assert!(is_applied(&mut state, command.clone()), "{command:?}");
    }
}

#[test]
fn confirmation_is_rejected_once_it_may_be_outdated() {
    let changes: [fn(&mut State); 4] = [
        |state| evict(state, 11),
        |state| apply_ok(state, Command::Node(NodeCommand::SetDown { node: NodeId(id(1)), is_down: true })),
        |state| drop(request(state, 11, RemovedPart::Replica)),
        |state| {
            let patch = SpecPatch { replica_count: Some(2), ..SpecPatch::default() };
            apply_ok(state, Command::update_volume(VolumeId(id(1)), patch));
        },
    ];
    let mut state = with_surplus();
    let confirmation = request(&mut state, 12, RemovedPart::Replica);
    for (number, change) in changes.into_iter().enumerate() {
        let mut changed = state.clone();
        change(&mut changed);
        let before = segment(&changed).clone();
        assert!(!is_applied(&mut changed, confirmation.clone()), "change {number}");
        assert_eq!(*segment(&changed), before);
    }
    assert!(is_applied(&mut state, confirmation));
    assert!(segment(&state).replicas.len() == 1 && segment(&state).removals.is_empty());
}

#[test]
fn proof_for_missing_shards_is_used_once_and_covers_nothing_else() {
    let mut state = with_surplus();
    evict(&mut state, 12);
    let confirmation = request(&mut state, 12, RemovedPart::Shards([0].into()));
    assert!(is_applied(&mut state, confirmation));
    let epoch = segment(&state).membership_epoch;
    let remove = ReplicaCommand::Remove { segment: segment_id(), epoch, replica: ReplicaId(id(12)) };
    assert!(!is_applied(&mut state, Command::Replica(remove)));
    assert!(is_applied(&mut state, lose_shards()));
    assert!(!is_applied(&mut state, lose_shards()));
}
