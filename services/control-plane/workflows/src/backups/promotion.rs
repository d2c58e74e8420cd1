//! Promotes a standby, after making sure that it has the newest backup of its source (BACKUP B9).

use std::time::Duration;

use ashlar_backup::{BackupError, BackupName, Bucket, Manifest, Repository, SeriesName};
use ashlar_control::backups::{BackupCommand, Restore, RestoreGoal, SeriesJob};
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_io::PrimaryEpoch;
use ashlar_proto::reason::Reason;
use ashlar_volume::task::until;
use tonic::Status;

use super::projects::project_of;
use super::restore::{begin_restore, choose_goal};
use super::{change_backups, target_status};
use crate::client::DataClient;
use crate::lookup::{resolve_in, resource_id};

/// How long a request waits for a standby to catch up before it tells its caller to repeat it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the target may take to tell which backup is the newest. Well within the default timeout of the CLI.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the standby with an ID, unless its promotion has begun.
fn find_standby(state: &State, id: VolumeId) -> Option<(&Volume, &Restore)> {
    let volume = state.volumes.get(&id).filter(|volume| volume.contents.is_populating())?;
    Some((volume, volume.contents.restore().filter(|restore| restore.poll_s.is_some())?))
}

/// Fails while a standby is applying a backup.
fn check_idle(standby: &Restore) -> Result<(), Status> {
    let Some(goal) = &standby.goal else { return Ok(()) };
    let backup = format!("{}@{}", standby.source, goal.name);
    // A volume has no primary for a moment after a failover.
    Err(match standby.failure.as_ref().filter(|failure| failure.reason != Reason::NotReady.text()) {
        Some(failure) => {
            Reason::VolumeIncomplete.status(format!("failed to apply backup {backup}: {}", failure.message))
        }
        None => Reason::StandbyBehind.status(format!("the standby is applying backup {backup}")),
    })
}

/// Fails if this cluster has a backup after `reached` that the target does not list.
fn check_own_series(state: &State, standby: &Restore, reached: &RestoreGoal) -> Result<(), Status> {
    let Some((_, series)) = state.backups.find_in(&standby.target, standby.series) else { return Ok(()) };
    let newest = state.backups.all_of(series).last().filter(|(number, _)| *number > reached.number);
    let Some((_, newest)) = newest else { return Ok(()) };
    let backup = format!("{}@{}", series.display_name(), newest.name);
    Err(match series.failures.get(&SeriesJob::Upload) {
        Some(failure) => {
            Reason::VolumeIncomplete.status(format!("failed to upload backup {backup}: {}", failure.message))
        }
        None if series.pending.is_empty() => {
            Reason::BackupDamaged.status(format!("the manifest of backup {backup} is missing"))
        }
        None => Reason::StandbyBehind.status(format!("backup {backup} is still being uploaded")),
    })
}

async fn newest_backup<B: Bucket>(
    repository: &Repository<B>,
    series: &SeriesName,
) -> Result<Option<(BackupName, Manifest)>, BackupError> {
    let Some(name) = repository.backups(series).await?.pop() else { return Ok(None) };
    let manifest = repository.manifest(&name).await?;
    Ok(Some((name, manifest)))
}

