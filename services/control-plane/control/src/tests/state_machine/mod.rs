//! State machine tests: the invariants hold after any sequence of commands (CONTROL C8, PROTOCOL R15).

mod golden;
mod in_sync_set;
mod recovery;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use ashlar_io::{MembershipEpoch, PrimaryEpoch};
use proptest::prelude::*;
use uuid::Uuid;

use crate::hosts::{GrantHost, HostCommand};
use crate::ids::{DeviceId, Instance, MemberId, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::nodes::{self, NodeCommand, ReplicaLoss, SchedulingState};
use crate::replicas::{self, InSyncChange, PrimaryChange, RemovalRef, RemovedPart, ReplicaCommand};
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
        padding_bytes: 0,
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
        3 => removal().prop_map(|removal| ReplicaCommand::RequestRemovals { removals: vec![removal] }),
        1 => removal().prop_map(|removal| ReplicaCommand::CancelRemovals { removals: vec![removal] }),
        1 => (volume(), primary_epoch(), node(), prop::collection::btree_set(node(), 0..4))
            .prop_map(|(volume, epoch, from, lost)| {
                ReplicaCommand::AcceptDataLoss { volume, epoch, from, lost, failed_pools: [].into() }
            }),
    ]
}

fn removal() -> impl Strategy<Value = RemovalRef> {
    let part = prop_oneof![Just(RemovedPart::Replica), Just(RemovedPart::Shards([0].into()))];
    (segment(), membership_epoch(), replica(), part).prop_map(|(segment, epoch, replica, part)| RemovalRef {
        segment,
        epoch,
        replica,
        part,
    })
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
        padding_bytes: 0,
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
