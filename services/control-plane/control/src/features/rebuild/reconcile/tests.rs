//! Tests of the replica reconciler's planning.

mod impairments;
mod removals;
mod shares;
mod write_cache;

use std::collections::BTreeSet;

use ashlar_io::PrimaryEpoch;

use super::*;
use crate::failover::reconcile::tests::reconcile_at;
use crate::fixture::{
    SEGMENT_BYTES, add_pool, apply_confirmed, apply_ok, cluster, confirmations, id, nodes, set_scheduling,
    start, view,
};
use crate::gray_failure::{GrayFailureCommand, Impairment};
use crate::ids::{DeviceId, Instance, Layer, SegmentId, VolumeId};
use crate::nodes::{self, NodeCommand, SchedulingState};
use crate::operator::{self, PlanError, Request};
use crate::rebuild::DrainSet;
use crate::rebuild::slots::REBUILDS_MAX;
use crate::replicas::{InSyncChange, PrimaryChange, ReplicaCommand};
use crate::report::{NodeReport, Reports};
use crate::state::PrimaryChangeCause;
use crate::volumes::{
    CreateVolume, FailureDomain, IndependentSource, Primary, SpecPatch, VolumeCommand, VolumePatch,
    VolumeSource,
};
use crate::{Entry, FeatureLevel, apply, cluster};

fn set_primary(state: &mut State, volume: u128, node: u128) {
    let primary = Primary { node: NodeId(id(node)), instance: Instance(id(node)) };
    let volume = VolumeId(id(volume));
    let epoch = state.volumes[&volume].primary_epoch;
    let change =
        PrimaryChange { volume, epoch, primary: Some(primary), cause: PrimaryChangeCause::Requested };
    apply_ok(state, Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![change] }));
}

/// Removes a replica from the in-sync set, or adds it with the given instance number.
fn change(state: &mut State, volume: u128, replica: ReplicaId, joins: Option<u128>) {
    let segment = SegmentId { volume: VolumeId(id(volume)), index: 0 };
    let volume = &state.volumes[&segment.volume];
    let epoch = volume.segments[0].membership_epoch;
    let primary_epoch = volume.primary_epoch;
    let joins = joins.map(|instance| Instance(id(instance)));
    let primary = volume.primary.expect("volume has a primary");
    let change = InSyncChange { segment, epoch, primary_epoch, replica, joins, is_incomplete: false };
    apply_ok(state, Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: vec![change] }));
}

fn plan_pass(state: &State, live_nodes: &BTreeSet<NodeId>, expired: &ExpiredOutages) -> Vec<Command> {
    plan_replicas(view(state, live_nodes), expired.clone(), &mut IdGenerator::new(state.revision.0))
        .plan
        .commands
}

fn check_update(state: &State, live_nodes: &BTreeSet<NodeId>, patch: &VolumePatch) -> Result<(), PlanError> {
    let request = Request::UpdateVolume { volume: VolumeId(id(1)), patch: patch.clone() };
    operator::plan(view(state, live_nodes), &request, &mut IdGenerator::new(0)).map(drop)
}

/// Runs both reconcilers on the first volume until they are idle, completing every rebuild at once.
fn converge(state: &mut State) -> BTreeSet<u128> {
    for _ in 0..10 {
        reconcile_at(state, 0, &[]);
        for command in steps(state) {
            apply_confirmed(state, command.clone());
            if let Command::Replica(ReplicaCommand::Place { new, .. }) = command {
                change(state, 1, new.replica, Some(replica_node(state, new.replica)));
            }
        }
    }
    assert_eq!(steps(state), []);
    assert_eq!(reconcile_at(state, 0, &[]), [0; 0]);
    assert_eq!(state.check_invariants(), Ok(()));
    pools(state)
}

/// Plans one pass with all nodes live.
fn steps(state: &State) -> Vec<Command> {
    let live_nodes = nodes([1, 2, 3]);
    let expired = ExpiredOutages::default();
    plan_pass(state, &live_nodes, &expired)
}

/// Returns the pools of the first volume's only segment.
fn pools(state: &State) -> BTreeSet<u128> {
    let segment = &state.volumes[&VolumeId(id(1))].segments[0];
    segment.replicas.values().map(|replica| replica.pool.0.as_u128()).collect()
}

