//! Access to device files and block devices. The synchronous functions can block on a failing device.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use ashlar_io::BLOCK_BYTES;
use ashlar_reactor::CoresHandle;
use ashlar_reactor::world::{AnyDevice, ClaimError, FileDevice};
use ashlar_store::device::{ExistingData, OpenError, TornBlocks};
use ashlar_store::format::{BadSuperblock, Superblock};

use crate::config::{DeviceSource, Name};

pub(crate) fn lock(path: &Path) -> io::Result<AnyDevice> {
    FileDevice::claim(path).map(AnyDevice::File).map_err(|error| match error {
        ClaimError::InUse { .. } => io::Error::new(io::ErrorKind::ResourceBusy, error),
        error => io::Error::other(error),
    })
}

pub(super) fn current_bytes(device: &AnyDevice) -> io::Result<u64> {
    match device {
        AnyDevice::File(file) if file.is_at_path() => file.current_size_bytes(),
        AnyDevice::File(_) => Err(io::Error::other("device file was deleted or moved")),
        AnyDevice::Memory(_) => Ok(device.geometry().blocks * BLOCK_BYTES as u64),
    }
}

/// Formats a blank device. The first node that opens it claims it.
pub async fn format_unowned(cores: &CoresHandle, device: AnyDevice) -> io::Result<Superblock> {
    ashlar_api::format_unowned(cores, device, ExistingData::Refuse, TornBlocks::Refuse, None)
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
        Ok(file) if is_obsolete(&file) => Some(format!("device {}: {}", path.display(), OpenError::Obsolete)),
        Ok(_) if front_superblock(path).is_none() => Some(format!(
            "device {} is not formatted for Ashlar or is corrupt; see `ashlar device format` and `ashlar device check`",
            path.display()
        )),
        Ok(_) => None,
    };
    let mut problems: Vec<String> = paths.clone().filter_map(problem).collect();
    let mut seen: BTreeMap<(u64, u64), &PathBuf> = BTreeMap::new();
    for path in paths {
        let Ok(found) = fs::metadata(path) else { continue };
        // Several device nodes can refer to the same block device.
        let identity = match found.file_type().is_block_device() {
            true => (0, found.rdev()),
            false => (found.dev(), found.ino()),
        };
        if let Some(first) = seen.insert(identity, path) {
            problems.push(format!("{} and {} are the same device", first.display(), path.display()));
        }
    }
    problems
}

fn is_obsolete(mut file: &fs::File) -> bool {
    let mut block = [0; BLOCK_BYTES];
    file.read_exact(&mut block).is_ok()
        && Superblock::decode(&block, 0) == Err(BadSuperblock::Version { found: 1 })
}

/// Reads the first valid superblock copy at the start of a device, without locking it.
pub(super) fn front_superblock(path: &Path) -> Option<Superblock> {
    let mut bytes = vec![0; 2 * BLOCK_BYTES];
    fs::File::open(path).and_then(|mut file| file.read_exact(&mut bytes)).ok()?;
    (0..2).find_map(|copy| Superblock::decode(&bytes[copy * BLOCK_BYTES..][..BLOCK_BYTES], copy as u64).ok())
}
