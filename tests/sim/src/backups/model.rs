//! What is known about the backups, imports and restores of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_backup::BackupName;
use ashlar_control::ids::{SnapshotId, VolumeId};
use ashlar_control::snapshots::SnapshotRef;
use ashlar_io::BLOCK_BYTES;
use ashlar_sim::value::Value;
use uuid::Uuid;

/// The blocks of a disk that are not zero. Garbage is an error, with its bytes.
#[derive(Default, Clone)]
pub(super) struct Image(pub(super) BTreeMap<u64, Result<Value, Vec<u8>>>);

impl Image {
    pub(super) fn apply(&mut self, range: Range<u64>, data: &[u8]) {
        let blocks = range.start / BLOCK_BYTES as u64..range.end / BLOCK_BYTES as u64;
        self.0.retain(|block, _| !blocks.contains(block));
        self.0.extend(
            blocks
                .zip(data.chunks(BLOCK_BYTES))
                .map(|(block, bytes)| (block, Value::decode(block, bytes).ok_or_else(|| bytes.to_vec()))),
        );
    }

    pub(super) fn get(&self, block: u64) -> Result<Value, Vec<u8>> {
        self.0.get(&block).cloned().unwrap_or(Ok(Value::Zero))
    }
}

/// A backup that has been complete.
pub(super) struct Completed {
    pub(super) objects: BTreeSet<String>,
    pub(super) image: Image,
    /// The incarnation of the control plane that can delete it.
    pub(super) incarnation: u64,
    pub(super) is_deleted: bool,
}

/// What a volume has once it is populated.
pub(super) enum Contents {
    Snapshot(SnapshotRef),
    Image(Image),
}

#[derive(Default)]
pub(super) struct BackupModel {
    /// The snapshot of each backup, by series and number.
    pub(super) sources: BTreeMap<(Uuid, u64), SnapshotRef>,
    pub(super) completed: BTreeMap<BackupName, Completed>,
    /// The UIDs of the backups that the operator has asked to delete. Only a policy may delete others.
    pub(super) unwanted: BTreeSet<String>,
    /// The objects that were lost or truncated when each backup was requested, by series and number.
    pub(super) lost_before: BTreeMap<(Uuid, u64), BTreeSet<String>>,
    /// The image of each import, by volume name.
    pub(super) imports: BTreeMap<String, Image>,
    pub(super) populating: BTreeMap<VolumeId, Contents>,
    /// The incarnation of the control plane in which each restore in place was last seen.
    pub(super) in_place: BTreeMap<VolumeId, u64>,
    /// The snapshots that standbys have taken.
    pub(super) checkpoints: BTreeSet<SnapshotId>,
    /// The number of the last backup that each standby has applied.
    pub(super) reached: BTreeMap<VolumeId, u64>,
    /// The backups that volumes were being restored from in the previous state, by series and number.
    pub(super) goals: BTreeSet<(Uuid, u64)>,
    /// Whether the operator has tried to remove the target, which makes its series foreign.
    pub(super) may_have_removed_target: bool,
}

impl BackupModel {
    /// Returns a complete backup that needs an object.
    pub(super) fn user_of(&self, object: &str) -> Option<&BackupName> {
        self.completed
            .iter()
            .find(|(_, backup)| !backup.is_deleted && backup.objects.contains(object))
            .map(|(name, _)| name)
    }
}
