//! The commands that create, grant and delete volumes, and the capacity that they provision.

use super::*;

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
            padding_bytes: 0,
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
            padding_bytes: 0,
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
