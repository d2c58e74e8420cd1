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
use std::future::{self, Future};
use std::io;
use std::ops::{Deref, Range};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_io::sync::{FifoMutex, FixedCapacity, Permit, Semaphore};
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
    /// Limits the transfers in the kernel. Once a device's queue is full, io_uring gives each further transfer to a
    /// kernel worker, which blocks. Without a limit, a saturated or hung device would occupy all workers of a thread,
    /// and stop the flushes of the other devices.
    slots: Semaphore,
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
        let slots = Semaphore::new(FixedCapacity::new(device.transfers_max() as usize));
        Self { inner: Rc::new(FileDiskInner { file, device, geometry, durability, retry_lock, slots }) }
    }

    /// Submits a read or write, unless it is invalid. An unchecked write past the end would extend a file.
    #[inline(always)]
    fn start<T: Direction>(&self, direction: T, block: u64, buffer: T::Buffer) -> DiskTransfer<'_, T> {
        let len = buffer.len();
        let checked = check_bounds(self.inner.device.blocks(), T::OPERATION, block, len);
        let state = if let Err(error) = checked.and_then(|()| T::check(self, block)) {
            TransferState::Slow(Box::pin(future::ready((Err(error), buffer))))
        } else if let Some(slot) = self.inner.slots.try_acquire(1) {
            let transfer = direction.submit(&self.inner.file, buffer, block * BLOCK);
            TransferState::Submitted { transfer, _slot: slot }
        } else {
            TransferState::Slow(self.queue(direction, block, buffer))
        };
        DiskTransfer { disk: self, direction, block, len: len as u32, state }
    }

    /// Returns a transfer that waits for a slot first.
    #[cold]
    fn queue<T: Direction>(&self, direction: T, block: u64, buffer: T::Buffer) -> SlowTransfer<T::Buffer> {
        Box::pin(self.clone().transfer_in_turn(direction, block, buffer))
    }

    /// Submits a transfer once it has a slot. Repeats it while it fails for lack of resources.
    async fn transfer_in_turn<T: Direction>(
        self,
        direction: T,
        block: u64,
        mut buffer: T::Buffer,
    ) -> (Result<(), DiskError>, T::Buffer) {
        loop {
            let slot = self.inner.slots.acquire(1).await;
            // A flush may have failed during the wait.
            if let Err(error) = T::check(&self, block) {
                return (Err(error), buffer);
            }
            let result;
            (result, buffer) = direction.submit(&self.inner.file, buffer, block * BLOCK).await;
            drop(slot);
            match result {
                Err(error) if is_shortage(&error) => self.wait_for_resources(&error).await,
                result => return (self.conclude::<T>(block, buffer.len(), result), buffer),
            }
        }
    }

    /// Treats a failed write as a failed flush if it may have been one: the kernel emulates Force Unit Access with a
    /// flush where the drive lacks it.
    #[cold]
    fn record_failed_write(&self, error: &DiskError) {
        let has_cache = self.inner.device.state.has_cache.load(Ordering::Relaxed);
        if has_cache && self.inner.durability == Durability::Through {
            self.record_failed_flush(error);
        }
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

    /// Concludes a transfer after its first attempt. Repeats it while it fails for lack of resources.
    async fn finish<T: Direction>(
        self,
        direction: T,
        block: u64,
        result: io::Result<usize>,
        buffer: T::Buffer,
    ) -> (Result<(), DiskError>, T::Buffer) {
        match result {
            Err(error) if is_shortage(&error) => {
                self.wait_for_resources(&error).await;
                self.transfer_in_turn(direction, block, buffer).await
            }
            result => (self.conclude::<T>(block, buffer.len(), result), buffer),
        }
    }

    /// Returns the outcome of a transfer of `len` bytes whose last attempt had `result`.
    fn conclude<T: Direction>(
        &self,
        block: u64,
        len: usize,
        result: io::Result<usize>,
    ) -> Result<(), DiskError> {
        if result.as_ref().is_ok_and(|done| *done == len) {
            return T::check(self, block);
        }
        let request = Request { operation: T::OPERATION, block, len };
        let error = transfer_error(self.inner.device.kind(), request, result);
        if T::OPERATION == DiskOperation::Write {
            self.record_failed_write(&error);
        }
        Err(error)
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

    #[inline(always)]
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
#[inline(always)]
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

/// What distinguishes reads from writes.
trait Direction: Copy + Unpin + 'static {
    const OPERATION: DiskOperation;
    type Buffer: Deref<Target = [u8]> + 'static;
    type Output;

    fn submit(self, file: &File, buffer: Self::Buffer, offset: u64) -> Transfer<Self::Buffer>;

    /// Returns whether the disk allows the transfer. Called before it is submitted, and again when it has completed.
    fn check(disk: &FileDisk, block: u64) -> Result<(), DiskError>;

    fn output(result: Result<(), DiskError>, buffer: Self::Buffer) -> Self::Output;
}

#[derive(Clone, Copy)]
struct Read;

impl Direction for Read {
    const OPERATION: DiskOperation = DiskOperation::Read;
    type Buffer = IoBuf;
    type Output = (Result<(), DiskError>, IoBuf);

    #[inline(always)]
    fn submit(self, file: &File, buffer: IoBuf, offset: u64) -> Transfer<IoBuf> {
        file.read_at(buffer, offset)
    }

    #[inline(always)]
    fn check(_: &FileDisk, _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    #[inline(always)]
    fn output(result: Result<(), DiskError>, buffer: IoBuf) -> Self::Output {
        (result, buffer)
    }
}

#[derive(Clone, Copy)]
struct Write(Durability);

impl Direction for Write {
    const OPERATION: DiskOperation = DiskOperation::Write;
    type Buffer = FrozenBuf;
    type Output = Result<(), DiskError>;

    #[inline(always)]
    fn submit(self, file: &File, data: FrozenBuf, offset: u64) -> Transfer<FrozenBuf> {
        file.write_frozen_at(data, offset, self.0)
    }

    /// The data of a completed write may have been in the cache when the flush of another write failed.
    #[inline(always)]
    fn check(disk: &FileDisk, block: u64) -> Result<(), DiskError> {
        disk.check_no_failed_flush(DiskOperation::Write, block)
    }

    #[inline(always)]
    fn output(result: Result<(), DiskError>, _: FrozenBuf) -> Self::Output {
        result
    }
}

/// The rest of a transfer that is invalid, that has to wait for a slot, or whose first attempt was not complete.
type SlowTransfer<B> = Pin<Box<dyn Future<Output = (Result<(), DiskError>, B)>>>;

enum TransferState<'a, B: 'static> {
    Submitted { transfer: Transfer<B>, _slot: Permit<'a> },
    Slow(SlowTransfer<B>),
}

/// A read or write. It is a named future, because only those can be forced to become part of their caller's code.
struct DiskTransfer<'a, T: Direction> {
    disk: &'a FileDisk,
    direction: T,
    block: u64,
    /// In bytes.
    len: u32,
    state: TransferState<'a, T::Buffer>,
}

impl<T: Direction> DiskTransfer<'_, T> {
    #[cold]
    fn begin_failing(&mut self, result: io::Result<usize>, buffer: T::Buffer) {
        let rest = self.disk.clone().finish(self.direction, self.block, result, buffer);
        self.state = TransferState::Slow(Box::pin(rest));
    }
}

impl<T: Direction> Future for DiskTransfer<'_, T> {
    type Output = T::Output;

    #[inline(always)]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T::Output> {
        let this = self.get_mut();
        loop {
            match &mut this.state {
                TransferState::Submitted { transfer, .. } => match ready!(Pin::new(transfer).poll(context)) {
                    (Ok(done), buffer) if done == this.len as usize => {
                        return Poll::Ready(T::output(T::check(this.disk, this.block), buffer));
                    }
                    (result, buffer) => this.begin_failing(result, buffer),
                },
                TransferState::Slow(rest) => {
                    let (result, buffer) = ready!(rest.as_mut().poll(context));
                    return Poll::Ready(T::output(result, buffer));
                }
            }
        }
    }
}

