//! A non-persistent in-memory disk for tests, demos and benchmarks. Memory is allocated in chunks on first write and
//! freed on discard, unless it is preallocated.
//!
//! All cores share the disk, with one lock per chunk. Lanes share few chunks, so the locks are rarely contended.

use std::fmt;
use std::future::{Future, ready};
use std::ops::Range;
use std::sync::Arc;

use ashlar_io::{BLOCK_BYTES, Disk, DiskError, DiskFull, DiskGeometry, DiskOperation, Tearing};
use parking_lot::{Mutex, MutexGuard};

use super::disk::check_bounds;
use super::memory_chunk::{CHUNK_BYTES, MemoryChunk};
use crate::buffer::IoBuf;
use crate::frozen::FrozenBuf;

const CHUNK_BLOCKS: u64 = (CHUNK_BYTES / BLOCK_BYTES) as u64;

/// The contents of a chunk. An unallocated chunk reads as zeroes.
type Chunk = Option<MemoryChunk>;

/// An in-memory disk. Clones share the data and can be used on any core.
#[derive(Clone)]
pub struct MemoryDisk {
    shared: Arc<MemoryDiskInner>,
}

struct MemoryDiskInner {
    blocks: u64,
    is_preallocated: bool,
    chunks: Box<[Mutex<Chunk>]>,
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryDisk").field("blocks", &self.shared.blocks).finish_non_exhaustive()
    }
}

impl MemoryDisk {
    /// Creates a zeroed disk of `blocks` blocks.
    pub fn new(blocks: u64) -> Self {
        let chunks = (0..blocks.div_ceil(CHUNK_BLOCKS)).map(|_| Mutex::default()).collect();
        Self { shared: Arc::new(MemoryDiskInner { blocks, is_preallocated: false, chunks }) }
    }

    /// Like [`Self::new`], but allocates all memory now and ignores discards. As on a drive, a first write then takes
    /// no more CPU time than an overwrite.
    pub fn preallocated(blocks: u64) -> Self {
        let chunk = |_| Mutex::new(Some(MemoryChunk::preallocated()));
        let chunks = (0..blocks.div_ceil(CHUNK_BLOCKS)).map(chunk).collect();
        Self { shared: Arc::new(MemoryDiskInner { blocks, is_preallocated: true, chunks }) }
    }

    /// Returns the number of bytes currently allocated.
    pub fn memory_bytes(&self) -> u64 {
        let allocated = self.shared.chunks.iter().filter(|chunk| chunk.lock().is_some()).count();
        allocated as u64 * CHUNK_BYTES as u64
    }

    /// Calls `f` for each chunk that overlaps the `len` bytes starting at `block`, passing the byte range within the
    /// chunk and the matching range within the transfer.
    fn for_each_chunk(
        &self,
        block: u64,
        len: usize,
        mut f: impl FnMut(MutexGuard<'_, Chunk>, Range<usize>, Range<usize>),
    ) {
        let mut next_block = block;
        let mut done = 0;
        while done < len {
            let offset = (next_block % CHUNK_BLOCKS) as usize * BLOCK_BYTES;
            let count = (CHUNK_BYTES - offset).min(len - done);
            // The caller has checked the bounds.
            let Some(chunk) = self.shared.chunks.get((next_block / CHUNK_BLOCKS) as usize) else { return };
            f(chunk.lock(), offset..offset + count, done..done + count);
            done += count;
            next_block += (count / BLOCK_BYTES) as u64;
        }
    }
}

impl Disk for MemoryDisk {
    type Buffer = IoBuf;

    fn geometry(&self) -> DiskGeometry {
        // Report no volatile cache: a flush could not make the data durable anyway.
        DiskGeometry {
            blocks: self.shared.blocks,
            volatile_cache: false,
            fua: false,
            tearing: Tearing::Atomic,
            discard: true,
            sparse: false,
        }
    }

    fn read(&self, block: u64, mut buffer: IoBuf) -> impl Future<Output = (Result<(), DiskError>, IoBuf)> {
        if let Err(error) = check_bounds(self.shared.blocks, DiskOperation::Read, block, buffer.len()) {
            return ready((Err(error), buffer));
        }
        self.for_each_chunk(block, buffer.len(), |chunk, from, to| match &*chunk {
            Some(chunk) => buffer[to].copy_from_slice(&chunk.bytes()[from]),
            None => buffer[to].fill(0),
        });
        ready((Ok(()), buffer))
    }

    fn write(&self, block: u64, data: FrozenBuf) -> impl Future<Output = Result<(), DiskError>> {
        if let Err(error) = check_bounds(self.shared.blocks, DiskOperation::Write, block, data.len()) {
            return ready(Err(error));
        }
        self.for_each_chunk(block, data.len(), |mut chunk, to, from| {
            chunk.get_or_insert_with(MemoryChunk::new).write(to.start, &data[from]);
        });
        ready(Ok(()))
    }

    async fn flush(&self) -> Result<(), DiskError> {
        Ok(())
    }

    async fn reserve(&self, _: Range<u64>) -> Result<(), DiskFull> {
        Ok(())
    }

    async fn discard(&self, blocks: Range<u64>) -> Result<(), DiskError> {
        if self.shared.is_preallocated {
            return Ok(());
        }
        // Free fully covered chunks. Partially covered chunks keep their contents.
        let end = blocks.end.min(self.shared.blocks);
        let last = if end == self.shared.blocks { end.div_ceil(CHUNK_BLOCKS) } else { end / CHUNK_BLOCKS };
        for index in blocks.start.div_ceil(CHUNK_BLOCKS)..last {
            if let Some(chunk) = self.shared.chunks.get(index as usize) {
                *chunk.lock() = None;
            }
        }
        Ok(())
    }
}
