//! Raw backend: a file or block device accessed through io_uring, with direct I/O and registered buffers and files.
//!
//! Durability (NVME N16). Regular files and devices with a volatile cache report VWC. Flush is a data sync, and a
//! durable write is a data-sync write. After a failed sync it is unknown which earlier writes are durable, and the
//! kernel reports the failure only once. Therefore every later write, clear and flush of the namespace fails on all
//! cores until the process restarts. A data-sync write that fails for any reason except lack of space counts as a
//! failed sync. Reads keep working.
//!
//! Zeroing uses `fallocate`. Partially covered 4 KiB blocks are zeroed with plain writes to preserve adjacent data
//! (NVME N10), as is the whole range if `fallocate` is unsupported. Discard is only a hint, so it skips partial blocks
//! and does nothing where it is unsupported.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ashlar_reactor::file::{self, Geometry};
use ashlar_reactor::{CoreId, File, FileKind, IoBuf, OpenOptions};

use super::{PageCache, PrepareError};
use crate::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Deallocated, Durability, OpenBackend,
    ReadData, WriteData,
};
use crate::limits::SLICE_BYTES;

/// Granularity of `fallocate` calls: the page size and the block size of common file systems.
const BLOCK_BYTES: u64 = 4096;

/// Maximum bytes per `fallocate` call. The call runs on a kernel thread, but a large one can delay other I/O to the
/// device.
const CLEAR_BYTES: u64 = 1024 * 1024 * 1024;

/// Opens [`Raw`] on each core and holds the exclusive claim on the file or device.
pub struct RawOpener {
    path: PathBuf,
    page_cache: PageCache,
    info: BackendInfo,
    kind: FileKind,
    sync_failed: Arc<AtomicBool>,
    /// Keeps the file locked, or the device exclusively open.
    claimed: fs::File,
}

impl fmt::Debug for RawOpener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawOpener")
            .field("path", &self.path)
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

impl RawOpener {
    /// Probes the geometry and capabilities of a claimed file or device. Runs on a data core.
    pub async fn prepare(claimed: ClaimedFile, page_cache: PageCache) -> Result<Self, PrepareError> {
        let ClaimedFile { path, file: claimed, writes_zeroes } = claimed;
        let failed = |operation| {
            let path = path.clone();
            move |source| PrepareError::Path { operation, path, source }
        };
        let file = File::open(&path, open_options(page_cache)).await.map_err(failed(match page_cache {
            PageCache::Bypassed => "open for direct I/O",
            PageCache::Used => "open",
        }))?;
        let geometry = file.geometry().map_err(failed("query the geometry of"))?;
        let access_bytes = match page_cache {
            PageCache::Used => 512,
            PageCache::Bypassed => access_unit(&file, geometry).await.map_err(failed("read from"))?,
        };
        if u64::from(access_bytes) > BLOCK_BYTES {
            return Err(PrepareError::UnsupportedSectorSize { path, bytes: access_bytes });
        }
        let bytes = geometry.bytes / u64::from(access_bytes) * u64::from(access_bytes);
        if bytes == 0 {
            return Err(PrepareError::Empty { description: path.display().to_string() });
        }
        let info = BackendInfo {
            bytes,
            access_bytes,
            volatile_cache: geometry.volatile_cache || page_cache == PageCache::Used,
            deallocated: deallocated(&file, geometry, writes_zeroes).await,
        };
        let sync_failed = Arc::new(AtomicBool::new(false));
        Ok(Self { path, page_cache, info, kind: geometry.kind, sync_failed, claimed })
    }

    /// Ensures a size of at least `bytes` bytes. A file is extended; a device must already be large enough. Never
    /// shrinks.
    pub fn resize(&self, bytes: u64) -> Result<(), PrepareError> {
        let failed =
            |operation| move |source| PrepareError::Path { operation, path: self.path.clone(), source };
        let available = match self.kind {
            FileKind::Regular => {
                let available = self.claimed.metadata().map_err(failed("stat"))?.len();
                if available < bytes {
                    self.claimed.set_len(bytes).map_err(failed("set the size of"))?;
                }
                available.max(bytes)
            }
            // Seeking to the end yields the device size.
            FileKind::BlockDevice => io::Seek::seek(&mut &self.claimed, io::SeekFrom::End(0))
                .map_err(failed("query the size of"))?,
        };
        if available < bytes {
            return Err(PrepareError::TooSmall { path: self.path.clone(), available, requested: bytes });
        }
        Ok(())
    }
}

