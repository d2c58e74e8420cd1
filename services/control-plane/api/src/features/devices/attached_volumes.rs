//! Recognizes the block devices that are Ashlar volumes, which a node must never use for storage (CONTROL C59).

use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Maximum depth of stacked block devices that is searched for a volume.
pub(crate) const STACK_DEPTH_MAX: u32 = 8;

/// Returns whether `path` is an attached Ashlar volume, or a partition, logical volume, array or loop device on one.
/// Reading it may wait for this very process.
pub fn is_on_volume(path: &Path) -> bool {
    sysfs_link(path).is_some_and(|link| has_volume_below(&link, STACK_DEPTH_MAX))
}

/// Returns the entry of a block device in sysfs, or `None` if `path` is something else.
fn sysfs_link(path: &Path) -> Option<PathBuf> {
    let number = fs::metadata(path).ok().filter(|found| found.file_type().is_block_device())?.rdev();
    Some(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)).into())
}

/// Returns whether the block device with the directory `sysfs` is a volume, or at most `depth` levels above one.
pub(crate) fn has_volume_below(sysfs: &Path, depth: u32) -> bool {
    let disk = if sysfs.join("partition").exists() { sysfs.join("..") } else { sysfs.to_owned() };
    if fs::read(disk.join("device/model")).is_ok_and(|model| model.starts_with(b"Ashlar")) {
        return true;
    }
    let slaves = fs::read_dir(disk.join("slaves")).into_iter().flatten().flatten().map(|entry| entry.path());
    let backing_file = fs::read_to_string(disk.join("loop/backing_file")).ok();
    let backing_device = backing_file.and_then(|path| sysfs_link(Path::new(path.trim_end())));
    depth > 0 && slaves.chain(backing_device).any(|below| has_volume_below(&below, depth - 1))
}

#[cfg(test)]
#[test]
fn volumes_are_recognized_below_partitions_and_logical_volumes() {
    let root = tempfile::tempdir().expect("create directory");
    for (disk, model) in [("volume", "Ashlar volume   \n"), ("drive", "QEMU NVMe Ctrl\n")] {
        let mapped = root.path().join(format!("dm-{disk}"));
        let disk = root.path().join(disk);
        for directory in [disk.join("device"), disk.join("p1"), mapped.join("slaves")] {
            fs::create_dir_all(directory).expect("create directory");
        }
        fs::write(disk.join("device/model"), model).expect("write model");
        fs::write(disk.join("p1/partition"), "1").expect("write partition number");
        std::os::unix::fs::symlink(disk.join("p1"), mapped.join("slaves/p1")).expect("create link");
        let found = [disk.join("p1"), disk, mapped].map(|path| has_volume_below(&path, STACK_DEPTH_MAX));
        assert_eq!(found, [model.starts_with("Ashlar"); 3]);
    }
}
