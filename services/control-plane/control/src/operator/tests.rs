//! Tests of operator request planning.

use std::num::NonZeroU64;

use ashlar_io::PrimaryEpoch;

use super::*;
use crate::cluster::ControlMember;
use crate::fixture::{SEGMENT_BYTES, add_pool, apply_ok, cluster, id, new_volume, start, view};
use crate::hosts::ANY_HOST;
use crate::ids::{DiskId, MemberId, PoolId};
use crate::nodes::NodeCommand;
use crate::recovery::{self, RecoveryCommand};
use crate::state::ClusterChange;
use crate::volumes::{FailureDomain, PatchBasis, SpecPatch, VolumeCommand, WriteCache};
use crate::{Entry, Outcome, State, apply, placement};

fn try_plan(state: &State, request: &Request) -> Result<Command, PlanError> {
    let seed = crc32c::crc32c(format!("{request:?}").as_bytes());
    plan(view(state, &state.nodes.keys().copied().collect()), request, &mut IdGenerator::new(seed.into()))
}

fn try_update(state: &State, patch: VolumePatch) -> Result<Command, PlanError> {
    try_plan(state, &Request::UpdateVolume { volume: VolumeId(id(1)), patch })
}

fn create(state: &mut State, number: u128, bytes: u64) -> &Volume {
    let new = new_volume(number, bytes);
    let volume = VolumeId(id(number));
    let command = try_plan(state, &Request::CreateVolume { volume, new }).expect("plan volume");
    apply_ok(state, command);
    &state.volumes[&volume]
}

#[test]
fn failure_domain_defaults_to_device_only_on_one_node() {
    let mut state = State::new(id(0));
    start(&mut state, 1, 1);
    add_pool(&mut state, 1, 1);
    add_pool(&mut state, 11, 1);
    assert_eq!(create(&mut state, 1, SEGMENT_BYTES).spec.domain, FailureDomain::Device);
    let spread = VolumePatch::from(SpecPatch { domain: Some(FailureDomain::Node), ..SpecPatch::default() });
    assert!(matches!(try_update(&state, spread.clone()), Err(PlanError::NoPlacement(_))));
    start(&mut state, 2, 2);
    add_pool(&mut state, 2, 2);
    assert_eq!(create(&mut state, 2, SEGMENT_BYTES).spec.domain, FailureDomain::Node);
    try_update(&state, spread).expect("plan update");
}

#[test]
fn mirror_within_one_pool_is_explained() {
    let mut state = State::new(id(0));
    start(&mut state, 1, 1);
    add_pool(&mut state, 1, 1);
    for device in [1, 2].map(id).map(DeviceId) {
        let pool = PoolId(id(1));
        let path = String::new();
        apply_ok(
            &mut state,
            Command::Node(NodeCommand::SetDevice {
                device,
                pool,
                path,
                is_missing: false,
                is_read_only: false,
                is_volatile: false,
                capacity_bytes: 1,
            }),
        );
    }
    let request = Request::CreateVolume { volume: VolumeId(id(1)), new: new_volume(1, SEGMENT_BYTES) };
    assert_eq!(try_plan(&state, &request), Err(PlanError::SharedPool("n1/p1".to_owned())));
}

#[test]
fn resize_reports_space_that_is_being_freed() {
    let mut state = cluster(1);
    for pool in [1, 2].map(id).map(PoolId) {
        state.pools.get_mut(&pool).expect("pool exists").capacity_bytes = SEGMENT_BYTES * 3 / 2;
    }
    create(&mut state, 2, SEGMENT_BYTES / 2);
    let patch = VolumePatch { bytes: Some(SEGMENT_BYTES), ..VolumePatch::default() };
    let request = Request::UpdateVolume { volume: VolumeId(id(2)), patch };
    assert!(matches!(try_plan(&state, &request), Err(PlanError::PoolFull { is_temporary: false, .. })));
    apply_ok(
        &mut state,
        Command::Volume(VolumeCommand::Delete { volume: VolumeId(id(1)), deletion: Deletion::Permanent }),
    );
    assert!(matches!(try_plan(&state, &request), Err(PlanError::PoolFull { is_temporary: true, .. })));
}

