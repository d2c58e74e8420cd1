//! Mounts and unmounts the file systems of volumes. They are always named by device, because a clone has the same file
//! system UUID and label as its source.

use std::path::Path;
use std::time::{Duration, Instant};

use tonic::Status;

use crate::host::{Disk, Host, Mount};
use crate::{POLL_INTERVAL, SHORT_TIMEOUT, io_error, run};

/// Timeout for mounting, which may replay a journal.
const MOUNT_TIMEOUT: Duration = Duration::from_mins(1);

/// Timeout for unmounting a file system whose disk has been removed.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);

pub fn list(host: &impl Host) -> Result<Vec<Mount>, Status> {
    host.mounts().map_err(io_error("read the mount table"))
}

/// Returns the most recent mount at a path, which hides earlier ones.
pub fn find_mount<'a>(mounts: &'a [Mount], mount_point: &Path) -> Option<&'a Mount> {
    mounts.iter().rev().find(|mount| mount.mount_point == mount_point)
}

/// Returns the argument of `mount -o`.
pub fn options(flags: &[String], filesystem: &str, is_read_only: bool) -> String {
    let mut options = vec!["defaults"];
    options.extend(flags.iter().map(String::as_str));
    // XFS refuses a UUID that is already mounted. A clone and its source have the same one, and either may be mounted
    // second.
    if filesystem == "xfs" {
        options.push("nouuid");
    }
    if is_read_only {
        options.push("ro");
    }
    options.join(",")
}

/// Mounts a disk on an existing directory. Errors omit the options, which CSI treats as sensitive.
pub async fn mount(
    host: &impl Host,
    disk: &Disk,
    filesystem: &str,
    options: &str,
    target: &Path,
) -> Result<(), Status> {
    let arguments = ["-t", filesystem, "-o", options, &disk.path(), &target.to_string_lossy()];
    let mounted = run(host, "mount", &arguments, MOUNT_TIMEOUT).await;
    mounted.map_err(|status| Status::new(status.code(), status.message().replace(options, "OPTIONS")))
}

async fn unmount(host: &impl Host, mount_point: &Path, limit: Duration) -> Result<(), Status> {
    run(host, "umount", &[&mount_point.to_string_lossy()], limit).await
}

/// Unmounts all mounts stacked on a mount point.
pub async fn unmount_all(host: &impl Host, mount_point: &Path) -> Result<(), Status> {
    while find_mount(&list(host)?, mount_point).is_some() {
        unmount(host, mount_point, SHORT_TIMEOUT).await?;
    }
    Ok(())
}

/// Unmounts with retries while the file system's pending I/O fails.
pub async fn unmount_with_retry(host: &impl Host, mount_point: &Path) -> Result<(), Status> {
    let start = Instant::now();
    while find_mount(&list(host)?, mount_point).is_some() {
        let remaining = UNMOUNT_TIMEOUT.saturating_sub(start.elapsed());
        let result = unmount(host, mount_point, remaining).await;
        // Stop if too little time remains for another attempt.
        if start.elapsed() * 2 > UNMOUNT_TIMEOUT {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Unmounts `mount_point` if its device no longer exists. This happens when a volume is taken from a host that uses it.
pub async fn remove_stale_mount(host: &impl Host, mount_point: &Path) -> Result<(), Status> {
    let is_stale =
        |mount: &Mount| mount.is_deleted_device() || (mount.is_on_disk() && !host.has_disk(&mount.device));
    if find_mount(&list(host)?, mount_point).is_some_and(is_stale) {
        return unmount_with_retry(host, mount_point).await;
    }
    Ok(())
}