const fn open_options(page_cache: PageCache) -> OpenOptions {
    let direct = matches!(page_cache, PageCache::Bypassed);
    OpenOptions { write: true, create: false, direct, exclusive: false }
}

/// A file or device claimed exclusively by this process and grown to the configured size.
#[derive(Debug)]
pub struct ClaimedFile {
    path: PathBuf,
    file: fs::File,
    /// Whether this is a device that supports Write Zeroes.
    writes_zeroes: bool,
}

impl ClaimedFile {
    /// Claims the file or device, creating the file if `create_bytes` is set. May block indefinitely, so do not call it
    /// on a data core.
    pub fn claim(path: &Path, create_bytes: Option<u64>) -> Result<Self, PrepareError> {
        let failed =
            |operation| move |source| PrepareError::Path { operation, path: path.to_owned(), source };
        let file = open_exclusive(path, create_bytes)?;
        let metadata = file.metadata().map_err(failed("stat"))?;
        if let Some(bytes) = create_bytes
            && metadata.is_file()
            && metadata.len() < bytes
        {
            file.set_len(bytes).map_err(failed("set the size of"))?;
        }
        let writes_zeroes = metadata.file_type().is_block_device() && device_writes_zeroes(metadata.rdev());
        Ok(Self { path: path.to_owned(), file, writes_zeroes })
    }
}

/// Opens `path` exclusively: with `O_EXCL` for a device, with a lock for a file.
fn open_exclusive(path: &Path, create_bytes: Option<u64>) -> Result<fs::File, PrepareError> {
    let failed = |operation| move |source| PrepareError::Path { operation, path: path.to_owned(), source };
    let file_type = match fs::metadata(path) {
        Ok(metadata) => Some(metadata.file_type()),
        Err(error) if error.kind() == io::ErrorKind::NotFound && create_bytes.is_some() => None,
        Err(error) => return Err(failed("find")(error)),
    };
    let device = file_type.is_some_and(|kind| kind.is_block_device());
    if !device && file_type.is_some_and(|kind| !kind.is_file()) {
        return Err(PrepareError::UnsupportedFileType { path: path.to_owned() });
    }
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true);
    if device {
        // Fails if the device is mounted or already open exclusively.
        options.custom_flags(libc::O_EXCL);
    } else if file_type.is_none() {
        options.create(true).truncate(false).mode(0o600);
    }
    let claimed = options.open(path).map_err(failed("open"))?;
    if !device {
        claimed.try_lock().map_err(|error| match error {
            fs::TryLockError::Error(source) => failed("lock")(source),
            fs::TryLockError::WouldBlock => PrepareError::InUse { path: path.to_owned() },
        })?;
    }
    Ok(claimed)
}

/// Returns the smallest direct I/O size. Devices report it; for files it depends on the underlying device and is probed
/// with a read.
async fn access_unit(file: &File, geometry: Geometry) -> io::Result<u32> {
    if geometry.kind == FileKind::BlockDevice {
        return Ok(geometry.logical_block_bytes.max(512));
    }
    if geometry.bytes < BLOCK_BYTES {
        return Ok(512);
    }
    match file.read_at(IoBuf::heap(512), 512).await.0 {
        Ok(_) => Ok(512),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(geometry.logical_block_bytes),
        Err(error) => Err(error),
    }
}

/// Determines whether discarded blocks are guaranteed to read as zeroes (NVME N9).
async fn deallocated(file: &File, geometry: Geometry, writes_zeroes: bool) -> Deallocated {
    let reads_zeroes = match geometry.kind {
        // Punching a hole past the end of the file is a harmless test for file system support.
        FileKind::Regular => {
            let past_end = geometry.bytes.next_multiple_of(BLOCK_BYTES);
            file.clear(past_end, BLOCK_BYTES, file::ClearMode::Deallocate).await.is_ok()
        }
        // On block devices, the kernel implements hole punching only as Write Zeroes with deallocation.
        FileKind::BlockDevice => geometry.discard && writes_zeroes,
    };
    if reads_zeroes { Deallocated::Zeroes } else { Deallocated::Unspecified }
}

