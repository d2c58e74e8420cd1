//! An in-memory disk that can lose unflushed writes and fail after a set number of operations.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::ops::{Deref, DerefMut, Range};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_io::{
    BLOCK_BYTES, Buffer, Data, Disk, DiskError, DiskFull, DiskGeometry, DiskOperation, Instant, Tearing,
    World,
};
use rand::{RngCore, SeedableRng};
use rand_xoshiro::SplitMix64;

/// Runs a future that completes on its first poll.
pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("in-memory I/O must complete immediately"),
    }
}

/// A minimal synchronous [`World`].
#[derive(Debug, Clone)]
pub(crate) struct MemoryWorld;

impl World for MemoryWorld {
    type Disk = MemoryDisk;
    type Buffer = MemoryBuffer;
    const MAX_BUFFER_BLOCKS: usize = 32;

    fn now(&self) -> Instant {
        Instant::from_ns(0)
    }

    async fn sleep(&self, _: Duration) {}

    fn spawn(&self, _: impl Future<Output = ()> + 'static) {
        unreachable!("device operations do not spawn tasks");
    }

    async fn yield_now(&self) {}

    fn random(&self) -> u64 {
        unreachable!("device operations do not use randomness");
    }

    async fn buffer(&self, blocks: usize) -> MemoryBuffer {
        assert!((1..=Self::MAX_BUFFER_BLOCKS).contains(&blocks), "invalid buffer size: {blocks} blocks");
        self.spare_buffer(blocks)
    }

    fn spare_buffer(&self, blocks: usize) -> MemoryBuffer {
        MemoryBuffer(vec![0xaa; blocks * BLOCK_BYTES])
    }
}

#[derive(Debug)]
pub(crate) struct MemoryBuffer(Vec<u8>);

impl Deref for MemoryBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for MemoryBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Buffer for MemoryBuffer {
    type Data = MemoryData;

    fn freeze(self) -> MemoryData {
        MemoryData { range: 0..self.0.len(), bytes: self.0.into() }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct MemoryData {
    bytes: Arc<[u8]>,
    range: Range<usize>,
}

impl Deref for MemoryData {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.range.clone()]
    }
}

impl Data for MemoryData {
    fn slice(&self, range: Range<usize>) -> Self {
        let start = self.range.start;
        Self { bytes: Arc::clone(&self.bytes), range: start + range.start..start + range.end }
    }
}

/// Atomic write unit of a disk that tears blocks.
const SECTOR_BYTES: usize = 512;

type Block = [u8; BLOCK_BYTES];

#[derive(Debug)]
struct DiskState {
    geometry: DiskGeometry,
    /// Flushed blocks. Absent blocks are zero.
    durable: BTreeMap<u64, Block>,
    /// Unflushed writes, in order.
    cached: Vec<(u64, Block)>,
    /// Writes and flushes remaining before the disk fails.
    operations_left: usize,
    /// Blocks that were written, flushed or not.
    writes: usize,
    /// Blocks that cannot be read.
    unreadable: BTreeSet<u64>,
}

#[derive(Debug, Clone)]
pub(crate) struct MemoryDisk(Rc<RefCell<DiskState>>);

impl MemoryDisk {
    /// Creates a zero-filled disk.
    pub(crate) fn new(blocks: u64) -> Self {
        let geometry = DiskGeometry {
            blocks,
            volatile_cache: true,
            tearing: Tearing::Atomic,
            discard: false,
            sparse: false,
        };
        Self(Rc::new(RefCell::new(DiskState {
            geometry,
            durable: BTreeMap::new(),
            cached: Vec::new(),
            operations_left: usize::MAX,
            writes: 0,
            unreadable: BTreeSet::new(),
        })))
    }

    /// Returns an independent copy.
    pub(crate) fn duplicate(&self) -> Self {
        let state = self.0.borrow();
        Self(Rc::new(RefCell::new(DiskState {
            geometry: state.geometry,
            durable: state.durable.clone(),
            cached: state.cached.clone(),
            operations_left: state.operations_left,
            writes: state.writes,
            unreadable: state.unreadable.clone(),
        })))
    }

    pub(crate) fn tearing(self) -> Self {
        self.0.borrow_mut().geometry.tearing = Tearing::Torn;
        self
    }

    pub(crate) fn resize(&self, blocks: u64) {
        let mut state = self.0.borrow_mut();
        state.geometry.blocks = blocks;
        state.durable.retain(|block, _| *block < blocks);
        state.cached.retain(|(block, _)| *block < blocks);
    }

    /// Makes a block unreadable until it is rewritten.
    pub(crate) fn add_bad_sector(&self, block: u64) {
        self.0.borrow_mut().unreadable.insert(block);
    }

    /// Fails all writes and flushes after the next `operations`.
    pub(crate) fn fail_after(&self, operations: usize) {
        self.0.borrow_mut().operations_left = operations;
    }

