//! The type and state of a backup.

use ashlar_proto::v1::{Backup, BackupState};

use crate::display::percent;

pub fn kind(backup: &Backup) -> &'static str {
    if backup.full { "full" } else { "incremental" }
}

pub fn state(backup: &Backup) -> String {
    match backup.state() {
        BackupState::Unspecified => "unknown".to_owned(),
        BackupState::Pending if !backup.error.is_empty() => "retrying".to_owned(),
        BackupState::Pending => format!("pending, {}", percent(backup.done_bytes, backup.size_bytes)),
        BackupState::Complete if backup.foreign => "complete, foreign".to_owned(),
        BackupState::Complete => "complete".to_owned(),
        BackupState::Failed => "failed".to_owned(),
        BackupState::Damaged => "damaged".to_owned(),
    }
}