#[test]
fn update_is_rejected_if_any_change_is_invalid() {
    let state = cluster(1);
    let three = VolumePatch::from(SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
    try_update(&state, three.clone()).expect("plan update");
    assert!(
        try_update(
            &state,
            VolumePatch {
                spec: SpecPatch { class: Some(Some("nowhere".to_owned())), ..three.spec.clone() },
                ..three.clone()
            }
        )
        .is_err()
    );
    let smaller = try_update(&state, VolumePatch { bytes: Some(4096), ..three.clone() });
    assert!(smaller.is_err_and(|error| error.to_string().contains("cannot shrink")));
    assert!(try_update(&state, VolumePatch { bytes: Some(1 << 50), ..three }).is_err());
}

#[test]
fn update_that_loses_a_race_changes_nothing() {
    let mut state = cluster(1);
    let patch = VolumePatch {
        bytes: Some(60 * SEGMENT_BYTES),
        spec: SpecPatch { replica_count: Some(3), ..SpecPatch::default() },
        ..VolumePatch::default()
    };
    let command = try_update(&state, patch).expect("plan update");
    create(&mut state, 2, 100 * SEGMENT_BYTES);
    let before = state.clone();
    let result = apply(&mut state, &Entry { now_ms: 0, request: None, command });
    assert!(matches!(result, Err(Rejection::NoSpace { .. })), "{result:?}");
    assert_eq!(state, before);
}

#[test]
fn resize_accounts_for_the_growth_of_the_last_segment() {
    let mut state = cluster(0);
    assert_eq!(create(&mut state, 1, SEGMENT_BYTES / 2).pools(), [1, 2].map(|pool| PoolId(id(pool))).into());
    // Pool 1 has the largest free share, but fits either the growth or the new segment.
    for (pool, capacity, provisioned) in [(1, 7, 2), (2, 400, 390), (3, 400, 390)] {
        let pool = state.pools.get_mut(&PoolId(id(pool))).expect("pool exists");
        pool.capacity_bytes = capacity * SEGMENT_BYTES / 4;
        pool.provisioned_bytes = provisioned * SEGMENT_BYTES / 4;
    }
    try_update(&state, VolumePatch { bytes: Some(2 * SEGMENT_BYTES), ..VolumePatch::default() })
        .expect("plan resize");
}

/// Reports the only device of a pool as missing. It has capacity for three segments.
fn take_offline(state: &mut State, number: u128) {
    let device = DeviceId(id(number));
    let pool = PoolId(id(number));
    let path = String::new();
    let capacity_bytes = 3 * SEGMENT_BYTES;
    state.pools.get_mut(&pool).expect("pool exists").capacity_bytes = 0;
    apply_ok(
        state,
        Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path,
            is_missing: true,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes,
        }),
    );
}

#[test]
fn resize_uses_an_offline_pool_last_and_within_its_capacity() {
    let mut state = cluster(0);
    create(&mut state, 1, SEGMENT_BYTES / 2);
    take_offline(&mut state, 2);
    state.pools.get_mut(&PoolId(id(3))).expect("pool exists").capacity_bytes = SEGMENT_BYTES;
    let resize = |count| VolumePatch { bytes: Some(count * SEGMENT_BYTES), ..VolumePatch::default() };
    assert!(matches!(try_update(&state, resize(5)), Err(PlanError::NoCapacity(_))));
    let command = try_update(&state, resize(4)).expect("plan resize");
    apply_ok(&mut state, command);
    let added = state.volumes[&VolumeId(id(1))].segments[1..].iter();
    assert_eq!(Vec::from_iter(added.map(|segment| segment.in_sync().count())), [2, 1, 1]);
    assert_eq!(state.check_invariants(), Ok(()));
}

#[test]
fn resize_never_adds_a_segment_that_is_only_in_offline_pools() {
    let mut state = cluster(1);
    state.pools.remove(&PoolId(id(3)));
    let resize = VolumePatch { bytes: Some(2 * SEGMENT_BYTES), ..VolumePatch::default() };
    let command = try_update(&state, resize.clone()).expect("plan resize");
    for pool in 1..=2 {
        take_offline(&mut state, pool);
    }
    assert!(matches!(try_update(&state, resize), Err(PlanError::NoCapacity(_))));
    let result = apply(&mut state, &Entry { now_ms: 0, request: None, command });
    assert!(matches!(result, Err(Rejection::NoSpace { .. })), "{result:?}");
}

#[test]
fn removed_host_is_revoked() {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let hosts = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
    apply_ok(
        &mut state,
        Command::update_volume(
            volume,
            VolumePatch { hosts: Some(hosts(&["one", "two"])), ..VolumePatch::default() },
        ),
    );
    for (next, revoking) in [("two", vec!["one"]), (ANY_HOST, Vec::new())] {
        let patch = VolumePatch { hosts: Some(hosts(&[next])), ..VolumePatch::default() };
        let command = try_update(&state, patch).expect("plan update");
        let mut state = state.clone();
        apply_ok(&mut state, command);
        assert_eq!(Vec::from_iter(state.volumes[&volume].grants.revoking_hosts()), revoking);
    }
}