#[test]
fn replicas_of_lost_node_are_rebuilt_with_limited_concurrency() {
    let mut state = cluster(20);
    for volume in 1..=20 {
        set_primary(&mut state, volume, 1);
        change(&mut state, volume, ReplicaId(id(volume * 10 + 2)), None);
    }
    let live_nodes = nodes([1, 3]);
    let expired = ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() };
    let commands = plan_pass(&state, &live_nodes, &expired);
    assert_eq!(commands.len(), REBUILDS_MAX);
    for command in commands {
        match &command {
            Command::Replica(ReplicaCommand::Place { new, old: None, .. }) if new.pool == PoolId(id(3)) => {}
            other => panic!("{other:?}"),
        }
        apply(&mut state, &Entry { now_ms: 0, request: None, command }).expect("place replica");
    }
    assert_eq!(plan_pass(&state, &live_nodes, &expired), [], "no rebuild starts while at the limit");
    assert_eq!(state.check_invariants(), Ok(()));
}

#[test]
fn outlook_counts_down_to_the_rebuild() {
    let state = cluster(1);
    let live_nodes = nodes([1, 3]);
    let start_at = |rebuild: &mut Rebuild, elapsed_s| {
        rebuild.plan(view(&state, &live_nodes), Duration::from_secs(elapsed_s), &mut IdGenerator::new(0));
        rebuild.outlook().pending.get(&PoolId(id(2))).copied()
    };
    let mut rebuild = Rebuild::new(Some(Duration::from_secs(1800)));
    assert_eq!(start_at(&mut rebuild, 100), Some(RebuildStart::InMinutes(30)));
    assert_eq!(start_at(&mut rebuild, 1830), Some(RebuildStart::InMinutes(2)));
    assert_eq!(start_at(&mut rebuild, 1900), None);
    assert_eq!(start_at(&mut Rebuild::new(None), 0), Some(RebuildStart::Never));
}

/// Ten volumes lose their replica on node 2, and node 3 has space for exactly these.
#[test]
fn mass_failure_does_not_fill_the_survivors_until_a_node_is_given_up() {
    let mut state = cluster(10);
    state.bugs = std::env::var("ASHLAR_BUGS").unwrap_or_default().parse().expect("names of bugs");
    start(&mut state, 4, 4);
    add_pool(&mut state, 4, 4);
    state.pools.get_mut(&PoolId(id(3))).expect("pool exists").capacity_bytes = 10 * SEGMENT_BYTES;
    for volume in 1..=10 {
        set_primary(&mut state, volume, 1);
        change(&mut state, volume, ReplicaId(id(volume * 10 + 2)), None);
    }
    let live_nodes = nodes([1, 3]);
    let mut rebuild = Rebuild::new(Some(Duration::ZERO));
    let mut plan = |state: &State| {
        let plan = rebuild.plan(view(state, &live_nodes), Duration::ZERO, &mut IdGenerator::new(0));
        (plan.commands.len(), rebuild.outlook().withheld_bytes / SEGMENT_BYTES)
    };
    assert_eq!(plan(&state), (10, 0), "node 4 is empty, so only one node counts");
    place_replica(&mut state, 1, 4);
    assert_eq!(plan(&state), (8, 2), "the survivors are filled (C11)");
    give_up(&mut state, 2);
    give_up(&mut state, 4);
    assert_eq!(plan(&state), (10, 0));
    apply_ok(&mut state, Command::Node(NodeCommand::SetDown { node: NodeId(id(2)), is_down: false }));
    assert!(!nodes::is_given_up(&state, NodeId(id(2))));
}

/// Volumes 1 to 4 lose a replica on node 4, which is given up, and volumes 5 to 10 one on node 2.
#[test]
fn rebuilds_without_a_limit_count_toward_that_of_the_others() {
    let mut state = cluster(10);
    start(&mut state, 4, 4);
    add_pool(&mut state, 4, 4);
    state.pools.get_mut(&PoolId(id(3))).expect("pool exists").capacity_bytes = 10 * SEGMENT_BYTES;
    for volume in 1..=10 {
        let old = ReplicaId(id(volume * 10 + 2));
        set_primary(&mut state, volume, 1);
        change(&mut state, volume, old, None);
        if volume <= 4 {
            place_replica(&mut state, volume, 4);
            let segment = state.volumes.get_mut(&VolumeId(id(volume))).and_then(|it| it.segments.get_mut(0));
            segment.expect("segment exists").replicas.remove(&old);
        }
    }
    give_up(&mut state, 4);
    let expired = ExpiredOutages { nodes: nodes([2, 4]), ..ExpiredOutages::default() };
    assert_eq!(plan_pass(&state, &nodes([1, 3]), &expired).len(), 8);
}

