//! Tests of clones that leave the pools of their source (CONTROL C48).

use std::collections::BTreeSet;

use super::model::Model;
use crate::Command;
use crate::failover::{Failover, PathPolicy};
use crate::fixture::{SEGMENT_BYTES, id};
use crate::ids::{NodeId, PoolId, VolumeId};
use crate::nodes::NodeCommand;
use crate::operator::Request;
use crate::placement::pending_segments;
use crate::reconcile::Reconciler;
use crate::snapshots::queries::{family, history};
use crate::snapshots::{Access, SnapshotCommand, SnapshotRef};
use crate::volumes::{Source, SpecPatch, VolumePatch, WriteCache};

/// Returns a cluster with a snapshot of a volume with one segment and two replicas, in the first pools.
fn cluster(capacities: &[u64]) -> (Model, SnapshotRef) {
    let mut model = Model::thin(capacities);
    let image = model.create(1, 2).expect("create volume");
    let source = model.snapshot(image);
    (model, source)
}

fn copies(model: &Model, source: SnapshotRef) -> Vec<VolumeId> {
    family::copies_of(&model.state, source).map(|(id, _)| id).collect()
}

/// Creates `count` clones, with a step of the cluster after every `burst` of them.
fn create_clones(model: &mut Model, source: SnapshotRef, count: usize, burst: usize) -> Vec<VolumeId> {
    let create = |number: usize| {
        if number.is_multiple_of(burst) {
            model.step();
        }
        model.clone_snapshot(source, |_| {}).expect("clone snapshot")
    };
    (0..count).map(create).collect()
}

#[test]
fn clone_with_more_replicas_or_another_class_is_flattened_and_moved() {
    let (mut model, source) = cluster(&[20; 4]);
    for number in [3, 4] {
        let pool = PoolId(id(number));
        let node = NodeId(id(number));
        let name = "p".to_owned();
        let class = "ssd".to_owned();
        let capacity_bytes = 20 * SEGMENT_BYTES;
        model
            .apply(Command::Node(NodeCommand::SetPool {
                pool,
                node,
                name,
                class,
                capacity_bytes,
                is_volatile: false,
            }))
            .expect("set class");
    }
    model.set_capacity(5, 20);
    let larger =
        model.clone_snapshot(source, |new| new.spec.replica_count = Some(3)).expect("clone with 3 replicas");
    let other = model
        .clone_snapshot(source, |new| new.spec.class = Some(Some("ssd".to_owned())))
        .expect("clone to ssd");
    let later = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
    model.execute(&Request::UpdateVolume { volume: later, patch }).expect("add a replica");
    let record = &model.state.volumes[&larger];
    assert_eq!(record.requested_placement().replica_count, 3);
    assert_eq!(pending_segments(&model.state, record), 1);
    assert!(model.settle());
    let pools = [source.volume, larger, other, later].map(|volume| Vec::from_iter(model.pools(volume)));
    assert_eq!(pools, [vec![1, 2], vec![1, 2, 5], vec![3, 4], vec![1, 2, 5]]);

    let before = model.state.volumes.len();
    assert!(model.clone_snapshot(source, |new| new.spec.class = Some(Some("tape".to_owned()))).is_err());
    let read_only = model.clone_snapshot(source, |new| {
        new.source = Source::Snapshot { snapshot: source, access: Access::ReadOnly };
        new.spec.replica_count = Some(3);
    });
    assert!(read_only.is_err());
    assert_eq!(model.state.volumes.len(), before);
}

#[test]
fn clone_is_write_through_by_default_only_if_it_stays_in_the_pools_of_its_source() {
    let (mut model, source) = cluster(&[20; 3]);
    let staying = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    let leaving =
        model.clone_snapshot(source, |new| new.spec.replica_count = Some(3)).expect("clone snapshot");
    assert_eq!(model.state.volumes[&staying].spec.write_cache, WriteCache::WriteThrough);
    assert_eq!(model.state.volumes[&leaving].spec.write_cache, WriteCache::WriteBack);
}

