//! Tests of thin volumes and snapshots, automatic flattening and reverts (CONTROL C33, C36, C48).

use super::model::{HELD_BYTES, Model};
use crate::fixture::{SEGMENT_BYTES, id, minutely_policy, report_usage, set_own_policy, view};
use crate::health::{Condition, Kind, Object};
use crate::ids::{NodeId, PoolId, SegmentId, VolumeId};
use crate::operator::Request;
use crate::policies::{self, Policy, Retention};
use crate::report::{Consumer, Reports, SharedSpace};
use crate::snapshots::queries::shared_space;
use crate::snapshots::{CopyStage, Guarantee, SnapshotCommand, SnapshotError, SnapshotRef};
use crate::state::EXTENT_BYTES;
use crate::volumes::{SpecPatch, VolumePatch};
use crate::{ClusterView, Command, Rejection, nodes, placement};

pub(super) fn pool() -> PoolId {
    PoolId(id(1))
}

/// Returns a cluster with one pool and one volume. Sizes are in segments.
pub(super) fn cluster(capacity: u64, size: u64) -> (Model, VolumeId) {
    let mut model = Model::thin(&[capacity]);
    let volume = model.create(size, 1).expect("create volume");
    model.fail_over();
    (model, volume)
}

fn provisioned(model: &Model) -> u64 {
    model.state.pools[&pool()].provisioned_bytes
}

/// Returns the reports of a node whose pool has `used` segments allocated.
pub(super) fn reports(model: &mut Model, used: u64, shared: Option<SharedSpace>) -> Reports {
    let mut reports = report_usage(&mut model.state, 1, used * SEGMENT_BYTES);
    let node = NodeId(id(1));
    let mut report = reports.latest(node).expect("the node has reported").0.clone();
    report.summary.shared_space.extend(shared.map(|shared| (pool(), shared)));
    for device in report.summary.devices.values_mut() {
        device.free_bytes = model.state.pools[&pool()].capacity_bytes - device.used_bytes;
    }
    reports.insert(node, report);
    reports
}

/// What a segment with one shard needs for packs, beyond its size.
const OVERHEAD_BYTES: u64 = 8 << 20;

fn set(volume: VolumeId, is_thin: bool, has_thick_snapshots: bool) -> Command {
    let patch = SpecPatch {
        is_thin: Some(is_thin),
        has_thick_snapshots: Some(has_thick_snapshots),
        ..SpecPatch::default()
    };
    Command::update_volume(volume, patch)
}

/// Returns the reports of a pool of which `volume` has taken `used` of 100 unreserved segments.
fn shared_by(model: &mut Model, volume: VolumeId, used: u64) -> Reports {
    let used_bytes = used * SEGMENT_BYTES;
    let shared = SharedSpace {
        limit_bytes: 100 * SEGMENT_BYTES,
        used_bytes,
        unprovisioned_bytes: used_bytes,
        largest: Some(Consumer { volume, bytes: used_bytes }),
    };
    reports(model, 0, Some(shared))
}

fn conditions(model: &Model) -> Vec<Condition> {
    let view = ClusterView {
        reports: &model.reports,
        now_ms: model.elapsed.as_secs() * 1000,
        ..view(&model.state, &model.live_nodes)
    };
    let mut found = Vec::new();
    nodes::check_pools(view, &mut found);
    policies::check_health(view, &mut found);
    found
}

#[test]
fn thin_snapshot_is_charged_for_what_it_holds_until_it_becomes_thick() {
    let (mut model, volume) = cluster(4, 3);
    model.request(&[volume]).expect("request snapshot");
    assert_eq!(provisioned(&model), 3 * (SEGMENT_BYTES + OVERHEAD_BYTES));
    model.seal(volume);
    assert_eq!(provisioned(&model), 3 * (SEGMENT_BYTES + OVERHEAD_BYTES + HELD_BYTES));
    assert_eq!(model.state.volumes[&volume].guarantee(), Guarantee::FirstWrites);
    model.apply(set(volume, false, true)).expect("reserve a rewrite");
    assert_eq!(model.state.volumes[&volume].guarantee(), Guarantee::AllWrites);
    assert!(model.request(&[volume]).is_err(), "a thick snapshot needs the size once more");
}

