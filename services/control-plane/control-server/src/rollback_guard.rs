//! Detects a control directory that was replaced by an older copy (CONTROL C7).
//!
//! The applied index is recorded in a file next to the directory, about once per second and mostly without a sync. A
//! power loss can revert the file, which only weakens the check.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use ashlar_control::ids::DiskId;
use uuid::Uuid;

use crate::identity_files::sync_parent;
use crate::member_record::MemberRecord;

/// Prevents the member in `directory` from starting until it is repaired, because its state is known to be rolled
/// back. Call this before restoring newer state from elsewhere, after which the rollback is undetectable.
///
/// # Errors
/// Fails if the member record cannot be read or the marker cannot be written.
pub fn mark_rolled_back(directory: &Path) -> io::Result<()> {
    match MemberRecord::load(directory).map_err(io::Error::other)? {
        Some(record) => RollbackGuard::new(directory, record.disk).invalidate(),
        None => Ok(()),
    }
}

/// The marker file that records a member's applied index.
#[derive(Debug, Clone)]
pub(crate) struct RollbackGuard {
    path: PathBuf,
    disk: DiskId,
}

impl RollbackGuard {
    pub(crate) fn new(directory: &Path, disk: DiskId) -> Self {
        Self { path: directory.with_extension("mark"), disk }
    }

    /// Returns `None` if there is no valid marker for this disk.
    pub(crate) fn recorded_index(&self) -> Option<u64> {
        let text = fs::read_to_string(&self.path).ok()?;
        let (disk, last) = text.split_once(' ')?;
        if Uuid::parse_str(disk).ok()? != self.disk.0 {
            return None;
        }
        last.trim().parse().ok()
    }

    /// Durably records an index that no log can reach.
    fn invalidate(&self) -> io::Result<()> {
        self.record(u64::MAX)?.sync_all()?;
        sync_parent(&self.path)
    }

    /// Records the applied index unless a higher one is on record, and returns the file, which is not synced. The last
    /// log index would be unsafe, since uncommitted entries can be truncated.
    pub(crate) fn record(&self, applied: u64) -> io::Result<File> {
        let index = applied.max(self.recorded_index().unwrap_or(0));
        let mut file = File::create(&self.path)?;
        file.write_all(format!("{} {index}\n", self.disk).as_bytes())?;
        Ok(file)
    }

    /// Durably removes the marker, once the member has a current log again.
    pub(crate) fn clear(&self) -> io::Result<()> {
        if self.path.exists() {
            fs::remove_file(&self.path)?;
        }
        sync_parent(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_applies_only_to_its_disk() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let directory = temp.path().join("control");
        let local = RollbackGuard::new(&directory, DiskId(Uuid::from_u128(1)));
        let other = RollbackGuard::new(&directory, DiskId(Uuid::from_u128(2)));
        assert_eq!(local.recorded_index(), None);
        for applied in [7, 5] {
            local.record(applied).expect("write marker file");
        }
        assert_eq!(local.recorded_index(), Some(7));
        assert_eq!(other.recorded_index(), None);
        fs::write(&local.path, "x").expect("corrupt marker file");
        assert_eq!(local.recorded_index(), None);
    }
}