/// The forwarding member resends an entry if the leader fails between committing it and responding.
#[test]
fn retry_after_lost_response_reports_success() {
    let apply_twice = |state: &mut State, command: Command| {
        let key = state.revision.to_string();
        let entry = Entry { now_ms: 0, request: (!command.is_idempotent()).then_some(key), command };
        for _ in 0..2 {
            assert_eq!(apply(state, &entry), Ok(Outcome::Done));
        }
    };
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let node = NodeId(id(2));
    let command = try_plan(&state, &Request::MoveVolume { volume, to: node, paths: PathPolicy::Preserve })
        .expect("plan move");
    apply_twice(&mut state, command);
    assert_eq!(state.volumes[&volume].primary_epoch, PrimaryEpoch(1));
    let member = ControlMember::new(DiskId(id(9)), String::new());
    recovery::reset_for_recovery(&mut state, 1, MemberId(9), member, ClusterChange::Restored);
    apply_twice(&mut state, Command::Recovery(RecoveryCommand::MarkNodeLost { node }));
}

#[test]
fn segments_are_pending_as_soon_as_a_placement_change_is_applied() {
    let volume = VolumeId(id(1));
    for (command, expected) in [
        (Command::update_volume(volume, SpecPatch { replica_count: Some(2), ..SpecPatch::default() }), 0),
        (Command::update_volume(volume, SpecPatch { replica_count: Some(1), ..SpecPatch::default() }), 1),
        (Command::update_volume(volume, SpecPatch { replica_count: Some(3), ..SpecPatch::default() }), 1),
        (
            Command::update_volume(
                volume,
                SpecPatch { class: Some(Some("hdd".to_owned())), ..SpecPatch::default() },
            ),
            1,
        ),
        (
            Command::update_volume(
                volume,
                SpecPatch {
                    domain: Some(FailureDomain::Topology("zone".to_owned())),
                    ..SpecPatch::default()
                },
            ),
            1,
        ),
    ] {
        let mut state = cluster(1);
        apply_ok(&mut state, command.clone());
        let pending = placement::pending_segments(&state, &state.volumes[&volume]);
        assert_eq!(pending, expected, "{command:?}");
    }
}

#[test]
fn new_volume_is_write_through_only_on_protected_pools() {
    let mut state = cluster(0);
    assert_eq!(create(&mut state.clone(), 1, SEGMENT_BYTES).spec.write_cache, WriteCache::WriteThrough);
    for pool in 1..=2 {
        state.pools.get_mut(&PoolId(id(pool))).expect("pool exists").is_volatile = true;
    }
    assert_eq!(create(&mut state, 1, SEGMENT_BYTES).spec.write_cache, WriteCache::WriteBack);
}

#[test]
fn requested_write_through_is_part_of_the_create_command() {
    let mut state = cluster(0);
    for pool in 1..=2 {
        state.pools.get_mut(&PoolId(id(pool))).expect("pool exists").is_volatile = true;
    }
    let new = NewVolume {
        spec: SpecPatch { write_cache: Some(WriteCache::WriteThrough), ..SpecPatch::default() },
        ..new_volume(1, SEGMENT_BYTES)
    };
    let request = Request::CreateVolume { volume: VolumeId(id(1)), new };
    let command = try_plan(&state, &request).expect("plan volume");
    let Command::Volume(VolumeCommand::Create(create)) = &command else { panic!("{command:?}") };
    assert_eq!(create.spec.write_cache, WriteCache::WriteThrough);
}

#[test]
fn new_and_grown_write_through_volumes_prefer_protected_pools() {
    let mut state = cluster(0);
    let emptiest = state.pools.get_mut(&PoolId(id(1))).expect("pool exists");
    emptiest.is_volatile = true;
    emptiest.capacity_bytes *= 10;
    assert!(create(&mut state.clone(), 1, SEGMENT_BYTES).pools().contains(&PoolId(id(1))));

    let volume = VolumeId(id(1));
    let mut new = new_volume(1, SEGMENT_BYTES);
    new.spec.write_cache = Some(WriteCache::WriteThrough);
    let command = try_plan(&state, &Request::CreateVolume { volume, new }).expect("plan volume");
    apply_ok(&mut state, command);
    let resize = VolumePatch { bytes: Some(3 * SEGMENT_BYTES), ..VolumePatch::default() };
    let command = try_update(&state, resize).expect("plan resize");
    apply_ok(&mut state, command);
    assert_eq!(state.volumes[&volume].pools(), [PoolId(id(2)), PoolId(id(3))].into());
}