#[test]
fn volume_that_becomes_thin_keeps_its_charge_until_it_has_been_measured() {
    let (mut model, volume) = cluster(4, 3);
    model.unwritten.extend([1, 2].map(|index| SegmentId { volume, index }));
    assert!(model.apply(set(volume, true, true)).is_err());
    model.apply(set(volume, true, false)).expect("make volume thin");
    assert_eq!(provisioned(&model), 3 * SEGMENT_BYTES);
    model.serve(volume);
    assert_eq!(provisioned(&model), SEGMENT_BYTES + 2 * EXTENT_BYTES);
    assert_eq!(model.state.volumes[&volume].quota_bytes(), 3 * SEGMENT_BYTES);

    let other = model.create(2, 1).expect("create volume in the freed space");
    assert!(model.apply(set(volume, false, false)).is_err());
    model.set_capacity(1, 5);
    model.apply(set(volume, false, false)).expect("reserve the volume again");
    assert_eq!(provisioned(&model), 5 * SEGMENT_BYTES);
    assert!([volume, other].iter().all(|id| !model.state.volumes[id].awaits_usage_report()));
}

#[test]
fn thin_clones_fit_where_reserved_ones_do_not() {
    let (mut model, image) = cluster(4, 1);
    let source = model.snapshot(image);
    for _ in 0..20 {
        model.clone_snapshot(source, |new| new.spec.is_thin = Some(true)).expect("create thin clone");
    }
    model.clone_snapshot(source, |_| {}).expect("create reserved clone");
    assert!(model.clone_snapshot(source, |_| {}).is_err());
}

#[test]
fn only_the_first_snapshot_needs_headroom() {
    let (mut model, volume) = cluster(10, 8);
    let check = |model: &mut Model, used| {
        let reports = reports(model, used, None);
        shared_space::check_headroom(
            ClusterView { reports: &reports, ..view(&model.state, &model.live_nodes) },
            volume,
        )
    };
    assert_eq!(check(&mut model, 8), Ok(()));
    model.set_capacity(1, 9);
    assert!(matches!(check(&mut model, 8), Err(SnapshotError::NoHeadroom { .. })));
    assert_eq!(check(&mut model, 0), Ok(()));
    model.snapshot(volume);
    assert_eq!(check(&mut model, 8), Ok(()));
}

#[test]
fn thick_snapshot_does_not_count_on_space_that_thin_volumes_have_just_taken() {
    let (mut model, volume) = cluster(10, 2);
    model.state.volumes.get_mut(&volume).expect("volume exists").spec.has_thick_snapshots = true;
    for (taken, fits) in [(4, true), (7, false)] {
        let bytes = taken * SEGMENT_BYTES;
        let shared = SharedSpace { used_bytes: bytes, unprovisioned_bytes: bytes, ..SharedSpace::default() };
        let reports = reports(&mut model, taken, Some(shared));
        let view = ClusterView { reports: &reports, ..view(&model.state, &model.live_nodes) };
        assert_eq!(shared_space::check_headroom(view, volume).is_ok(), fits, "{taken} segments are taken");
    }
}

#[test]
fn filling_unreserved_space_is_one_condition_and_is_not_provisioned_again() {
    let (mut model, volume) = cluster(150, 50);
    for (used, expected) in [(89, &[][..]), (91, &[Kind::PoolNearFull]), (98, &[Kind::PoolFull])] {
        model.reports = shared_by(&mut model, volume, used);
        let found = conditions(&model);
        assert_eq!(Vec::from_iter(found.iter().map(|condition| condition.kind)), expected);
        assert!(
            found.iter().all(|condition| condition.cause.contains(&format!("volume {volume} has taken")))
        );
        let view = ClusterView { reports: &model.reports, ..view(&model.state, &model.live_nodes) };
        assert_eq!(placement::available_bytes(view, pool()), (100 - used) * SEGMENT_BYTES);
    }
}