impl Disk for FileDisk {
    type Buffer = IoBuf;

    fn geometry(&self) -> DiskGeometry {
        self.inner.geometry
    }

    #[inline(always)]
    fn read(&self, block: u64, buffer: IoBuf) -> impl Future<Output = (Result<(), DiskError>, IoBuf)> {
        self.start(Read, block, buffer)
    }

    #[inline(always)]
    fn write(&self, block: u64, data: FrozenBuf) -> impl Future<Output = Result<(), DiskError>> {
        self.start(Write(self.inner.durability), block, data)
    }

    fn write_fua(&self, block: u64, data: FrozenBuf) -> impl Future<Output = Result<(), DiskError>> {
        self.start(Write(Durability::Through), block, data)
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

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::{env, fs};

    use ashlar_io::{Buffer, World};

    use super::*;
    use crate::world::ReactorWorld;
    use crate::{CoreId, Cores, CoresConfig};

    async fn fail_flush_while_write_waits(device: FileDevice) -> Result<(), DiskError> {
        let disk = device.open().expect("open device");
        let mut data = ReactorWorld.buffer(1).await;
        data.fill(7);
        let all_slots = disk.inner.slots.charge(device.transfers_max() as usize);
        let mut write = Box::pin(disk.write(0, Buffer::freeze(data)));
        assert!(poll_fn(|context| Poll::Ready(write.as_mut().poll(context).is_pending())).await);
        disk.record_failed_flush(&"injected error");
        drop(all_slots);
        write.await
    }

    #[test]
    fn write_that_waits_for_a_slot_does_not_reach_the_device_after_a_failed_flush() {
        // Direct I/O needs a disk-backed file system, so use the build directory.
        let program = env::current_exe().expect("find test program");
        let directory = tempfile::tempdir_in(program.parent().expect("find build directory"));
        let directory = directory.expect("create directory");
        let path = directory.path().join("disk");
        fs::write(&path, [0; BLOCK_BYTES]).expect("create file");
        let device = FileDevice::claim(&path).expect("claim file");
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");

        let write = cores.handle().run_on(CoreId(0), move || fail_flush_while_write_waits(device));
        let error = write.wait().expect("run on core").expect_err("a flush has failed");
        cores.stop(Duration::from_secs(20)).expect("stop cores without leaks");

        assert!(error.cause.contains("an earlier flush failed"), "{error}");
        let contents = fs::read(&path).expect("read file");
        assert!(contents == [0; BLOCK_BYTES], "the write has reached the device");
    }
}
