//! Detects a control directory that was replaced by an older copy (CONTROL C7).
//!
//! The applied index is recorded in a file next to the directory, about once per second and without syncing. A power
//! loss can revert the file, which only weakens the check.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use ashlar_control::ids::DiskId;
use uuid::Uuid;

use crate::member_record::MemberRecord;

/// Minimum interval between writes.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Prevents the member in `directory` from starting, because the node's state is known to be rolled back. Call this
/// before restoring newer state from elsewhere, after which the rollback is undetectable.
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
#[derive(Debug)]
pub(crate) struct RollbackGuard {
    path: PathBuf,
    disk: DiskId,
    last: u64,
    written: Option<Instant>,
}

impl RollbackGuard {
    pub(crate) fn new(directory: &Path, disk: DiskId) -> Self {
        Self { path: directory.with_extension("mark"), disk, last: 0, written: None }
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
        let mut file = fs::File::create(&self.path)?;
        file.write_all(format!("{} {}\n", self.disk, u64::MAX).as_bytes())?;
        file.sync_all()?;
        let directory = self.path.parent().unwrap_or(Path::new("."));
        fs::File::open(directory)?.sync_all()
    }

    /// Records the applied index. The last log index would be unsafe, since uncommitted entries can be truncated.
    pub(crate) fn record(&mut self, last: u64) {
        if last == self.last || self.written.is_some_and(|written| written.elapsed() < WRITE_INTERVAL) {
            return;
        }
        // Best effort: a disk problem will also surface in the databases.
        let _ = fs::write(&self.path, format!("{} {last}\n", self.disk));
        self.last = last;
        self.written = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_applies_only_to_its_disk() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let directory = temp.path().join("control");
        let mut local = RollbackGuard::new(&directory, DiskId(Uuid::from_u128(1)));
        let other = RollbackGuard::new(&directory, DiskId(Uuid::from_u128(2)));
        assert_eq!(local.recorded_index(), None);
        local.record(7);
        assert_eq!(local.recorded_index(), Some(7));
        assert_eq!(other.recorded_index(), None);
        fs::write(&local.path, "x").expect("corrupt marker file");
        assert_eq!(local.recorded_index(), None);
    }
}
