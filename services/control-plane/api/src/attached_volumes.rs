//! Recognizes the block devices that are Ashlar volumes, which a node must never use for storage (CONTROL C59).

use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

/// Maximum depth of stacked block devices that is searched for a volume.
const STACK_DEPTH_MAX: u32 = 8;

/// Returns whether `path` is an attached Ashlar volume, or a partition, logical volume or array on one. Reading it may
/// wait for this very process.
pub fn is_on_volume(path: &Path) -> bool {
    let Ok(found) = fs::metadata(path) else { return false };
    if !found.file_type().is_block_device() {
        return false;
    }
    let number = found.rdev();
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    has_volume_below(Path::new(&link), STACK_DEPTH_MAX)
}

fn has_volume_below(sysfs: &Path, depth: u32) -> bool {
    let disk = if sysfs.join("partition").exists() { sysfs.join("..") } else { sysfs.to_owned() };
    if fs::read(disk.join("device/model")).is_ok_and(|model| model.starts_with(b"Ashlar")) {
        return true;
    }
    let Ok(below) = fs::read_dir(disk.join("slaves")) else { return false };
    depth > 0 && below.flatten().any(|entry| has_volume_below(&entry.path(), depth - 1))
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
