//! Finds what uses a block device, in sysfs and procfs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::linux::{attribute, directories, name_of};
use super::{Disk, Mount};

/// Implements [`super::Host::users`] for the `sys` and `proc` directories in `root`.
pub(super) fn find(root: &Path, disk: &Disk, mounts: &[Mount]) -> io::Result<Vec<String>> {
    let block = root.join("sys/block");
    let whole = block.join(&disk.name);
    let mut devices = directories(&whole)?;
    devices.retain(|directory| directory.join("partition").exists());
    let mut users = Vec::new();
    for partition in &devices {
        let number = attribute(partition, "dev");
        for mount in mounts.iter().filter(|mount| Some(&mount.device) == number.as_ref()) {
            users.push(format!(
                "partition {} is mounted at {}",
                name_of(partition),
                mount.mount_point.display()
            ));
        }
    }

    devices.push(whole);
    for device in &devices {
        for holder in directories(device.join("holders"))? {
            users.push(format!(
                "held by {}",
                attribute(&holder, "dm/name").unwrap_or_else(|| name_of(&holder))
            ));
        }
    }

    let nodes: Vec<PathBuf> = devices.iter().map(|device| Path::new("/dev").join(name_of(device))).collect();
    for other in directories(&block)? {
        if attribute(&other, "loop/backing_file").is_some_and(|file| nodes.contains(&PathBuf::from(file))) {
            users.push(format!("held by {}", name_of(&other)));
        }
    }
    for process in directories(root.join("proc"))? {
        let Ok(pid) = name_of(&process).parse::<u32>() else { continue };
        // The process may have exited. Following the links could block on an unreachable file system.
        let files = directories(process.join("fd")).unwrap_or_default();
        if files.iter().any(|file| fs::read_link(file).is_ok_and(|target| nodes.contains(&target))) {
            users
                .push(format!("open in process {pid} ({})", attribute(&process, "comm").unwrap_or_default()));
        }
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::host::mountinfo;

    #[test]
    fn finds_the_users_of_a_disk_and_its_partitions_but_not_of_similar_names() {
        let root = tempfile::tempdir().expect("create temp directory");
        let create = |path: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("path has a parent")).expect("create directory");
            path
        };
        for (path, text) in [
            ("sys/block/nvme0n1/nvme0n1p1/partition", "1"),
            ("sys/block/nvme0n1/nvme0n1p1/dev", "259:1"),
            ("sys/block/nvme0n1/nvme0n1p1/holders/md0/dev", "9:0"),
            ("sys/block/nvme0n1/holders/dm-0/dm/name", "vg-data"),
            ("sys/block/loop0/loop/backing_file", "/dev/nvme0n1"),
            ("proc/7/comm", "qemu"),
        ] {
            fs::write(create(path), text).expect("write file");
        }
        symlink("/dev/nvme0n1p1", create("proc/7/fd/3")).expect("create link");
        symlink("/dev/nvme0n10", create("proc/8/fd/3")).expect("create link");
        let disk = Disk { name: "nvme0n1".to_owned(), number: "259:0".to_owned(), bytes: 1, overlay: None };
        let mounts = mountinfo::parse("36 35 259:1 / /mnt rw - ext4 /dev/nvme0n1p1 rw\n");
        let expected = [
            "partition nvme0n1p1 is mounted at /mnt",
            "held by md0",
            "held by vg-data",
            "held by loop0",
            "open in process 7 (qemu)",
        ];
        assert_eq!(find(root.path(), &disk, &mounts).expect("find users"), expected);
    }
}
