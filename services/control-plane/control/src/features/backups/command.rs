//! The commands for backups, restores and imports (`docs/design/backup.md`).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::PrimaryEpoch;
use serde::{Deserialize, Serialize};

use super::{
    BackupTarget, DamagedPart, JobFailure, Restore, RunLink, SeriesJob, SeriesKey, Upload, Verification,
    VolumeBackup,
};
use crate::FeatureLevel;
use crate::ids::{PoolId, SeriesId, SnapshotId, VolumeId};
use crate::revision::GarbageRevision;
use crate::snapshots::SnapshotRef;

/// A change to backups or their targets, or to a volume that is being populated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BackupCommand {
    /// Adds a target or replaces its settings. One that is in use keeps its URL and its key.
    SetTarget {
        name: String,
        /// The settings.
        target: BackupTarget,
    },
    /// Changes the settings of a target that are given, and leaves its secrets alone.
    UpdateTarget {
        name: String,
        /// In bytes per second. 0 removes the limit.
        bandwidth_limit: Option<u64>,
        /// How often its backups are verified. 0 turns the verification off.
        verify_interval_s: Option<u32>,
        /// The projects that may use it. Empty for all.
        projects: Option<BTreeSet<String>>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        foreign_readers: Option<BTreeSet<String>>,
    },
    /// Removes a target, and deletes nothing in it.
    RemoveTarget {
        name: String,
        /// Also forgets its backups, and deletes its policies.
        force: bool,
    },
    /// Records pending backups.
    Start {
        /// The name of the target.
        target: String,
        name: String,
        /// Ready snapshots of different volumes, each with a newly generated ID for a series that does not exist yet.
        members: Vec<(SnapshotRef, SeriesId)>,
        /// The policy that requests the backup.
        policy: Option<String>,
        /// The seconds between the backups of each member that has a policy for the target.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        intervals_s: BTreeMap<VolumeId, u32>,
    },
    /// Changes an existing series.
    Series {
        key: SeriesKey,
        /// Its ID, which fences the workers of an earlier control plane.
        id: SeriesId,
        change: SeriesChange,
    },
    /// Deletes a snapshot that a backup has taken, and fails the pending backups that still have to read it.
    ReleaseSnapshot {
        snapshot: SnapshotRef,
        /// The pool that is running out of space.
        pool: PoolId,
    },
    /// Continues a series whose owner record names this cluster (BACKUP B5).
    Adopt { key: SeriesKey, series: AdoptedSeries },
    /// Starts restoring a backup into a detached volume. Replaces such a restore that is in progress.
    RestoreInPlace {
        volume: VolumeId,
        /// It must name a ready snapshot of the volume as `previous`.
        restore: Box<Restore>,
    },
    /// Records the progress of a restore or standby.
    UpdateRestore {
        volume: VolumeId,
        /// The primary epoch in which the progress was made.
        epoch: PrimaryEpoch,
        /// The expected state (compare-and-set).
        old: Box<Restore>,
        /// The new state.
        new: Box<Restore>,
    },
    /// Forgets the ranges that the restore of a volume has left out.
    AcknowledgeUnrestored { volume: VolumeId },
    /// Ends an import or restore whose data is durable, and admits hosts.
    FinishPopulation {
        volume: VolumeId,
        /// The primary epoch in which it was flushed.
        epoch: PrimaryEpoch,
    },
    /// Accepts that backups have stopped since a recovery of the control plane, and deletes the volumes' own policies
    /// for lost targets.
    DismissStopped {
        /// `None` selects all volumes.
        volume: Option<VolumeId>,
    },
    /// Makes a standby an ordinary volume, with the contents of the last backup that it has applied in full.
    Promote {
        volume: VolumeId,
        /// Fails if it has begun to apply another.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        must_be_idle: bool,
    },
    /// Records an event for the deletion of a foreign series, of which the state knows nothing else.
    RecordSeriesDeletion { series: SeriesId, volume_name: String, target: String },
}

