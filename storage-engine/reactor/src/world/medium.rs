//! Tells the kinds of storage apart that should not share a pool, because they differ so much in speed.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::{fs, io};

/// Returns `nvme`, `ssd`, `hdd` or `file`. Many virtual disks report themselves as rotational, and so are `hdd`.
///
/// # Errors
/// Fails if `path` cannot be examined.
pub fn medium(path: &Path) -> io::Result<&'static str> {
    let metadata = fs::metadata(path)?;
    if !metadata.file_type().is_block_device() {
        return Ok("file");
    }
    let major = libc::major(metadata.rdev());
    let minor = libc::minor(metadata.rdev());
    Ok(block_medium(Path::new(&format!("/sys/dev/block/{major}:{minor}"))))
}

/// Classifies the disk or partition that a sysfs link leads to.
fn block_medium(link: &Path) -> &'static str {
    let directory = link.canonicalize().unwrap_or_else(|_| link.to_owned());
    // A partition has the queue of its parent.
    let mut rotational =
        directory.ancestors().take(2).filter_map(|disk| fs::read(disk.join("queue/rotational")).ok());
    if rotational.next().is_some_and(|value| value.starts_with(b"1")) {
        "hdd"
    } else if directory.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"nvme")) {
        "nvme"
    } else {
        "ssd"
    }
}

#[cfg(test)]
#[test]
fn disks_and_their_partitions_have_the_same_medium() {
    let root = tempfile::tempdir().expect("create directory");
    for (disk, partition, rotational, expected) in [
        ("nvme0n1", "nvme0n1p2", "0\n", "nvme"),
        ("sda", "sda1", "0\n", "ssd"),
        ("sdb", "sdb1", "1\n", "hdd"),
    ] {
        let disk = root.path().join(disk);
        fs::create_dir_all(disk.join("queue")).expect("create directory");
        fs::create_dir(disk.join(partition)).expect("create directory");
        fs::write(disk.join("queue/rotational"), rotational).expect("write attribute");
        assert_eq!(block_medium(&disk), expected);
        assert_eq!(block_medium(&disk.join(partition)), expected);
    }
}
