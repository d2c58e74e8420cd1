//! State machine tests: the invariants hold after any sequence of commands (CONTROL C8, PROTOCOL R15).

mod golden;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use ashlar_io::{MembershipEpoch, PrimaryEpoch};
use proptest::prelude::*;
use uuid::Uuid;

use crate::hosts::{GrantHost, HostCommand};
use crate::ids::{DeviceId, Instance, MemberId, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::nodes::{self, NodeCommand, ReplicaLoss, SchedulingState};
use crate::replicas::{self, InSyncChange, PrimaryChange, ReplicaCommand};
use crate::state::{Outcome, PrimaryChangeCause, Rejection};
use crate::volumes::{
    CreateVolume, Deletion, Format, IndependentSource, Placement, Primary, SpecPatch, UpdateVolume,
    VolumeCommand, VolumePatch, VolumeSource, VolumeSpec,
};
use crate::{Command, Entry, State, apply};

/// Segment size used by the tests.
const SEGMENT_BYTES: u64 = 64 << 20;

fn uuid(kind: u128, number: u8) -> Uuid {
    Uuid::from_u128(kind << 64 | u128::from(number))
}

fn node() -> impl Strategy<Value = NodeId> {
    (0..4u8).prop_map(|number| NodeId(uuid(1, number)))
}

fn pool() -> impl Strategy<Value = PoolId> {
    (0..6u8).prop_map(|number| PoolId(uuid(2, number)))
}

fn device() -> impl Strategy<Value = DeviceId> {
    (0..4u8).prop_map(|number| DeviceId(uuid(6, number)))
}

fn volume() -> impl Strategy<Value = VolumeId> {
    (0..3u8).prop_map(|number| VolumeId(uuid(3, number)))
}

fn replica() -> impl Strategy<Value = ReplicaId> {
    (0..60u8).prop_map(|number| ReplicaId(uuid(4, number)))
}

fn instance() -> impl Strategy<Value = Instance> {
    (0..3u8).prop_map(|number| Instance(uuid(5, number)))
}

fn primary() -> impl Strategy<Value = Primary> {
    (node(), instance()).prop_map(|(node, instance)| Primary { node, instance })
}

fn placements() -> impl Strategy<Value = Vec<Vec<Placement>>> {
    let placement = (replica(), pool()).prop_map(|(replica, pool)| Placement { replica, pool });
    prop::collection::vec(prop::collection::vec(placement, 2), 1..3)
}

fn segment() -> impl Strategy<Value = SegmentId> {
    (volume(), 0..2u32).prop_map(|(volume, index)| SegmentId { volume, index })
}

fn primary_epoch() -> impl Strategy<Value = PrimaryEpoch> {
    (0..4u32).prop_map(PrimaryEpoch)
}

fn membership_epoch() -> impl Strategy<Value = MembershipEpoch> {
    (0..6u64).prop_map(MembershipEpoch)
}

fn scheduling() -> impl Strategy<Value = SchedulingState> {
    prop_oneof![
        Just(SchedulingState::Ready),
        Just(SchedulingState::Cordoned),
        Just(SchedulingState::Draining)
    ]
}

fn creation(volume: VolumeId, segment_count: u64, segments: Vec<Vec<Placement>>) -> Command {
    Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
        volume,
        name: volume.to_string(),
        bytes: segment_count * SEGMENT_BYTES,
        spec: VolumeSpec::default(),
        hosts: BTreeSet::new(),
        source: VolumeSource::Independent(IndependentSource::empty(SEGMENT_BYTES, 2)),
        segments,
    })))
}

fn expansion(volume: VolumeId, half_segments: u64, new_segments: Vec<Vec<Placement>>) -> Command {
    let patch = VolumePatch { bytes: Some(half_segments * SEGMENT_BYTES / 2), ..VolumePatch::default() };
    Command::Volume(VolumeCommand::Update(Box::new(UpdateVolume { volume, patch, new_segments })))
}