impl BackupCommand {
    /// See [`Command::feature_level`](crate::Command::feature_level).
    pub(crate) fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::SetTarget { target, .. } if !target.foreign_readers.is_empty() => FeatureLevel::V0_7,
            Self::UpdateTarget { foreign_readers: Some(_), .. } | Self::RecordSeriesDeletion { .. } => {
                FeatureLevel::V0_7
            }
            _ => FeatureLevel::OLDEST,
        }
    }

    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::SetTarget { .. } | Self::UpdateRestore { .. } | Self::FinishPopulation { .. } => true,
            Self::DismissStopped { .. } | Self::UpdateTarget { .. } | Self::AcknowledgeUnrestored { .. } => {
                true
            }
            Self::Series { change, .. } => {
                !matches!(change, SeriesChange::Delete { cause: DeletionCause::Requested, .. })
            }
            Self::Start { policy, .. } => policy.is_some(),
            Self::RemoveTarget { .. }
            | Self::ReleaseSnapshot { .. }
            | Self::Adopt { .. }
            | Self::RestoreInPlace { .. }
            | Self::RecordSeriesDeletion { .. }
            | Self::Promote { .. } => false,
        }
    }
}

/// A series as its target describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdoptedSeries {
    pub id: SeriesId,
    /// The volume name under which it is stored.
    pub volume_name: String,
    /// Whether the target gives it another name.
    pub was_renamed: bool,
    /// The term of the owner record.
    pub term: u64,
    /// The backups by number. One whose manifest is damaged has no upload.
    pub backups: BTreeMap<u64, VolumeBackup>,
    /// The numbers of those that are known to lack an object.
    pub damaged: BTreeSet<u64>,
    /// See [`Series::restored_number`](crate::backups::Series::restored_number).
    pub restored_number: Option<u64>,
}

/// The reason that a backup is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeletionCause {
    /// An operator asked for it.
    Requested,
    /// Its policy no longer keeps it. Refused unless the series has a newer backup, which may be damaged only if this
    /// one is.
    Expired,
}

/// A change to one series.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SeriesChange {
    /// Begins an attempt to upload the first pending backup, and fences the previous attempt.
    Claim {
        /// The series' next attempt (compare-and-set).
        attempt: u64,
    },
    /// Commits a run whose objects are stored.
    Advance {
        /// The attempt that wrote it.
        attempt: u64,
        /// The run before it in its chain.
        previous: Option<RunLink>,
        /// The progress that it makes.
        upload: Upload,
    },
    /// Completes a backup whose manifest is stored.
    Complete {
        /// The attempt that stored it.
        attempt: u64,
    },
    /// Gives up a pending backup that can never complete.
    Fail {
        /// The backup.
        number: u64,
        /// The cause.
        failure: JobFailure,
    },
    /// Deletes a backup, or cancels one that is pending.
    Delete {
        /// The backup.
        number: u64,
        cause: DeletionCause,
    },
    /// Marks the backups that need a missing or altered object. No further backup will depend on it.
    RecordDamage {
        /// The complete or pending backup that was being read. If it is gone, the object may have been garbage.
        number: u64,
        part: DamagedPart,
        /// Names the object.
        cause: String,
    },
    /// Records that a verification on request has found all objects of a backup intact.
    RecordIntact {
        number: u64,
        /// In milliseconds since the Unix epoch.
        time_ms: u64,
        /// It was marked as damaged before the verification, and so has been repaired. A later mark must stay.
        is_repaired: bool,
        /// The contents of its manifest, if it was adopted with a damaged one.
        manifest: Option<Box<VolumeBackup>>,
    },
    /// Records the progress of the scheduled verification. That of any node is valid, however late it arrives.
    SetVerification {
        verification: Verification,
        /// The backups that a pass has found intact as of [`Verification::verified_ms`]. Empty until the pass ends.
        intact: Vec<u64>,
    },
    /// Records the volume's description if it has changed, so that the next collection stores it.
    Describe,
    /// Makes the next backup relative to the one that a recovered volume has been restored from.
    SetBase {
        /// The primary epoch in which the restore was flushed.
        epoch: PrimaryEpoch,
        /// The snapshot that was taken then. Without one, the next backup is full.
        snapshot: Option<SnapshotId>,
    },
    /// Reports that garbage has been deleted.
    Collected {
        /// The garbage revision of the state that the collection used.
        revision: GarbageRevision,
        /// The abandoned attempt after whose last possible upload the collection began, if any.
        abandoned_attempt: Option<u64>,
    },
    /// Records or clears the error of a job.
    SetFailure {
        job: SeriesJob,
        /// The error.
        failure: Option<JobFailure>,
    },
}
