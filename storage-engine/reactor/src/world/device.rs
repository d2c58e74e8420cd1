//! Exclusive access to a file or block device, with no I/O from a previous process still in flight (PROTOCOL S18).
//!
//! All cores share one open file description. A block device is opened with `O_EXCL` and a regular file is locked. Both
//! claims belong to the open file description, which every in-flight operation keeps alive. The next process can
//! therefore claim the device only after the last operation has completed, even after a crash.

use std::fs::{self, TryLockError};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ashlar_io::{BLOCK_BYTES, DiskGeometry, DiskState, DriveInfo};
use rustix::fs::{StatVfsMountFlags, fstatvfs};

use super::discard::Discarder;
use super::disk::FileDisk;
use super::{atomicity, nvme};
use crate::file::{File, FileKind, Geometry, geometry, has_volatile_cache};
use crate::limits::{DISK_TRANSFERS_MAX, SHORT_QUEUE_TRANSFERS_MAX};
use crate::numa::{NumaNode, Topology};
use crate::shortage::{self, Shortage, is_shortage};
use crate::{clock, sys};

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// An error from [`FileDevice::claim`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClaimError {
    /// A system call failed.
    #[error("failed to {operation} {}: {source}", path.display())]
    System {
        /// The operation that failed.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The device is in use. This can be transient: an exited process keeps its claim until its in-flight I/O completes
    /// (PROTOCOL S18).
    #[error("{} is in use: it is mounted or held by another process", path.display())]
    InUse { path: PathBuf },
    /// Neither a regular file nor a block device.
    #[error("{} is neither a regular file nor a block device", path.display())]
    UnsupportedFileType { path: PathBuf },
    /// The sector size exceeds the block size.
    #[error("{} has {bytes}-byte sectors; the maximum supported size is {BLOCK_BYTES}", path.display())]
    UnsupportedSectorSize {
        path: PathBuf,
        /// The sector size in bytes.
        bytes: u32,
    },
}

/// An exclusively claimed device. The claim lasts until all clones and all disks opened from it are dropped.
#[derive(Debug, Clone)]
pub struct FileDevice {
    pub(super) state: Arc<DeviceState>,
    bypasses_cache: bool,
}

#[derive(Debug)]
pub(super) struct DeviceState {
    pub(super) path: PathBuf,
    pub(super) file: Arc<fs::File>,
    /// Set for a block device that supports discard.
    pub(super) discarder: Option<Discarder>,
    file_geometry: Geometry,
    /// At the time of the claim.
    geometry: DiskGeometry,
    /// The size at the last [`FileDevice::refresh`], but no less than at the claim.
    blocks: AtomicU64,
    /// Whether a volatile cache was turned on at the last [`FileDevice::refresh`].
    pub(super) has_cache: AtomicBool,
    /// The size of a file that was fully allocated at the claim, or 0. What is added to it later may be a hole.
    pub(super) allocated_blocks: u64,
    /// A flush failed on some core: see [`FileDisk`].
    pub(super) flush_failed: AtomicBool,
    /// The most recent space reservation failed because the file system is full.
    pub(super) full: AtomicBool,
    /// The last shortage that made I/O wait.
    pub(super) shortage: Shortage,
}

