//! Tests of thin snapshots, automatic flattening and reverts (CONTROL C33, C36, C48).

use super::model::{HELD_BYTES, Model};
use crate::fixture::{SEGMENT_BYTES, id, report_usage, view};
use crate::health::Kind;
use crate::ids::{NodeId, PoolId, VolumeId};
use crate::operator::Request;
use crate::report::{Reports, SharedSpace};
use crate::snapshots::queries::shared_space;
use crate::snapshots::{CopyStage, SnapshotCommand, SnapshotError, SnapshotRef, health};
use crate::volumes::{SpecPatch, VolumePatch};
use crate::{ClusterView, Command, Rejection, placement};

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

#[test]
fn thin_snapshot_is_charged_for_what_it_holds_until_it_becomes_thick() {
    let (mut model, volume) = cluster(4, 3);
    model.request(&[volume]).expect("request snapshot");
    assert_eq!(provisioned(&model), 3 * SEGMENT_BYTES);
    model.seal(volume);
    assert_eq!(provisioned(&model), 3 * (SEGMENT_BYTES + HELD_BYTES));
    let thick =
        Command::update_volume(volume, SpecPatch { has_thick_snapshots: Some(true), ..SpecPatch::default() });
    model.apply(thick).expect("reserve a rewrite");
    assert!(model.request(&[volume]).is_err(), "a thick snapshot needs the size once more");
}

#[test]
fn only_the_first_snapshot_needs_headroom() {
    let (mut model, volume) = cluster(40, 40);
    let check = |model: &mut Model, used| {
        let reports = reports(model, used, None);
        shared_space::check_headroom(
            ClusterView { reports: &reports, ..view(&model.state, &model.live_nodes) },
            volume,
        )
    };
    assert_eq!(check(&mut model, 38), Ok(()));
    assert!(matches!(check(&mut model, 39), Err(SnapshotError::NoHeadroom { .. })));
    model.snapshot(volume);
    assert_eq!(check(&mut model, 40), Ok(()));
}

#[test]
fn filling_shared_space_is_reported_and_not_provisioned_again() {
    let (mut model, _) = cluster(100, 50);
    for (used, expected) in [(89, None), (91, Some(Kind::SnapshotSpaceLow)), (98, Some(Kind::PoolFull))] {
        let limit_bytes = 100 * SEGMENT_BYTES;
        let used_bytes = used * SEGMENT_BYTES;
        let unprovisioned_bytes = (used - 50) * SEGMENT_BYTES;
        let reports =
            reports(&mut model, 0, Some(SharedSpace { limit_bytes, used_bytes, unprovisioned_bytes }));
        let view = ClusterView { reports: &reports, ..view(&model.state, &model.live_nodes) };
        let mut found = Vec::new();
        health::check_health(view, &mut found);
        assert_eq!(found.first().map(|condition| condition.kind), expected);
        assert_eq!(placement::available_bytes(view, pool()), limit_bytes - used_bytes);
    }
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
