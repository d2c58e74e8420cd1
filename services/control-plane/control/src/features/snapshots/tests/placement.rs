//! Tests of where a volume and its clones are placed by drains, rebuilds and rebalancing.

use std::collections::BTreeSet;

use super::model::{HELD_BYTES, Model};
use super::rules::{PACKED_BYTES, cluster, refusal, update};
use crate::Command;
use crate::failover::{FailoverCommand, PathChange, PathPolicy, PathState};
use crate::fixture::{SEGMENT_BYTES, id, set_scheduling, view};
use crate::gray_failure::{GrayFailureCommand, Impairment};
use crate::ids::{DeviceId, NodeId, PoolId, SegmentId, VolumeId};
use crate::nodes::{NodeCommand, ReplicaLoss, SchedulingState};
use crate::operator::{PlanError, Request};
use crate::rebalance::{Localities, LocalityObstacle, LocalityStatus};
use crate::replicas::{ReplicaCommand, UnwrittenSet};
use crate::snapshots::{Access, SnapshotCommand, SnapshotError};
use crate::volumes::{FailureDomain, Source, VolumePatch};

fn drain(model: &mut Model, node: u128) -> Result<(), PlanError> {
    model.execute(&Request::DrainNode { node: NodeId(id(node)), paths: PathPolicy::Force })
}

#[test]
fn read_only_clone_and_source_need_compatible_placement() {
    let (mut model, root) = cluster(&[20, 20, 20], 2);
    let source = model.snapshot(root);
    // A writable clone would be flattened instead.
    let clone = model
        .clone_snapshot(source, |new| {
            new.source = Source::Snapshot { snapshot: source, access: Access::ReadOnly }
        })
        .expect("clone snapshot");
    let with_more_replicas = model.clone_snapshot(source, |new| {
        new.source = Source::Snapshot { snapshot: source, access: Access::ReadOnly };
        new.spec.replica_count = Some(3);
    });
    for result in [
        with_more_replicas.map(drop),
        update(&mut model, clone, |patch| patch.spec.replica_count = Some(3)),
        update(&mut model, root, |patch| patch.spec.replica_count = Some(1)),
        update(&mut model, root, |patch| patch.spec.domain = Some(FailureDomain::Device)),
        update(&mut model, clone, |patch| patch.spec.class = Some(Some("nvme".to_owned()))),
    ] {
        assert!(matches!(refusal(result), SnapshotError::SharedPlacement { .. }));
    }
    model.execute(&Request::DeleteVolume { volume: root }).expect("delete volume");
    update(&mut model, clone, |patch| patch.spec.replica_count = Some(3)).expect("a hidden source follows");
    assert!(model.settle());
    assert_eq!(model.pools(clone).len(), 3);
}

#[test]
fn clone_of_a_degraded_source_keeps_the_space_for_all_its_replicas() {
    let (mut model, root) = cluster(&[20, 20], 2);
    let source = model.snapshot(root);
    let lagging = PoolId(id(2));
    model.set_in_sync(SegmentId { volume: root, index: 0 }, lagging, false).expect("remove replica");
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    assert_eq!(model.state.volumes[&clone].segments[0].in_sync().count(), 1);
    // Other volumes take all the remaining space.
    while model.create(1, 1).is_ok() {}
    assert!(model.settle());
    assert_eq!(model.state.volumes[&clone].segments[0].in_sync().count(), 2);
}

#[test]
fn drain_needs_and_prefers_a_pool_for_the_whole_family() {
    let (mut model, root) = cluster(&[20, 20], 2);
    let source = model.snapshot(root);
    let clones = [(); 3].map(|()| model.clone_snapshot(source, |_| {}).expect("clone snapshot"));
    model.set_capacity(3, 3);
    let error = drain(&mut model, 1).expect_err("only the source and one clone fit").to_string();
    assert!(error.contains("a clone can use only its source's pools"), "{error}");
    // Pool 4 is fuller than pool 3, but has more space left.
    model.set_capacity(4, 20);
    model.state.rebalance.is_paused = true;
    for node in 1..=3 {
        set_scheduling(&mut model.state, node, SchedulingState::Cordoned);
    }
    model.create(14, 1).expect("create volume");
    for node in 1..=3 {
        set_scheduling(&mut model.state, node, SchedulingState::Ready);
    }
    drain(&mut model, 1).expect("drain node");
    assert!(model.settle());
    assert_eq!(clones.map(|clone| model.pools(clone)), [(); 3].map(|()| BTreeSet::from([2, 4])));
}

