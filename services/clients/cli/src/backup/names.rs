//! The names by which users refer to backups and their targets.

use ashlar_proto::v1::Backup;
use clap::Args;

/// The option that selects a target.
#[derive(Debug, Clone, Args)]
pub(super) struct TargetArg {
    /// Target name. Needed only if there is more than one candidate
    #[arg(long, value_name = "TARGET")]
    pub(super) target: Option<String>,
}

impl TargetArg {
    pub(super) fn resource_name(&self) -> String {
        format!("backupTargets/{}", self.target.as_deref().unwrap_or("-"))
    }

    pub(super) fn backup_name(&self, backup: &str) -> String {
        format!("{}/backups/{backup}", self.resource_name())
    }
}

/// Returns `VOLUME@NAME`.
pub(super) fn full_name(backup: &Backup) -> String {
    format!("{}@{}", backup.volume, backup.display_name)
}
