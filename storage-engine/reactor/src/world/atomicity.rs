//! Finds out whether an aligned 4 KiB write is atomic on power loss (PROTOCOL S2). Without proof, it is not.
//!
//! A drive proves it with 4 KiB sectors, or with the atomic write unit of its NVMe namespace. A loop device in memory
//! keeps nothing that could be torn. These prove nothing:
//!
//! - `atomic_write_unit_*_bytes` in sysfs. They apply to writes with `RWF_ATOMIC`, which SCSI sends as another command.
//!   Before Linux 7.0, they can also come from the unit of an NVMe controller, which does not name its sector size.
//! - The physical sector size, which only says what the drive can write without reading first.
//! - The sector size of a virtual device. A loop device or dm-crypt can have larger sectors than its storage, and md
//!   reports the largest of its members.
//! - The drive below a file. A file system may cache, split or shift a write, and need not say where it stores it.
//!
//! NVMe guarantees atomicity only for commands up to the atomic write unit. We assume that larger commands tear only at
//! unit boundaries, which satisfies S2. For a strict guarantee, format the namespace with 4 KiB sectors.

use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ashlar_io::{BLOCK_BYTES, Tearing};

use super::nvme::{self, AtomicUnits};
use crate::sys;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The unit of a partition's `start` in sysfs, regardless of the device's sector size.
const SYSFS_SECTOR_BYTES: u64 = 512;

/// Detects the write atomicity of the file or block device `fd`.
pub(super) fn detect(fd: BorrowedFd<'_>) -> io::Result<Tearing> {
    let Some(device) = sys::block_device_number(fd)? else { return Ok(Tearing::Torn) };
    let link = PathBuf::from(sys::sysfs_link(device));
    let is_atomic = has_atomic_sectors(&link)
        || nvme::query_atomicity(fd).is_some_and(|units| has_atomic_units(&link, units));
    Ok(if is_atomic { Tearing::Atomic } else { Tearing::Torn })
}

/// A disk or partition in sysfs.
struct Placement {
    /// The directory of the whole disk.
    disk: PathBuf,
    sector_bytes: u32,
}

impl Placement {
    /// Returns `None` if sysfs does not say, or for an unaligned partition, in which every block straddles two.
    fn aligned(link: &Path) -> Option<Self> {
        let mut disk = link.canonicalize().ok()?;
        if disk.join("partition").exists() {
            let start: u64 = read_number(&disk.join("start"))?;
            if !start.is_multiple_of(BLOCK / SYSFS_SECTOR_BYTES) {
                return None;
            }
            disk.pop();
        }
        let sector_bytes = read_number(&disk.join("queue/logical_block_size"))?;
        Some(Self { disk, sector_bytes })
    }

    /// Returns whether a driver passes the requests to a drive, or to what a hypervisor presents as one.
    fn is_drive(&self) -> bool {
        self.disk.join("device").exists()
    }

    /// Returns whether this is a loop device on a file in tmpfs.
    fn is_in_memory(&self) -> bool {
        let Ok(file) = fs::read_to_string(self.disk.join("loop/backing_file")) else { return false };
        rustix::fs::statfs(file.trim_end_matches('\n')).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC)
    }

    /// Returns the devices on which device-mapper or md has built this one.
    fn members(&self) -> Option<Vec<PathBuf>> {
        let entries = fs::read_dir(self.disk.join("slaves")).ok()?;
        entries.map(|entry| Some(entry.ok()?.path())).collect()
    }
}

fn read_number<T: std::str::FromStr>(path: &Path) -> Option<T> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Returns whether a device and all below it, down to the drives, have 4 KiB sectors. No layer can then split a block.
fn has_atomic_sectors(link: &Path) -> bool {
    let Some(placement) = Placement::aligned(link) else { return false };
    if u64::from(placement.sector_bytes) != BLOCK {
        return false;
    }
    match placement.members() {
        Some(members) if !members.is_empty() => {
            // A block and its parity are written separately, so a degraded array can return neither version.
            let level = fs::read_to_string(placement.disk.join("md/level")).unwrap_or_default();
            let has_parity = matches!(level.trim(), "raid4" | "raid5" | "raid6");
            !has_parity && members.iter().all(|member| has_atomic_sectors(member))
        }
        _ => placement.is_drive() || placement.is_in_memory(),
    }
}