fn node_command() -> impl Strategy<Value = NodeCommand> {
    prop_oneof![
        3 => (node(), instance()).prop_map(|(node, instance)| NodeCommand::Register { member: MemberId(1),
            node,
            name: node.to_string(),
            instance,
            addresses: Vec::new(),
            topology: BTreeMap::new(),
        }),
        3 => (pool(), node(), 0..6u64).prop_map(|(pool, node, segments)| NodeCommand::SetPool {
            pool,
            node,
            name: pool.to_string(),
            class: "nvme".to_owned(),
            capacity_bytes: segments * SEGMENT_BYTES,
            is_volatile: false,
        }),
        1 => (device(), pool(), any::<bool>()).prop_map(|(device, pool, is_missing)| NodeCommand::SetDevice {
            device, pool, path: device.to_string(), is_missing, is_read_only: false, is_volatile: false,
            capacity_bytes: 0,
        }),
        1 => (device(), prop::option::of(prop::collection::btree_set(replica(), 0..4)))
            .prop_map(|(device, replicas)| NodeCommand::DrainDevice { device, replicas }),
        1 => device().prop_map(|device| NodeCommand::RemoveDevice { device }),
        2 => prop::collection::vec((segment(), replica()), 1..4)
            .prop_map(|replicas| NodeCommand::ReportReplicaLoss { replicas, loss: ReplicaLoss::Data }),
        1 => node().prop_map(|node| NodeCommand::Remove { node }),
        1 => (node(), any::<bool>()).prop_map(|(node, is_down)| NodeCommand::SetDown { node, is_down }),
        1 => (node(), scheduling()).prop_map(|(node, scheduling)| NodeCommand::SetScheduling { node, scheduling }),
    ]
}

fn host_command() -> impl Strategy<Value = HostCommand> {
    prop_oneof![
        2 => (volume(), "[a-c]", any::<bool>()).prop_map(|(volume, host, is_exclusive)| {
            HostCommand::Grant(GrantHost { is_exclusive, ..GrantHost::new(volume, host) })
        }),
        1 => (volume(), "[a-c]").prop_map(|(volume, host)| HostCommand::Revoke { volume, host }),
        1 => (volume(), "[a-c]").prop_map(|(volume, host)| HostCommand::CompleteRevocation { volume, host }),
    ]
}

fn volume_command() -> impl Strategy<Value = VolumeCommand> {
    prop_oneof![
        1 => (volume(), "[a-c]", any::<bool>()).prop_map(|(volume, host, is_done)| {
            VolumeCommand::RecordFormat { volume, host, format: Format { filesystem: "ext4".to_owned(), is_done } }
        }),
        1 => volume().prop_map(|volume| VolumeCommand::Delete { volume, deletion: Deletion::Permanent }),
        2 => (pool(), prop::collection::btree_set(replica(), 0..20))
            .prop_map(|(pool, replicas)| VolumeCommand::ClearTombstones { pool, replicas }),
    ]
}

fn replica_command() -> impl Strategy<Value = ReplicaCommand> {
    prop_oneof![
        4 => (volume(), primary_epoch(), prop::option::of(primary()))
            .prop_map(|(volume, epoch, primary)| ReplicaCommand::ChangePrimaries {
                moves: vec![PrimaryChange { volume, epoch, primary, cause: PrimaryChangeCause::NodeDown }],
            }),
        6 => (primary(), segment(), (membership_epoch(), primary_epoch()), replica(), prop::option::of(instance()))
            .prop_map(|(primary, segment, (epoch, primary_epoch), replica, joins)| {
                let change = InSyncChange { segment, epoch, primary_epoch, replica, joins, is_incomplete: false };
                ReplicaCommand::ChangeInSyncSets { primary, changes: vec![change] }
            }),
        3 => (segment(), membership_epoch(), replica(), pool(), prop::option::of(replica())).prop_map(
            |(segment, epoch, replica, pool, old)| ReplicaCommand::Place {
                segment, epoch, new: Placement { replica, pool }, old,
            }
        ),
        3 => (segment(), membership_epoch(), replica())
            .prop_map(|(segment, epoch, replica)| ReplicaCommand::Remove { segment, epoch, replica }),
        1 => (volume(), primary_epoch(), node(), prop::collection::btree_set(node(), 0..4))
            .prop_map(|(volume, epoch, from, lost)| {
                ReplicaCommand::AcceptDataLoss { volume, epoch, from, lost, failed_pools: [].into() }
            }),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        14 => node_command().prop_map(Command::Node),
        4 => host_command().prop_map(Command::Host),
        4 => volume_command().prop_map(Command::Volume),
        17 => replica_command().prop_map(Command::Replica),
        4 => (volume(), 1..3u64, placements()).prop_map(|(volume, count, layout)| creation(volume, count, layout)),
        2 => (volume(), 1..5u64, placements()).prop_map(|(volume, halves, layout)| expansion(volume, halves, layout)),
        1 => (volume(), prop::option::of("[a-b]")).prop_map(|(volume, class)| {
            Command::update_volume(volume, SpecPatch { class: Some(class), ..SpecPatch::default() })
        }),
        1 => (volume(), 0..3u64).prop_map(|(volume, bytes)| {
            let resync_limit = Some(NonZeroU64::new(bytes));
            Command::update_volume(volume, SpecPatch { resync_limit, ..SpecPatch::default() })
        }),
    ]
}

