//! Tests of how backups meet remedies, full pools and existing volumes (BACKUP B15–B17).

use super::model::Model;
use super::thin::{cluster, pool, reports};
use crate::backups::{
    self, BackupCommand, BackupTarget, Chain, DeletionCause, JobFailure, Restore, RestoreGoal, RunLink,
    Series, SeriesChange, SeriesJob, SeriesKey, TargetSecrets, Upload,
};
use crate::fixture::{SEGMENT_BYTES, id, view};
use crate::hosts::HostCommand;
use crate::ids::{Layer, NodeId, PoolId, SegmentId, SeriesId, SnapshotId, VolumeId};
use crate::integrity::IntegrityCommand;
use crate::replicas::ReplicaCommand;
use crate::report::{Reports, SharedSpace};
use crate::snapshots::{SnapshotCommand, SnapshotError, SnapshotRef};
use crate::volumes::{Contents, VolumePatch};
use crate::{ClusterView, Command, Rejection};

const TARGET: &str = "target";

fn change(model: &mut Model, change: BackupCommand) -> Result<(), Rejection> {
    model.apply(Command::Backup(Box::new(change)))
}

/// Returns a cluster with a target, and a volume in a pool of 100 segments.
fn cluster_with_target() -> (Model, VolumeId) {
    let (mut model, volume) = cluster(100, 10);
    let target = BackupTarget {
        foreign_readers: Default::default(),
        url: "/backups".to_owned(),
        endpoint: None,
        region: None,
        addressing: None,
        bandwidth_limit: None,
        ca_certificates: None,
        is_read_only: false,
        projects: Default::default(),
        verify_interval_s: None,
        key_id: None,
        secrets: Some(TargetSecrets::default()),
        wrapped_secrets: None,
    };
    change(&mut model, BackupCommand::SetTarget { name: TARGET.to_owned(), target }).expect("add target");
    (model, volume)
}

fn take_backup_snapshot(model: &mut Model, volume: VolumeId, number: u128) -> Result<SnapshotRef, Rejection> {
    let snapshot = SnapshotId(id(1000 + number));
    let name = format!("backup:{number}");
    model.change(SnapshotCommand::Create { snapshot, name, volumes: [volume].into(), policy: None })?;
    model.seal(volume);
    Ok(SnapshotRef { volume, snapshot })
}

fn start_backup(model: &mut Model, snapshot: SnapshotRef) {
    let members = vec![(snapshot, SeriesId(id(1)))];
    let name = snapshot.snapshot.to_string();
    change(
        model,
        BackupCommand::Start {
            target: TARGET.to_owned(),
            name,
            members,
            policy: None,
            intervals_s: [].into(),
        },
    )
    .expect("start backup");
}

fn series(model: &Model) -> (&SeriesKey, &Series) {
    model.state.backups.series.iter().next().expect("a backup has been started")
}

fn change_series(model: &mut Model, update: SeriesChange) {
    let (key, series) = series(model);
    let update = BackupCommand::Series { key: key.clone(), id: series.id, change: update };
    change(model, update).expect("change series");
}

fn run() -> RunLink {
    RunLink { chain: 1, position: 0, attempt: 1, digest: String::new() }
}

fn complete_first_backup(model: &mut Model) {
    let chain = Chain { head: run(), stored_bytes: 0, cost_bytes: 0, live_bytes: 0 };
    let upload = Upload { base: None, offset: 10 * SEGMENT_BYTES, stored_bytes: 0, chain };
    change_series(model, SeriesChange::Claim { attempt: 1 });
    change_series(model, SeriesChange::Advance { attempt: 1, previous: None, upload });
    change_series(model, SeriesChange::Complete { attempt: 1 });
}

fn restore() -> Restore {
    Restore {
        target: TARGET.to_owned(),
        source: "source".to_owned(),
        series: SeriesId(id(2)),
        poll_s: None,
        is_confined: false,
        goal: None,
        reached: None,
        applied: None,
        partial: None,
        applied_bytes: 0,
        is_blank: false,
        unrestored: None,
        previous: None,
        failure: None,
    }
}

fn shared_usage(model: &mut Model, percent: u64) -> Reports {
    let limit_bytes = 100 * SEGMENT_BYTES;
    let shared = SharedSpace { limit_bytes, used_bytes: percent * SEGMENT_BYTES, ..SharedSpace::default() };
    reports(model, 0, Some(shared))
}