fn device_writes_zeroes(device: u64) -> bool {
    let base = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    let read = |path: String| fs::read_to_string(path).ok();
    read(format!("{base}/queue/write_zeroes_max_bytes"))
        // A partition uses the queue of its parent disk.
        .or_else(|| read(format!("{base}/../queue/write_zeroes_max_bytes")))
        .is_some_and(|max_bytes| max_bytes.trim() != "0")
}

impl OpenBackend for RawOpener {
    type Backend = Raw;

    fn info(&self) -> BackendInfo {
        self.info
    }

    async fn open(&self, _: CoreId) -> Result<Raw, BackendError> {
        let file = File::open(&self.path, open_options(self.page_cache)).await;
        Ok(Raw {
            file: file.map_err(BackendError::ReadFault)?,
            volatile_cache: self.info.volatile_cache,
            sync_failed: Arc::clone(&self.sync_failed),
        })
    }
}

/// Per-core handle to a file or block device.
#[derive(Debug)]
pub struct Raw {
    file: File,
    volatile_cache: bool,
    /// Written at most once, so reads cause no cache-line contention.
    sync_failed: Arc<AtomicBool>,
}

fn write_failed(error: io::Error) -> BackendError {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => BackendError::CapacityExceeded,
        _ => BackendError::WriteFault(error),
    }
}

fn unsupported(error: &io::Error) -> bool {
    // Devices without the operation return EOPNOTSUPP, file systems ENOSYS or EINVAL. A device returns EBUSY if the
    // range has dirty pages in the page cache.
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL | libc::EBUSY))
}

impl Raw {
    fn check_synced(&self) -> Result<(), BackendError> {
        if self.sync_failed.load(Ordering::Relaxed) {
            let lost = io::Error::other("an earlier sync failed; previous writes may have been lost");
            return Err(BackendError::WriteFault(lost));
        }
        Ok(())
    }

    fn record_sync_failure(&self, error: &io::Error) {
        if !self.sync_failed.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "sync failed; rejecting all further writes and flushes to this namespace");
        }
    }

    async fn sync(&self) -> Result<(), BackendError> {
        self.check_synced()?;
        if !self.volatile_cache {
            return Ok(());
        }
        if let Err(error) = self.file.sync_data().await {
            self.record_sync_failure(&error);
            return Err(BackendError::WriteFault(error));
        }
        // A concurrent sync on another core may have consumed the kernel's error report.
        self.check_synced()
    }

    async fn write_buffer(
        &self,
        buffer: IoBuf,
        offset: u64,
        durability: Durability,
        cancel: &CancelToken,
    ) -> (Result<(), BackendError>, IoBuf) {
        if cancel.is_canceled() {
            return (Err(BackendError::Canceled), buffer);
        }
        let through = durability == Durability::Durable && self.volatile_cache;
        let mode = if through { file::Durability::Through } else { file::Durability::Cached };
        let len = buffer.len();
        let (result, buffer) = self.file.write_at(buffer, offset, mode).await;
        let outcome = match result {
            Ok(written) if written == len => Ok(()),
            Ok(_) => Err(BackendError::WriteFault(io::ErrorKind::WriteZero.into())),
            Err(error) => {
                let failure = write_failed(error);
                if let (BackendError::WriteFault(error), true) = (&failure, through) {
                    self.record_sync_failure(error);
                }
                Err(failure)
            }
        };
        (outcome, buffer)
    }

    /// Zeroes a range by writing zeroes.
    async fn write_zeroes(&self, from: u64, to: u64, cancel: &CancelToken) -> Result<(), BackendError> {
        if from >= to {
            return Ok(());
        }
        let chunk_len = (to - from).min(u64::from(SLICE_BYTES));
        let mut buffer = IoBuf::allocate(chunk_len as usize);
        buffer.fill(0);
        let mut position = from;
        while position < to {
            buffer.set_len((to - position).min(chunk_len) as usize);
            let len = buffer.len() as u64;
            let (result, returned) = self.write_buffer(buffer, position, Durability::Cached, cancel).await;
            result?;
            buffer = returned;
            position += len;
        }
        Ok(())
    }

    /// Zeroes whole blocks with the most efficient supported method.
    async fn zero_blocks(
        &self,
        from: u64,
        to: u64,
        mode: Clear,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        let methods: &[file::ClearMode] = match mode {
            Clear::Deallocate | Clear::Discard => &[file::ClearMode::Deallocate, file::ClearMode::Zero],
            Clear::Zero => &[file::ClearMode::Zero],
        };
        for method in methods {
            cancel.check()?;
            match self.file.clear(from, to - from, *method).await {
                Ok(()) => return Ok(()),
                Err(error) if unsupported(&error) => {}
                Err(error) => return Err(write_failed(error)),
            }
        }
        self.write_zeroes(from, to, cancel).await
    }

    async fn discard_blocks(&self, from: u64, to: u64, cancel: &CancelToken) -> Result<(), BackendError> {
        cancel.check()?;
        match self.file.clear(from, to - from, file::ClearMode::Deallocate).await {
            Ok(()) => Ok(()),
            Err(error) if unsupported(&error) => Ok(()),
            Err(error) => Err(write_failed(error)),
        }
    }
}

