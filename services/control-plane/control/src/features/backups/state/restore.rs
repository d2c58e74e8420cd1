//! The progress of a restore or a standby (BACKUP B8, B9).

use serde::{Deserialize, Serialize};

use crate::backups::{JobFailure, RunLink, Unrestored};
use crate::ids::{SeriesId, SnapshotId};

/// A restore or a standby, and its progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// The name of the target.
    pub target: String,
    /// The name of the volume that was backed up.
    pub source: String,
    /// The series of the backups.
    pub series: SeriesId,
    /// For a standby, the seconds between two polls for newer backups.
    pub poll_s: Option<u32>,
    /// Whether a standby follows its series only while both are in the same project (BACKUP B21).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_confined: bool,
    /// The backup that is being applied. A standby that has none has the contents of `reached`.
    pub goal: Option<RestoreGoal>,
    /// The last backup that a standby has applied, and the snapshot that has its contents.
    pub reached: Option<(RestoreGoal, SnapshotId)>,
    /// The last run that is durable in the volume.
    pub applied: Option<RunLink>,
    /// The last run of the pass that follows it, and the offset up to which that pass is durable.
    pub partial: Option<(RunLink, u64)>,
    /// The size of the chunks up to there.
    pub applied_bytes: u64,
    /// Whether the volume has never had anything but runs of `goal`.
    pub is_blank: bool,
    /// For a restore in place, the snapshot that has the volume's previous contents (BACKUP B17).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<SnapshotId>,
    /// Set if the restore skips damaged objects. It then has what they have cost so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unrestored: Option<Unrestored>,
    /// The error of the last attempt.
    pub failure: Option<JobFailure>,
}

impl Restore {
    /// Returns a restore of one whole backup into a blank volume.
    pub fn new(target: String, source: String, series: SeriesId, goal: RestoreGoal) -> Self {
        Self {
            target,
            source,
            series,
            poll_s: None,
            is_confined: false,
            goal: Some(goal),
            reached: None,
            applied: None,
            partial: None,
            applied_bytes: 0,
            is_blank: true,
            previous: None,
            unrestored: None,
            failure: None,
        }
    }
}

/// What a restore needs of a backup's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreGoal {
    /// The backup's position in its series.
    pub number: u64,
    pub name: String,
    /// Its last run.
    pub head: RunLink,
    /// The size of all its chunks.
    pub chain_bytes: u64,
    /// The size of its volume.
    pub bytes: u64,
    /// See [`Volume::padding_bytes`](crate::volumes::Volume::padding_bytes).
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub padding_bytes: u64,
    /// Time of its snapshot, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Seconds until the next backup is due, if a policy backs up the source.
    pub interval_s: Option<u32>,
    /// The type of the file system, if one was recorded.
    pub filesystem: Option<String>,
}