/// Applies the releases that `reports` call for. Returns the snapshots that the volume has left.
fn release(model: &mut Model, volume: VolumeId, reports: &Reports) -> Vec<SnapshotRef> {
    for due in backups::backup_releases(ClusterView { reports, ..view(&model.state, &model.live_nodes) }) {
        change(model, due).expect("release snapshot");
    }
    let listed = model.state.volumes[&volume].history.listed();
    listed.map(|(_, snapshot)| SnapshotRef { volume, snapshot: snapshot.id }).collect()
}

fn release_at(model: &mut Model, volume: VolumeId, percent: u64) -> Vec<SnapshotRef> {
    let reports = shared_usage(model, percent);
    release(model, volume, &reports)
}

#[test]
fn base_is_released_before_a_running_upload_and_a_users_snapshot_never() {
    let (mut model, volume) = cluster_with_target();
    let base = take_backup_snapshot(&mut model, volume, 1).expect("take snapshot");
    start_backup(&mut model, base);
    complete_first_backup(&mut model);
    let running = take_backup_snapshot(&mut model, volume, 2).expect("take snapshot");
    start_backup(&mut model, running);
    let own = model.snapshot(volume);
    start_backup(&mut model, own);
    assert_eq!(release_at(&mut model, volume, 89), [base, running, own]);
    assert_eq!(release_at(&mut model, volume, 91), [running, own]);
    assert_eq!(release_at(&mut model, volume, 100), [own]);
    let (_, series) = series(&model);
    assert_eq!(series.failed.as_ref().map(|(_, backup, _)| backup.snapshot), Some(running));
    assert_eq!(series.pending.len(), 1);
    assert!(change(&mut model, BackupCommand::ReleaseSnapshot { snapshot: own, pool: pool() }).is_err());
}

#[test]
fn failing_upload_is_released_early() {
    let (mut model, volume) = cluster_with_target();
    let snapshot = take_backup_snapshot(&mut model, volume, 1).expect("take snapshot");
    start_backup(&mut model, snapshot);
    let usage = shared_usage(&mut model, 95);
    assert_eq!(release(&mut model, volume, &usage), [snapshot]);
    let failure = Some(JobFailure { reason: "TARGET_UNREACHABLE".to_owned(), message: String::new() });
    change_series(&mut model, SeriesChange::SetFailure { job: SeriesJob::Upload, failure });
    assert_eq!(release(&mut model, volume, &usage), []);
}

#[test]
fn full_pool_refuses_the_snapshots_of_backups_but_keeps_those_of_standbys() {
    let (mut model, volume) = cluster_with_target();
    let full = shared_usage(&mut model, 100);
    let check = |model: &Model| {
        backups::check_backup_space(
            ClusterView { reports: &full, ..view(&model.state, &model.live_nodes) },
            volume,
        )
    };
    assert!(check(&model).is_err());
    let standby = Contents::Restoring(Box::new(Restore { poll_s: Some(1), ..restore() }));
    model.state.volumes.get_mut(&volume).expect("the volume exists").contents = standby;
    assert_eq!(check(&model), Ok(()));
    let snapshot = take_backup_snapshot(&mut model, volume, 1).expect("take snapshot");
    assert_eq!(release(&mut model, volume, &full), [snapshot]);
    assert!(change(&mut model, BackupCommand::ReleaseSnapshot { snapshot, pool: pool() }).is_err());
}

#[test]
fn backups_of_a_cluster_that_has_adopted_the_series_do_not_count_as_deleted() {
    let (mut model, volume) = cluster_with_target();
    for number in [1, 2] {
        let snapshot = take_backup_snapshot(&mut model, volume, number).expect("take snapshot");
        start_backup(&mut model, snapshot);
    }
    complete_first_backup(&mut model);
    change_series(&mut model, SeriesChange::Delete { number: 2, cause: DeletionCause::Requested });
    let is_deleted = |number| backups::is_backup_deleted(&model.state, TARGET, SeriesId(id(1)), number);
    assert_eq!([1, 2, 2_000_000].map(is_deleted), [false, true, false]);
}

