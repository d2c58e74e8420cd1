//! Creates, deletes and restores backups.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use ashlar_control::FeatureLevel;
use ashlar_control::backups::{
    self, Authority, BACKUP_PREFIX, BackupCommand, DeletionCause, Restore, SeriesChange,
};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::policies::Calendar;
use ashlar_control::snapshots::SnapshotRef;
use ashlar_control::state::State;
use ashlar_control::volumes::Source;
use ashlar_proto::names::check_snapshot_name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{
    Backup, BackupState, CreateBackupRequest, CreateBackupResponse, RestoreBackupRequest,
};
use ashlar_proto::{PVC_LABELS, RESTORED_FROM_LABEL, short_id};
use tonic::Status;
use uuid::Uuid;

use super::catalog::{LocatedBackup, find_own, is_own, locate_backup, own_backups, parse_name};
use super::restore_source::find_restore_source;
use super::targets::{open_target, select_writable};
use super::{change_backups, change_series, target_status};
use crate::client::DataClient;
use crate::execution::{execute, rejection_status};
use crate::scope::Scope;
use crate::snapshots::catalog::{Entry, Selector};
use crate::snapshots::{resolve_group, take_snapshot};
use crate::volumes::copies::CopyRequest;
use crate::volumes::spec::round_size;

fn check_name(name: &str) -> Result<(), Status> {
    check_snapshot_name(name).map_err(|error| Reason::InvalidField.status(error.to_string()))
}

/// Fails if a volume of this cluster is restoring a backup of a series, or follows it as a standby.
fn check_unused(state: &State, series: Uuid) -> Result<(), Status> {
    let needs = |restore: &Restore| restore.series.0 == series;
    let user = state.known_volumes().find(|(_, volume)| volume.contents.restore().is_some_and(needs));
    let Some((_, volume)) = user else { return Ok(()) };
    Err(Reason::TargetInUse
        .status(format!("volume {} is being restored from it; wait, or cancel that restore", volume.name)))
}

/// Takes a snapshot that is deleted once no backup or standby needs it (BACKUP B16).
pub(super) async fn take_backup_snapshot(
    client: &impl DataClient,
    target: &str,
    volumes: &BTreeSet<VolumeId>,
) -> Result<Vec<SnapshotRef>, Status> {
    let name = format!("{BACKUP_PREFIX}{target}:{:08x}", client.new_id().as_fields().0);
    let state = take_snapshot(client, &name, volumes).await?;
    let entries = Selector::group(&name).all(&state, &Scope::Cluster).into_iter();
    Ok(entries.filter(|entry| volumes.contains(&entry.volume_id)).map(|entry| entry.reference()).collect())
}

async fn start_backups(
    client: &impl DataClient,
    state: &State,
    target: &str,
    name: &str,
    snapshots: Vec<SnapshotRef>,
) -> Result<(), Status> {
    let volumes = snapshots.iter().map(|snapshot| snapshot.volume);
    let intervals_s = Calendar::new(client.now_ms()).backup_intervals_s(state, volumes, target);
    // The ID is used only if the volume has no series in this target yet.
    let members = snapshots.into_iter().map(|snapshot| (snapshot, SeriesId(client.new_id()))).collect();
    change_backups(
        client,
        BackupCommand::Start {
            target: target.to_owned(),
            name: name.to_owned(),
            members,
            policy: None,
            intervals_s,
        },
    )
    .await
}

/// Starts the backups of a request, unless they exist.
///
/// # Errors
/// Fails if the request is invalid, the target is unusable, or the snapshot cannot be taken.
pub async fn create_backup(
    client: &impl DataClient,
    request: &CreateBackupRequest,
) -> Result<CreateBackupResponse, Status> {
    let state = client.read().await?;
    let name = &request.display_name;
    check_name(name)?;
    let target = select_writable(&state, client.scope(), &request.target)?;
    let entries = match (request.snapshot.as_str(), request.volumes.is_empty()) {
        ("", _) => Vec::new(),
        (snapshot, true) => Selector::parse(snapshot)?.members(&state, client.scope())?,
        _ => return Err(Reason::InvalidField.status("specify either volumes or a snapshot")),
    };
    let volumes = if entries.is_empty() {
        resolve_group(&state, client.scope(), &request.volumes)?
    } else {
        entries.iter().map(|entry| entry.volume_id).collect()
    };
    // A client that has lost the response repeats its request, and must get the same backups.
    let existing = backups_named(&state, &volumes, &target, name);
    if existing.len() == volumes.len() {
        return Ok(CreateBackupResponse { backups: existing, already_existed: true });
    }
    if let Some(first) = existing.first() {
        let text = format!("backup {}@{name} already exists; choose another name", first.volume);
        return Err(Reason::NameTaken.status(text));
    }
    // The control plane would refuse only the backup, after the snapshot has been taken.
    for volume in volumes.iter().filter_map(|id| state.volumes.get(id)) {
        let checked = volume.check_complete().and(backups::check_backup_protection(&state, volume, &target));
        checked.map_err(|rejection| rejection_status(&rejection))?;
    }
    if let Some(project) = client.scope().limit() {
        backups::check_backup_count(&state, project).map_err(|rejection| rejection_status(&rejection))?;
    }
    // Report an unusable target to the caller now, and not later as a job that keeps failing.
    open_target(client, &state, &target).await?;
    let snapshots = if entries.is_empty() {
        take_backup_snapshot(client, &target, &volumes).await?
    } else {
        entries.iter().map(Entry::reference).collect()
    };
    // This only records the backups as pending. The primary of each volume finds its own in `jobs`.
    start_backups(client, &state, &target, name, snapshots).await?;
    let backups = backups_named(&client.read().await?, &volumes, &target, name);
    Ok(CreateBackupResponse { backups, already_existed: false })
}

