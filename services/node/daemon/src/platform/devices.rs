//! Access to device files and block devices. The synchronous functions can block on a failing device.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use ashlar_api::is_on_volume;
use ashlar_io::{BLOCK_BYTES, DiskState};
use ashlar_reactor::world::{AnyDevice, ClaimError, FileDevice};
use ashlar_reactor::{CoresHandle, shortage};
use ashlar_store::device::{ExistingData, OpenError, TornBlocks};
use ashlar_store::format::{BadBlock, BadSuperblock, Superblock};
use rustix::fs::{AtFlags, CWD, StatxFlags, statfs, statx};

use crate::config::{DeviceSource, Name};

/// `STATX_MNT_ID_UNIQUE`, from Linux 6.8 on. Unlike the classic mount ID, it is not reused within a boot.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The magic numbers of ext4, XFS, Btrfs and tmpfs. Other file systems may have a server that restarts unnoticed.
const LOCAL_FILE_SYSTEMS: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0x0102_1994];

pub(crate) fn lock(path: &Path) -> io::Result<AnyDevice> {
    if is_on_volume(path) {
        return Err(io::Error::other(
            "it is an attached Ashlar volume; if disks were renamed, use /dev/disk/by-id",
        ));
    }
    FileDevice::claim(path).map(AnyDevice::File).map_err(|error| match error {
        ClaimError::InUse { .. } => io::Error::new(io::ErrorKind::ResourceBusy, error),
        error => io::Error::other(error),
    })
}

/// Returns the current state of a device.
pub(super) fn refresh(device: &AnyDevice) -> io::Result<DiskState> {
    let AnyDevice::File(file) = device else {
        return Ok(DiskState {
            blocks: device.geometry().blocks,
            volatile_cache: false,
            is_read_only: false,
        });
    };
    match file.is_at_path() {
        Ok(true) => {}
        Ok(false) => return Err(io::Error::other("device file was deleted or moved")),
        // That says nothing about the device (CONTROL C16).
        Err(error) if shortage::is_shortage(&error) => shortage::record(&error),
        Err(error) => return Err(error),
    }
    file.refresh()
}

/// Identifies a regular file and the mount of its file system, which keeps completed writes for as long as it stays
/// mounted (PROTOCOL R3).
///
/// Block devices have no such ID. A drive can lose power and be reset without a change in sysfs, and reading its power
/// cycle counter needs `CAP_SYS_ADMIN`.
pub(super) fn cache_id(path: &Path) -> Option<String> {
    let is_local = LOCAL_FILE_SYSTEMS.contains(&(statfs(path).ok()?.f_type as u32));
    let file =
        statx(CWD, path, AtFlags::empty(), StatxFlags::INO | StatxFlags::BTIME | UNIQUE_MOUNT_ID).ok()?;
    if !is_local || !path.is_file() || file.stx_mask & UNIQUE_MOUNT_ID.bits() == 0 {
        return None;
    }
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    // Inode numbers are reused, so the creation time is needed too.
    let mount = file.stx_mnt_id;
    let inode = file.stx_ino;
    let created = file.stx_btime;
    Some(format!("{}/{mount}/{inode}/{}.{}", boot.trim(), created.tv_sec, created.tv_nsec))
}

/// Formats a blank device. The first node that opens it claims it.
pub async fn format_unowned(cores: &CoresHandle, device: AnyDevice) -> io::Result<Superblock> {
    ashlar_api::format_unowned(cores, device, ExistingData::Refuse, TornBlocks::Detect, None)
        .await
        .map_err(io::Error::other)
}

/// Checks the configured device paths without locking them, for `ashlard --check`. Returns one message per problem.
pub fn check_devices(sources: &BTreeMap<Name, Vec<DeviceSource>>) -> Vec<String> {
    let paths = sources.values().flatten().filter_map(|source| match source {
        DeviceSource::Path(path) => Some(path),
        DeviceSource::Memory { .. } => None,
    });
    let problem = |path: &PathBuf| match fs::File::open(path) {
        Err(error) => Some(format!("device {}: {error}", path.display())),
        Ok(_) if is_on_volume(path) => {
            Some(format!("device {} is an attached Ashlar volume", path.display()))
        }
        Ok(_) => match front_superblock(path) {
            Ok(_) => None,
            Err(BadSuperblock::Obsolete) => {
                Some(format!("device {}: {}", path.display(), OpenError::Obsolete))
            }
            Err(_) => Some(format!(
                "device {} is not formatted for Ashlar or is corrupt; if disks were renamed, use /dev/disk/by-id; \
                 otherwise see `ashlar device format` and `ashlar device check`",
                path.display()
            )),
        },
    };
    let mut problems: Vec<String> = paths.clone().filter_map(problem).collect();
    let mut seen: BTreeMap<(u64, u64), &PathBuf> = BTreeMap::new();
    for path in paths {
        let Ok(found) = fs::metadata(path) else { continue };
        // Several device nodes can refer to the same block device.
        let identity =
            if found.file_type().is_block_device() { (0, found.rdev()) } else { (found.dev(), found.ino()) };
        if let Some(first) = seen.insert(identity, path) {
            problems.push(format!("{} and {} are the same device", first.display(), path.display()));
        }
    }
    problems
}

/// Reads the first valid superblock copy at the start of a device, without locking it.
pub(super) fn front_superblock(path: &Path) -> Result<Superblock, BadSuperblock> {
    if is_on_volume(path) {
        return Err(BadBlock::Unreadable.into());
    }
    let mut bytes = vec![0; 2 * BLOCK_BYTES];
    fs::File::open(path)
        .and_then(|mut file| file.read_exact(&mut bytes))
        .inspect_err(shortage::record)
        .map_err(|_| BadBlock::Unreadable)?;
    let (first, second) = bytes.split_at(BLOCK_BYTES);
    match Superblock::decode(first, 0) {
        Err(BadSuperblock::Obsolete) => Err(BadSuperblock::Obsolete),
        decoded => decoded.or_else(|_| Superblock::decode(second, 1)),
    }
}
