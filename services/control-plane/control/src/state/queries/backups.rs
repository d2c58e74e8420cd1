//! The snapshots that backups and standbys still need.

use crate::state::{PendingBackup, SnapshotRef, State};

impl State {
    /// Returns whether a pending backup or a standby needs a snapshot.
    pub(crate) fn is_snapshot_in_use(&self, snapshot: SnapshotRef) -> bool {
        let standby =
            self.volumes.get(&snapshot.volume).and_then(|volume| volume.history.restore()?.reached.as_ref());
        standby.is_some_and(|(_, kept)| *kept == snapshot.snapshot)
            || self.backups.series_of(snapshot.volume).any(|(_, series)| {
                series.pending.iter().any(|PendingBackup { backup, .. }| {
                    backup.snapshot == snapshot
                        || backup.upload.as_ref().is_some_and(|upload| upload.base == Some(snapshot))
                })
            })
    }

    /// Returns whether the next backup of a volume would be relative to a snapshot.
    pub(crate) fn is_backup_base(&self, snapshot: SnapshotRef) -> bool {
        let mut series = self.backups.series_of(snapshot.volume);
        series.any(|(_, series)| series.parent.as_ref().is_some_and(|parent| parent.snapshot == snapshot))
            && self.visible_volume(snapshot.volume).is_some()
    }
}
