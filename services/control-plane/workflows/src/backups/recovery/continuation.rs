//! What the jobs of a series do so that it can be recovered, and once it has been (BACKUP B5, B20).

use std::collections::BTreeSet;

use ashlar_backup::{BackupError, Bucket, LiveObjects, Repository, SeriesName, StoredSettings};
use ashlar_control::backups::{self, RecordedDescription, Series, SeriesChange, SeriesKey};
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_io::PrimaryEpoch;
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::backups::requests::take_backup_snapshot;
use crate::backups::{SeriesRef, change_series, series_name, target_status};
use crate::client::DataClient;

/// Fails with `TargetInUse` if another control plane has adopted a series. Every job that changes a series checks this
/// after it has read the state on which it acts.
pub(in crate::backups) async fn check_owner<B: Bucket>(
    repository: &Repository<B>,
    target: &str,
    series: &Series,
) -> Result<(), Status> {
    let owner = repository.owner(&series_name(series)).await.map_err(target_status(target))?;
    let Some(owner) = owner.filter(|owner| owner.term > series.term) else { return Ok(()) };
    Err(Reason::TargetInUse.status(format!(
        "cluster {} has recovered the volume and adopted its backups, so this one no longer changes them; make sure \
         that hosts use only one of the two volumes. To back up this one in a new series, run `ashlar backup target \
         remove {target} --force` and add the target again",
        owner.cluster
    )))
}

/// Converts a description to its form in a target.
pub(in crate::backups) fn seal<B: Bucket>(
    repository: &Repository<B>,
    series: &SeriesName,
    recorded: &RecordedDescription,
) -> Result<StoredSettings, BackupError> {
    let json = serde_json::to_string(&recorded.description).expect("a description has only texts as keys");
    repository.seal_settings(series, recorded.revision.0, json)
}

/// Collects a series, after storing its description. Earlier descriptions go last, because a lock on one of them must
/// not keep the garbage.
pub(in crate::backups) async fn describe_and_collect<B: Bucket>(
    repository: &Repository<B>,
    series: &Series,
    live: &LiveObjects,
) -> Result<(), BackupError> {
    let name = series_name(series);
    let mut first_needed = series.garbage_revision.next();
    if let Some(recorded) = &series.description
        && !live.backups.is_empty()
    {
        repository.put_settings(&name, &seal(repository, &name, recorded)?).await?;
        first_needed = recorded.revision;
    }
    repository.collect(&name, live).await?;
    repository.delete_settings(&name, first_needed.0).await
}

/// Returns a state in which a series has the description that its volume had at the time of the call.
pub(in crate::backups) async fn update_description(
    client: &impl DataClient,
    series: &SeriesRef,
) -> Result<State, Status> {
    let state = client.read().await?;
    if backups::changed_description(&state, &series.key, series.find(&state)?).is_none() {
        return Ok(state);
    }
    change_series(client, series, SeriesChange::Describe).await?;
    client.read().await
}

/// Makes the next backup incremental, if a restore that has just been flushed is that of a recovery.
pub(in crate::backups) async fn keep_recovered_base(
    client: &impl DataClient,
    target: &str,
    volume: VolumeId,
    epoch: PrimaryEpoch,
) -> Result<(), Status> {
    let state = client.read().await?;
    let key = SeriesKey { volume, target: target.to_owned() };
    let series = state.backups.series.get(&key).filter(|series| series.restored_number.is_some());
    let Some(id) = series.map(|series| series.id) else { return Ok(()) };
    let snapshot = match take_backup_snapshot(client, target, &BTreeSet::from([volume])).await {
        Ok(taken) => taken.first().map(|taken| taken.snapshot),
        // Hosts are waiting for the volume.
        Err(status) => {
            tracing::info!(%volume, error = status.message(), "the first backup after the recovery will be full");
            None
        }
    };
    change_series(client, &SeriesRef { key, id }, SeriesChange::SetBase { epoch, snapshot }).await
}