impl Backend for Raw {
    async fn read(&self, range: ByteRange, _: &CancelToken) -> Result<ReadData, BackendError> {
        // A slice fits the largest buffer.
        let buffer = IoBuf::allocate(range.len as usize);
        let len = buffer.len();
        match self.file.read_at(buffer, range.offset).await {
            (Ok(read), buffer) if read == len => Ok(ReadData::Buffer(buffer)),
            (Ok(_), _) => Err(BackendError::ReadFault(io::ErrorKind::UnexpectedEof.into())),
            (Err(error), _) => Err(BackendError::ReadFault(error)),
        }
    }

    async fn write(
        &self,
        range: ByteRange,
        data: WriteData,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        self.check_synced()?;
        let buffer = data.into_buffer();
        self.write_buffer(buffer, range.offset, durability, cancel).await.0
    }

    async fn flush(&self) -> Result<(), BackendError> {
        self.sync().await
    }

    async fn clear(
        &self,
        range: ByteRange,
        mode: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        self.check_synced()?;
        let from = range.offset.next_multiple_of(BLOCK_BYTES);
        let to = range.end() / BLOCK_BYTES * BLOCK_BYTES;
        if mode != Clear::Discard {
            // If the range lies within a single block, the first write covers all of it.
            self.write_zeroes(range.offset, from.min(range.end()), cancel).await?;
            self.write_zeroes(to.max(from).min(range.end()), range.end(), cancel).await?;
        }
        let mut position = from;
        while position < to {
            let next = to.min(position + CLEAR_BYTES);
            match mode {
                Clear::Discard => self.discard_blocks(position, next, cancel).await?,
                Clear::Deallocate | Clear::Zero => self.zero_blocks(position, next, mode, cancel).await?,
            }
            position = next;
        }
        match durability {
            Durability::Cached => Ok(()),
            Durability::Durable => self.sync().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{Cores, CoresConfig};

    use super::*;

    #[test]
    fn failed_sync_fails_all_later_writes_and_flushes() {
        let directory = tempfile::tempdir().expect("create temp directory");
        let path = directory.path().join("file");
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let result = cores.handle().run_on(CoreId(0), move || async move {
            let claimed = ClaimedFile::claim(&path, Some(1 << 20)).expect("claim file");
            let opener = RawOpener::prepare(claimed, PageCache::Used).await.expect("prepare backend");
            let raw = opener.open(CoreId(0)).await.expect("open first handle");
            let other = opener.open(CoreId(0)).await.expect("open second handle");
            let block = ByteRange { offset: 0, len: 4096 };
            let cancel = CancelToken::default();
            let data = || WriteData::Buffer(IoBuf::heap(4096));
            raw.write(block, data(), Durability::Cached, &cancel).await.expect("write before sync failure");
            raw.flush().await.expect("flush before sync failure");
            raw.record_sync_failure(&io::ErrorKind::Other.into());
            // The failure must affect all handles.
            for handle in [&raw, &other] {
                for _ in 0..2 {
                    let flushed = handle.flush().await;
                    assert!(matches!(flushed, Err(BackendError::WriteFault(_))));
                }
                for durability in [Durability::Cached, Durability::Durable] {
                    let written = handle.write(block, data(), durability, &cancel).await;
                    assert!(matches!(written, Err(BackendError::WriteFault(_))));
                    let cleared = handle.clear(block, Clear::Zero, durability, &cancel).await;
                    assert!(matches!(cleared, Err(BackendError::WriteFault(_))));
                }
                assert!(matches!(handle.read(block, &CancelToken::default()).await, Ok(ReadData::Buffer(_))));
            }
        });
        result.wait().expect("run test on core");
        cores.stop(std::time::Duration::from_secs(20)).expect("stop cores");
    }
}