/// Adds a blank replica to a volume. Its ID follows the pattern of the fixture.
fn place_replica(state: &mut State, volume: u128, pool: u128) {
    let segment = SegmentId { volume: VolumeId(id(volume)), index: 0 };
    let epoch = state.volumes[&segment.volume].segments[0].membership_epoch;
    let new = Placement { replica: ReplicaId(id(volume * 10 + pool)), pool: PoolId(id(pool)) };
    apply_ok(state, Command::Replica(ReplicaCommand::Place { segment, epoch, new, old: None }));
}

fn give_up(state: &mut State, node: u128) {
    let node = NodeId(id(node));
    apply_ok(state, Command::Node(NodeCommand::SetDown { node, is_down: true }));
    apply_ok(state, Command::Node(NodeCommand::Rebuild { node }));
}

#[test]
fn rebuilds_in_a_slow_pool_do_not_block_others() {
    let mut state = cluster(REBUILDS_MAX as u128 + 1);
    let volumes = 1..=REBUILDS_MAX as u128 + 1;
    for volume in volumes {
        set_primary(&mut state, volume, 1);
        change(&mut state, volume, ReplicaId(id(volume * 10 + 2)), None);
    }
    let expired = ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() };
    for command in plan_pass(&state, &nodes([1, 3]), &expired) {
        apply_confirmed(&mut state, command);
    }
    start(&mut state, 4, 4);
    add_pool(&mut state, 4, 4);
    assert_eq!(plan_pass(&state, &nodes([1, 3, 4]), &expired), []);
    let impairment = Some(Impairment::Network);
    apply_ok(
        &mut state,
        Command::GrayFailure(GrayFailureCommand::SetImpairment { node: NodeId(id(3)), impairment }),
    );
    let commands = plan_pass(&state, &nodes([1, 3, 4]), &expired);
    assert!(
        matches!(&commands[..], [Command::Replica(ReplicaCommand::Place { new, .. })] if new.pool == PoolId(id(4))),
        "{commands:?}"
    );
}

#[test]
fn rebuilds_without_source_do_not_block_others() {
    let mut state = cluster(REBUILDS_MAX as u128 + 1);
    for volume in 1..=REBUILDS_MAX as u128 + 1 {
        set_primary(&mut state, volume, 1);
        change(&mut state, volume, ReplicaId(id(volume * 10 + 2)), None);
    }
    let expired = ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() };
    let all = nodes([1, 3]);
    let first = plan_pass(&state, &all, &expired);
    let mut started = BTreeSet::new();
    for command in first {
        if let Command::Replica(ReplicaCommand::Place { new, .. }) = &command {
            started.insert(new.replica);
        }
        apply_confirmed(&mut state, command);
    }
    assert_eq!(started.len(), REBUILDS_MAX);
    // The source of all running rebuilds goes down, and another volume loses a replica.
    let volume = u128::MAX / 100;
    let placement =
        |pool: u128| Placement { replica: ReplicaId(id(volume * 10 + pool)), pool: PoolId(id(pool)) };
    let Some(template) = state.volumes.values().next().cloned() else { panic!("fixture has no volumes") };
    let create = Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
        volume: VolumeId(id(volume)),
        name: "other".to_owned(),
        bytes: template.bytes,
        padding_bytes: 0,
        spec: template.spec,
        hosts: BTreeSet::new(),
        source: VolumeSource::Independent(IndependentSource::empty(template.bytes, 1)),
        segments: vec![vec![placement(2), placement(3)]],
    })));
    apply_ok(&mut state, create);
    set_primary(&mut state, volume, 3);
    change(&mut state, volume, ReplicaId(id(volume * 10 + 2)), None);
    let live_nodes = nodes([3, 4]);
    start(&mut state, 4, 4);
    add_pool(&mut state, 4, 4);
    let steps = plan_pass(&state, &live_nodes, &expired);
    let [Command::Replica(ReplicaCommand::Place { segment, .. })] = steps[..] else { panic!("{steps:?}") };
    assert_eq!(segment.volume, VolumeId(id(volume)));
}