impl FileDevice {
    /// Opens an existing file or block device exclusively, and only for reading if it is write-protected. Makes
    /// blocking system calls; can be used on any thread.
    ///
    /// # Errors
    /// If the device is in use or does not support 4 KiB direct I/O.
    pub fn claim(path: &Path) -> Result<Self, ClaimError> {
        let system_error = |operation| {
            move |source: io::Error| {
                shortage::record(&source);
                ClaimError::System { operation, path: path.to_owned(), source }
            }
        };
        let kind = fs::metadata(path).map_err(system_error("stat"))?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(ClaimError::UnsupportedFileType { path: path.to_owned() });
        }
        let exclusive = if kind.is_block_device() { libc::O_EXCL } else { 0 };
        let open = |writes| {
            fs::OpenOptions::new()
                .read(true)
                .write(writes)
                .custom_flags(libc::O_DIRECT | exclusive)
                .open(path)
        };
        let opened = match open(true) {
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => open(false),
            opened => opened,
        };
        let file = match opened {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                return Err(ClaimError::InUse { path: path.to_owned() });
            }
            opened => opened.map_err(system_error("open for direct I/O"))?,
        };
        if kind.is_file() {
            file.try_lock().map_err(|error| match error {
                TryLockError::WouldBlock => ClaimError::InUse { path: path.to_owned() },
                TryLockError::Error(source) => system_error("lock")(source),
            })?;
        }
        let file_geometry = geometry(file.as_fd()).map_err(system_error("query the geometry of"))?;
        if file_geometry.logical_block_bytes as usize > BLOCK_BYTES {
            return Err(ClaimError::UnsupportedSectorSize {
                path: path.to_owned(),
                bytes: file_geometry.logical_block_bytes,
            });
        }
        let tearing =
            atomicity::detect(file.as_fd()).map_err(system_error("query the write atomicity of"))?;
        let is_allocated = kind.is_file() && {
            let metadata = file.metadata().map_err(system_error("query the allocated size of"))?;
            metadata.blocks() * STAT_BLOCK_BYTES >= metadata.len()
        };
        let geometry = DiskGeometry {
            blocks: file_geometry.bytes / BLOCK_BYTES as u64,
            volatile_cache: file_geometry.volatile_cache,
            fua: file_geometry.volatile_cache && file_geometry.fua,
            tearing,
            // Never punch holes in a fully allocated file: other files could take the freed space.
            discard: file_geometry.discard && !is_allocated,
            sparse: kind.is_file(),
        };
        let discarder = if geometry.discard && kind.is_block_device() {
            Some(Discarder::start().map_err(system_error("start the discard thread for"))?)
        } else {
            None
        };
        Ok(Self {
            bypasses_cache: false,
            state: Arc::new(DeviceState {
                path: path.to_owned(),
                file: Arc::new(file),
                discarder,
                file_geometry,
                geometry,
                blocks: AtomicU64::new(geometry.blocks),
                has_cache: AtomicBool::new(geometry.volatile_cache),
                allocated_blocks: if is_allocated { geometry.blocks } else { 0 },
                flush_failed: AtomicBool::new(false),
                full: AtomicBool::new(false),
                shortage: Shortage::new(),
            }),
        })
    }

    /// Returns the path that the device was opened with.
    pub fn path(&self) -> &Path {
        &self.state.path
    }

    /// Returns whether this is a regular file or a block device.
    pub fn kind(&self) -> FileKind {
        self.state.file_geometry.kind
    }

    /// Returns how many reads and writes each disk of this device may have in the kernel.
    pub(super) fn transfers_max(&self) -> u32 {
        match self.state.file_geometry.queue_requests {
            Some(..=SHORT_QUEUE_TRANSFERS_MAX) => SHORT_QUEUE_TRANSFERS_MAX,
            _ => DISK_TRANSFERS_MAX,
        }
    }

    /// Returns the smallest unit of direct I/O, in bytes.
    pub fn logical_block_bytes(&self) -> u32 {
        self.state.file_geometry.logical_block_bytes
    }

    /// Returns the device's capabilities at the claim, and its size including what [`Self::refresh`] has found added.
    pub fn geometry(&self) -> DiskGeometry {
        let mut geometry = DiskGeometry { blocks: self.blocks(), ..self.state.geometry };
        if self.bypasses_cache {
            geometry.volatile_cache = false;
            geometry.fua = false;
        }
        geometry
    }

    /// Makes the disks that are opened from now on behave as if the cache had been turned on after the claim.
    pub fn bypass_cache(&mut self) {
        self.bypasses_cache = true;
    }

    #[inline]
    pub(super) fn blocks(&self) -> u64 {
        self.state.blocks.load(Ordering::Relaxed)
    }

    /// Returns the NUMA node of the block device, or of the one that holds the file. Blocks briefly.
    pub fn numa_node(&self) -> Option<NumaNode> {
        let metadata = self.state.file.metadata().ok()?;
        let number = if self.kind() == FileKind::BlockDevice { metadata.rdev() } else { metadata.dev() };
        Topology::system().block_device_node(libc::major(number), libc::minor(number))
    }

    /// Queries the drive, which can block for a minute. Returns `None` for files and for devices without a model.
    pub fn drive_info(&self) -> Option<DriveInfo> {
        let fd = self.state.file.as_fd();
        let number = sys::block_device_number(fd).ok()??;
        // A partition has the attributes of its parent.
        let attribute = |name| {
            ["device", "../device"]
                .iter()
                .find_map(|at| sys::device_attribute(number, &format!("{at}/{name}")))
        };
        let has_small_sectors = (self.logical_block_bytes() as usize) < BLOCK_BYTES;
        Some(DriveInfo {
            model: attribute("model")?,
            serial: attribute("serial").unwrap_or_default(),
            smart: nvme::query_smart(fd),
            format_4k: if has_small_sectors { nvme::query_format_4k(fd) } else { None },
        })
    }

    /// Queries the kernel's current view of the device, and lets I/O reach the space that was added. Blocks briefly.
    ///
    /// # Errors
    /// If the open file cannot be examined.
    pub fn refresh(&self) -> io::Result<DiskState> {
        let DeviceState { file, geometry, blocks, has_cache, .. } = &*self.state;
        let fd = file.as_fd();
        let (bytes, is_read_only) = match sys::block_device_number(fd)? {
            Some(number) => {
                // Reading sysfs fails if the process lacks file descriptors, which says nothing about the drive.
                if let Some(is_on) = has_volatile_cache(number) {
                    has_cache.store(is_on, Ordering::Relaxed);
                }
                (sys::block_device_sizes(fd)?.bytes, sys::is_read_only(fd)?)
            }
            None => (file.metadata()?.len(), fstatvfs(fd)?.f_flag.contains(StatVfsMountFlags::RDONLY)),
        };
        let current_blocks = bytes / BLOCK_BYTES as u64;
        blocks.store(current_blocks.max(geometry.blocks), Ordering::Relaxed);
        Ok(DiskState {
            blocks: current_blocks,
            volatile_cache: has_cache.load(Ordering::Relaxed),
            is_read_only,
        })
    }

    /// Returns whether the path still refers to this file. A deleted or moved file keeps working but would be missing
    /// after a restart. Always true for block devices, whose paths are not stable. Blocks briefly.
    ///
    /// # Errors
    /// If the open file cannot be examined, or the process lacks the resources to look up the path.
    pub fn is_at_path(&self) -> io::Result<bool> {
        if self.kind() == FileKind::BlockDevice {
            return Ok(true);
        }
        let at_path = match fs::metadata(&self.state.path) {
            Ok(metadata) => metadata,
            Err(error) if is_shortage(&error) => return Err(error),
            Err(_) => return Ok(false),
        };
        let opened = self.state.file.metadata()?;
        Ok(at_path.dev() == opened.dev() && at_path.ino() == opened.ino())
    }

    /// Lets writes and flushes reach the device again after a flush has failed. Earlier writes may still be lost.
    pub fn forget_failed_flush(&self) {
        self.state.flush_failed.store(false, Ordering::Relaxed);
    }

    /// Returns whether I/O on this device has had to wait for memory or threads in the last 10 s.
    pub fn is_starved(&self) -> bool {
        self.state.shortage.recent(clock::read()).is_some()
    }

    /// Opens the device on the current data core.
    ///
    /// # Errors
    /// If the file descriptor cannot be duplicated.
    ///
    /// # Panics
    /// If called outside a data core.
    pub fn open(&self) -> io::Result<FileDisk> {
        let fd = OwnedFd::from(self.state.file.try_clone().inspect_err(shortage::record)?);
        Ok(FileDisk::new(File::adopt(fd), self.clone()))
    }
}