fn restore_in_place(model: &mut Model, previous: SnapshotRef, segments: u64) -> Result<(), Rejection> {
    let goal = RestoreGoal {
        number: 1,
        name: "monday".to_owned(),
        head: run(),
        chain_bytes: 0,
        bytes: segments * SEGMENT_BYTES,
        padding_bytes: 0,
        created_ms: 0,
        interval_s: None,
        filesystem: Some("xfs".to_owned()),
    };
    let restore = Box::new(Restore { goal: Some(goal), previous: Some(previous.snapshot), ..restore() });
    change(model, BackupCommand::RestoreInPlace { volume: previous.volume, restore })
}

#[test]
fn restore_in_place_needs_a_detached_volume_and_keeps_the_way_back() {
    let (mut model, volume) = cluster_with_target();
    let older = model.snapshot(volume);
    let previous = model.snapshot(volume);
    let set_hosts = |model: &mut Model, hosts: &[&str]| {
        model.apply(Command::update_volume(
            volume,
            VolumePatch {
                hosts: Some(hosts.iter().map(|host| (*host).to_owned()).collect()),
                ..VolumePatch::default()
            },
        ))
    };
    set_hosts(&mut model, &["host"]).expect("grant access");
    let refused = restore_in_place(&mut model, previous, 10);
    assert!(matches!(refused, Err(Rejection::Snapshot(SnapshotError::Attached { .. }))), "{refused:?}");
    set_hosts(&mut model, &[]).expect("revoke access");
    assert!(restore_in_place(&mut model, previous, 10).is_err(), "the host may still have writes in flight");
    let revoked = HostCommand::CompleteRevocation { volume, host: "host".to_owned() };
    model.apply(Command::Host(revoked)).expect("complete revocation");
    assert!(restore_in_place(&mut model, previous, 11).is_err(), "the backup is too large");
    restore_in_place(&mut model, previous, 10).expect("start restore");

    assert!(set_hosts(&mut model, &["host"]).is_err());
    assert!(take_backup_snapshot(&mut model, volume, 1).is_err());
    assert!(model.change(SnapshotCommand::Delete { snapshot: previous.snapshot, volume: None }).is_err());
    assert!(restore_in_place(&mut model, older, 5).is_err(), "another restore keeps the snapshot");
    restore_in_place(&mut model, previous, 5).expect("replace restore");

    model.revert(previous).expect("cancel restore");
    assert!(model.settle());
    assert_eq!(model.state.volumes[&volume].format, None);
    set_hosts(&mut model, &["host"]).expect("grant access");
}

#[test]
fn recovery_from_a_rollback_keeps_the_snapshots_before_a_restore_in_place() {
    let (mut model, volume) = cluster_with_target();
    model.snapshot(volume);
    let previous = model.snapshot(volume);
    restore_in_place(&mut model, previous, 10).expect("start restore");
    let proposer = model.proposer(volume).expect("the volume has a primary");
    let record = model.state.volumes.get_mut(&volume).expect("the volume exists");
    record.integrity.newer_pools = [PoolId(id(99))].into();
    let recover = Command::Replica(ReplicaCommand::AcceptDataLoss {
        volume,
        epoch: proposer.epoch,
        from: proposer.primary.node,
        lost: [].into(),
        failed_pools: [].into(),
    });
    model.apply(recover).expect("recover volume");
    assert_eq!(model.state.volumes[&volume].history.listed().count(), 2);
}

/// Returns a cluster with a mirrored volume, and the pool of the replica that is not on its primary.
fn mirror() -> (Model, VolumeId, PoolId) {
    let mut model = Model::thin(&[100, 100]);
    let volume = model.create(1, 2).expect("create volume");
    model.fail_over();
    let primary = model.proposer(volume).expect("the volume has a primary").primary.node;
    let other =
        model.state.pools.keys().copied().find(|pool| pool.0 != primary.0).expect("there are two pools");
    (model, volume, other)
}

fn recover_from(model: &mut Model, volume: VolumeId, pool: PoolId) -> Result<(), Rejection> {
    let from = NodeId(pool.0);
    let epoch = model.state.volumes[&volume].primary_epoch;
    let lost = model.state.nodes.keys().copied().filter(|node| *node != from).collect();
    model.apply(Command::Replica(ReplicaCommand::AcceptDataLoss {
        volume,
        epoch,
        from,
        lost,
        failed_pools: [].into(),
    }))
}

fn expect_refusal(model: &mut Model, volume: VolumeId, pool: PoolId) {
    let refused = recover_from(model, volume, pool);
    assert!(
        matches!(&refused, Err(Rejection::Invalid(text)) if text.contains("has missed a part")),
        "{refused:?}"
    );
}