#[test]
fn last_in_sync_replica_on_missing_device_is_kept() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    change(&mut state, 1, ReplicaId(id(11)), None);
    let device = DeviceId(id(5));
    let pool = PoolId(id(2));
    let path = "/dev/x".to_owned();
    apply_ok(
        &mut state,
        Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path,
            is_missing: true,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes: 0,
        }),
    );
    apply_ok(
        &mut state,
        Command::Node(NodeCommand::DrainDevice { device, replicas: Some([ReplicaId(id(12))].into()) }),
    );
    let live_nodes = nodes([1, 2, 3]);
    let expired = ExpiredOutages::default();
    assert_eq!(plan_pass(&state, &live_nodes, &expired), []);
}

#[test]
fn replicas_in_undersized_pool_move_to_another_node() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    let live_nodes = nodes([1, 2, 3]);
    let expired = ExpiredOutages { pools: [PoolId(id(2))].into(), ..ExpiredOutages::default() };
    let plan = |state: &State| plan_pass(state, &live_nodes, &expired);
    assert_eq!(plan(&state), [], "in-sync replicas are left alone");
    change(&mut state, 1, ReplicaId(id(12)), None);
    let pool = Command::Node(NodeCommand::SetPool {
        pool: PoolId(id(2)),
        node: NodeId(id(2)),
        name: "fast".to_owned(),
        class: "nvme".to_owned(),
        capacity_bytes: 0,
        is_volatile: false,
    });
    apply_ok(&mut state, pool);
    for command in plan(&state) {
        apply_ok(&mut state, command);
    }
    assert_eq!(plan(&state), []);
    assert_eq!(pools(&state), [1, 2, 3].into());
}

#[test]
fn drained_replica_is_kept_until_replacement_is_in_sync() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    assert_eq!(steps(&state), []);
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    let [command] = <[Command; 1]>::try_from(steps(&state)).expect("one new replica");
    let Command::Replica(ReplicaCommand::Place { new, old: None, .. }) = command else {
        panic!("{command:?}")
    };
    apply_confirmed(&mut state, command);
    assert_eq!(steps(&state), [], "the new replica is not in sync yet");
    assert_eq!(pools(&state), [1, 2, 3].into(), "the new replica is not in sync yet");
    change(&mut state, 1, new.replica, Some(3));
    let commands = steps(&state);
    for command in commands {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(steps(&state), []);
    assert_eq!(pools(&state), [1, 3].into());
    assert_eq!(state.check_invariants(), Ok(()));
}

#[test]
fn lost_replica_on_primary_is_removed_after_switchover() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    apply_ok(
        &mut state,
        Command::update_volume(VolumeId(id(1)), SpecPatch { replica_count: Some(3), ..SpecPatch::default() }),
    );
    let [command] = <[Command; 1]>::try_from(steps(&state)).expect("one new replica");
    let Command::Replica(ReplicaCommand::Place { new, .. }) = command else { panic!("{command:?}") };
    apply_confirmed(&mut state, command);
    change(&mut state, 1, new.replica, Some(3));
    change(&mut state, 1, ReplicaId(id(11)), None);
    let live_nodes = nodes([1, 2, 3]);
    let expired = ExpiredOutages { pools: [PoolId(id(1))].into(), ..ExpiredOutages::default() };
    apply_ok(
        &mut state,
        Command::update_volume(VolumeId(id(1)), SpecPatch { replica_count: Some(2), ..SpecPatch::default() }),
    );
    assert_ne!(reconcile_at(&mut state, 0, &[]), [] as [u128; 0]);
    let commands = plan_pass(&state, &live_nodes, &expired);
    for command in commands {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(pools(&state), [2, 3].into());
    assert_eq!(plan_pass(&state, &live_nodes, &expired), []);
}

