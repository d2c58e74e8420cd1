//! A disk that dispatches to a file or memory backend and records metrics.

use std::future::Future;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use ashlar_io::sync::FifoMutex;
use ashlar_io::{Disk, DiskError, DiskFull, DiskGeometry, DiskOperation};

use super::device::FileDevice;
use super::disk::FileDisk;
use super::memory::MemoryDisk;
use super::metrics::{Counters, DiskCounts, OperationTimer};
use crate::buffer::IoBuf;
use crate::frozen::FrozenBuf;
use crate::numa::NumaNode;

/// A file-backed or in-memory device. Each core opens it separately.
#[derive(Debug, Clone)]
pub enum AnyDevice {
    /// A file or block device.
    File(FileDevice),
    Memory(MemoryDisk),
}

impl AnyDevice {
    /// Returns the device's size and capabilities.
    pub fn geometry(&self) -> DiskGeometry {
        match self {
            AnyDevice::File(device) => device.geometry(),
            AnyDevice::Memory(disk) => disk.geometry(),
        }
    }

    /// Returns the NUMA node that the device is attached to, if known. Blocks briefly.
    pub fn numa_node(&self) -> Option<NumaNode> {
        match self {
            AnyDevice::File(device) => device.numa_node(),
            AnyDevice::Memory(_) => None,
        }
    }

    /// Opens the device on the current data core.
    ///
    /// # Errors
    /// If the file descriptor cannot be duplicated.
    ///
    /// # Panics
    /// If called outside a data core.
    pub fn open(&self) -> io::Result<AnyDisk> {
        let backend = match self {
            AnyDevice::File(device) => Backend::File(device.open()?),
            AnyDevice::Memory(disk) => Backend::Memory(disk.clone()),
        };
        Ok(AnyDisk { backend, counters: Counters::default() })
    }
}

/// A file-backed or in-memory disk, open on one core.
#[derive(Debug, Clone)]
pub struct AnyDisk {
    backend: Backend,
    counters: Counters,
}

#[derive(Debug, Clone)]
enum Backend {
    File(FileDisk),
    Memory(MemoryDisk),
}

impl AnyDisk {
    /// Returns latency and error metrics per operation type since the disk was opened.
    pub fn counts(&self) -> Vec<DiskCounts> {
        self.counters.counts()
    }
}

/// A future from either backend.
enum Either<F, M> {
    File(F),
    Memory(M),
}

/// The output of a read or write.
trait Outcome {
    fn result(&self) -> &Result<(), DiskError>;
}

impl Outcome for Result<(), DiskError> {
    #[inline(always)]
    fn result(&self) -> &Self {
        self
    }
}

impl Outcome for (Result<(), DiskError>, IoBuf) {
    #[inline(always)]
    fn result(&self) -> &Result<(), DiskError> {
        &self.0
    }
}

/// A read or write that records its latency. An async block would store the operation twice.
struct Timed<'a, F, M> {
    timer: OperationTimer<'a>,
    operation: Either<F, M>,
}

impl<T, F, M> Future for Timed<'_, F, M>
where
    T: Outcome,
    F: Future<Output = T> + Unpin,
    M: Future<Output = T> + Unpin,
{
    type Output = T;

    #[inline(always)]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let output = ready!(match &mut self.operation {
            Either::File(operation) => Pin::new(operation).poll(context),
            Either::Memory(operation) => Pin::new(operation).poll(context),
        });
        self.timer.end(output.result());
        Poll::Ready(output)
    }
}

impl Disk for AnyDisk {
    type Buffer = IoBuf;

    fn geometry(&self) -> DiskGeometry {
        match &self.backend {
            Backend::File(disk) => disk.geometry(),
            Backend::Memory(disk) => disk.geometry(),
        }
    }

    #[inline(always)]
    fn read(&self, block: u64, buffer: IoBuf) -> impl Future<Output = (Result<(), DiskError>, IoBuf)> {
        let timer = self.counters.begin(DiskOperation::Read, buffer.len());
        let operation = match &self.backend {
            Backend::File(disk) => Either::File(disk.read(block, buffer)),
            Backend::Memory(disk) => Either::Memory(disk.read(block, buffer)),
        };
        Timed { timer, operation }
    }

    #[inline(always)]
    fn write(&self, block: u64, data: FrozenBuf) -> impl Future<Output = Result<(), DiskError>> {
        let timer = self.counters.begin(DiskOperation::Write, data.len());
        let operation = match &self.backend {
            Backend::File(disk) => Either::File(disk.write(block, data)),
            Backend::Memory(disk) => Either::Memory(disk.write(block, data)),
        };
        Timed { timer, operation }
    }

    async fn write_fua(&self, block: u64, data: FrozenBuf) -> Result<(), DiskError> {
        let timer = self.counters.begin(DiskOperation::Write, data.len());
        let result = match &self.backend {
            Backend::File(disk) => disk.write_fua(block, data).await,
            Backend::Memory(disk) => disk.write_fua(block, data).await,
        };
        timer.end(&result);
        result
    }

    async fn flush(&self) -> Result<(), DiskError> {
        if !self.geometry().volatile_cache {
            return Ok(());
        }
        let timer = self.counters.begin(DiskOperation::Flush, 0);
        let result = match &self.backend {
            Backend::File(disk) => disk.flush().await,
            Backend::Memory(disk) => disk.flush().await,
        };
        timer.end(&result);
        result
    }

    fn retry_lock(&self) -> Option<&FifoMutex> {
        match &self.backend {
            Backend::File(disk) => disk.retry_lock(),
            Backend::Memory(disk) => disk.retry_lock(),
        }
    }

    async fn reserve(&self, blocks: Range<u64>) -> Result<(), DiskFull> {
        match &self.backend {
            Backend::File(disk) => disk.reserve(blocks).await,
            Backend::Memory(disk) => disk.reserve(blocks).await,
        }
    }

    async fn discard(&self, blocks: Range<u64>) -> Result<(), DiskError> {
        let timer = self.counters.begin(DiskOperation::Discard, 0);
        let result = match &self.backend {
            Backend::File(disk) => disk.discard(blocks).await,
            Backend::Memory(disk) => disk.discard(blocks).await,
        };
        timer.end(&result);
        result
    }
}