#[test]
fn source_of_a_clone_keeps_its_new_replica_in_a_slow_pool() {
    let (mut model, root) = cluster(&[20, 20], 2);
    let source = model.snapshot(root);
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    model.set_capacity(3, 20);
    let node = NodeId(id(3));
    let impairment = Some(Impairment::CpuStarved);
    model
        .apply(Command::GrayFailure(GrayFailureCommand::SetImpairment { node, impairment }))
        .expect("impair node");
    drain(&mut model, 1).expect("drain node");
    for pass in 0..10 {
        model.reconcile();
        assert_eq!(model.pools(root), [1, 2, 3].into(), "pass {pass}");
    }
    model
        .apply(Command::GrayFailure(GrayFailureCommand::SetImpairment { node, impairment: None }))
        .expect("clear impairment");
    assert!(model.settle());
    assert_eq!([root, clone].map(|volume| model.pools(volume)), [[2, 3]; 2].map(BTreeSet::from));
}

/// Adds a node whose pool consists of `count` devices of `segments` each.
fn add_node(model: &mut Model, node: u128, count: u64, segments: u64) {
    model.set_capacity(node, count * segments);
    for number in 0..u128::from(count) {
        let device = DeviceId(id(100 * node + number));
        let pool = PoolId(id(node));
        let path = String::new();
        let capacity_bytes = segments * SEGMENT_BYTES;
        let command = Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path,
            is_missing: false,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes,
        });
        model.apply(command).expect("add device");
    }
}

/// Returns two families of 3.5 segments in pools 1 and 2. The devices of pool 3 hold 3 segments each.
fn families_beside_small_devices() -> (Model, [VolumeId; 2]) {
    let mut model = Model::new(&[20, 20]);
    let roots = [(); 2].map(|()| {
        let root = model.create(1, 2).expect("create volume");
        let source = model.snapshot(root);
        for _ in 0..2 {
            model.clone_snapshot(source, |_| {}).expect("clone snapshot");
        }
        root
    });
    add_node(&mut model, 3, 20, 3);
    (model, roots)
}

#[test]
fn rebalancing_and_drains_avoid_devices_that_are_too_small_for_a_family() {
    let (mut model, roots) = families_beside_small_devices();
    assert!(model.settle());
    assert!(roots.iter().all(|root| model.pools(*root) == [1, 2].into()));
    let error = drain(&mut model, 1).expect_err("no device is large enough").to_string();
    assert!(error.contains("1 x 224 MiB, each on a single device, which pool n3/p lacks"), "{error}");
    add_node(&mut model, 4, 2, 4);
    drain(&mut model, 1).expect("drain node");
    assert!(model.settle());
    assert!(roots.iter().all(|root| model.pools(*root) == [2, 4].into()));
}

#[test]
fn rebuild_uses_small_devices_as_a_last_resort() {
    for pool in [3, 4] {
        let (mut model, roots) = families_beside_small_devices();
        if pool == 4 {
            add_node(&mut model, 4, 2, 4);
        }
        model.live_nodes.remove(&NodeId(id(1)));
        assert!(model.settle());
        assert!(roots.iter().all(|root| model.pools(*root) == [2, pool].into()));
    }
}

