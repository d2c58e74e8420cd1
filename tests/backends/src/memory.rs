//! A sparse in-memory backend, which tests can also read and modify directly.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use ashlar_backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, ReadData, WriteData,
};
use ashlar_reactor::{CoreId, IoBuf};
use ashlar_target::backend::{OpenBackend, ReservationStore};
use parking_lot::Mutex;

/// Unit of allocation.
const BLOCK_BYTES: u64 = 4096;

/// The written blocks by number.
type Blocks = BTreeMap<u64, Box<[u8]>>;

/// A namespace in process memory. Clones share the data, so it outlives a target and can be exported by several.
///
/// Unlike a real backend, it takes a lock that all cores share. Overwrites and reads do not allocate.
#[derive(Clone)]
pub struct Memory {
    info: BackendInfo,
    blocks_max: usize,
    blocks: Arc<Mutex<Blocks>>,
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memory").field("info", &self.info).finish_non_exhaustive()
    }
}

/// Returns the numbers of the blocks that `range` overlaps.
fn block_numbers(range: ByteRange) -> Range<u64> {
    range.offset / BLOCK_BYTES..range.end().div_ceil(BLOCK_BYTES)
}

/// The bytes that a block and a request have in common.
struct Overlap {
    in_block: Range<usize>,
    in_request: Range<usize>,
}

impl Overlap {
    fn new(block_number: u64, request: ByteRange) -> Self {
        let block_start = block_number * BLOCK_BYTES;
        let start = request.offset.max(block_start);
        let end = request.end().min(block_start + BLOCK_BYTES);
        Self {
            in_block: (start - block_start) as usize..(end - block_start) as usize,
            in_request: (start - request.offset) as usize..(end - request.offset) as usize,
        }
    }
}

impl Memory {
    /// Creates a namespace of `bytes` bytes that reads as zeroes and reports no write cache.
    pub fn new(bytes: u64) -> Self {
        let info = BackendInfo { bytes, access_bytes: 512, volatile_cache: false };
        Self { info, blocks_max: usize::MAX, blocks: Arc::default() }
    }

    /// Makes writes fail with Capacity Exceeded if they would allocate more than `blocks_max` 4 KiB blocks in total.
    pub fn with_capacity(self, blocks_max: usize) -> Self {
        Self { blocks_max, ..self }
    }

    /// Reports a volatile write cache, as a volume does. No data is ever lost.
    pub fn with_volatile_cache(self) -> Self {
        Self { info: BackendInfo { volatile_cache: true, ..self.info }, ..self }
    }

    /// Returns a copy of the whole namespace.
    pub fn contents(&self) -> Vec<u8> {
        let mut contents = vec![0; self.info.bytes as usize];
        self.read_at(0, &mut contents);
        contents
    }

    /// Returns whether no block is allocated.
    pub fn is_unwritten(&self) -> bool {
        self.blocks.lock().is_empty()
    }

    /// Writes `data` at a byte offset, bypassing the target.
    ///
    /// # Errors
    /// Fails if the capacity is exhausted. A prefix may have been written.
    pub fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let range = ByteRange { offset, len: data.len() as u64 };
        let mut blocks = self.blocks.lock();
        for number in block_numbers(range) {
            if blocks.len() >= self.blocks_max && !blocks.contains_key(&number) {
                return Err(BackendError::CapacityExceeded);
            }
            let block = blocks.entry(number).or_insert_with(|| vec![0; BLOCK_BYTES as usize].into());
            let overlap = Overlap::new(number, range);
            block[overlap.in_block].copy_from_slice(&data[overlap.in_request]);
        }
        Ok(())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) {
        let range = ByteRange { offset, len: buffer.len() as u64 };
        buffer.fill(0);
        for (number, block) in self.blocks.lock().range(block_numbers(range)) {
            let overlap = Overlap::new(*number, range);
            buffer[overlap.in_request].copy_from_slice(&block[overlap.in_block]);
        }
    }
}

impl OpenBackend for Memory {
    type Backend = Self;

    fn info(&self) -> BackendInfo {
        self.info
    }

    async fn open(&self, _: CoreId) -> Result<Self, BackendError> {
        Ok(self.clone())
    }
}

impl Backend for Memory {
    async fn read(&self, range: ByteRange, _: &CancelToken) -> Result<ReadData, BackendError> {
        if self.blocks.lock().range(block_numbers(range)).next().is_none() {
            return Ok(ReadData::Zeroes);
        }
        let mut buffer = IoBuf::allocate(range.len as usize);
        self.read_at(range.offset, &mut buffer);
        Ok(ReadData::Buffer(buffer))
    }

    async fn write(
        &self,
        range: ByteRange,
        data: WriteData<impl Deref<Target = [u8]>>,
        _: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        cancel.check()?;
        self.write_at(range.offset, &data)
    }

    async fn flush(&self) -> Result<(), BackendError> {
        Ok(())
    }

    async fn clear(
        &self,
        range: ByteRange,
        _: Clear,
        _: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        cancel.check()?;
        let mut blocks = self.blocks.lock();
        let numbers: Vec<u64> = blocks.range(block_numbers(range)).map(|(number, _)| *number).collect();
        for number in numbers {
            let cleared = Overlap::new(number, range).in_block;
            if cleared.len() == BLOCK_BYTES as usize {
                blocks.remove(&number);
            } else if let Some(block) = blocks.get_mut(&number) {
                block[cleared].fill(0);
            }
        }
        Ok(())
    }
}

impl ReservationStore for Memory {}