/// Returns whether `units` cover a block. Device-mapper forwards the query to a namespace, but may shift the blocks.
fn has_atomic_units(link: &Path, units: AtomicUnits) -> bool {
    Placement::aligned(link)
        .is_some_and(|placement| placement.is_drive() && units.is_atomic(BLOCK, placement.sector_bytes))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// The block devices of a machine.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn new() -> Self {
            Self(tempfile::tempdir().expect("create directory"))
        }

        fn stack(&self, name: &str, sector_bytes: u32, members: &[&Path]) -> PathBuf {
            let disk = self.0.path().join(name);
            set(&disk, "queue/logical_block_size", &sector_bytes.to_string());
            fs::create_dir(disk.join("slaves")).expect("create directory");
            for (index, member) in members.iter().enumerate() {
                symlink(member, disk.join(format!("slaves/{index}"))).expect("link member");
            }
            disk
        }

        fn drive(&self, name: &str, sector_bytes: u32) -> PathBuf {
            let disk = self.stack(name, sector_bytes, &[]);
            set(&disk, "device/model", "model");
            disk
        }
    }

    fn set(directory: &Path, attribute: &str, value: &str) {
        let path = directory.join(attribute);
        fs::create_dir_all(path.parent().expect("attribute has a directory")).expect("create directory");
        fs::write(path, format!("{value}\n")).expect("write attribute");
    }

    fn partition(disk: &Path, start: u64) -> PathBuf {
        let partition = disk.join(format!("p{start}"));
        set(&partition, "partition", "1");
        set(&partition, "start", &start.to_string());
        partition
    }

    #[test]
    fn drive_with_block_sized_sectors_is_atomic() {
        let sysfs = Sysfs::new();
        let drive = sysfs.drive("sda", 4096);
        assert!(has_atomic_sectors(&drive));
        assert!(has_atomic_sectors(&partition(&drive, 2048)));
        assert!(!has_atomic_sectors(&sysfs.0.path().join("unknown")));
    }

    #[test]
    fn physical_sectors_and_the_atomic_limits_of_the_kernel_prove_nothing() {
        let sysfs = Sysfs::new();
        let drive = sysfs.drive("sda", 512);
        set(&drive, "queue/physical_block_size", "4096");
        set(&drive, "queue/atomic_write_unit_min_bytes", "512");
        set(&drive, "queue/atomic_write_unit_max_bytes", "65536");
        assert!(!has_atomic_sectors(&drive));
    }

    #[test]
    fn virtual_device_is_atomic_only_if_all_below_it_is() {
        let sysfs = Sysfs::new();
        let native = sysfs.drive("sda", 4096);
        let small = sysfs.drive("sdb", 512);
        let loop_device = sysfs.stack("loop0", 4096, &[]);
        let mirror = sysfs.stack("md0", 4096, &[&native, &partition(&native, 8)]);
        assert!(has_atomic_sectors(&sysfs.stack("dm-0", 4096, &[&mirror])));
        assert!(!has_atomic_sectors(&loop_device));
        assert!(!has_atomic_sectors(&sysfs.stack("dm-1", 4096, &[&loop_device])));
        assert!(!has_atomic_sectors(&sysfs.stack("md1", 4096, &[&native, &small])));
        set(&mirror, "md/level", "raid5");
        assert!(!has_atomic_sectors(&mirror));
    }

    #[test]
    fn loop_device_is_atomic_only_in_memory() {
        let sysfs = Sysfs::new();
        let loop_device = sysfs.stack("loop0", 4096, &[]);
        for (file, is_atomic) in
            [("/dev/shm", true), ("/proc/uptime", false), ("/dev/shm/x (deleted)", false)]
        {
            set(&loop_device, "loop/backing_file", file);
            assert_eq!(has_atomic_sectors(&loop_device), is_atomic, "{file}");
        }
    }

    #[test]
    fn nvme_unit_must_cover_an_aligned_block_of_the_namespace_itself() {
        let sysfs = Sysfs::new();
        let drive = sysfs.drive("nvme0n1", 512);
        let units = AtomicUnits { unit_sectors: 8, boundary_sectors: 0 };
        assert!(has_atomic_units(&drive, units));
        assert!(has_atomic_units(&partition(&drive, 2048), units));
        assert!(!has_atomic_units(&drive, AtomicUnits { unit_sectors: 1, ..units }));
        assert!(!has_atomic_units(&partition(&drive, 63), units));
        assert!(!has_atomic_units(&sysfs.stack("dm-0", 512, &[&drive]), units));
    }
}
