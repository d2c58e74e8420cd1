//! Gives up the snapshots of backups, so that hosts can keep writing (BACKUP B16).

use super::series;
use crate::backups::{BACKUP_PREFIX, JobFailure, SeriesChange, queries};
use crate::ids::PoolId;
use crate::snapshots::{self, SnapshotRef};
use crate::state::{Rejection, SnapshotEvent, State, invalid};

pub(super) fn release(state: &mut State, snapshot: SnapshotRef, pool: PoolId) -> Result<(), Rejection> {
    let (volume, layer, found) = snapshots::find_ready(state, snapshot)?;
    if !found.name.starts_with(BACKUP_PREFIX) || queries::is_standby_volume(state, snapshot.volume) {
        return invalid(format!("snapshot {}@{} was not taken for a backup", volume.name, found.name));
    }
    snapshots::remove_ready(state, snapshot.volume, layer, SnapshotEvent::Released);
    let failure = JobFailure {
        reason: "NO_SPACE".to_owned(),
        message: format!(
            "its snapshot was released before the upload had finished, because pool {} was running out of space",
            state.pool_name(pool)
        ),
    };
    let mut changes = Vec::new();
    for (key, series) in state.backups.series_of(snapshot.volume) {
        for pending in &series.pending {
            let backup = &pending.backup;
            // One that lacks only its manifest can still complete.
            let is_stored = backup.upload.as_ref().is_some_and(|upload| upload.offset == backup.bytes);
            if backup.snapshot == snapshot && !is_stored {
                let change = SeriesChange::Fail { number: pending.number, failure: failure.clone() };
                changes.push((key.clone(), series.id, change));
            }
        }
    }
    for (key, id, change) in changes {
        series::update_series(state, &key, id, &change)?;
    }
    Ok(())
}
