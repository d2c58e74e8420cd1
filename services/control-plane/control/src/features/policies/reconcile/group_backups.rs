//! Finds the backups of a group's run in all series, including those of volumes that have left the group.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::backups::VolumeBackup;
use crate::ids::{SeriesId, SnapshotId};
use crate::state::State;

/// A series, and the number of a backup in it.
type BackupKey = (SeriesId, u64);

/// The good backups that a target has of one run.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StoredRun {
    pub(super) good_count: u32,
    pub(super) has_deleted_volume: bool,
}

/// An index of the complete backups of groups. An update costs only as much as has changed.
#[derive(Debug, Default)]
pub(super) struct GroupBackups {
    /// The version of the table that `by_snapshot` describes.
    complete: OrdMap<BackupKey, VolumeBackup>,
    by_snapshot: BTreeMap<SnapshotId, BTreeSet<BackupKey>>,
}

impl GroupBackups {
    pub(super) fn update(&mut self, state: &State) {
        let current: &OrdMap<BackupKey, VolumeBackup> = &state.backups.complete;
        let before = std::mem::replace(&mut self.complete, current.clone());
        for item in before.diff(current) {
            match item {
                DiffItem::Add(key, new) => self.insert(*key, new),
                DiffItem::Remove(key, old) => self.remove(*key, old),
                DiffItem::Update { old: (key, old), new: (_, new) } => {
                    self.remove(*key, old);
                    self.insert(*key, new);
                }
            }
        }
    }

    fn insert(&mut self, key: BackupKey, backup: &VolumeBackup) {
        if backup.group_size > 1 {
            self.by_snapshot.entry(backup.snapshot.snapshot).or_default().insert(key);
        }
    }

    fn remove(&mut self, key: BackupKey, backup: &VolumeBackup) {
        let Some(keys) = self.by_snapshot.get_mut(&backup.snapshot.snapshot) else { return };
        keys.remove(&key);
        if keys.is_empty() {
            self.by_snapshot.remove(&backup.snapshot.snapshot);
        }
    }

    /// Looks up the run of a snapshot. `state` must be that of the last update.
    pub(super) fn run(&self, state: &State, target: &str, snapshot: SnapshotId) -> StoredRun {
        let mut run = StoredRun::default();
        for (id, number) in self.by_snapshot.get(&snapshot).into_iter().flatten() {
            if let Some((key, series)) = state.backups.find_in(target, *id)
                && !series.damaged.contains(number)
            {
                run.good_count += 1;
                run.has_deleted_volume |= state.visible_volume(key.volume).is_none();
            }
        }
        run
    }
}
