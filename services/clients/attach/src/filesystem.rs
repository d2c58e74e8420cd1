//! Formats, checks and resizes file systems. A volume that contains data is never formatted.

use std::path::Path;
use std::time::Duration;

use ashlar_proto::v1::Volume;
use tonic::Status;

use crate::host::{Disk, Host};
use crate::{io_error, run};

/// Timeout for formatting, checking or resizing a file system.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_mins(10);

/// How content without a signature is described.
pub(crate) const UNKNOWN_CONTENT: &str = "data in an unknown format";

/// How far the creation of a file system has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormatProgress {
    Started,
    Finished,
}

/// The action needed before a disk can be mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormatAction {
    /// Use the existing file system.
    UseExisting,
    /// Create a file system.
    Format,
}

/// What the cluster has on record about a volume's file system.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Recorded<'a> {
    Unformatted,
    /// Formatting with this file system has started, but not finished.
    Partial(&'a str),
    Formatted(&'a str),
}

impl<'a> Recorded<'a> {
    pub(crate) fn of(volume: &'a Volume) -> Self {
        if volume.filesystem.is_empty() {
            Self::Unformatted
        } else if volume.formatting {
            Self::Partial(&volume.filesystem)
        } else {
            Self::Formatted(&volume.filesystem)
        }
    }
}

/// Decides whether to format a disk. `found` is the content detected on the disk, or `None` if it is blank.
pub(crate) fn decide(
    requested: &str,
    recorded: Recorded<'_>,
    found: Option<&str>,
) -> Result<FormatAction, Status> {
    match (recorded, found) {
        // Formatting was interrupted and the volume was never mounted, so it holds no user data.
        (Recorded::Partial(partial), _) if partial == requested => Ok(FormatAction::Format),
        (Recorded::Partial(partial), _) => Err(Status::failed_precondition(format!(
            "volume is partially formatted as {partial}, but {requested} was requested"
        ))),
        (_, Some(found)) if found == requested => Ok(FormatAction::UseExisting),
        (_, Some(found)) => Err(Status::failed_precondition(format!(
            "volume contains {found}, but {requested} was requested; refusing to format it"
        ))),
        (Recorded::Formatted(formatted), None) => Err(Status::failed_precondition(format!(
            "volume was formatted as {formatted}, but no file system was found; refusing to format a \
             possibly corrupt volume"
        ))),
        (Recorded::Unformatted, None) => Ok(FormatAction::Format),
    }
}

/// Detects the content of a disk. Returns `None` if it is blank, and an error if detection is inconclusive.
pub(crate) async fn probe_content(host: &impl Host, disk: &Disk) -> Result<Option<String>, Status> {
    let path = disk.path();
    let is_blank = host.is_blank(disk).await.map_err(io_error(format!("read {path}")))?;
    let probe_error =
        |program: &str, reason: &str| Status::internal(format!("{program} failed to probe {path}: {reason}"));
    let probed = host.run("blkid", &["-p", "-o", "export", &path], LONG_TIMEOUT).await;
    let probed = probed.map_err(io_error(format!("run blkid on {path}")))?;
    let field = |name: &str| probed.stdout.lines().find_map(|line| line.strip_prefix(name));
    match probed.code {
        0 => {
            let found = field("TYPE=").or_else(|| field("PTTYPE="));
            return Ok(Some(found.unwrap_or("an unidentified signature").to_owned()));
        }
        // Nothing was found.
        2 => {}
        _ => return Err(probe_error("blkid", &probed.stderr)),
    }
    // wipefs recognizes more signatures than blkid, and can report several.
    let signatures =
        host.run("wipefs", &["--no-act", "--noheadings", "--output", "TYPE", &path], LONG_TIMEOUT).await;
    let signatures = signatures.map_err(io_error(format!("run wipefs on {path}")))?;
    if signatures.code != 0 {
        return Err(probe_error("wipefs", &signatures.stderr));
    }
    if let Some(signature) = signatures.stdout.lines().next() {
        return Ok(Some(signature.trim().to_owned()));
    }
    // Unrecognized content may still be user data.
    Ok(if is_blank { None } else { Some(UNKNOWN_CONTENT.to_owned()) })
}

/// Decides what a disk needs to have the requested file system. Fails if it has other content.
pub async fn format_action(
    host: &impl Host,
    volume: &Volume,
    disk: &Disk,
    requested: &str,
) -> Result<FormatAction, Status> {
    let found = probe_content(host, disk).await?;
    decide(requested, Recorded::of(volume), found.as_deref())
}

/// Creates a file system. The caller records each [`FormatProgress`] in the cluster, so that a retry can tell the
/// remains of an interrupted attempt from data.
pub async fn create(host: &impl Host, disk: &Disk, filesystem: &str) -> Result<(), Status> {
    let path = disk.path();
    // Debian 12's default features are supported by Linux 6.1. A new volume needs no discard and no blocks reserved for
    // root.
    match filesystem {
        "xfs" => run(host, "mkfs.xfs", &["-f", "-K", &path], LONG_TIMEOUT).await,
        _ => run(host, "mkfs.ext4", &["-F", "-m", "0", "-E", "nodiscard", &path], LONG_TIMEOUT).await,
    }
}

/// Checks an unmounted file system on a writable disk, and makes the repairs that are safe.
pub async fn check(host: &impl Host, disk: &Disk, filesystem: &str) -> Result<(), Status> {
    // XFS replays its log at mount time.
    if filesystem != "ext4" {
        return Ok(());
    }
    let path = disk.path();
    let checked = host.run("e2fsck", &["-p", &path], LONG_TIMEOUT).await;
    let checked = checked.map_err(io_error(format!("run e2fsck on {path}")))?;
    // Exit code 1 means that errors were corrected.
    if matches!(checked.code, 0 | 1) {
        return Ok(());
    }
    let reason = [checked.stdout, checked.stderr].join("; ");
    Err(Status::internal(format!("file system is corrupt and needs manual repair with e2fsck: {reason}")))
}

/// Grows a mounted file system to fill its disk.
pub async fn grow(host: &impl Host, disk: &Disk, mount_point: &Path, filesystem: &str) -> Result<(), Status> {
    match filesystem {
        "xfs" => run(host, "xfs_growfs", &["-d", &mount_point.to_string_lossy()], LONG_TIMEOUT).await,
        _ => run(host, "resize2fs", &[&disk.path()], LONG_TIMEOUT).await,
    }
}

#[cfg(test)]
mod tests {
    use super::Recorded::{Formatted, Partial, Unformatted};
    use super::*;

    #[test]
    fn formats_only_blank_or_partially_formatted_volumes() {
        let action = |recorded, found| decide("ext4", recorded, found).ok();
        assert_eq!(action(Unformatted, None), Some(FormatAction::Format));
        assert_eq!(
            action(Unformatted, Some("ext4")),
            Some(FormatAction::UseExisting),
            "an externally created file system is used as is"
        );
        assert_eq!(action(Formatted("ext4"), Some("ext4")), Some(FormatAction::UseExisting));
        // An interrupted format is restarted regardless of what is detected.
        assert_eq!(action(Partial("ext4"), None), Some(FormatAction::Format));
        assert_eq!(action(Partial("ext4"), Some("ext4")), Some(FormatAction::Format));
        for (recorded, found) in [
            (Unformatted, Some("xfs")),
            (Unformatted, Some("gpt")),
            (Formatted("ext4"), None),
            (Formatted("ext4"), Some("crypto_LUKS")),
            (Partial("xfs"), None),
            (Formatted("xfs"), Some("xfs")),
        ] {
            assert_eq!(action(recorded, found), None, "{recorded:?} {found:?}");
        }
    }
}
