//! A file that reserves space in the state directory (CONTROL C19).
//!
//! It is deleted when the file system fills up, so that the node can still vote and switch its volumes over.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

const FILE: &str = "ballast";

/// Size of the file: enough to reopen the databases and to log tens of thousands of commands.
const BALLAST_BYTES: u64 = 32 << 20;

/// Free space below which the file is deleted.
const FULL_BYTES: u64 = 4 << 20;

/// Free space from which the file is created. Deleting it does not free this much, so the state does not flap.
const RECOVERED_BYTES: u64 = BALLAST_BYTES + 4 * FULL_BYTES;

/// Creates or deletes the file as the free space requires. Blocks on the file system.
///
/// # Errors
/// Fails while the space is not reserved.
pub(crate) fn maintain(directory: &Path) -> io::Result<()> {
    let usage = statvfs(directory)?;
    // Some file systems report no block or inode counts.
    let free_bytes = match (usage.f_blocks, usage.f_files) {
        (0, _) => u64::MAX,
        (_, 0) => usage.f_bavail.saturating_mul(usage.f_frsize),
        _ => usable_bytes(usage.f_bavail.saturating_mul(usage.f_frsize), usage.f_favail),
    };
    adjust(directory, free_bytes)
}

/// Limits the free space by the free inodes, so that the file's own inode does not count as a recovery.
fn usable_bytes(free_bytes: u64, free_inodes: u64) -> u64 {
    free_bytes.min(free_inodes.saturating_mul(FULL_BYTES))
}

fn adjust(directory: &Path, free_bytes: u64) -> io::Result<()> {
    let path = directory.join(FILE);
    if path.exists() {
        if free_bytes >= FULL_BYTES {
            return Ok(());
        }
        tracing::warn!(path = %path.display(), "state directory is full; deleting the ballast file");
        fs::remove_file(&path)?;
    } else if free_bytes >= RECOVERED_BYTES {
        if let Err(error) = fallocate(File::create(&path)?, FallocateFlags::empty(), 0, BALLAST_BYTES) {
            tracing::warn!(path = %path.display(), %error, "failed to reserve space for the ballast file");
        }
        return Ok(());
    }
    let path = directory.display();
    let mib = RECOVERED_BYTES >> 20;
    Err(io::Error::other(format!("{path} has less than {mib} MiB free, or too few free inodes")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_ballast_does_not_count_as_recovery() {
        let temp = tempfile::tempdir().expect("create temp directory");
        for (free_mib, is_reserved) in
            [(100, true), (5, true), (3, false), (35, false), (48, true), (16, true)]
        {
            assert_eq!(adjust(temp.path(), free_mib << 20).is_ok(), is_reserved, "{free_mib} MiB");
            assert_eq!(temp.path().join(FILE).exists(), is_reserved, "{free_mib} MiB");
        }
    }

    #[test]
    fn released_inode_does_not_count_as_recovery() {
        let temp = tempfile::tempdir().expect("create temp directory");
        for (inodes, is_reserved) in [(100, true), (1, true), (0, false), (1, false), (12, true)] {
            let result = adjust(temp.path(), usable_bytes(1 << 40, inodes));
            assert_eq!(result.is_ok(), is_reserved, "{inodes} inodes");
        }
    }
}