fn entry(command: Command) -> Entry {
    Entry { now_ms: 0, request: None, command }
}

/// Skips some flushes, so that a write batch can cover several commands.
fn should_flush(state: &State) -> bool {
    !state.revision.0.is_multiple_of(3)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_for_any_command_sequence(commands in prop::collection::vec(command(), 1..120)) {
        let mut state = State::new(Uuid::nil());
        let mut store = BTreeMap::new();
        for command in commands {
            let before = state.clone();
            let result = apply(&mut state, &entry(command.clone()));
            prop_assert_eq!(state.check_invariants(), Ok(()), "after {:?}", command);
            if should_flush(&state) {
                let changes = state.take_changes().expect("serialize rows");
                store.retain(|key: &Vec<u8>, _| !changes.delete_prefixes.iter().any(|prefix| key.starts_with(prefix)));
                for key in &changes.delete {
                    store.remove(key);
                }
                store.extend(changes.put.into_iter().map(|row| (row.key.clone(), row)));
                prop_assert_eq!(&State::from_rows(store.values()).expect("load state from rows"), &state);
            }
            let rejected = match &result {
                Err(_) => true,
                Ok(Outcome::Items(items)) => items.iter().all(Result::is_err),
                Ok(Outcome::Done) => false,
            };
            if rejected {
                prop_assert_eq!(&state, &before, "a rejected command must not change the state: {:?}", result);
            }
            let old = before.events.keys().next_back().copied().unwrap_or(0);
            for (number, event) in (old + 1..).zip(state.events.range(old + 1..)) {
                prop_assert_eq!((*event.0, event.1.revision), (number, state.revision));
            }
            if let Command::Replica(ReplicaCommand::Remove { segment: SegmentId { volume, index }, .. }) = command {
                // Removal never takes the in-sync count below the desired count.
                let count = |state: &State| {
                    let volume = state.volumes.get(&volume)?;
                    Some((volume.segments.get(index as usize)?.in_sync().count(), volume.spec.replica_count as usize))
                };
                let old = count(&before);
                let new = count(&state);
                prop_assert!(old == new || new.is_some_and(|(in_sync, desired)| in_sync >= desired));
            }
            for (id, pool) in &state.pools {
                // Provisioned bytes exceed the capacity only if the pool has shrunk.
                let provisioned = before.pools.get(id).map_or(0, |old| old.provisioned_bytes);
                prop_assert!(pool.provisioned_bytes <= pool.capacity_bytes.max(provisioned));
            }
        }
    }

    #[test]
    fn members_reach_identical_state(commands in prop::collection::vec(command(), 1..60)) {
        let mut members = [State::new(Uuid::nil()), State::new(Uuid::nil())];
        for command in commands {
            let bytes = entry(command).encode().expect("serialize value");
            let entry = Entry::decode(&bytes).expect("deserialize value");
            for state in members.iter_mut() {
                drop(apply(state, &entry));
            }
        }
        let snapshots = members.each_ref().map(|state| state.rows().expect("serialize value"));
        prop_assert_eq!(&snapshots[0], &snapshots[1]);
        let restored: State = State::from_rows(&snapshots[0]).expect("deserialize value");
        prop_assert_eq!(&restored, &members[0]);
    }
}

/// Concurrent grants and revocations do not overwrite each other.
#[test]
fn hosts_are_granted_and_revoked_individually() {
    let (mut state, volume, ..) = fixture();
    let grant = |name: &str| Command::Host(HostCommand::Grant(GrantHost::new(volume, name)));
    let revoke = |name: &str| Command::Host(HostCommand::Revoke { volume, host: name.to_owned() });
    for command in [grant("a"), grant("b"), revoke("a"), grant("c")] {
        assert_eq!(apply(&mut state, &entry(command)), Ok(Outcome::Done));
    }
    let volume = &state.volumes[&volume];
    assert_eq!(Vec::from_iter(volume.grants.hosts()), ["b", "c"]);
    assert_eq!(Vec::from_iter(volume.grants.revoking_hosts()), ["a"]);
}

