//! Per-core I/O on a claimed device, using io_uring, direct I/O and registered buffers.
//!
//! After a failed flush it is unknown which earlier writes are durable, and a later successful flush proves nothing.
//! All further writes and flushes to the device therefore fail, on all cores, until it is reopened and recovered. Reads
//! continue.
//!
//! A drive's cache can be turned on at any time. A device that was claimed without one therefore writes with Force Unit
//! Access. The kernel ignores that flag for as long as it knows of no cache, and honors it from then on (PROTOCOL S30).
//!
//! Space in a sparse file is reserved before it is written, so a full file system fails only new allocations, before
//! any data has changed.
//!
//! An operation that fails for lack of memory or threads is repeated until it gets them (CONTROL C16). Callers would
//! take the error for a defect of the device, and give up its blocks.
//!
//! Discard punches a hole in a file, and sends Deallocate to a drive. It is a hint and is ignored where unsupported.

use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_io::sync::FifoMutex;
use ashlar_io::{BLOCK_BYTES, Disk, DiskError, DiskErrorKind, DiskFull, DiskGeometry, DiskOperation};

use super::device::FileDevice;
use crate::buffer::IoBuf;
use crate::file::{ClearMode, Durability, File, FileKind, Transfer};
use crate::frozen::FrozenBuf;
use crate::shortage::{self, is_shortage};
use crate::{clock, timer};

/// The block size as `u64`, for offset arithmetic.
const BLOCK: u64 = BLOCK_BYTES as u64;

/// Delay before repeating an operation that has failed for lack of resources.
const SHORTAGE_BACKOFF: Duration = Duration::from_millis(20);

/// A file or block device on one core.
#[derive(Clone)]
pub struct FileDisk {
    inner: Rc<FileDiskInner>,
}

struct FileDiskInner {
    file: File,
    device: FileDevice,
    /// Cached from the device for the hot path.
    geometry: DiskGeometry,
    /// That of [`Disk::write`].
    durability: Durability,
    retry_lock: FifoMutex,
}

impl fmt::Debug for FileDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileDisk").field("path", &self.inner.device.path()).finish_non_exhaustive()
    }
}

/// Returns the number of blocks, or `None` if the range is empty.
fn count(blocks: &Range<u64>) -> Option<u64> {
    blocks.end.checked_sub(blocks.start).filter(|count| *count > 0)
}

#[cold]
fn disk_error(operation: DiskOperation, block: u64, cause: impl fmt::Display) -> DiskError {
    DiskError { operation, block, kind: DiskErrorKind::Other, cause: cause.to_string() }
}

impl FileDisk {
    pub(super) fn new(file: File, device: FileDevice) -> Self {
        let geometry = device.geometry();
        let durability = if geometry.volatile_cache { Durability::Cached } else { Durability::Through };
        let retry_lock = FifoMutex::new();
        Self { inner: Rc::new(FileDiskInner { file, device, geometry, durability, retry_lock }) }
    }

    /// Checks bounds and alignment, and returns the byte offset of `block`. An unchecked write past the end would
    /// extend a file.
    fn offset(&self, operation: DiskOperation, block: u64, len: usize) -> Result<u64, DiskError> {
        check_bounds(self.inner.device.blocks(), operation, block, len)?;
        Ok(block * BLOCK)
    }

    #[inline(always)]
    fn submit_write(
        &self,
        block: u64,
        data: FrozenBuf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> {
        let len = data.len();
        let offset = self.offset(DiskOperation::Write, block, len);
        let checked = offset.and_then(|offset| {
            self.check_no_failed_flush(DiskOperation::Write, block)?;
            Ok(offset)
        });
        let mut writing = match checked {
            Ok(offset) => TransferState::Submitted(self.inner.file.write_frozen_at(data, offset, durability)),
            Err(error) => TransferState::Rejected(Some((error, data))),
        };
        poll_fn(move |context| {
            let request = Request { operation: DiskOperation::Write, block, len };
            let resubmit = move |file: &File, data| file.write_frozen_at(data, block * BLOCK, durability);
            writing.poll(self, request, resubmit, context).map(|(result, _)| match result {
                // Its data may have been in the cache when the flush of another write failed.
                Ok(()) => self.check_no_failed_flush(DiskOperation::Write, block),
                Err(error) => Err(self.write_failed(error)),
            })
        })
    }

    /// Treats a failed write as a failed flush if it may have been one: the kernel emulates Force Unit Access with a
    /// flush where the drive lacks it.
    #[cold]
    fn write_failed(&self, error: DiskError) -> DiskError {
        let has_cache = self.inner.device.state.has_cache.load(Ordering::Relaxed);
        if has_cache && self.inner.durability == Durability::Through {
            self.record_failed_flush(&error);
        }
        error
    }

    fn record_failed_flush(&self, error: &dyn fmt::Display) {
        if !self.inner.device.state.flush_failed.swap(true, Ordering::Relaxed) {
            let path = self.inner.device.path().display();
            tracing::error!(%path, %error, "flush failed; rejecting further writes and flushes to this device");
        }
    }

    /// Records a shortage, and waits until the operation that it has failed may be repeated.
    async fn wait_for_resources(&self, error: &io::Error) {
        shortage::record(error);
        self.inner.device.state.shortage.record(error, clock::read());
        timer::sleep(SHORTAGE_BACKOFF).await;
    }

    /// Repeats a transfer that has failed with `error`, until it no longer fails for lack of resources.
    #[cold]
    fn repeat<B: 'static>(
        &self,
        mut error: io::Error,
        mut buffer: B,
        resubmit: impl Fn(&File, B) -> Transfer<B> + 'static,
    ) -> RepeatedTransfer<B> {
        let disk = self.clone();
        Box::pin(async move {
            loop {
                disk.wait_for_resources(&error).await;
                let (result, returned) = resubmit(&disk.inner.file, buffer).await;
                match result {
                    Err(next) if is_shortage(&next) => error = next,
                    result => return (result, returned),
                }
                buffer = returned;
            }
        })
    }