/// A primary writes to at most four replicas.
#[test]
fn concurrent_drains_respect_replica_limit() {
    let mut state = cluster(1);
    for number in 4..=5 {
        start(&mut state, number, number);
        add_pool(&mut state, number, number);
    }
    set_primary(&mut state, 1, 1);
    let live_nodes = nodes([1, 2, 3, 4, 5]);
    let expired = ExpiredOutages::default();
    apply_ok(
        &mut state,
        Command::update_volume(VolumeId(id(1)), SpecPatch { replica_count: Some(3), ..SpecPatch::default() }),
    );
    let mut placements = Vec::new();
    for pass in 0..12 {
        if pass == 2 {
            placements.push(pools(&state));
            for node in pools(&state).into_iter().filter(|node| *node != 1) {
                set_scheduling(&mut state, node, SchedulingState::Draining);
            }
        }
        for command in plan_pass(&state, &live_nodes, &expired) {
            let new = match &command {
                Command::Replica(ReplicaCommand::Place { new, .. }) => Some(new.replica),
                _ => None,
            };
            apply_confirmed(&mut state, command);
            assert!(pools(&state).len() <= 4, "{:?}", pools(&state));
            if let Some(replica) = new {
                let instance = replica_node(&state, replica);
                change(&mut state, 1, replica, Some(instance));
            }
        }
    }
    placements.push(pools(&state));
    let [before, after] = &placements[..] else { panic!("{placements:?}") };
    assert_eq!(before.len(), 3);
    assert_eq!(after.len(), 3);
    assert_eq!(before.intersection(after).collect::<Vec<_>>(), [&1]);
}

#[test]
fn replica_on_primary_waits_for_switchover() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    set_scheduling(&mut state, 1, SchedulingState::Draining);
    let [command] = <[Command; 1]>::try_from(steps(&state)).expect("one new replica");
    let Command::Replica(ReplicaCommand::Place { new, .. }) = command else { panic!("{command:?}") };
    apply_confirmed(&mut state, command);
    change(&mut state, 1, new.replica, Some(3));
    assert_eq!(steps(&state), []);
    let segment = SegmentId { volume: VolumeId(id(1)), index: 0 };
    let request =
        removal_step(&state, segment, &state.volumes[&segment.volume].segments[0], ReplicaId(id(11)));
    let mut raced = state.clone();
    apply_confirmed(&mut raced, request.expect("nothing is requested yet"));
    assert_eq!(
        raced.volumes[&VolumeId(id(1))].primary_epoch,
        PrimaryEpoch(2),
        "a primary reopens without its replica"
    );
    set_primary(&mut state, 1, 2);
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(pools(&state), [2, 3].into());
}

#[test]
fn device_drain_moves_replicas() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    let device = DeviceId(id(7));
    let pool = PoolId(id(2));
    let set_device = |is_missing| {
        Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path: "x".to_owned(),
            is_missing,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes: 0,
        })
    };
    apply_ok(&mut state, set_device(false));
    let replicas = Some(BTreeSet::from([ReplicaId(id(12))]));
    apply_ok(&mut state, Command::Node(NodeCommand::DrainDevice { device, replicas }));
    let [command] = <[Command; 1]>::try_from(steps(&state)).expect("one new replica");
    let Command::Replica(ReplicaCommand::Place { new, old: None, .. }) = command else {
        panic!("{command:?}")
    };
    assert_eq!(new.pool, PoolId(id(3)), "the replacement must be in another pool");
    // The device fails before the drain completes.
    change(&mut state, 1, ReplicaId(id(12)), None);
    apply_ok(&mut state, set_device(true));
    assert_eq!(converge(&mut state), [1, 3].into());
}

#[test]
fn canceled_drain_restores_replica_count() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    set_scheduling(&mut state, 2, SchedulingState::Ready);
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(steps(&state), [], "the blank replica is removed");
    assert_eq!(pools(&state), [1, 2].into(), "the blank replica is removed");
    assert_eq!(state.volumes[&VolumeId(id(1))].segments[0].in_sync().count(), 2);
}