/// Exclusive access is not granted while the previous host may have I/O in flight.
#[test]
fn exclusive_grant_waits_for_revocation() {
    let (mut state, volume, ..) = fixture();
    let grant = |state: &mut State, name: &str| {
        let command = Command::Host(HostCommand::Grant(GrantHost {
            is_exclusive: true,
            ..GrantHost::new(volume, name)
        }));
        apply(state, &entry(command)).map(drop)
    };
    assert_eq!(grant(&mut state, "a"), Ok(()));
    assert_eq!(grant(&mut state, "a"), Ok(()), "repeating a grant succeeds");
    assert!(matches!(grant(&mut state, "b"), Err(Rejection::InUse(_))));
    let host = || "a".to_owned();
    apply(&mut state, &entry(Command::Host(HostCommand::Revoke { volume, host: host() })))
        .expect("volume exists");
    assert!(matches!(grant(&mut state, "b"), Err(Rejection::InUse(_))), "the revoked host may still write");
    apply(&mut state, &entry(Command::Host(HostCommand::CompleteRevocation { volume, host: host() })))
        .expect("volume exists");
    assert_eq!(grant(&mut state, "b"), Ok(()));
}

/// An interrupted format can be retried, but a completed one cannot be repeated.
#[test]
fn a_volume_is_formatted_once() {
    let (mut state, volume, ..) = fixture();
    let host = || "a".to_owned();
    let record = |state: &mut State, filesystem: &str, is_done: bool| {
        let format = Format { filesystem: filesystem.to_owned(), is_done };
        apply(state, &entry(Command::Volume(VolumeCommand::RecordFormat { volume, host: host(), format })))
            .map(drop)
    };
    assert!(
        matches!(record(&mut state, "ext4", false), Err(Rejection::NotFound(_))),
        "the host has no access"
    );
    apply(
        &mut state,
        &entry(Command::Host(HostCommand::Grant(GrantHost {
            is_exclusive: true,
            ..GrantHost::new(volume, host())
        }))),
    )
    .expect("grant access");
    assert!(
        matches!(record(&mut state, "ext4", true), Err(Rejection::Invalid(_))),
        "the format was never started"
    );
    assert_eq!(record(&mut state, "ext4", false), Ok(()));
    assert!(matches!(record(&mut state, "xfs", false), Err(Rejection::AlreadyFormatted(..))));
    for is_done in [false, true, true] {
        assert_eq!(record(&mut state, "ext4", is_done), Ok(()));
    }
    assert!(
        matches!(record(&mut state, "ext4", false), Err(Rejection::AlreadyFormatted(..))),
        "the volume may contain data"
    );
}

/// A replica ID stays reserved after volume deletion until its space is freed.
#[test]
fn duplicate_replica_ids_are_rejected() {
    let (mut state, volume, [first, _], _) = fixture();
    let create = |replica| {
        Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
            volume: VolumeId(uuid(3, 9)),
            name: "other".to_owned(),
            bytes: SEGMENT_BYTES,
            spec: VolumeSpec { replica_count: 1, ..VolumeSpec::default() },
            hosts: BTreeSet::new(),
            source: VolumeSource::Independent(IndependentSource::empty(SEGMENT_BYTES, 1)),
            segments: vec![vec![Placement { replica, pool: PoolId(uuid(2, 0)) }]],
        })))
    };
    let known = Err(Rejection::AlreadyExists(format!("replica {first}")));
    assert_eq!(apply(&mut state, &entry(create(first))), known);
    let epoch = state.volumes[&volume].primary_epoch;
    let unassign = PrimaryChange { volume, epoch, primary: None, cause: PrimaryChangeCause::Requested };
    apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![unassign] })))
        .expect("clear primary");
    apply(
        &mut state,
        &entry(Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent })),
    )
    .expect("delete volume");
    assert_eq!(apply(&mut state, &entry(create(first))), known);
    let pool = PoolId(uuid(2, 0));
    let freed = Command::Volume(VolumeCommand::ClearTombstones { pool, replicas: BTreeSet::from([first]) });
    apply(&mut state, &entry(freed)).expect("clear tombstone");
    assert_eq!(apply(&mut state, &entry(create(first))), Ok(Outcome::Done));
}