/// Returns the backups of `volumes` in `target` that have this name and have not failed.
fn backups_named(state: &State, volumes: &BTreeSet<VolumeId>, target: &str, name: &str) -> Vec<Backup> {
    let series = volumes.iter().flat_map(|volume| state.backups.series_of(*volume));
    let all = series
        .filter(|(key, _)| key.target == target)
        .flat_map(|(key, series)| own_backups(state, key, series));
    let named = all.filter(|backup| backup.name.name == name && backup.state != BackupState::Failed);
    Vec::from_iter(named.map(|backup| backup.to_proto()))
}

/// Deletes or cancels a backup of this control plane.
///
/// # Errors
/// Fails if there is no such backup, or it is foreign or being restored.
pub async fn delete_backup(client: &impl DataClient, name: &str) -> Result<(), Status> {
    let state = client.read().await?;
    let Some(own) = find_own(&state, client.scope(), name)? else {
        let LocatedBackup { name, .. } = locate_backup(client, &state, name).await?;
        if is_own(&state, &name.series) {
            return Err(Reason::InvalidField
                .status(format!("specify a backup as VOLUME@NAME; the newest is named {}", name.name)));
        }
        return Err(Reason::TargetInUse.status(format!(
            "backup {name} is foreign; delete it in the cluster that made it, or if that is gone, delete its whole \
             series with `ashlar backup delete-series {}`",
            name.series.id
        )));
    };
    let change = SeriesChange::Delete { number: own.name.number, cause: DeletionCause::Requested };
    change_series(client, &own.series(), change).await
}

/// Deletes a foreign series.
///
/// # Errors
/// Fails if there is no such series, it is not foreign or is being restored, or the target fails.
pub async fn delete_series(client: &impl DataClient, name: &str) -> Result<(), Status> {
    let state = client.read().await?;
    let (target, id) = parse_name("series", name)?;
    let target = select_writable(&state, client.scope(), &format!("backupTargets/{target}"))?;
    let repository = open_target(client, &state, &target).await?;
    let all = repository.series().await.map_err(target_status(&target))?;
    let whole = short_id::expand(id, all.iter().map(|series| series.id))?;
    let series = all.into_iter().find(|series| series.id.to_string() == id || whole == Some(series.id));
    let Some(series) = series else {
        let message =
            format!("no backup series has the ID {id}; `ashlar backup show` prints a backup's series");
        return Err(Reason::NoSuchResource.status(message));
    };
    // The series may have been created since the first read.
    let state = client.read().await?;
    if is_own(&state, &series) {
        return Err(
            Reason::TargetInUse.status("the series belongs to this cluster; delete its backups instead")
        );
    }
    check_unused(&state, series.id)?;
    repository.delete_series(&series).await.map_err(target_status(&target))?;
    if state.feature_level < FeatureLevel::V0_7 {
        return Ok(());
    }
    let volume_name = series.renamed_to.unwrap_or(series.volume);
    change_backups(
        client,
        BackupCommand::RecordSeriesDeletion { series: SeriesId(series.id), volume_name, target },
    )
    .await
}

/// Creates a volume that its primary will populate from a backup.
///
/// # Errors
/// Fails if there is no such backup, or the volume cannot be created, or lacks protection that `authority` cannot
/// waive.
pub async fn restore_backup(
    client: &impl DataClient,
    request: RestoreBackupRequest,
    authority: Authority,
) -> Result<VolumeId, Status> {
    let state = client.read().await?;
    let mut settings = request.volume.unwrap_or_default();
    if request.skip_damaged && request.poll_seconds > 0 {
        return Err(
            Reason::InvalidField.status("a standby cannot skip damaged objects; restore a volume instead")
        );
    }
    let source = find_restore_source(client, &state, &request.source, request.skip_damaged).await?;
    let name = &source.name;
    let inherited = source.inherited_spec()?;
    let bytes = source.goal.bytes;
    let block_size = inherited.block_size.bytes();
    // A setting of 0 selects the backup's value.
    let is_too_small = settings.size_bytes != 0 && round_size(settings.size_bytes) < bytes;
    let has_other_block_size = ![0, block_size].contains(&settings.spec().block_size);
    if is_too_small || has_other_block_size {
        return Err(Reason::InvalidField.status(format!(
            "backup {name} needs a volume of at least {bytes} bytes, with a block size of {block_size}"
        )));
    }
    if settings.size_bytes == 0 {
        settings.size_bytes = bytes;
        settings.padding_bytes = source.goal.padding_bytes;
    }
    // These describe one claim or one restore, and not the data.
    let mut labels = inherited.labels.clone();
    for key in PVC_LABELS.into_iter().chain([RESTORED_FROM_LABEL]) {
        labels.remove(key);
    }
    let spec = settings.spec_mut();
    spec.labels = labels.into_iter().chain(spec.labels.drain()).collect();
    let restore = Restore {
        poll_s: (request.poll_seconds > 0).then_some(request.poll_seconds),
        is_confined: request.poll_seconds > 0 && client.scope().limit().is_some(),
        ..source.restore()
    };
    let backup = Source::Backup {
        restore: Box::new(restore),
        inherited: Box::new(inherited),
        grants: BTreeMap::new(),
    };
    let volume = VolumeId(client.new_id());
    let mut copy = CopyRequest::parse(client.scope(), settings, authority)?;
    copy.inherit_project(&state, &source.protection.project);
    let mut new = copy.copy_of(&state, backup, &source.protection)?;
    new.spec.labels.get_or_insert_default().insert(RESTORED_FROM_LABEL.to_owned(), name.uid());
    execute(client, Request::CreateVolume { volume, new }).await?;
    Ok(volume)
}