#[test]
fn clones_are_rebuilt_and_drained_wherever_there_is_room() {
    for is_drained in [false, true] {
        let (mut model, source) = cluster(&[20, 20]);
        let clones = create_clones(&mut model, source, 4, 1);
        // No pool can take the whole family.
        for node in 3..=5 {
            model.set_capacity(node, 3);
        }
        let node = NodeId(id(1));
        if is_drained {
            model.execute(&Request::DrainNode { node, paths: PathPolicy::Force }).expect("drain node");
        } else {
            model.live_nodes.remove(&node);
        }
        assert!(model.settle(), "{:?}", model.blocked);
        assert!(model.blocked.is_empty(), "{:?}", model.blocked);
        for (id, volume) in &model.state.volumes {
            assert_eq!(pending_segments(&model.state, volume), 0);
            assert!(!model.pools(*id).contains(&1));
        }
        let shared = clones.iter().filter(|clone| model.state.volumes[*clone].depth() > 0).count();
        assert!((1..4).contains(&shared), "{shared} clones share the source");
    }
}

/// Checks that no pool has 1.5 times the mean, and that at most 5% of the clones needed a copy of the image.
fn check_spread(pools: usize, count: usize) -> (Model, SnapshotRef, Vec<VolumeId>) {
    // The clones provision half of the cluster.
    let (mut model, source) = cluster(&vec![(4 * count / pools) as u64; pools]);
    let clones = create_clones(&mut model, source, count, count.div_ceil(100));
    assert!(model.settle());
    let loads = Vec::from_iter(model.state.pools.values().map(|pool| pool.provisioned_bytes));
    let ratio = loads
        .iter()
        .max()
        .map_or(0.0, |most| (most * pools as u64) as f64 / loads.iter().sum::<u64>() as f64);
    let images = model.state.volumes.values().filter(|volume| volume.depth() == 0).count();
    println!("{count} clones: the fullest pool has {ratio:.2} times the mean; {images} copies of the image");
    assert!(ratio <= 1.5, "{loads:?}, {images} copies");
    assert!(images * 20 <= count, "{loads:?}, {images} copies");
    (model, source, clones)
}

#[test]
fn clones_spread_over_copies_that_end_with_the_snapshot_and_their_clones() {
    let (mut model, source, clones) = check_spread(4, 100);
    let &[copy] = copies(&model, source).as_slice() else { panic!("one copy covers the other pools") };
    assert_eq!(model.pools(copy), BTreeSet::from([3, 4]));
    assert_eq!(history::all_snapshots(&model.state).count(), 1, "the snapshot of the copy is not listed");
    model
        .change(SnapshotCommand::Delete { snapshot: source.snapshot, volume: None })
        .expect("delete snapshot");
    assert!(model.settle());
    assert!(copies(&model, source).is_empty());
    assert!(model.state.volumes.contains_key(&copy));
    for volume in clones {
        model.execute(&Request::DeleteVolume { volume }).expect("delete clone");
    }
    assert_eq!(Vec::from_iter(model.state.volumes.keys()), [&source.volume]);
}

#[test]
fn copy_is_made_only_for_emptier_pools_and_released_when_unused() {
    let (mut model, source) = cluster(&[1000, 1000]);
    let clones = create_clones(&mut model, source, 32, 32);
    assert!(model.settle());
    assert!(copies(&model, source).is_empty());
    model.set_capacity(3, 1000);
    for _ in 0..50 {
        model.step();
    }
    let &[copy] = copies(&model, source).as_slice() else { panic!("the copy stays for the next clone") };
    assert!(model.pools(copy).contains(&3));
    model.execute(&Request::DeleteVolume { volume: clones[0] }).expect("delete clone");
    for _ in 0..32 {
        model.step();
    }
    assert!(!model.state.volumes.contains_key(&copy));
}

#[test]
fn copy_that_no_node_can_serve_is_released_with_its_last_clone() {
    let (mut model, source, clones) = check_spread(4, 100);
    let &[copy] = copies(&model, source).as_slice() else { panic!("one copy covers the other pools") };
    let failure =
        Command::SetFailure { key: Failover::failure_key(Some(copy)), message: Some(String::new()) };
    model.apply(failure).expect("record failure");
    model.step();
    assert_eq!(copies(&model, source), [copy]);
    for volume in clones {
        if model.state.volumes[&volume].segments[0].parent() == Some(copy) {
            model.execute(&Request::DeleteVolume { volume }).expect("delete clone");
        }
    }
    model.step();
    assert!(!model.state.volumes.contains_key(&copy));
}

