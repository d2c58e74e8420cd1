//! The commands that change an in-sync set, or depend on it.

use super::*;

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
            let report = replicas::CacheReport {
                instance: state.nodes[&node].instance,
                cache_use: if is_volatile { replicas::CacheUse::Used } else { replicas::CacheUse::Unused },
                devices: BTreeMap::new(),
                flushed_by: Vec::new(),
                wait_s: None,
                stage: replicas::WaitStage::Returned,
            };
            let cache = Command::Node(NodeCommand::ReportCache { pool, report });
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
            for command in [pool, cache, started] {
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
    crate::fixture::assume_verified(
        &mut state,
        segment,
        second,
        crate::replicas::RemovedPart::Shards([0].into()),
    );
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
fn import_of_a_replica_that_is_out_of_sync_ends_the_primary_epoch() {
    let (mut state, volume, [_, second], primary) = fixture();
    assert_eq!(change(&mut state, primary, volume, 1, second, None), Ok(2));
    let epoch = state.volumes[&volume].primary_epoch;
    let import = NodeCommand::MovePool {
        pool: PoolId(uuid(2, 1)),
        from: NodeId(uuid(1, 1)),
        to: primary.node,
        name: "imported".to_owned(),
    };
    assert_eq!(apply(&mut state, &entry(Command::Node(import))), Ok(Outcome::Done));
    assert_eq!(state.volumes[&volume].primary_epoch, epoch.next());
}
