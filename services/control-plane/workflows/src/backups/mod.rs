//! Backups, restores and standbys (`docs/design/backup.md`).
//!
//! A request only records what should happen. Each node then runs the jobs of the volumes whose primary it is, and
//! commits their progress, so that the next primary can continue. A backup takes this path:
//!
//! 1. [`create_backup`] takes a snapshot, and commits `Start`, which adds a pending backup to the volume's series.
//! 2. [`run_backup_jobs`] on the primary finds it, and calls `upload::upload_backup`, which commits `Claim` to fence
//!    earlier attempts.
//! 3. The attempt stores the snapshot's changed ranges as chunks, and commits `Advance` after each run of them.
//! 4. It stores the manifest, and commits `Complete`.
//!
//! | module | contents |
//! |---|---|
//! | `targets` | adding and opening targets |
//! | [`catalog`] | finding and listing backups |
//! | `projects` | the project of a series, and what names mean to a caller |
//! | `requests` | creating, deleting and restoring backups |
//! | `restore_source` | finding the backup to restore, also without its manifest |
//! | `in_place` | restoring a backup into an existing volume |
//! | `jobs` | running the jobs of one node; garbage collection |
//! | `recovery` | recovering the volumes of a lost cluster, and adopting their series |
//! | `permits`, `bandwidth` | the share of a node and of a link that each target gets |
//! | `upload`, `window` | the job that stores a backup, and the size of its chunks |
//! | `promotion` | promoting a standby once it has the newest backup |
//! | `damage` | checking chains before backups depend on them, and recording damage |
//! | `verification` | downloading and verifying backups, on request and on a schedule |
//! | `restore` | the job that populates a volume or standby |

mod bandwidth;
pub mod catalog;
mod damage;
mod in_place;
mod jobs;
mod permits;
mod projects;
mod promotion;
mod recovery;
mod requests;
mod restore;
mod restore_source;
mod targets;
mod upload;
mod verification;
mod window;

use std::time::Duration;

use ashlar_backup::{
    BackupError, BackupName, Bucket, Digest, Link, MERGE_BYTES, Repository, RunId, SeriesName,
};
use ashlar_control::Command;
use ashlar_control::backups::{BackupCommand, JobFailure, RunLink, Series, SeriesChange, SeriesKey};
use ashlar_control::ids::SeriesId;
use ashlar_control::state::State;
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::client::Client;
use crate::execution::submit;

pub use self::damage::acknowledge_unrestored;
pub use self::in_place::{StartedRestore, restore_in_place};
pub use self::jobs::run_backup_jobs;
pub use self::promotion::promote_standby;
pub use self::recovery::{apply_recovery, plan_recovery};
pub use self::requests::{create_backup, delete_backup, delete_series, restore_backup};
pub(crate) use self::targets::select_writable;
pub use self::targets::{check_target, list_targets, parse_ca_certificates, set_target, update_target};
pub use self::verification::verify_backup;

/// The sizes and times that shape backups. Tests use small ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupLimits {
    /// The most data in a chunk of a full backup, unless one read returns more.
    pub chunk_bytes: u64,
    /// The same for an incremental backup. A restore holds a chunk of each backup that it merges.
    pub incremental_chunk_bytes: u64,
    /// The size of the chunks that a restore holds.
    pub merge_bytes: u64,
    /// The number of chunks after which a run ends.
    pub run_chunks: usize,
    /// The time after which a run ends, and after which a restore commits its progress.
    pub commit_interval: Duration,
    /// What each backup adds to the cost of its chain besides its data, for the requests that its restore takes.
    pub backup_cost_bytes: u64,
    /// The cost up to which a chain is extended, however little data the volume has.
    pub chain_cost_bytes_min: u64,
    /// The time after which an abandoned attempt can no longer complete an upload.
    pub upload_timeout: Duration,
}

impl Default for BackupLimits {
    fn default() -> Self {
        Self {
            chunk_bytes: 8 << 20,
            incremental_chunk_bytes: 1 << 20,
            merge_bytes: MERGE_BYTES,
            run_chunks: 128,
            commit_interval: Duration::from_secs(10),
            backup_cost_bytes: 256 << 10,
            chain_cost_bytes_min: 32 << 20,
            upload_timeout: Duration::from_secs(900),
        }
    }
}

/// Returns a function that converts the errors of a target.
fn target_status(target: &str) -> impl Fn(BackupError) -> Status + Copy {
    move |error| {
        let reason = match error {
            BackupError::Unreachable(_) => Reason::TargetUnreachable,
            BackupError::Denied(_) => Reason::TargetDenied,
            BackupError::Full(_) => Reason::TargetFull,
            BackupError::Invalid(_) => Reason::TargetUnusable,
            BackupError::WrongKey(_) => Reason::WrongKey,
            BackupError::Missing(_) | BackupError::Altered(_) => Reason::BackupDamaged,
        };
        reason.status(format!("target {target}: {error}"))
    }
}

/// Call when a backup seems damaged. Fails if it has been deleted while it was being read, which only a restore in its
/// own cluster prevents.
async fn check_not_deleted<B: Bucket>(repository: &Repository<B>, backup: &BackupName) -> Result<(), Status> {
    if !repository.is_known_deleted(backup).await {
        return Ok(());
    }
    Err(Reason::BackupDamaged.status(format!(
        "backup {backup} has been deleted, by a command or by retention in the cluster that made it; use a newer one"
    )))
}

fn job_failure(status: &Status) -> JobFailure {
    let reason = Reason::from_status(status).unwrap_or(Reason::NotReady).text().to_owned();
    JobFailure { reason, message: status.message().to_owned() }
}

fn stored_link(RunLink { chain, position, attempt, digest }: &RunLink) -> Link {
    Link {
        run: RunId { chain: *chain, position: *position, attempt: *attempt },
        digest: Digest(digest.clone()),
    }
}

fn recorded_link(Link { run: RunId { chain, position, attempt }, digest }: Link) -> RunLink {
    RunLink { chain, position, attempt, digest: digest.0 }
}

fn series_name(series: &Series) -> SeriesName {
    SeriesName { volume: series.volume_name.clone(), id: series.id.0, renamed_to: series.renamed_to.clone() }
}

/// A series as of one control plane.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SeriesRef {
    key: SeriesKey,
    id: SeriesId,
}

impl SeriesRef {
    fn find<'a>(&self, state: &'a State) -> Result<&'a Series, Status> {
        let series = state.backups.series.get(&self.key).filter(|series| series.id == self.id);
        series.ok_or_else(|| Reason::Changed.status("the backup series no longer exists"))
    }
}

/// Commits a change that needs no planning.
///
/// # Errors
/// Fails if the change is rejected or there is no quorum.
pub async fn change_backups(client: &impl Client, change: BackupCommand) -> Result<(), Status> {
    let result = submit(client, Command::Backup(Box::new(change))).await;
    result.map_err(|status| match Reason::from_status(&status) {
        Some(Reason::VolumeInUse) => Reason::TargetInUse.status(status.message()),
        _ => status,
    })
}

async fn change_series(client: &impl Client, series: &SeriesRef, change: SeriesChange) -> Result<(), Status> {
    change_backups(client, BackupCommand::Series { key: series.key.clone(), id: series.id, change }).await
}
