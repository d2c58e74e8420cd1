//! The [`Disk`] implementation for an open simulated device.

use std::cell::RefCell;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::latency::Histogram;
use ashlar_io::sync::FifoMutex;
use ashlar_io::{BLOCK_BYTES, Disk, DiskError, DiskFull, DiskGeometry, DiskOperation};

use super::contents::Content;
use super::device::{Device, DeviceLock};
use super::operation::Request;
use crate::buffer::{SimBuffer, SimData};

/// The type, latencies and total bytes of completed operations.
type Transfers = (DiskOperation, Histogram, u64);

/// An open disk.
#[derive(Clone)]
pub struct SimDisk {
    device: Device,
    lock: DeviceLock,
    geometry: DiskGeometry,
    counts: Rc<RefCell<[Transfers; 2]>>,
    retry_lock: Rc<FifoMutex>,
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimDisk({})", self.device.name())
    }
}

impl SimDisk {
    pub(super) fn new(device: Device, lock: DeviceLock, geometry: DiskGeometry) -> Self {
        let counts = [DiskOperation::Read, DiskOperation::Write].map(|kind| (kind, Histogram::default(), 0));
        Self { device, lock, geometry, counts: Rc::new(RefCell::new(counts)), retry_lock: Rc::default() }
    }

    /// Returns the latencies and bytes of the reads and of the writes through this handle and its clones.
    pub fn counts(&self) -> [Transfers; 2] {
        *self.counts.borrow()
    }

    async fn transfer(&self, request: Request, bytes: usize) -> Result<Vec<Content>, DiskError> {
        let start_ns = self.device.now_ns();
        let is_write = request.operation() == DiskOperation::Write;
        let result = self.device.submit(*self.lock.process, request).await;
        let (_, latency, total_bytes) = &mut self.counts.borrow_mut()[usize::from(is_write)];
        latency.record(Duration::from_nanos(self.device.now_ns() - start_ns));
        *total_bytes += bytes as u64;
        result
    }

    async fn submit_write(&self, block: u64, data: SimData, is_fua: bool) -> Result<(), DiskError> {
        let (bytes, start) = data.shared();
        let count = data.len() / BLOCK_BYTES;
        let piece = |index: usize| {
            let content = Content::shared(bytes.clone(), start + index * BLOCK_BYTES);
            (block + index as u64, content)
        };
        let pieces = (0..count).map(piece).collect();
        let request = Request::Write { blocks: block..block + count as u64, pieces, is_fua };
        self.transfer(request, data.len()).await.map(drop)
    }

    /// Returns the underlying device.
    pub fn device(&self) -> &Device {
        &self.device
    }
}

impl Disk for SimDisk {
    type Buffer = SimBuffer;

    fn geometry(&self) -> DiskGeometry {
        self.geometry
    }

    async fn read(&self, block: u64, mut buffer: SimBuffer) -> (Result<(), DiskError>, SimBuffer) {
        let count = buffer.len() / BLOCK_BYTES;
        let request = Request::Read { blocks: block..block + count as u64, early: vec![None; count] };
        match self.transfer(request, buffer.len()).await {
            Ok(contents) => {
                for (target, content) in buffer.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().zip(contents) {
                    content.copy_to(target);
                }
                (Ok(()), buffer)
            }
            Err(error) => {
                // The buffer's content is undefined after a failed read.
                buffer.fill(0xee);
                (Err(error), buffer)
            }
        }
    }

    async fn write(&self, block: u64, data: SimData) -> Result<(), DiskError> {
        self.submit_write(block, data, self.lock.writes_through).await
    }

    async fn write_fua(&self, block: u64, data: SimData) -> Result<(), DiskError> {
        self.submit_write(block, data, true).await
    }

    async fn flush(&self) -> Result<(), DiskError> {
        // A real disk that was opened without a cache sends no flushes.
        if !self.geometry.volatile_cache && self.device.disk_state().volatile_cache {
            return Ok(());
        }
        self.device.submit(*self.lock.process, Request::Flush { through: 0 }).await.map(drop)
    }

    fn retry_lock(&self) -> Option<&FifoMutex> {
        Some(&self.retry_lock)
    }

    async fn reserve(&self, _: Range<u64>) -> Result<(), DiskFull> {
        self.device.reserve()
    }

    async fn discard(&self, blocks: Range<u64>) -> Result<(), DiskError> {
        self.device.submit(*self.lock.process, Request::Discard { blocks }).await.map(drop)
    }
}