#[test]
fn family_leaves_all_its_pools_although_clones_hold_different_ones() {
    let (mut model, root) = cluster(&[20, 20, 20], 3);
    let source = model.snapshot(root);
    model.state.rebalance.is_paused = true;
    for node in 4..=6 {
        model.set_capacity(node, 20);
    }
    set_scheduling(&mut model.state, 1, SchedulingState::Draining);
    model.step();
    assert_eq!(model.pools(root), [1, 2, 3, 4].into());
    // The source is at the limit of active replicas, and each of its old pools has a clone that has the new one too.
    let clones = [1, 2, 3].map(|pool| {
        for node in 1..=3 {
            let scheduling = if node == pool { SchedulingState::Ready } else { SchedulingState::Cordoned };
            set_scheduling(&mut model.state, node, scheduling);
        }
        let clone =
            model.clone_snapshot(source, |new| new.spec.replica_count = Some(2)).expect("clone snapshot");
        assert_eq!(model.pools(clone), [pool, 4].into());
        clone
    });
    for node in 1..=3 {
        set_scheduling(&mut model.state, node, SchedulingState::Draining);
    }
    assert!(model.settle());
    assert_eq!(model.pools(root), [4, 5, 6].into());
    assert!(clones.iter().all(|clone| model.pools(*clone).len() == 2));
}

#[test]
fn lost_device_is_rebuilt_in_its_pool_for_the_whole_family() {
    let (mut model, root) = cluster(&[20, 20], 2);
    let source = model.snapshot(root);
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    model.fail_over();
    let pool = PoolId(id(2));
    let [parent, child] = [root, clone].map(|volume| SegmentId { volume, index: 0 });
    let replica =
        |model: &Model, segment| model.state.segment(segment).and_then(|item| item.replica_in(pool));
    let old = [parent, child].map(|segment| replica(&model, segment).expect("replica exists").0);
    let invalidate = Command::Node(NodeCommand::ReportReplicaLoss {
        replicas: vec![(parent, old[0])],
        loss: ReplicaLoss::Data,
    });
    model.set_in_sync(parent, pool, false).expect("evict source");
    assert!(matches!(refusal(model.apply(invalidate.clone())), SnapshotError::ReplicaHasClone { .. }));
    model.set_in_sync(child, pool, false).expect("evict clone");
    crate::fixture::assume_verified(
        &mut model.state,
        parent,
        old[0],
        crate::replicas::RemovedPart::Shards([0].into()),
    );
    model.apply(invalidate).expect("invalidate replica");
    assert!(replica(&model, child).is_some_and(|(_, replica)| replica.is_blank));
    assert!(matches!(refusal(model.set_in_sync(child, pool, true)), SnapshotError::SourceNotInSync { .. }));
    let proposer = model.proposer(clone).expect("primary");
    let epoch = model.state.volumes[&clone].segments[0].membership_epoch;
    let members = [(pool, model.state.nodes[&NodeId(pool.0)].instance)].into();
    let primary = proposer.primary;
    let sets = vec![UnwrittenSet { members, segments: [(0, epoch)].into() }];
    let replace = Command::Replica(ReplicaCommand::ReplaceUnwrittenSets {
        volume: clone,
        primary,
        primary_epoch: proposer.epoch,
        sets,
    });
    assert!(matches!(refusal(model.apply(replace)), SnapshotError::SourceNotInSync { .. }));
    assert!(model.settle());
    for segment in [parent, child] {
        assert!(replica(&model, segment).is_some_and(|(id, new)| old.contains(&id) && new.in_sync.is_some()));
    }
}

#[test]
fn source_is_rebuilt_while_a_clone_has_its_only_data_on_the_lost_node() {
    let (mut model, root) = cluster(&[20, 20, 20], 2);
    let source = model.snapshot(root);
    let clone = model.clone_snapshot(source, |new| new.spec.replica_count = Some(1)).expect("clone snapshot");
    assert_eq!(model.pools(clone), [1].into());
    let before = model.state.clone();
    let lost = NodeId(id(1));
    model.live_nodes.remove(&lost);
    model.restore(&before, |_| before.clone());
    assert!(model.settle());
    assert_eq!(model.pools(root), [1, 2, 3].into());
    model.live_nodes.insert(lost);
    assert!(model.settle());
    assert_eq!(model.pools(root).len(), 2);
    assert!(model.state.volumes[&clone].primary.is_some());
}