    /// Repeats a flush that has failed with `error`, for as long as the kernel could not start it.
    async fn repeat_flush(&self, mut error: io::Error) -> io::Result<()> {
        // A file system may report with `ENOMEM` that it has lost earlier writes, and does so only once.
        let may_lose_writes = |error: &io::Error| {
            error.raw_os_error() == Some(libc::ENOMEM) && self.inner.device.kind() == FileKind::Regular
        };
        while is_shortage(&error) && !may_lose_writes(&error) {
            self.wait_for_resources(&error).await;
            match self.inner.file.sync_data().await {
                Ok(()) => return Ok(()),
                Err(next) => error = next,
            }
        }
        Err(error)
    }

    fn check_no_failed_flush(&self, operation: DiskOperation, block: u64) -> Result<(), DiskError> {
        if self.inner.device.state.flush_failed.load(Ordering::Relaxed) {
            return Err(disk_error(
                operation,
                block,
                "an earlier flush failed, so earlier writes may be lost",
            ));
        }
        Ok(())
    }
}

/// Checks that a transfer consists of whole blocks and fits in a disk of `blocks` blocks.
#[inline]
pub(super) fn check_bounds(
    blocks: u64,
    operation: DiskOperation,
    block: u64,
    len: usize,
) -> Result<(), DiskError> {
    if !len.is_multiple_of(BLOCK_BYTES) {
        return Err(disk_error(
            operation,
            block,
            format_args!("length {len} is not a multiple of the block size"),
        ));
    }
    let count = (len / BLOCK_BYTES) as u64;
    match block.checked_add(count) {
        Some(end) if end <= blocks => Ok(()),
        _ => Err(disk_error(
            operation,
            block,
            format_args!("{count} blocks extend past the disk size of {blocks} blocks"),
        )),
    }
}

/// Describes a transfer, for its error message.
#[derive(Clone, Copy)]
struct Request {
    operation: DiskOperation,
    block: u64,
    /// In bytes.
    len: usize,
}

/// Converts an I/O result, treating a short transfer as an error.
#[inline]
fn check_complete(disk: &FileDisk, request: Request, result: io::Result<usize>) -> Result<(), DiskError> {
    match result {
        Ok(done) if done == request.len => Ok(()),
        result => Err(transfer_error(disk.inner.device.kind(), request, result)),
    }
}

#[cold]
fn transfer_error(kind: FileKind, request: Request, result: io::Result<usize>) -> DiskError {
    let Request { operation, block, len } = request;
    match result {
        Ok(done) => disk_error(operation, block, format_args!("only {done} of {len} bytes were transferred")),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => {
            let cause = match kind {
                // Also the kernel's response to a write beyond the end. A device that is gone has a size of zero.
                FileKind::BlockDevice => {
                    "the device's backing storage is full, or it was unplugged or has shrunk".to_owned()
                }
                _ => error.to_string(),
            };
            DiskError { operation, block, kind: DiskErrorKind::NoSpace, cause }
        }
        // The file could be opened only for reading.
        Err(error) if error.raw_os_error() == Some(libc::EBADF) => {
            disk_error(operation, block, "the device is read-only")
        }
        Err(error) => disk_error(operation, block, error),
    }
}

/// A transfer that waits for resources.
type RepeatedTransfer<B> = Pin<Box<dyn Future<Output = (io::Result<usize>, B)>>>;

/// A read or write that was either submitted or rejected by validation.
enum TransferState<B: 'static> {
    Submitted(Transfer<B>),
    Repeated(RepeatedTransfer<B>),
    Rejected(Option<(DiskError, B)>),
}