#[test]
#[ignore = "make test-long: checks a thousand volumes after each command"]
fn thousand_clones_spread_over_ten_pools() {
    check_spread(10, 1000);
}

#[test]
fn pinned_volumes_and_their_clones_end_on_their_nodes() {
    let mut model = Model::thin(&[20; 3]);
    let name = |model: &Model, number| Some(model.state.nodes[&NodeId(id(number))].name.clone());
    let pin = |model: &mut Model, volume, node| {
        let patch = VolumePatch::from(SpecPatch { node: Some(node), ..SpecPatch::default() });
        model.execute(&Request::UpdateVolume { volume, patch })
    };
    let [second, third] = [2, 3].map(|number| name(&model, number));
    let original = model.create(1, 1).expect("create volume");
    pin(&mut model, original, second.clone()).expect("pin volume");
    assert!(pin(&mut model, original, Some("nowhere".to_owned())).is_err());
    assert!(model.settle());
    let source = model.snapshot(original);
    let free = model.clone_snapshot(source, |_| {}).expect("clone without a pin");
    let beside =
        model.clone_snapshot(source, |new| new.spec.node = Some(second)).expect("clone on the same node");
    let away =
        model.clone_snapshot(source, |new| new.spec.node = Some(third)).expect("clone on another node");
    assert!(model.settle());
    let volumes = [original, free, beside, away];
    assert_eq!(volumes.map(|volume| Vec::from_iter(model.pools(volume))), [[2], [2], [2], [3]]);
    let depths = volumes.map(|volume| model.state.volumes[&volume].depth());
    assert_eq!(depths, [0, 1, 1, 0], "only the clone on another node is flattened");
    assert_eq!(model.state.volumes[&free].spec.node, None);

    let drain = Request::DrainNode { node: NodeId(id(3)), paths: PathPolicy::Preserve };
    let refusal = model.execute(&drain).expect_err("the clone cannot leave").to_string();
    assert!(refusal.contains("--unpin"), "{refusal}");
    assert!(!refusal.contains("add nodes"), "{refusal}");
    pin(&mut model, away, None).expect("release clone");
    model.execute(&drain).expect("drain node");
    assert!(model.settle());
    assert_ne!(Vec::from_iter(model.pools(away)), [3]);
}

#[test]
fn source_is_unpinned_after_the_clones_that_the_refusal_names() {
    let mut model = Model::thin(&[20; 3]);
    let pin = |model: &mut Model, volume, node| {
        let patch = VolumePatch::from(SpecPatch { node: Some(node), ..SpecPatch::default() });
        model.execute(&Request::UpdateVolume { volume, patch })
    };
    let node = Some(model.state.nodes[&NodeId(id(2))].name.clone());
    let original = model.create(1, 1).expect("create volume");
    pin(&mut model, original, node.clone()).expect("pin volume");
    assert!(model.settle());
    let source = model.snapshot(original);
    let child =
        model.clone_snapshot(source, |new| new.spec.node = Some(node.clone())).expect("clone the original");
    let source = model.snapshot(child);
    let grandchild = model.clone_snapshot(source, |new| new.spec.node = Some(node)).expect("clone the clone");

    let refusal = pin(&mut model, original, None).expect_err("the clones are pinned").to_string();
    let [first, second] = [grandchild, child].map(|volume| model.state.volume_name(volume));
    assert!(refusal.contains(&format!("pinned volumes {first}, {second};")), "{refusal}");
    assert!(refusal.contains(&format!("`ashlar volume set {first} --unpin`")), "{refusal}");

    pin(&mut model, grandchild, None).expect("unpin the last clone");
    model.execute(&Request::DeleteVolume { volume: child }).expect("delete the other clone");
    pin(&mut model, original, None).expect("a deleted clone is no obstacle");
    assert_eq!(model.state.volumes[&child].spec.node, None);
}
