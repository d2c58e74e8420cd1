//! Replaces the control directory: a new one is built beside it, and the old one is archived.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::clock::now_ms;
use crate::error::ControlPlaneError;
use crate::member_record::MemberRecord;

/// Returns a timestamped path for keeping a replaced directory.
pub(crate) fn archive_path(directory: &Path) -> PathBuf {
    directory.with_extension(format!("before-{}", now_ms() / 1000))
}

/// Renames a directory and syncs its parent.
pub(crate) fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    if let Some(parent) = to.parent() {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Returns the path at which a replacement directory is built.
pub(crate) fn staging_path(directory: &Path) -> PathBuf {
    directory.with_extension("new")
}

/// Returns the most recently archived directory.
pub(crate) fn latest_archive(directory: &Path) -> io::Result<PathBuf> {
    let prefix = directory.with_extension("before-");
    let all = fs::read_dir(directory.parent().unwrap_or(directory))?;
    let all = all.filter_map(|entry| Some(entry.ok()?.path()));
    let is_archive = |path: &PathBuf| {
        path.as_os_str().as_encoded_bytes().starts_with(prefix.as_os_str().as_encoded_bytes())
    };
    Ok(all.filter(is_archive).max().unwrap_or_default())
}

/// Fails if a recovery was interrupted between archiving the old directory and installing the new one.
pub(crate) fn check_not_interrupted(directory: &Path) -> Result<(), ControlPlaneError> {
    // The record is written last, so it marks a complete directory.
    if MemberRecord::load(directory)?.is_none() && MemberRecord::load(&staging_path(directory))?.is_some() {
        return Err(ControlPlaneError::RecoveryInterrupted(directory.to_owned()));
    }
    Ok(())
}
