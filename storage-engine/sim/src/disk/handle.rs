//! The [`Disk`] implementation for an open simulated device.

use std::fmt;
use std::ops::Range;

use ashlar_io::{BLOCK_BYTES, Disk, DiskError, DiskFull, DiskGeometry};

use super::contents::Content;
use super::device::{Device, DeviceLock};
use super::operation::Request;
use crate::buffer::{SimBuffer, SimData};

/// An open disk.
#[derive(Clone)]
pub struct SimDisk {
    device: Device,
    lock: DeviceLock,
    geometry: DiskGeometry,
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimDisk({})", self.device.name())
    }
}

impl SimDisk {
    pub(super) fn new(device: Device, lock: DeviceLock, geometry: DiskGeometry) -> Self {
        Self { device, lock, geometry }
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
        match self.device.submit(*self.lock.0, request).await {
            Ok(contents) => {
                for (target, content) in buffer.chunks_exact_mut(BLOCK_BYTES).zip(contents) {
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
        let (bytes, start) = data.shared();
        let count = data.len() / BLOCK_BYTES;
        let piece = |index: usize| {
            let content = Content::shared(bytes.clone(), start + index * BLOCK_BYTES);
            (block + index as u64, content)
        };
        let pieces = (0..count).map(piece).collect();
        let request = Request::Write { blocks: block..block + count as u64, pieces };
        self.device.submit(*self.lock.0, request).await.map(drop)
    }

    async fn flush(&self) -> Result<(), DiskError> {
        self.device.submit(*self.lock.0, Request::Flush { through: 0 }).await.map(drop)
    }

    async fn reserve(&self, _: Range<u64>) -> Result<(), DiskFull> {
        self.device.reserve()
    }

    async fn discard(&self, blocks: Range<u64>) -> Result<(), DiskError> {
        self.device.submit(*self.lock.0, Request::Discard { blocks }).await.map(drop)
    }
}