/// Builds two nodes with one pool each and a two-replica volume whose primary is the first node.
fn fixture() -> (State, VolumeId, [ReplicaId; 2], Primary) {
    let mut state = State::new(Uuid::nil());
    let mut apply_ok = |command| assert_eq!(apply(&mut state, &entry(command)), Ok(Outcome::Done));
    for number in 0..2 {
        let node = NodeId(uuid(1, number));
        let instance = Instance(uuid(5, number));
        apply_ok(Command::Node(NodeCommand::Register {
            member: MemberId(1),
            node,
            name: format!("n{number}"),
            instance,
            addresses: Vec::new(),
            topology: BTreeMap::new(),
        }));
        apply_ok(Command::Node(NodeCommand::SetPool {
            pool: PoolId(uuid(2, number)),
            node,
            name: "fast".to_owned(),
            class: "nvme".to_owned(),
            capacity_bytes: 4 * SEGMENT_BYTES,
            is_volatile: false,
        }));
    }
    let volume = VolumeId(uuid(3, 0));
    let replicas = [ReplicaId(uuid(4, 0)), ReplicaId(uuid(4, 1))];
    let placed =
        |number: u8| Placement { replica: replicas[usize::from(number)], pool: PoolId(uuid(2, number)) };
    apply_ok(Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
        volume,
        name: "db".to_owned(),
        bytes: SEGMENT_BYTES,
        spec: VolumeSpec::default(),
        hosts: BTreeSet::new(),
        source: VolumeSource::Independent(IndependentSource::empty(SEGMENT_BYTES, 2)),
        segments: vec![vec![placed(0), placed(1)]],
    }))));
    let primary = Primary { node: NodeId(uuid(1, 0)), instance: Instance(uuid(5, 0)) };
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch::ZERO,
        primary: Some(primary),
        cause: PrimaryChangeCause::Requested,
    }];
    let moved = apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangePrimaries { moves })));
    assert_eq!(moved, Ok(Outcome::Items(vec![Ok(1)])));
    (state, volume, replicas, primary)
}

fn change(
    state: &mut State,
    primary: Primary,
    volume: VolumeId,
    epoch: u64,
    replica: ReplicaId,
    joins: Option<Instance>,
) -> Result<u64, Rejection> {
    let primary_epoch = state.volumes[&volume].primary_epoch;
    let segment = SegmentId { volume, index: 0 };
    let changes = vec![InSyncChange {
        segment,
        epoch: MembershipEpoch(epoch),
        primary_epoch,
        replica,
        joins,
        is_incomplete: false,
    }];
    match apply(state, &entry(Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes }))) {
        Ok(Outcome::Items(items)) => items.into_iter().next().expect("batch has one item"),
        other => panic!("{other:?}"),
    }
}

/// A takeover confirms both replicas while one of them is being removed.
#[test]
fn batch_does_not_undo_a_concurrent_removal() {
    let (mut state, volume, [first, second], primary) = fixture();
    let segment = SegmentId { volume, index: 0 };
    let primary_epoch = state.volumes[&volume].primary_epoch;
    let confirm = |(epoch, replica)| {
        let joins = state.volumes[&volume].segments[0].replicas[&replica].in_sync;
        InSyncChange { segment, epoch, primary_epoch, replica, joins, is_incomplete: false }
    };
    let changes = [(MembershipEpoch(1), first), (MembershipEpoch(2), second)].map(confirm).into();
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    let outcome =
        apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes })));
    assert_eq!(outcome, Ok(Outcome::Items(vec![Err(Rejection::StaleEpoch { epoch: 2 }); 2])));
    assert!(state.volumes[&volume].segments[0].in_sync().eq([first]));
}

#[test]
fn last_in_sync_replica_cannot_be_removed() {
    let (mut state, volume, [first, second], primary) = fixture();
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    assert_eq!(change(&mut state, primary, volume, 2, first, None), Err(Rejection::LastInSyncReplica));
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Err(Rejection::StaleEpoch { epoch: 2 }));
}

#[test]
fn canceled_in_sync_addition_is_rejected_when_delayed() {
    let (mut state, volume, [_, second], primary) = fixture();
    let current = Instance(uuid(5, 1));
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    // An addition proposed at epoch 2 got no response and is now canceled.
    assert_eq!(change(&mut state, primary, volume, 2, second, None), Ok(3));
    let late = change(&mut state, primary, volume, 2, second, Some(current));
    assert_eq!(late, Err(Rejection::StaleEpoch { epoch: 3 }));
}

