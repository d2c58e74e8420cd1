//! Volumes whose initial contents are still being written: by an import, by a restore, or as a standby (BACKUP B8).
//!
//! This is part of the volume's record, so no recovery can mistake such a volume for a complete one.

use serde::{Deserialize, Serialize};

use super::{History, JobFailure, Rejection, RunLink, Volume};
use crate::ids::{SeriesId, SnapshotId};

/// Why a volume admits no host yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Population {
    /// A client is sending an image.
    Import,
    /// The primary is reading a backup.
    Restore(Box<Restore>),
}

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
    /// For a standby, the seconds between two looks for newer backups.
    pub poll_s: Option<u32>,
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
    /// The error of the last attempt.
    pub failure: Option<JobFailure>,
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
    /// Time of its snapshot, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Seconds until the next backup is due, if the source has a schedule.
    pub interval_s: Option<u32>,
    /// The type of the file system, if one was recorded.
    pub filesystem: Option<String>,
}

impl History {
    /// Returns the restore that is in progress, or the standby.
    pub fn restore(&self) -> Option<&Restore> {
        match self.population.as_ref()? {
            Population::Import => None,
            Population::Restore(restore) => Some(restore),
        }
    }

    /// Returns whether an import or restore may write. A standby that is being promoted is reverted instead.
    pub fn is_populating(&self) -> bool {
        self.population.is_some() && self.reverting.is_none()
    }
}

impl Volume {
    /// Checks that the volume has all its initial contents.
    ///
    /// # Errors
    /// Says what the volume is waiting for.
    pub fn check_complete(&self) -> Result<(), Rejection> {
        let name = &self.name;
        Err(Rejection::Incomplete(match &self.history.population {
            None => return Ok(()),
            Some(Population::Import) => {
                format!(
                    "the import of volume {name} has not finished; wait for it, or delete the volume and repeat it"
                )
            }
            Some(Population::Restore(restore)) if restore.poll_s.is_some() => {
                format!("volume {name} is a standby; run `ashlar volume promote {name}` to use it")
            }
            Some(Population::Restore(_)) => {
                format!("volume {name} is being restored; see `ashlar operation list`")
            }
        }))
    }
}