#[test]
fn recovery_refuses_a_replica_that_has_missed_the_end_of_a_restore_or_import() {
    for population in [Contents::Importing, Contents::Restoring(Box::new(restore()))] {
        let (mut model, volume, stale) = mirror();
        let segment = SegmentId { volume, index: 0 };
        model.state.volumes.get_mut(&volume).expect("the volume exists").contents = population;
        model.set_in_sync(segment, stale, false).expect("remove replica");
        let epoch = model.state.volumes[&volume].primary_epoch;
        change(&mut model, BackupCommand::FinishPopulation { volume, epoch }).expect("finish population");
        expect_refusal(&mut model, volume, stale);
        for joins in [true, false] {
            model.set_in_sync(segment, stale, joins).expect("change in-sync set");
        }
        recover_from(&mut model, volume, stale).expect("recover from a replica that has been resynced");
    }
}

#[test]
fn recovery_refuses_a_replica_that_has_missed_the_end_of_a_revert_until_that_is_repeated() {
    let (mut model, volume, stale) = mirror();
    let finish_revert = |model: &mut Model| {
        while let Some(revert) = model.state.volumes[&volume].contents.revert() {
            let proposer = model.proposer(volume).expect("the volume has a primary");
            model
                .change(SnapshotCommand::AdvanceRevert { proposer, completed: revert.stage })
                .expect("advance revert");
        }
    };
    let earlier = model.snapshot(volume);
    model.revert(earlier).expect("start revert");
    model.set_in_sync(SegmentId { volume, index: 0 }, stale, false).expect("remove replica");
    finish_revert(&mut model);
    expect_refusal(&mut model, volume, stale);
    let missed = model.snapshot(volume);
    model.revert(missed).expect("start revert");
    expect_refusal(&mut model, volume, stale);
    model.revert(earlier).expect("replace revert");
    recover_from(&mut model, volume, stale).expect("recover volume");
    assert!(model.state.volumes[&volume].contents.revert().is_some());
}

/// Loses a block in the oldest layer, and requests its acceptance.
fn accept_lost_block(model: &mut Model, volume: VolumeId) {
    let proposer = model.proposer(volume).expect("the volume has a primary");
    let lost = IntegrityCommand::RecordLost { proposer, ranges: vec![(Layer(0), 0, 1, 1).into()] };
    for change in [lost, IntegrityCommand::AcceptLost { volume, blocks: 0..1, sources: [].into() }] {
        model.apply(Command::Integrity(change)).expect("accept lost block");
    }
}

#[test]
fn acceptance_restarts_an_upload_unless_only_its_manifest_is_missing() {
    for (segments, is_restarted) in [(5, true), (10, false)] {
        let (mut model, volume) = cluster_with_target();
        let snapshot = take_backup_snapshot(&mut model, volume, 1).expect("take snapshot");
        start_backup(&mut model, snapshot);
        let chain = Chain { head: run(), stored_bytes: 0, cost_bytes: 0, live_bytes: 0 };
        let upload = Upload { base: None, offset: segments * SEGMENT_BYTES, stored_bytes: 0, chain };
        change_series(&mut model, SeriesChange::Claim { attempt: 1 });
        change_series(&mut model, SeriesChange::Advance { attempt: 1, previous: None, upload });
        accept_lost_block(&mut model, volume);
        let (_, series) = series(&model);
        assert_eq!(series.pending[0].backup.upload.is_none(), is_restarted);
        assert_eq!(series.pending[0].is_claimed, !is_restarted);
        assert!(backups::is_snapshot_altered(&model.state, snapshot));
        let later = model.snapshot(volume);
        assert!(!backups::is_snapshot_altered(&model.state, later));
    }
}

#[test]
fn acceptance_keeps_a_restore_or_import_from_finishing() {
    let applied = Restore { applied: Some(run()), ..restore() };
    for population in [Contents::Importing, Contents::Restoring(Box::new(applied))] {
        let (mut model, volume) = cluster_with_target();
        let record = model.state.volumes.get_mut(&volume).expect("the volume exists");
        record.contents = population;
        let epoch = record.primary_epoch;
        accept_lost_block(&mut model, volume);
        assert!(change(&mut model, BackupCommand::FinishPopulation { volume, epoch }).is_err());
        assert!(
            model.state.volumes[&volume].contents.restore().is_none_or(|restore| restore.applied.is_none())
        );
    }
}
