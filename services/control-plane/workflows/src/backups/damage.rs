//! Checks a chain before a backup depends on it, and records the damage that any job or request finds (BACKUP B18).

use ashlar_backup::{BackupError, BackupName, Bucket, ChainMark, Damage, Manifest, Repository};
use ashlar_control::backups::{BackupCommand, Chain, DamagedPart, Series, SeriesChange};
use ashlar_control::ids::SeriesId;
use ashlar_control::state::State;
use ashlar_io::Bug;
use ashlar_proto::reason::Reason;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use super::{SeriesRef, change_backups, change_series, series_name, stored_link, target_status};
use crate::client::DataClient;
use crate::lookup::{resolve_in, resource_id};

/// Number of manifests that are read at a time.
const READS_MAX: usize = 16;

/// Looks up a series of this control plane in a target, as a reference that outlives the state.
pub(super) fn own_series(state: &State, target: &str, id: SeriesId) -> Option<SeriesRef> {
    let (key, _) = state.backups.find_in(target, id)?;
    Some(SeriesRef { key: key.clone(), id })
}

/// Returns the names of the complete backups that are not known to be damaged, oldest first.
pub(super) fn intact_backups(state: &State, series: &Series) -> Vec<BackupName> {
    let intact = state.backups.intact_of(series);
    intact
        .map(|(number, backup)| BackupName { series: series_name(series), number, name: backup.name.clone() })
        .collect()
}

/// Records damage that was found in the complete or pending backup with this number.
pub(super) async fn record_damage(
    client: &impl DataClient,
    series: &SeriesRef,
    number: u64,
    damage: &Damage,
) -> Result<(), Status> {
    let part = DamagedPart::Run { chain: damage.run.chain, position: damage.run.position };
    record_part(client, series, number, part, damage.cause.clone()).await
}

/// Returns whether the latest state has the complete or pending backup with this number. A deletion changes the state
/// before the target, so an object that is missing is damage only if this still holds afterward.
async fn backup_exists(client: &impl DataClient, series: &SeriesRef, number: u64) -> Result<bool, Status> {
    let state = client.read().await?;
    let Ok(current) = series.find(&state) else { return Ok(false) };
    Ok(state.backups.all_of(current).any(|(other, _)| other == number))
}

/// Like [`verify_manifest`], for a request that needs the backup. Fails if it has been deleted meanwhile.
pub(super) async fn read_own_manifest<C: DataClient>(
    client: &C,
    series: &SeriesRef,
    repository: &Repository<C::Bucket>,
    name: &BackupName,
) -> Result<Result<Manifest, BackupError>, Status> {
    let manifest = verify_manifest(client, series, repository, name).await?;
    if matches!(manifest, Err(BackupError::Missing(_))) && !backup_exists(client, series, name.number).await?
    {
        return Err(Reason::NoSuchResource.status(format!("backup {name} has been deleted")));
    }
    Ok(manifest)
}

/// Reads the manifest of a backup of this cluster. The inner error is damage, which has been recorded.
async fn verify_manifest<C: DataClient>(
    client: &C,
    series: &SeriesRef,
    repository: &Repository<C::Bucket>,
    name: &BackupName,
) -> Result<Result<Manifest, BackupError>, Status> {
    let damage = match repository.manifest(name).await {
        Ok(manifest) => return Ok(Ok(manifest)),
        // It was written with the key of the target.
        Err(BackupError::WrongKey(_)) => BackupError::Altered(name.manifest()),
        Err(error) if error.is_damage() => error,
        Err(error) => return Err(target_status(&series.key.target)(error)),
    };
    record_part(client, series, name.number, DamagedPart::Manifest, damage.to_string()).await?;
    Ok(Err(damage))
}

async fn record_part(
    client: &impl DataClient,
    series: &SeriesRef,
    number: u64,
    part: DamagedPart,
    cause: String,
) -> Result<(), Status> {
    if !backup_exists(client, series, number).await? {
        return Ok(());
    }
    tracing::warn!(target = series.key.target, series = %series.id, number, cause, "found a damaged backup");
    change_series(client, series, SeriesChange::RecordDamage { number, part, cause }).await
}

/// Reads the manifests of complete backups, and records those that are damaged.
pub(super) async fn verify_manifests<C: DataClient>(
    client: &C,
    series: &SeriesRef,
    repository: &Repository<C::Bucket>,
    backups: Vec<BackupName>,
) -> Result<(), Status> {
    let reads = stream::iter(backups)
        .map(|name| async move { verify_manifest(client, series, repository, &name).await.map(drop) });
    reads.buffer_unordered(READS_MAX).try_collect().await
}

/// Records the complete backups whose manifests are lost.
pub(super) async fn check_manifests<C: DataClient>(
    client: &C,
    state: &State,
    series: &SeriesRef,
    repository: &Repository<C::Bucket>,
) -> Result<(), Status> {
    let current = series.find(state)?;
    let name = series_name(current);
    let unlisted = repository.unlisted_manifests(&name, intact_backups(state, current)).await;
    verify_manifests(client, series, repository, unlisted.map_err(target_status(&series.key.target))?).await
}

/// Checks a committed chain on which the pending backup `number` is about to depend. Records and returns any damage.
pub(super) async fn check_chain<C: DataClient>(
    client: &C,
    state: &State,
    series: &SeriesRef,
    repository: &Repository<C::Bucket>,
    number: u64,
    chain: &Chain,
) -> Result<Option<Damage>, Status> {
    let found = find_loss(state, series, repository, chain).await?;
    if let Some(damage) = &found {
        record_damage(client, series, number, damage).await?;
    }
    Ok(found)
}

/// Checks that the target has all objects of a chain, which may end with a run that is not committed yet.
pub(super) async fn find_loss<B: Bucket>(
    state: &State,
    series: &SeriesRef,
    repository: &Repository<B>,
    chain: &Chain,
) -> Result<Option<Damage>, Status> {
    if state.has_bug(Bug::ExtendUncheckedChain) {
        return Ok(None);
    }
    let uploads = state.backups.of(series.id).filter_map(|(_, backup)| backup.upload.as_ref());
    let earlier = uploads.map(|upload| &upload.chain).filter(|other| other.head.chain == chain.head.chain);
    let mark = |chain: &Chain| ChainMark { head: stored_link(&chain.head), chain_bytes: chain.stored_bytes };
    let marks = Vec::from_iter(earlier.chain([chain]).map(mark));
    let name = series_name(series.find(state)?);
    repository.find_loss(&name, &marks).await.map_err(target_status(&series.key.target))
}

/// Forgets what the restore of the volume with a resource name has left out.
///
/// # Errors
/// Fails if there is no such volume.
pub async fn acknowledge_unrestored(client: &impl DataClient, name: &str) -> Result<(), Status> {
    let volume = resolve_in(&client.read().await?, client.scope(), resource_id("volumes", name)?)?;
    change_backups(client, BackupCommand::AcknowledgeUnrestored { volume }).await
}