#[test]
fn replica_count_changes_are_reconciled() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    let volume = VolumeId(id(1));
    let live_nodes = nodes([1, 2, 3]);
    let desired = VolumePatch::from(SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
    assert_eq!(check_update(&state, &live_nodes, &desired), Ok(()));
    let rejection = check_update(&state, &nodes([1, 2]), &desired).expect_err("node 3 is unreachable");
    assert!(rejection.to_string().contains("need 3 nodes"), "{rejection}");
    apply_ok(
        &mut state,
        Command::update_volume(volume, SpecPatch { replica_count: Some(3), ..SpecPatch::default() }),
    );
    let [command] = <[Command; 1]>::try_from(steps(&state)).expect("one new replica");
    apply_confirmed(&mut state, command);
    assert_eq!(steps(&state), []);
    assert_eq!(pools(&state), [1, 2, 3].into());
    apply_ok(
        &mut state,
        Command::update_volume(volume, SpecPatch { replica_count: Some(2), ..SpecPatch::default() }),
    );
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(steps(&state), [], "the blank replica is removed");
    assert_eq!(pools(&state), [1, 2].into(), "the blank replica is removed");
    apply_ok(
        &mut state,
        Command::update_volume(volume, SpecPatch { replica_count: Some(1), ..SpecPatch::default() }),
    );
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(steps(&state), [], "the primary's replica is kept");
    assert_eq!(pools(&state), [1].into(), "the primary's replica is kept");
    assert_eq!(state.check_invariants(), Ok(()));
}

#[test]
fn class_change_migrates_replicas() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    let volume = VolumeId(id(1));
    let live_nodes = nodes([1, 2, 3]);
    let class = Some("archive".to_owned());
    let desired = VolumePatch::from(SpecPatch { class: Some(class.clone()), ..SpecPatch::default() });
    let rejection =
        check_update(&state, &live_nodes, &desired).expect_err("no pool has the class").to_string();
    assert!(rejection.contains("class archive"), "{rejection}");
    // Add archive pools on the primary node and on node 3.
    for (pool, node) in [(11, 1), (13, 3)] {
        let pool = PoolId(id(pool));
        let node = NodeId(id(node));
        let name = "slow".to_owned();
        let class = "archive".to_owned();
        let capacity_bytes = 1 << 40;
        apply_ok(
            &mut state,
            Command::Node(NodeCommand::SetPool {
                pool,
                node,
                name,
                class,
                capacity_bytes,
                is_volatile: false,
            }),
        );
    }
    assert_eq!(check_update(&state, &live_nodes, &desired), Ok(()));
    apply_ok(
        &mut state,
        Command::update_volume(volume, SpecPatch { class: Some(class), ..SpecPatch::default() }),
    );
    assert_eq!(converge(&mut state), [11, 13].into());
}

#[test]
fn sole_replica_moves_within_primary_node() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    let volume = VolumeId(id(1));
    apply_ok(
        &mut state,
        Command::update_volume(volume, SpecPatch { replica_count: Some(1), ..SpecPatch::default() }),
    );
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(pools(&state), [1].into());
    for (pool, node) in [(11, 1), (13, 3)] {
        let pool = PoolId(id(pool));
        let node = NodeId(id(node));
        let name = "slow".to_owned();
        let class = "archive".to_owned();
        // The pool on the primary node has the most capacity.
        let capacity_bytes = if pool == PoolId(id(11)) { 1 << 50 } else { 1 << 40 };
        let set = Command::Node(NodeCommand::SetPool {
            pool,
            node,
            name,
            class,
            capacity_bytes,
            is_volatile: false,
        });
        apply_ok(&mut state, set);
    }
    apply_ok(
        &mut state,
        Command::update_volume(
            volume,
            SpecPatch { class: Some(Some("archive".to_owned())), ..SpecPatch::default() },
        ),
    );
    assert_eq!(converge(&mut state), [11].into());
}

#[test]
fn sole_remote_replica_can_move_to_primary_node() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    apply_ok(
        &mut state,
        Command::update_volume(VolumeId(id(1)), SpecPatch { replica_count: Some(1), ..SpecPatch::default() }),
    );
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    // A primary without a local replica, as in a volume with several segments.
    set_primary(&mut state, 1, 3);
    set_scheduling(&mut state, 2, SchedulingState::Cordoned);
    set_scheduling(&mut state, 1, SchedulingState::Draining);
    for command in steps(&state) {
        apply_confirmed(&mut state, command);
    }
    assert_eq!(pools(&state), [1, 3].into());
}