#[test]
fn write_cache_mode_changes_only_while_no_host_has_access() {
    let mut state = cluster(0);
    let volume = VolumeId(id(1));
    let new = NewVolume {
        spec: SpecPatch { write_cache: Some(WriteCache::WriteBack), ..SpecPatch::default() },
        hosts: [ANY_HOST.to_owned()].into(),
        ..new_volume(1, SEGMENT_BYTES)
    };
    let command = try_plan(&state, &Request::CreateVolume { volume, new }).expect("plan volume");
    apply_ok(&mut state, command);
    assert_eq!(state.volumes[&volume].spec.write_cache, WriteCache::WriteBack);

    let patch =
        VolumePatch::from(SpecPatch { write_cache: Some(WriteCache::WriteThrough), ..SpecPatch::default() });
    let error = try_update(&state, patch.clone()).expect_err("any host has access");
    assert!(error.to_string().contains("nvme disconnect"), "{error}");
    apply_ok(
        &mut state,
        Command::update_volume(volume, VolumePatch { hosts: Some([].into()), ..VolumePatch::default() }),
    );
    let command = try_update(&state, patch).expect("plan update");
    apply_ok(&mut state, command);
    assert_eq!(state.volumes[&volume].spec.write_cache, WriteCache::WriteThrough);
}

#[test]
fn write_through_volume_never_becomes_write_back() {
    let mut state = cluster(0);
    let volume = VolumeId(id(1));
    assert_eq!(create(&mut state, 1, SEGMENT_BYTES).spec.write_cache, WriteCache::WriteThrough);
    // A host that has lost its access may still have the block device, and reconnect after a new grant.
    apply_ok(
        &mut state,
        Command::update_volume(volume, VolumePatch { hosts: Some([].into()), ..VolumePatch::default() }),
    );

    let patch =
        VolumePatch::from(SpecPatch { write_cache: Some(WriteCache::WriteBack), ..SpecPatch::default() });
    let error = try_update(&state, patch).expect_err("write-through is permanent");
    assert!(error.to_string().contains("ashlar volume clone"), "{error}");
}

#[test]
fn pin_to_an_unknown_node_is_not_a_lack_of_capacity() {
    let state = crate::fixture::cluster(1);
    let node = Some("nowhere".to_owned());
    let expected = Some(PlanError::UnknownNode("nowhere".to_owned()));
    let new = NewVolume {
        spec: SpecPatch { node: Some(node.clone()), ..SpecPatch::default() },
        ..new_volume(2, 64 << 20)
    };
    assert_eq!(try_plan(&state, &Request::CreateVolume { volume: VolumeId(id(2)), new }).err(), expected);
    let patch = VolumePatch::from(SpecPatch { node: Some(node), ..SpecPatch::default() });
    assert_eq!(try_update(&state, patch).err(), expected);
}

#[test]
fn patch_is_refused_once_what_it_was_derived_from_has_changed() {
    let volume = VolumeId(id(1));
    let rename = |name: &str| VolumePatch { name: Some(name.to_owned()), ..VolumePatch::default() };
    let hosts = |nqn: &str| VolumePatch { hosts: Some([nqn.to_owned()].into()), ..VolumePatch::default() };
    let limit =
        VolumePatch::from(SpecPatch { resync_limit: Some(NonZeroU64::new(1)), ..SpecPatch::default() });
    for (first, second, expected) in [
        (rename("a"), limit.clone(), Err(Rejection::Modified)),
        (hosts("a"), hosts("b"), Err(Rejection::Modified)),
        (hosts("a"), limit, Ok(Outcome::Done)),
    ] {
        let mut state = cluster(1);
        let basis = Some(PatchBasis::of(&second, &state.volumes[&volume]));
        apply_ok(&mut state, Command::update_volume(volume, first));
        let command = Command::update_volume(volume, VolumePatch { basis, ..second });
        assert_eq!(apply(&mut state, &Entry { now_ms: 0, request: None, command }), expected);
    }
}

#[test]
fn new_volume_cannot_both_allow_any_host_and_list_an_attachment() {
    let mut state = cluster(0);
    let attachment = format!("nqn.2026-01.io.ashlar:host.web.0000000000000000.{}", id(7));
    let new = NewVolume { hosts: [ANY_HOST.to_owned(), attachment].into(), ..new_volume(1, SEGMENT_BYTES) };
    let command =
        try_plan(&state, &Request::CreateVolume { volume: VolumeId(id(1)), new }).expect("plan volume");
    let result = apply(&mut state, &Entry { now_ms: 0, request: None, command });
    assert!(matches!(result, Err(Rejection::InUse(_))), "{result:?}");
}
