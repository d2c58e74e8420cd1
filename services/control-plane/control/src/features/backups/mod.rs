//! Backup targets, backups, restores and imports (`docs/design/backup.md`).
//!
//! The state holds the progress of each job, so that any node can continue it. The data moves in `ashlar-workflows`.
//!
//! A volume has one [`Series`] in each target. [`BackupCommand::Start`] adds a pending backup of a snapshot to it. A
//! node claims the series, advances it after each run of objects, and completes the backup once its manifest is stored.
//! These are the [`SeriesChange`]s in `apply::series`. A restore is a volume whose contents are incomplete:
//! `apply::population`.

mod apply;
mod command;
mod health;
mod protection;
mod queries;
mod space;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::damage::rewind_time;
pub(crate) use apply::notes::update_notes;
pub(crate) use apply::population::{
    admit_hosts, forget_progress, on_out_of_sync, restart_population, start_population,
};
pub(crate) use apply::recovery::grant_recovered;
pub(crate) use apply::restore_in_place::check_deletable;
pub use apply::restore_in_place::check_restore_in_place;
pub(crate) use apply::series::{check_writable, on_volume_deleted, release_snapshot, restart_uploads};
pub use command::{AdoptedSeries, BackupCommand, DeletionCause, SeriesChange};
pub(crate) use health::{check_health, describe_age};
pub use protection::{Authority, CopyDestination, Protection, Weakening, check_backup_protection};
#[cfg(test)]
pub(crate) use queries::lost_backup_targets;
pub use queries::{check_backup_count, is_backup_deleted, is_snapshot_altered, releasable_snapshots};
pub(crate) use queries::{is_backup_base, is_snapshot_in_use, user_of_backup};
pub(crate) use space::backup_releases;
pub use space::check_backup_space;
pub use state::damage::{DamagedPart, Unrestored, VERIFY_INTERVAL_DEFAULT_S, Verification, VerificationPass};
pub(crate) use state::description::permanent_grants;
pub use state::description::{
    HostProtection, RecordedDescription, SavedGrant, VolumeDescription, changed_description, check_adoption,
    check_recovered_grant, describe_volume,
};
pub use state::job::{JobFailure, RunLink};
pub use state::restore::{Restore, RestoreGoal};
pub use state::series::{
    BACKUP_PREFIX, BackupTarget, Backups, BucketAddressing, Chain, Parent, PendingBackup, Series, SeriesJob,
    SeriesKey, TargetSecrets, Upload, VolumeBackup,
};