/// Returns the node that holds a replica of the first volume.
fn replica_node(state: &State, replica: ReplicaId) -> u128 {
    let pool = state.volumes[&VolumeId(id(1))].segments[0].replicas[&replica].pool;
    state.node_of(pool).expect("pool exists").0.as_u128()
}

#[test]
fn drain_requires_capacity_elsewhere() {
    let mut state = cluster(1);
    let check = |state: &State, live_nodes: &BTreeSet<NodeId>, node| {
        nodes::check_drain_capacity(view(state, live_nodes), &DrainSet::node(NodeId(id(node))))
            .map_err(|error| error.to_string())
    };
    assert_eq!([1, 2, 3].map(|node| check(&state, &nodes([1, 2, 3]), node)), [const { Ok(()) }; 3]);
    let rejection = check(&state, &nodes([1, 2]), 1).expect_err("node 3 is unreachable");
    assert!(rejection.contains("volume v1"), "{rejection}");
    assert!(rejection.contains("need 2 nodes"), "{rejection}");
    set_scheduling(&mut state, 3, SchedulingState::Cordoned);
    assert!(check(&state, &nodes([1, 2, 3]), 1).is_err());
    assert_eq!(check(&state, &nodes([1, 2, 3]), 3), Ok(()), "node 3 holds no replicas");
}

/// Builds a volume that is mirrored on pools 1 and 11 of node 1. The other nodes are cordoned.
fn mirror() -> State {
    let mut state = cluster(1);
    add_pool(&mut state, 11, 1);
    apply_ok(
        &mut state,
        Command::update_volume(
            VolumeId(id(1)),
            SpecPatch { domain: Some(FailureDomain::Device), ..SpecPatch::default() },
        ),
    );
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    set_scheduling(&mut state, 3, SchedulingState::Cordoned);
    assert_eq!(converge(&mut state), [1, 11].into());
    state
}

#[test]
fn failure_domain_change_spreads_a_mirror_over_nodes() {
    let mut state = mirror();
    let volume = VolumeId(id(1));
    let before = state.volumes[&volume].clone();
    set_scheduling(&mut state, 3, SchedulingState::Ready);
    apply_ok(
        &mut state,
        Command::update_volume(
            volume,
            SpecPatch { domain: Some(FailureDomain::Node), ..SpecPatch::default() },
        ),
    );
    assert_eq!(converge(&mut state), [1, 3].into());
    let after = &state.volumes[&volume];
    assert_eq!(after.primary, before.primary, "the primary reopens the volume without its second replica");
    assert_eq!(
        after.primary_epoch,
        before.primary_epoch.next(),
        "the primary reopens the volume without its second replica"
    );
}

#[test]
fn device_of_a_mirror_is_replaced_within_the_node() {
    let mut state = mirror();
    add_pool(&mut state, 21, 1);
    let device = DeviceId(id(7));
    let pool = PoolId(id(1));
    apply_ok(
        &mut state,
        Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path: "x".to_owned(),
            is_missing: false,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes: 0,
        }),
    );
    apply_ok(
        &mut state,
        Command::Node(NodeCommand::DrainDevice { device, replicas: Some([ReplicaId(id(11))].into()) }),
    );
    assert_eq!(converge(&mut state), [11, 21].into());
    apply_ok(
        &mut state,
        Command::update_volume(VolumeId(id(1)), SpecPatch { replica_count: Some(1), ..SpecPatch::default() }),
    );
    assert_eq!(converge(&mut state).len(), 1);
}

#[test]
fn replica_and_primary_leave_a_node_without_the_topology_label() {
    let mut state = cluster(1);
    set_primary(&mut state, 1, 1);
    for node in [2, 3] {
        let topology = [("zone".to_owned(), node.to_string())].into();
        state.nodes.get_mut(&NodeId(id(node))).expect("node exists").topology = topology;
    }
    let domain = FailureDomain::Topology("zone".to_owned());
    apply_ok(
        &mut state,
        Command::update_volume(VolumeId(id(1)), SpecPatch { domain: Some(domain), ..SpecPatch::default() }),
    );
    assert_eq!(converge(&mut state), [2, 3].into());
}