/// Otherwise the clones follow the primary's replica, and a rebalance that moves the primary never ends.
#[test]
fn surplus_replica_is_the_one_that_clones_do_not_use() {
    let (mut model, root) = cluster(&[20, 20], 2);
    let source = model.snapshot(root);
    set_scheduling(&mut model.state, 1, SchedulingState::Cordoned);
    let clone = model.clone_snapshot(source, |new| new.spec.replica_count = Some(1)).expect("clone snapshot");
    set_scheduling(&mut model.state, 1, SchedulingState::Ready);
    assert_eq!(model.proposer(root).map(|proposer| proposer.primary.node), Some(NodeId(id(1))));
    update(&mut model, root, |patch| patch.spec.replica_count = Some(1)).expect("reduce replica count");
    assert!(model.settle());
    assert_eq!([root, clone].map(|volume| model.pools(volume)), [[2].into(), [2].into()]);
}

#[test]
fn rebalancing_moves_families_together() {
    let mut model = Model::new(&[20, 20]);
    for _ in 0..4 {
        let root = model.create(1, 2).expect("create volume");
        let source = model.snapshot(root);
        for _ in 0..2 {
            model.clone_snapshot(source, |_| {}).expect("clone snapshot");
        }
    }
    for node in 3..=4 {
        model.set_capacity(node, 20);
    }
    assert!(model.settle());
    let family_bytes = 3 * PACKED_BYTES + HELD_BYTES;
    assert_eq!(
        Vec::from_iter(model.state.pools.values().map(|pool| pool.provisioned_bytes)),
        [2 * family_bytes; 4]
    );
}

/// Connects a host that runs on the node `origin` to all nodes.
fn connect_from(model: &mut Model, volume: VolumeId, origin: u128) {
    let host = "a".to_owned();
    model
        .apply(Command::update_volume(
            volume,
            VolumePatch { hosts: Some([host.clone()].into()), ..VolumePatch::default() },
        ))
        .expect("allow host");
    let change =
        PathChange { volume, host, state: Some(PathState::Connected), origin: Some(NodeId(id(origin))) };
    for node in model.live_nodes.clone() {
        model
            .apply(Command::Failover(FailoverCommand::ReportPaths { node, changes: vec![change.clone()] }))
            .expect("report path");
    }
}

#[test]
fn volume_does_not_follow_its_host_into_a_pool_whose_clones_would_be_flattened() {
    let mut model = Model::thin(&[20]);
    let root = model.create(1, 1).expect("create volume");
    let source = model.snapshot(root);
    for _ in 0..11 {
        model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    }
    model.set_capacity(2, 1000);
    let volume = model.create(3, 1).expect("create volume");
    assert_eq!(model.pools(volume), [2].into());
    connect_from(&mut model, volume, 1);
    let status =
        Localities::new(view(&model.state, &model.live_nodes)).status(volume, &model.state.volumes[&volume]);
    let LocalityStatus::Blocked(obstacle) = status else { panic!("{status:?}") };
    assert!(obstacle.to_string().contains("pool n1/p has too little free capacity"), "{obstacle}");
}

#[test]
fn family_follows_its_hosts_only_after_a_flatten() {
    let mut model = Model::thin(&[100, 100]);
    let root = model.create(1, 2).expect("create volume");
    let source = model.snapshot(root);
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    model.set_capacity(3, 100);
    for volume in [root, clone] {
        connect_from(&mut model, volume, 3);
    }
    let statuses = |model: &mut Model| {
        for _ in 0..50 {
            model.step();
        }
        let localities = Localities::new(view(&model.state, &model.live_nodes));
        [root, clone].map(|volume| localities.status(volume, &model.state.volumes[&volume]))
    };
    let obstacles = [LocalityObstacle::HasClones, LocalityObstacle::SharesSource];
    assert_eq!(statuses(&mut model), obstacles.map(LocalityStatus::Blocked));
    assert_eq!(model.pools(clone), [1, 2].into());
    model.change(SnapshotCommand::Flatten { volume: clone }).expect("start flatten");
    assert_eq!(statuses(&mut model), [LocalityStatus::Local, LocalityStatus::Local]);
}