#[test]
fn policy_adds_no_snapshot_while_space_is_low_but_replaces_its_oldest() {
    let (mut model, volume) = cluster(150, 1);
    let policy =
        Policy { retention: Retention { last: 3, ..Retention::default() }, ..minutely_policy("p", None) };
    model.apply(set_own_policy(volume, policy)).expect("set policy");
    let layers = |model: &Model| {
        Vec::from_iter(model.state.volumes[&volume].history.listed().map(|(layer, _)| layer.0))
    };
    let run_minutes = |model: &mut Model, minutes: u32| {
        for _ in 0..6 * minutes {
            model.step();
        }
    };
    while layers(&model).len() < 2 {
        model.step();
    }
    // More than a tenth is free, but less than the volume has taken between its two snapshots.
    model.reports = shared_by(&mut model, volume, 60);
    run_minutes(&mut model, 3);
    assert_eq!(layers(&model), [0, 1]);
    let found = conditions(&model);
    assert_eq!(
        Vec::from_iter(found.iter().map(|found| found.kind)),
        [Kind::PoolNearFull, Kind::SnapshotOverdue]
    );
    assert_eq!(found[1].caused_by, [Object::Pool(pool())].into());

    model.reports = shared_by(&mut model, volume, 10);
    while layers(&model).len() < 3 {
        model.step();
    }
    model.reports = shared_by(&mut model, volume, 95);
    run_minutes(&mut model, 3);
    assert!(layers(&model)[0] > 0, "the oldest snapshot is replaced");
}

fn delete(model: &mut Model, source: SnapshotRef) {
    model
        .change(SnapshotCommand::Delete { snapshot: source.snapshot, volume: None })
        .expect("delete snapshot");
}

#[test]
fn clone_is_flattened_once_it_is_the_last_reader_of_its_source() {
    let (mut model, root) = cluster(20, 1);
    let source = model.snapshot(root);
    let [clone, sibling] = [(); 2].map(|()| model.clone_snapshot(source, |_| {}).expect("clone snapshot"));
    delete(&mut model, source);
    for volume in [root, sibling] {
        assert!(model.settle());
        assert_eq!(model.state.volumes[&clone].depth(), 1);
        model.execute(&Request::DeleteVolume { volume }).expect("delete volume");
    }
    assert!(model.settle());
    assert_eq!(Vec::from_iter(model.state.volumes.keys()), [&clone]);
}

#[test]
fn clones_become_copies_on_other_nodes_only_when_their_pools_fill() {
    for (nodes, clones) in [(2, 15), (4, 26)] {
        let mut model = Model::thin(&vec![20; nodes]);
        let image = model.create(1, 2).expect("create volume");
        let source = model.snapshot(image);
        for count in 1..=clones {
            assert_eq!(model.clone_snapshot(source, |_| {}).err(), None, "clone {count} on {nodes} nodes");
            assert!(model.settle());
            let shared = model.state.volumes.values().filter(|volume| volume.depth() == 1).count();
            if nodes == 2 || count <= 10 {
                assert_eq!(shared, count);
            } else {
                assert!(shared >= 8, "{shared} of {count}");
            }
        }
    }
}

#[test]
fn revert_needs_no_capacity_and_keeps_hosts_out_until_it_has_finished() {
    let (mut model, volume) = cluster(4, 3);
    let source = model.snapshot(volume);
    let before = provisioned(&model);
    let old_primary = model.proposer(volume).expect("primary");
    model.revert(source).expect("start revert");
    assert_eq!(provisioned(&model), before);
    model
        .change(SnapshotCommand::Delete { snapshot: source.snapshot, volume: None })
        .expect("delete snapshot");
    let stale = SnapshotCommand::AdvanceRevert { proposer: old_primary, completed: CopyStage::Copying };
    assert_eq!(model.change(stale), Err(Rejection::NotPrimary(volume)));
    let grant = Command::update_volume(
        volume,
        VolumePatch { hosts: Some(["h".to_owned()].into()), ..VolumePatch::default() },
    );
    for completed in [CopyStage::Copying, CopyStage::Copying, CopyStage::Copied] {
        for refused in [model.apply(grant.clone()), model.request(&[volume]).map(drop)] {
            assert!(matches!(refused, Err(Rejection::Snapshot(SnapshotError::Reverting(_)))), "{refused:?}");
        }
        assert_eq!(model.state.volumes[&volume].history.snapshots.len(), 1, "the source is kept");
        let proposer = model.proposer(volume).expect("primary");
        model.change(SnapshotCommand::AdvanceRevert { proposer, completed }).expect("advance revert");
    }
    model.apply(grant).expect("grant host");
    assert!(model.state.volumes[&volume].history.snapshots.is_empty());
}