/// Returns a backup of the same volume in another series that is newer than `reached`. A recovery of the source's
/// control plane starts such a series (BACKUP B5).
async fn find_successor<B: Bucket>(
    repository: &Repository<B>,
    followed: &SeriesName,
    reached: &RestoreGoal,
) -> Result<Option<BackupName>, BackupError> {
    let all = repository.series().await?;
    let followed = all.iter().find(|series| series.id == followed.id).unwrap_or(followed);
    for other in all.iter().filter(|other| is_namesake(other, followed)) {
        let Some((name, manifest)) = newest_backup(repository, other).await? else { continue };
        // If the followed series has no backup left, only the name tells.
        if manifest.created_ms > reached.created_ms
            && newest_backup(repository, followed).await?.is_none_or(|(_, own)| own.volume == manifest.volume)
        {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Returns whether `other` is another series of a volume with the same name, in the same project.
fn is_namesake(other: &SeriesName, followed: &SeriesName) -> bool {
    other.id != followed.id
        && project_of(other) == project_of(followed)
        && [followed.volume.as_str(), followed.display_name()].contains(&other.volume.as_str())
}

/// Adds the remedy to the reason for which a standby cannot get its newest backup.
fn with_remedy(status: &Status, standby: &Restore) -> Status {
    let remedy = match &standby.reached {
        Some((reached, _)) => format!(
            "remove the cause, or use --force to promote the standby with backup {}@{} and without any newer one",
            standby.source, reached.name
        ),
        None => "the standby has no complete backup, so remove the cause or delete it".to_owned(),
    };
    Reason::from_status(status).unwrap_or(Reason::NotReady).status(format!("{}; {remedy}", status.message()))
}

/// Promotes the standby with a resource name. With `force`, it keeps the last backup that it has applied in full,
/// and the target is not contacted.
///
/// # Errors
/// Fails if the volume is not a standby, or cannot get the newest backup. Fails with `StandbyBehind` if it is still
/// applying that, in which case the request should be repeated.
pub async fn promote_standby(client: &impl DataClient, name: &str, force: bool) -> Result<(), Status> {
    let volume = resolve_in(&client.read().await?, client.scope(), resource_id("volumes", name)?)?;
    if force {
        return change_backups(client, BackupCommand::Promote { volume, must_be_idle: false }).await;
    }
    let deadline = client.now() + CATCH_UP_TIMEOUT;
    loop {
        let Err(status) = promote_if_current(client, volume).await else { return Ok(()) };
        if !matches!(Reason::from_status(&status), Some(Reason::StandbyBehind | Reason::Changed)) {
            return Err(status);
        }
        if client.now() >= deadline {
            return Err(Reason::StandbyBehind.status(status.message()));
        }
        client.sleep(POLL_INTERVAL).await;
    }
}

async fn promote_if_current(client: &impl DataClient, id: VolumeId) -> Result<(), Status> {
    let state = client.read().await?;
    if let Some((volume, standby)) = find_standby(&state, id) {
        // Only the target can help a standby whose last attempt has failed.
        if standby.failure.is_none() {
            check_idle(standby)?;
        }
        let check = check_newest(client, &state, id, volume.primary_epoch);
        let checked = until(client.sleep(TARGET_TIMEOUT), check).await.unwrap_or_else(|| {
            Err(Reason::TargetUnreachable.status(format!("target {} does not respond", standby.target)))
        });
        checked.map_err(|status| match Reason::from_status(&status) {
            Some(Reason::StandbyBehind | Reason::Changed | Reason::NoLeader) => status,
            _ => with_remedy(&status, standby),
        })?;
    }
    change_backups(client, BackupCommand::Promote { volume: id, must_be_idle: true }).await
}

/// Fails unless a standby has the newest backup, which it otherwise begins to apply.
async fn check_newest(
    client: &impl DataClient,
    state: &State,
    id: VolumeId,
    epoch: PrimaryEpoch,
) -> Result<(), Status> {
    let mut job = begin_restore(client, id, epoch).await?;
    let repository = choose_goal(client, &mut job).await?;
    let standby = &job.restore;
    check_idle(standby)?;
    let Some((reached, _)) = &standby.reached else { return Ok(()) };
    check_own_series(state, standby, reached)?;
    let successor = find_successor(&repository, &job.series(), reached).await;
    match successor.map_err(target_status(&standby.target))? {
        Some(newer) => Err(Reason::VolumeIncomplete.status(format!(
            "the newer backup {newer} is in another series, which the standby does not follow; restore it with \
             `ashlar backup restore {} NAME`",
            newer.uid()
        ))),
        None => Ok(()),
    }
}
