//! Finds the block devices that are stacked on a disk, and the processes that use them, in sysfs and procfs.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};

use super::linux::{attribute, directories, name_of};
use super::{Disk, Layer, LayerKind};

/// Implements [`super::Host::stack`] for the `sys` and `proc` directories in `root`.
pub(super) fn layers(root: &Path, disk: &Disk) -> io::Result<Vec<Layer>> {
    let mut layers = Vec::new();
    collect(root, &disk.name, &mut layers)?;
    Ok(layers)
}

/// Appends a device to `layers`, after all that are stacked on it.
fn collect(root: &Path, name: &str, layers: &mut Vec<Layer>) -> io::Result<()> {
    let path = format!("/dev/{name}");
    if layers.iter().any(|layer| layer.path == path) {
        return Ok(());
    }
    let directory = root.join("sys/class/block").join(name);
    let partitions = directories(&directory)?.into_iter().filter(|child| child.join("partition").exists());
    let loops = directories(root.join("sys/class/block"))?
        .into_iter()
        .filter(|other| attribute(other, "loop/backing_file").as_ref() == Some(&path));
    for above in partitions.chain(loops).chain(directories(directory.join("holders"))?) {
        collect(root, &name_of(&above), layers)?;
    }

    // The device may have been removed in the meantime.
    let Some(number) = attribute(&directory, "dev") else { return Ok(()) };
    let kind = match attribute(&directory, "dm/name") {
        Some(name) => LayerKind::Mapper(name),
        None if directory.join("md").exists() => LayerKind::Array,
        None if directory.join("loop").exists() => LayerKind::Loop,
        None => LayerKind::Plain,
    };
    let swaps = attribute(&root.join("proc"), "swaps").unwrap_or_default();
    let is_swap = swaps.split_whitespace().any(|word| word == path);
    layers.push(Layer { path, number, kind, is_swap });
    Ok(())
}

/// Returns the number of the block device that a file is, or else of the one that holds it.
fn device_of(file: &Path) -> Option<String> {
    // Without the flag, a file of an unreachable network file system would block.
    let status = statx(CWD, file, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    if FileType::from_raw_mode(status.stx_mode.into()) == FileType::BlockDevice {
        return Some(format!("{}:{}", status.stx_rdev_major, status.stx_rdev_minor));
    }
    Some(format!("{}:{}", status.stx_dev_major, status.stx_dev_minor))
}

/// Implements [`super::Host::processes`] for the `proc` directory in `root`.
pub(super) fn processes(root: &Path, devices: &BTreeSet<String>) -> io::Result<Vec<u32>> {
    let mut found = Vec::new();
    for process in fs::read_dir(root.join("proc"))? {
        let process = process?.path();
        let Ok(pid) = name_of(&process).parse::<u32>() else { continue };
        // The process may have exited.
        let mut files = directories(process.join("fd")).unwrap_or_default();
        files.extend(["cwd", "root", "exe"].map(|link| process.join(link)));
        if files.iter().filter_map(|file| device_of(file)).any(|device| devices.contains(&device)) {
            found.push(pid);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;

    fn create_parent(root: &Path, path: &str) -> PathBuf {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("path has a parent")).expect("create directory");
        path
    }

    #[test]
    fn each_device_is_listed_once_and_before_those_below_it() {
        let root = tempfile::tempdir().expect("create temp directory");
        // A thin pool, dm-2, has its data and metadata on an array of one partition.
        for (path, text) in [
            ("nvme0n1/dev", "259:0"),
            ("nvme0n1/nvme0n1p1/partition", "1"),
            ("nvme0n1p1/dev", "259:1"),
            ("nvme0n1p1/holders/md0", ""),
            ("md0/dev", "9:0"),
            ("md0/md/level", "raid1"),
            ("md0/holders/dm-0", ""),
            ("md0/holders/dm-1", ""),
            ("dm-0/dev", "254:0"),
            ("dm-0/holders/dm-2", ""),
            ("dm-1/dev", "254:1"),
            ("dm-1/holders/dm-2", ""),
            ("dm-2/dev", "254:2"),
            ("dm-2/dm/name", "vg-pool"),
            ("loop0/dev", "7:0"),
            ("loop0/loop/backing_file", "/dev/dm-2"),
            ("loop1/dev", "7:1"),
            ("loop1/loop/backing_file", "/dev/dm-20"),
        ] {
            fs::write(create_parent(root.path(), &format!("sys/class/block/{path}")), text)
                .expect("write file");
        }
        fs::write(create_parent(root.path(), "proc/swaps"), "Filename Type\n/dev/loop0 partition\n")
            .expect("write file");
        let disk = Disk { name: "nvme0n1".to_owned(), number: "259:0".to_owned(), bytes: 1, overlay: None };
        let layers = layers(root.path(), &disk).expect("list layers");
        let mut numbers = Vec::from_iter(layers.iter().map(|layer| layer.number.as_str()));
        numbers[2..4].sort_unstable();
        assert_eq!(numbers, ["7:0", "254:2", "254:0", "254:1", "9:0", "259:1", "259:0"]);
        assert_eq!(layers[0].kind, LayerKind::Loop);
        assert_eq!(layers[1].kind, LayerKind::Mapper("vg-pool".to_owned()));
        assert_eq!(layers[4].kind, LayerKind::Array);
        assert!(layers[0].is_swap && !layers[1].is_swap);
    }

    #[test]
    fn process_is_found_by_an_open_file_or_its_working_directory() {
        let root = tempfile::tempdir().expect("create temp directory");
        for (link, target) in
            [("7/fd/3", root.path()), ("8/cwd", root.path()), ("9/fd/3", Path::new("/proc"))]
        {
            symlink(target, create_parent(root.path(), &format!("proc/{link}"))).expect("create link");
        }
        let devices = BTreeSet::from_iter(device_of(root.path()));
        let mut found = processes(root.path(), &devices).expect("list processes");
        found.sort_unstable();
        assert_eq!(found, [7, 8]);
    }
}
