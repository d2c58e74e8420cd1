//! Replaces the control directory: a new one is built beside it, and the old one is archived.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::clock::now_ms;
use crate::error::ControlPlaneError;
use crate::identity_files::sync_parent;
use crate::member_record::MemberRecord;

/// Number of damaged directories that are kept. A failing disk could otherwise be filled with them.
const DAMAGED_KEPT_MAX: usize = 3;

/// Returns a timestamped path for keeping a replaced directory.
pub(crate) fn archive_path(directory: &Path) -> PathBuf {
    directory.with_extension(format!("before-{}", now_ms() / 1000))
}

/// Renames a directory and syncs its parent.
pub(crate) fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Moves a damaged directory aside, deletes the oldest such directories, and returns its new path.
pub(crate) fn keep_damaged(directory: &Path) -> io::Result<PathBuf> {
    for old in siblings(directory, "damaged-")?.iter().rev().skip(DAMAGED_KEPT_MAX - 1) {
        fs::remove_dir_all(old)?;
    }
    let kept = directory.with_extension(format!("damaged-{}", now_ms()));
    rename_durably(directory, &kept)?;
    Ok(kept)
}

/// Returns the path at which a replacement directory is built.
pub(crate) fn staging_path(directory: &Path) -> PathBuf {
    directory.with_extension("new")
}

/// Returns the most recently archived directory.
pub(crate) fn latest_archive(directory: &Path) -> io::Result<PathBuf> {
    Ok(siblings(directory, "before-")?.pop().unwrap_or_default())
}

/// Returns the paths that differ from `directory` by an extension which starts with `prefix`, in ascending order.
fn siblings(directory: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let prefix = directory.with_extension(prefix);
    let all = fs::read_dir(directory.parent().unwrap_or(directory))?;
    let all = all.filter_map(|entry| Some(entry.ok()?.path()));
    let has_prefix = |path: &PathBuf| {
        path.as_os_str().as_encoded_bytes().starts_with(prefix.as_os_str().as_encoded_bytes())
    };
    let mut found = Vec::from_iter(all.filter(has_prefix));
    found.sort();
    Ok(found)
}

/// Fails if a recovery was interrupted between archiving the old directory and installing the new one.
pub(crate) fn check_not_interrupted(directory: &Path) -> Result<(), ControlPlaneError> {
    // The record is written last, so it marks a complete directory.
    if MemberRecord::load(directory)?.is_none() && MemberRecord::load(&staging_path(directory))?.is_some() {
        return Err(ControlPlaneError::RecoveryInterrupted(directory.to_owned()));
    }
    Ok(())
}