    /// Simulates a power cycle. Each unflushed sector (or block, if writes are atomic) survives if `keep` returns true.
    pub(crate) fn power_loss(&self, mut keep: impl FnMut() -> bool) {
        let state = &mut *self.0.borrow_mut();
        let unit = match state.geometry.tearing {
            Tearing::Atomic => BLOCK_BYTES,
            Tearing::Torn | Tearing::Unknown => SECTOR_BYTES,
        };
        for (block, bytes) in state.cached.drain(..) {
            let stored = state.durable.entry(block).or_insert([0; BLOCK_BYTES]);
            for offset in (0..BLOCK_BYTES).step_by(unit) {
                if keep() {
                    stored[offset..offset + unit].copy_from_slice(&bytes[offset..offset + unit]);
                }
            }
        }
        state.operations_left = usize::MAX;
    }

    /// Returns the number of blocks written.
    pub(crate) fn writes(&self) -> usize {
        self.0.borrow().writes
    }

    /// Durably overwrites bytes at `offset`, bypassing the I/O path.
    pub(crate) fn poke(&self, offset: u64, bytes: &[u8]) {
        let block = offset / BLOCK_BYTES as u64;
        let offset = (offset % BLOCK_BYTES as u64) as usize;
        let mut content = self.block(block);
        content[offset..offset + bytes.len()].copy_from_slice(bytes);
        let mut state = self.0.borrow_mut();
        state.cached.retain(|(cached, _)| *cached != block);
        state.durable.insert(block, content);
    }

    /// Returns the current contents of a block.
    pub(crate) fn block(&self, block: u64) -> Block {
        let state = self.0.borrow();
        let cached = state.cached.iter().rev().find(|(cached, _)| *cached == block).map(|(_, bytes)| bytes);
        cached.or_else(|| state.durable.get(&block)).copied().unwrap_or([0; BLOCK_BYTES])
    }

    /// Returns all non-zero blocks.
    pub(crate) fn content(&self) -> BTreeMap<u64, Block> {
        let blocks: Vec<u64> = {
            let state = self.0.borrow();
            state.durable.keys().copied().chain(state.cached.iter().map(|(block, _)| *block)).collect()
        };
        let content = blocks.into_iter().map(|block| (block, self.block(block)));
        content.filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0)).collect()
    }

    fn operation(&self, operation: DiskOperation, block: u64) -> Result<(), DiskError> {
        let mut state = self.0.borrow_mut();
        match state.operations_left.checked_sub(1) {
            Some(left) => state.operations_left = left,
            None => return Err(DiskError { operation, block, cause: "simulated power loss".to_owned() }),
        }
        Ok(())
    }
}

impl Disk for MemoryDisk {
    type Buffer = MemoryBuffer;

    fn geometry(&self) -> DiskGeometry {
        self.0.borrow().geometry
    }

    async fn read(&self, block: u64, mut buffer: MemoryBuffer) -> (Result<(), DiskError>, MemoryBuffer) {
        let blocks = self.geometry().blocks;
        let requested = block..block + (buffer.len() / BLOCK_BYTES) as u64;
        if let Some(block) = self.0.borrow().unreadable.range(requested).next() {
            let cause = "simulated bad sector".to_owned();
            return (Err(DiskError { operation: DiskOperation::Read, block: *block, cause }), buffer);
        }
        for (block, out) in (block..).zip(buffer.chunks_exact_mut(BLOCK_BYTES)) {
            assert!(block < blocks, "block {block} is out of range for a disk of {blocks} blocks");
            out.copy_from_slice(&self.block(block));
        }
        (Ok(()), buffer)
    }

    async fn write(&self, block: u64, data: MemoryData) -> Result<(), DiskError> {
        self.operation(DiskOperation::Write, block)?;
        let blocks = self.geometry().blocks;
        for (block, bytes) in (block..).zip(data.chunks_exact(BLOCK_BYTES)) {
            assert!(block < blocks, "block {block} is out of range for a disk of {blocks} blocks");
            let mut state = self.0.borrow_mut();
            state.unreadable.remove(&block);
            state.cached.push((block, bytes.try_into().expect("chunk is one block")));
            state.writes += 1;
        }
        Ok(())
    }

    async fn flush(&self) -> Result<(), DiskError> {
        self.operation(DiskOperation::Flush, 0)?;
        let state = &mut *self.0.borrow_mut();
        state.durable.extend(state.cached.drain(..));
        Ok(())
    }

    async fn reserve(&self, _: Range<u64>) -> Result<(), DiskFull> {
        Ok(())
    }

    async fn discard(&self, _: Range<u64>) -> Result<(), DiskError> {
        Ok(())
    }
}

/// Deterministic source of random booleans.
#[derive(Debug, Clone)]
pub(crate) struct SeededCoin(pub(crate) u64);

impl SeededCoin {
    pub(crate) fn toss(&mut self) -> bool {
        self.0 = SplitMix64::seed_from_u64(self.0).next_u64();
        self.0 >> 63 == 1
    }
}