#[test]
fn in_sync_changes_require_primary_and_current_instance() {
    let (mut state, volume, [_, second], primary) = fixture();
    let other = Primary { node: NodeId(uuid(1, 1)), instance: Instance(uuid(5, 1)) };
    assert_eq!(change(&mut state, other, volume, 1, second, None), Err(Rejection::NotPrimary(volume)));
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    let former = Instance(uuid(5, 9));
    assert_eq!(change(&mut state, primary, volume, 2, second, Some(former)), Err(Rejection::StaleInstance));
}

#[test]
fn retried_request_returns_cached_result() {
    let (mut state, volume, ..) = fixture();
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch(1),
        primary: None,
        cause: PrimaryChangeCause::Requested,
    }];
    let mut submit = |id: u32, now_ms| {
        let request = Some(id.to_string());
        apply(
            &mut state,
            &Entry {
                now_ms,
                request,
                command: Command::Replica(ReplicaCommand::ChangePrimaries { moves: moves.clone() }),
            },
        )
    };
    let first = submit(1, 10);
    assert_eq!(first, Ok(Outcome::Items(vec![Ok(2)])));
    assert_eq!(submit(1, 20), first, "the retry is not applied again");
    assert_eq!(submit(2, 20), Ok(Outcome::Items(vec![Err(Rejection::StaleEpoch { epoch: 2 })])));
    let next_day = 25 * 3600 * 1000;
    assert_eq!(
        submit(1, next_day),
        Ok(Outcome::Items(vec![Err(Rejection::StaleEpoch { epoch: 2 })])),
        "the cached result has expired"
    );
}

#[test]
fn deleted_volume_stays_provisioned_until_freed() {
    let (mut state, volume, [first, _], _) = fixture();
    let delete = entry(Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent }));
    let moves = vec![PrimaryChange {
        volume,
        epoch: PrimaryEpoch(1),
        primary: None,
        cause: PrimaryChangeCause::Requested,
    }];
    apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangePrimaries { moves })))
        .expect("volume exists");
    apply(&mut state, &delete).expect("delete volume");
    let pool = PoolId(uuid(2, 0));
    assert_eq!(state.pools[&pool].provisioned_bytes, SEGMENT_BYTES);
    for _ in 0..2 {
        apply(
            &mut state,
            &entry(Command::Volume(VolumeCommand::ClearTombstones { pool, replicas: [first].into() })),
        )
        .expect("clearing tombstones is idempotent");
        assert_eq!(state.pools[&pool].provisioned_bytes, 0);
    }
    assert_eq!(state.check_invariants(), Ok(()));
}

#[test]
fn capacity_is_provisioned_in_whole_extents() {
    const MIB: u64 = 1 << 20;
    let (mut state, ..) = fixture();
    let pool = PoolId(uuid(2, 0));
    let volume = VolumeId(uuid(3, 9));
    let create = |volume, replica, bytes| {
        Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
            volume,
            name: format!("{volume}"),
            bytes,
            spec: VolumeSpec { replica_count: 1, ..VolumeSpec::default() },
            hosts: BTreeSet::new(),
            source: VolumeSource::Independent(IndependentSource::empty(2 * SEGMENT_BYTES, 1)),
            segments: vec![vec![Placement { replica: ReplicaId(uuid(4, replica)), pool }]],
        })))
    };
    let mut provisioned = |command| {
        assert_eq!(apply(&mut state, &entry(command)), Ok(Outcome::Done));
        assert_eq!(state.check_invariants(), Ok(()));
        state.pools[&pool].provisioned_bytes - SEGMENT_BYTES
    };
    assert_eq!(provisioned(create(volume, 9, 50 * MIB)), 52 * MIB);
    let mut grow = |mib| {
        provisioned(Command::Volume(VolumeCommand::Update(Box::new(UpdateVolume {
            volume,
            patch: VolumePatch { bytes: Some(mib * MIB), ..VolumePatch::default() },
            new_segments: Vec::new(),
        }))))
    };
    assert_eq!(grow(52), 52 * MIB);
    assert_eq!(grow(53), 56 * MIB);
    // 136 MiB are left. Two 66 MiB volumes round up to 68 MiB each and fill the pool.
    let other = |number| create(VolumeId(uuid(3, number)), number, 66 * MIB);
    assert_eq!(provisioned(other(10)), (56 + 68) * MIB);
    assert_eq!(provisioned(other(11)), (56 + 2 * 68) * MIB);
    let rejected = apply(&mut state, &entry(create(VolumeId(uuid(3, 12)), 12, 4096)));
    assert_eq!(rejected, Err(Rejection::NoSpace { pool, free_bytes: 0 }));
}