impl<B> TransferState<B> {
    fn poll(
        &mut self,
        disk: &FileDisk,
        request: Request,
        resubmit: impl Fn(&File, B) -> Transfer<B> + 'static,
        context: &mut Context<'_>,
    ) -> Poll<(Result<(), DiskError>, B)> {
        match self {
            TransferState::Submitted(transfer) => match ready!(Pin::new(transfer).poll(context)) {
                (Err(error), buffer) if is_shortage(&error) => {
                    *self = TransferState::Repeated(disk.repeat(error, buffer, resubmit));
                    context.waker().wake_by_ref();
                    Poll::Pending
                }
                (result, buffer) => Poll::Ready((check_complete(disk, request, result), buffer)),
            },
            TransferState::Repeated(transfer) => {
                let (result, buffer) = ready!(transfer.as_mut().poll(context));
                Poll::Ready((check_complete(disk, request, result), buffer))
            }
            TransferState::Rejected(rejected) => match rejected.take() {
                Some((error, buffer)) => Poll::Ready((Err(error), buffer)),
                None => unreachable!("transfer polled after completion"),
            },
        }
    }
}

impl Disk for FileDisk {
    type Buffer = IoBuf;

    fn geometry(&self) -> DiskGeometry {
        self.inner.geometry
    }

    fn read(&self, block: u64, buffer: IoBuf) -> impl Future<Output = (Result<(), DiskError>, IoBuf)> {
        let len = buffer.len();
        let mut reading = match self.offset(DiskOperation::Read, block, len) {
            Ok(offset) => TransferState::Submitted(self.inner.file.read_at(buffer, offset)),
            Err(error) => TransferState::Rejected(Some((error, buffer))),
        };
        poll_fn(move |context| {
            let request = Request { operation: DiskOperation::Read, block, len };
            let resubmit = move |file: &File, buffer| file.read_at(buffer, block * BLOCK);
            reading.poll(self, request, resubmit, context)
        })
    }

    #[inline(always)]
    fn write(&self, block: u64, data: FrozenBuf) -> impl Future<Output = Result<(), DiskError>> {
        self.submit_write(block, data, self.inner.durability)
    }

    fn write_fua(&self, block: u64, data: FrozenBuf) -> impl Future<Output = Result<(), DiskError>> {
        self.submit_write(block, data, Durability::Through)
    }

    async fn flush(&self) -> Result<(), DiskError> {
        if !self.inner.geometry.volatile_cache {
            return Ok(());
        }
        self.check_no_failed_flush(DiskOperation::Flush, 0)?;
        let result = match self.inner.file.sync_data().await {
            Ok(()) => Ok(()),
            // Box the slow path to keep the future small.
            Err(error) => Box::pin(self.repeat_flush(error)).await,
        };
        if let Err(error) = result {
            self.record_failed_flush(&error);
            return Err(disk_error(DiskOperation::Flush, 0, error));
        }
        // A concurrent flush on another core may have failed and consumed the kernel's error report.
        self.check_no_failed_flush(DiskOperation::Flush, 0)
    }

    fn retry_lock(&self) -> Option<&FifoMutex> {
        Some(&self.inner.retry_lock)
    }

    async fn reserve(&self, blocks: Range<u64>) -> Result<(), DiskFull> {
        let Some(count) = count(&blocks) else { return Ok(()) };
        let device = &self.inner.device;
        if !self.inner.geometry.sparse || blocks.end <= device.state.allocated_blocks {
            return Ok(());
        }
        let path = device.path().display();
        match self.inner.file.allocate(blocks.start * BLOCK, count * BLOCK).await {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => {
                if !device.state.full.swap(true, Ordering::Relaxed) {
                    tracing::error!(
                        %path, %error,
                        "file system backing the device is full; allocations will fail until space is freed"
                    );
                }
                Err(DiskFull(format!("the file system of {path} is full ({error})")))
            }
            // If the file system cannot preallocate, any error surfaces on the write instead.
            _ => {
                if device.state.full.swap(false, Ordering::Relaxed) {
                    tracing::info!(%path, "file system backing the device has free space again");
                }
                Ok(())
            }
        }
    }

    async fn discard(&self, blocks: Range<u64>) -> Result<(), DiskError> {
        let Some(count) = count(&blocks) else { return Ok(()) };
        let disk_blocks = self.inner.device.blocks();
        if blocks.end > disk_blocks {
            let cause = format_args!("{count} blocks extend past the disk size of {disk_blocks} blocks");
            return Err(disk_error(DiskOperation::Discard, blocks.start, cause));
        }
        if !self.inner.geometry.discard {
            return Ok(());
        }
        let FileDiskInner { file, device, .. } = &*self.inner;
        let result = match &device.state.discarder {
            Some(discarder) => {
                discarder.discard(&device.state.file, blocks.start * BLOCK..blocks.end * BLOCK).await
            }
            None => file.clear(blocks.start * BLOCK, count * BLOCK, ClearMode::Deallocate).await,
        };
        match result {
            Err(error) if is_shortage(&error) => {
                shortage::record(&error);
                Ok(())
            }
            // If unsupported, devices return EOPNOTSUPP and file systems ENOSYS or EINVAL.
            Err(error)
                if !matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL)) =>
            {
                Err(disk_error(DiskOperation::Discard, blocks.start, error))
            }
            _ => Ok(()),
        }
    }
}
