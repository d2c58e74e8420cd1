//! Restores a backup into an existing volume (BACKUP B17).

use std::collections::BTreeSet;

use ashlar_control::Command;
use ashlar_control::backups::{self, Authority, BackupCommand, CopyDestination, Protection, Restore};
use ashlar_control::ids::{SnapshotId, VolumeId};
use ashlar_control::volumes::Volume;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::RestoreBackupInPlaceRequest;
use tonic::Status;

use super::restore_source::{RestoreSource, find_restore_source};
use crate::client::DataClient;
use crate::execution::{rejection_status, submit};
use crate::lookup::{check_adopted, resolve_in, resource_id};
use crate::snapshots::catalog::Selector;
use crate::snapshots::take_snapshot;

/// A restore in place that has been started.
#[derive(Debug)]
pub struct StartedRestore {
    pub volume: VolumeId,
    /// The name of the snapshot that has the previous contents. Empty if the volume has since lost that.
    pub snapshot: String,
}

/// Fails unless a volume can take the contents of a backup without a change of its settings. The request does not state
/// these, so it waives no protection.
fn check_fit(volume: &Volume, source: &RestoreSource) -> Result<(), Status> {
    let RestoreSource { name: backup, goal, original, protection, .. } = source;
    let name = &volume.name;
    let problem = if goal.bytes > volume.bytes {
        format!("is larger than volume {name}; resize that to {} bytes first", goal.bytes)
    } else if original.block_size != volume.spec.block_size.bytes() {
        format!("has another block size than volume {name}; restore it as a new volume")
    } else if let Err(weakening) =
        protection.check_copy(CopyDestination::Volume(&Protection::of(volume)), Authority::None)
    {
        format!(
            "is better protected than volume {name}, where its data {weakening}; restore it as a new volume"
        )
    } else {
        return Ok(());
    };
    Err(Reason::InvalidField.status(format!("backup {backup} {problem}")))
}

/// Takes a snapshot of a volume, and has its primary replace its contents with those of a backup.
///
/// # Errors
/// Fails if there is no such backup, it does not fit, or the volume could not be reverted or have a snapshot.
pub async fn restore_in_place(
    client: &impl DataClient,
    request: &RestoreBackupInPlaceRequest,
) -> Result<StartedRestore, Status> {
    let source =
        find_restore_source(client, &client.read().await?, &request.source, request.skip_damaged).await?;
    // The target may have taken long, and the snapshot must follow the check for hosts closely.
    let state = client.read().await?;
    let id = resolve_in(&state, client.scope(), resource_id("volumes", &request.volume)?)?;
    let volume = check_adopted(&state, id)?;
    backups::check_restore_in_place(&state, id).map_err(|rejection| rejection_status(&rejection))?;
    check_fit(volume, &source)?;
    let previous = match volume.contents.before_restore() {
        Some(kept) => kept,
        None => take_previous(client, id).await?,
    };
    let restore = Box::new(Restore { is_blank: false, previous: Some(previous), ..source.restore() });
    let state = client.read().await?;
    let found = state.volumes.get(&id).and_then(|volume| volume.history.find(previous));
    let snapshot = found.map(|(_, snapshot)| snapshot.name.clone()).unwrap_or_default();
    let change = Box::new(BackupCommand::RestoreInPlace { volume: id, restore });
    submit(client, Command::Backup(change)).await?;
    Ok(StartedRestore { volume: id, snapshot })
}

/// Takes an ordinary snapshot under a new name, so that one of an earlier request is never mistaken for it.
async fn take_previous(client: &impl DataClient, id: VolumeId) -> Result<SnapshotId, Status> {
    let name = format!("before-restore-{:08x}", client.new_id().as_fields().0);
    let state = take_snapshot(client, &name, &BTreeSet::from([id])).await?;
    let volume = id.to_string();
    Ok(Selector { volume: Some(&volume), snapshot: Some(&name) }.one(&state, client.scope())?.snapshot.id)
}