/// A primary that reopened a volume is unaffected by its own delayed proposals (PROTOCOL R2, R15).
#[test]
fn in_sync_change_from_old_primary_epoch_is_rejected() {
    let (mut state, volume, [_, second], primary) = fixture();
    let segment = SegmentId { volume, index: 0 };
    let late = InSyncChange {
        segment,
        epoch: MembershipEpoch(1),
        primary_epoch: PrimaryEpoch(1),
        replica: second,
        joins: None,
        is_incomplete: false,
    };
    let again = PrimaryChange {
        volume,
        epoch: PrimaryEpoch(1),
        primary: Some(primary),
        cause: PrimaryChangeCause::Requested,
    };
    apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![again] })))
        .expect("assign primary");
    let late = apply(
        &mut state,
        &entry(Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: vec![late] })),
    );
    assert_eq!(late, Ok(Outcome::Items(vec![Err(Rejection::NotPrimary(volume))])));
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
}

/// Removal from the in-sync set succeeds even if the replica has been replaced (PROTOCOL R2).
#[test]
fn unknown_replica_can_leave_but_not_join_in_sync_set() {
    let (mut state, volume, _, primary) = fixture();
    let unknown = ReplicaId(uuid(4, 9));
    let rejected = change(&mut state, primary, volume, 1, unknown, Some(primary.instance));
    assert_eq!(rejected, Err(Rejection::NotFound(format!("replica {unknown}"))));
    assert_eq!(change(&mut state, primary, volume, 1, unknown, None), Ok(2));
}

/// Both nodes have restarted, possibly after a power loss (PROTOCOL R3).
#[test]
fn takeover_with_volatile_caches_requires_all_replicas() {
    for is_volatile in [false, true] {
        let (mut state, volume, [first, second], _) = fixture();
        let grant = Command::update_volume(
            volume,
            VolumePatch {
                hosts: Some(["nqn.2014-08.org.example:host".to_owned()].into()),
                ..VolumePatch::default()
            },
        );
        assert_eq!(apply(&mut state, &entry(grant)), Ok(Outcome::Done));
        for number in 0..2 {
            let node = NodeId(uuid(1, number));
            let class = "nvme".to_owned();
            let pool = PoolId(uuid(2, number));
            let name = "fast".to_owned();
            let capacity_bytes = 4 * SEGMENT_BYTES;
            let pool =
                Command::Node(NodeCommand::SetPool { pool, node, name, class, capacity_bytes, is_volatile });
            let started = Command::Node(NodeCommand::Register {
                member: MemberId(1),
                node,
                name: format!("n{number}"),
                instance: Instance(uuid(6, number)),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            });
            for command in [pool, started] {
                assert_eq!(apply(&mut state, &entry(command)), Ok(Outcome::Done));
            }
        }
        let primary = Primary { node: NodeId(uuid(1, 0)), instance: Instance(uuid(6, 0)) };
        let again = PrimaryChange {
            volume,
            epoch: PrimaryEpoch(1),
            primary: Some(primary),
            cause: PrimaryChangeCause::NodeDown,
        };
        apply(&mut state, &entry(Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![again] })))
            .expect("assign primary");
        let begin = |state: &State, reachable: &[(ReplicaId, u8)]| {
            let reached = reachable.iter().map(|(id, node)| ((0, *id), Instance(uuid(6, *node)))).collect();
            let begun = replicas::begin_takeover(state, volume, &state.volumes[&volume], &reached);
            (
                begun.map(|changes| changes.len()),
                replicas::confirm_takeover(volume, &state.volumes[&volume], &reached),
            )
        };
        let (alone, _) = begin(&state, &[(first, 0)]);
        let missing = replicas::TakeoverBlocked::RequiredReplicaUnreachable { segment: 0, replica: second };
        assert_eq!(alone, if is_volatile { Err(missing) } else { Ok(1) });
        let (both, confirmed) = begin(&state, &[(first, 0), (second, 1)]);
        assert_eq!(both, Ok(0));
        assert_eq!(confirmed.len(), 2);
        if is_volatile {
            // A replica that fails during takeover may hold writes that the other one lost.
            assert_eq!(
                change(&mut state, primary, volume, 1, second, None),
                Err(Rejection::LastInSyncReplica)
            );
        }
        let opened = Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: confirmed });
        assert_eq!(apply(&mut state, &entry(opened)), Ok(Outcome::Items(vec![Ok(2), Ok(3)])));
        assert_eq!(
            change(&mut state, primary, volume, 3, second, None),
            Ok(4),
            "the replicas are identical after takeover"
        );
    }
}

/// An invalidated replica cannot be used by forced recovery or by a delayed in-sync addition.
#[test]
fn invalidated_replica_is_unusable_until_rebuilt() {
    let (mut state, volume, [first, second], primary) = fixture();
    let segment = SegmentId { volume, index: 0 };
    let loss = ReplicaLoss::Data;
    let invalidate = |replica| {
        entry(Command::Node(NodeCommand::ReportReplicaLoss { replicas: vec![(segment, replica)], loss }))
    };
    assert!(
        matches!(apply(&mut state, &invalidate(second)), Err(Rejection::InUse(_))),
        "the replica is in sync"
    );
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    assert_eq!(apply(&mut state, &invalidate(second)), Ok(Outcome::Done));
    let current = Instance(uuid(5, 1));
    let late = change(&mut state, primary, volume, 2, second, Some(current));
    assert_eq!(late, Err(Rejection::StaleEpoch { epoch: 3 }));
    let from = NodeId(uuid(1, 1));
    let lost = BTreeSet::from([primary.node]);
    let accept = entry(Command::Replica(ReplicaCommand::AcceptDataLoss {
        volume,
        epoch: PrimaryEpoch(1),
        from,
        lost,
        failed_pools: [].into(),
    }));
    assert!(matches!(apply(&mut state, &accept), Err(Rejection::Invalid(_))));
    assert_eq!(change(&mut state, primary, volume, 3, second, Some(current)), Ok(4));
    assert_eq!(change(&mut state, primary, volume, 4, first, None), Ok(5), "the rebuilt replica is in sync");
}

#[test]
fn pool_is_undersized_only_with_missing_device_and_low_capacity() {
    let (mut state, ..) = fixture();
    let pool = PoolId(uuid(2, 1));
    let mut set = |is_missing, capacity_bytes| {
        let device = DeviceId(uuid(6, 0));
        for command in [
            Command::Node(NodeCommand::SetDevice {
                device,
                pool,
                path: "/dev/x".to_owned(),
                is_missing,
                is_read_only: false,
                is_volatile: false,
                capacity_bytes: 0,
            }),
            Command::Node(NodeCommand::SetPool {
                pool,
                node: NodeId(uuid(1, 1)),
                name: "fast".to_owned(),
                class: "nvme".to_owned(),
                capacity_bytes,
                is_volatile: false,
            }),
        ] {
            assert_eq!(apply(&mut state, &entry(command)), Ok(Outcome::Done));
        }
        nodes::undersized_pools(&state).contains(&pool)
    };
    assert!(!set(false, 0));
    assert!(!set(true, SEGMENT_BYTES));
    assert!(set(true, 0));
    let messages: Vec<String> = state.events.values().map(|event| event.kind.to_string()).collect();
    assert!(
        messages.ends_with(&["device /dev/x in pool fast on node n1 failed or is missing".to_owned()]),
        "{messages:?}"
    );
    let remove = entry(Command::Node(NodeCommand::RemoveDevice { device: DeviceId(uuid(6, 0)) }));
    assert_eq!(apply(&mut state, &remove), Ok(Outcome::Done));
    assert!(nodes::undersized_pools(&state).contains(&pool), "the pool has no devices");
}

/// Once its member is removed, a node can be removed as soon as none of its replicas is in sync.
#[test]
fn removing_node_discards_its_replicas() {
    let (mut state, volume, [_, second], primary) = fixture();
    let remove = entry(Command::Node(NodeCommand::Remove { node: NodeId(uuid(1, 1)) }));
    assert!(matches!(apply(&mut state, &remove), Err(Rejection::InUse(_))), "the node's replica is in sync");
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    assert_eq!(apply(&mut state, &remove), Ok(Outcome::Done));
    assert_eq!(state.volumes[&volume].segments[0].replicas.len(), 1);
    assert_eq!(state.pools.len(), 1);
    assert_eq!(state.check_invariants(), Ok(()));
    let tombstones: Vec<_> = state.tombstones.values().flat_map(|tombstones| tombstones.keys()).collect();
    assert_eq!(tombstones.len(), 1, "a tombstone remains in case the node rejoins");
}
