//! Per-core block storage: memory chunks indexed by a two-level table.
//!
//! Offsets are shard-relative and dense. A 64 KiB chunk is allocated on first write and freed when its last written
//! block is cleared, so a sparse multi-TiB namespace uses memory only for written data. Unwritten blocks always contain
//! zeroes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::backend::BackendError;

/// Granularity at which writes are tracked: one store block.
const BLOCK_BYTES: usize = 4096;

/// Unit of allocation: large enough that a 128 KiB slice is two or three copies, small enough for sparse use.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;

/// Chunks of one leaf of the table: 256 MiB of namespace in 16 KiB.
const LEAF_CHUNKS: usize = 4096;

/// Chunks and leaves visited per clearing step: about 20 µs of freeing or zeroing (NVME N10).
const STEP_CHUNKS: usize = 16;
const STEP_LEAVES: usize = 1024;

/// Memory usage and limit of a namespace, shared by all cores.
#[derive(Debug)]
pub(super) struct Budget {
    used: AtomicU64,
    limit: u64,
}

impl Budget {
    pub(super) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { used: AtomicU64::new(0), limit })
    }

    fn try_reserve(&self) -> bool {
        let bytes = CHUNK_BYTES as u64;
        let before = self.used.fetch_add(bytes, Ordering::Relaxed);
        let fits = before.saturating_add(bytes) <= self.limit;
        if !fits {
            self.used.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    fn release(&self) {
        self.used.fetch_sub(CHUNK_BYTES as u64, Ordering::Relaxed);
    }

    #[cfg(test)]
    fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
struct Chunk {
    bytes: Box<[u8]>,
    /// One bit per block.
    written: u16,
}

/// One-based index into [`Shard::chunks`]; zero means unallocated.
type ChunkSlot = u32;

/// The blocks owned by one core.
#[derive(Debug)]
pub(super) struct Shard {
    table: Vec<Option<Box<[ChunkSlot]>>>,
    chunks: Vec<Chunk>,
    free: Vec<ChunkSlot>,
    budget: Arc<Budget>,
}

/// The part of a range that lies in one chunk.
struct ChunkSpan {
    chunk: usize,
    /// Offset in the chunk.
    start: usize,
    len: usize,
}

/// Splits a range at chunk boundaries.
fn spans(offset: u64, len: usize) -> impl Iterator<Item = ChunkSpan> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == len {
            return None;
        }
        let position = offset + done as u64;
        let start = (position % CHUNK_BYTES as u64) as usize;
        let span = ChunkSpan {
            chunk: (position / CHUNK_BYTES as u64) as usize,
            start,
            len: (CHUNK_BYTES - start).min(len - done),
        };
        done += span.len;
        Some(span)
    })
}

/// Returns the bitmask of blocks that a span overlaps.
fn touched(start: usize, len: usize) -> u16 {
    let first = start / BLOCK_BYTES;
    let last = (start + len - 1) / BLOCK_BYTES;
    bits(first, last + 1)
}

/// Returns the bitmask of blocks that a span covers completely.
fn covered(start: usize, len: usize) -> u16 {
    let first = start.div_ceil(BLOCK_BYTES);
    let end = (start + len) / BLOCK_BYTES;
    if first < end { bits(first, end) } else { 0 }
}

/// Returns a mask with bits `from..to` set; `to` is at most 16.
fn bits(from: usize, to: usize) -> u16 {
    (((1u32 << to) - 1) & !((1u32 << from) - 1)) as u16
}

impl Shard {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self { table: Vec::new(), chunks: Vec::new(), free: Vec::new(), budget }
    }

    pub(super) fn budget(&self) -> Arc<Budget> {
        Arc::clone(&self.budget)
    }

    fn slot(&self, chunk: usize) -> Option<usize> {
        let leaf = self.table.get(chunk / LEAF_CHUNKS)?.as_deref()?;
        match leaf[chunk % LEAF_CHUNKS] {
            0 => None,
            slot => Some(slot as usize - 1),
        }
    }

    /// Returns whether all blocks in the range are unwritten.
    pub(super) fn is_unwritten(&self, offset: u64, len: usize) -> bool {
        spans(offset, len).all(|span| {
            self.slot(span.chunk)
                .is_none_or(|slot| self.chunks[slot].written & touched(span.start, span.len) == 0)
        })
    }

    /// Reads the bytes at `offset` into `out`.
    pub(super) fn read(&self, offset: u64, out: &mut [u8]) {
        let mut done = 0;
        for span in spans(offset, out.len()) {
            let into = &mut out[done..done + span.len];
            match self.slot(span.chunk) {
                Some(slot) => {
                    into.copy_from_slice(&self.chunks[slot].bytes[span.start..span.start + span.len])
                }
                None => into.fill(0),
            }
            done += span.len;
        }
    }

    /// Writes `data` at `offset`. If memory runs out, a prefix may have been written.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut done = 0;
        for span in spans(offset, data.len()) {
            let slot = match self.slot(span.chunk) {
                Some(slot) => slot,
                None => self.allocate(span.chunk).ok_or(BackendError::CapacityExceeded)?,
            };
            let chunk = &mut self.chunks[slot];
            chunk.bytes[span.start..span.start + span.len].copy_from_slice(&data[done..done + span.len]);
            chunk.written |= touched(span.start, span.len);
            done += span.len;
        }
        Ok(())
    }

    fn allocate(&mut self, chunk: usize) -> Option<usize> {
        let leaf_index = chunk / LEAF_CHUNKS;
        if leaf_index >= self.table.len() {
            self.table.try_reserve(leaf_index + 1 - self.table.len()).ok()?;
            self.table.resize_with(leaf_index + 1, || None);
        }
        if !self.budget.try_reserve() {
            return None;
        }
        let mut bytes = Vec::new();
        if bytes.try_reserve_exact(CHUNK_BYTES).is_err() || self.chunks.len() >= ChunkSlot::MAX as usize - 1 {
            self.budget.release();
            return None;
        }
        bytes.resize(CHUNK_BYTES, 0);
        let new = Chunk { bytes: bytes.into_boxed_slice(), written: 0 };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.chunks[slot as usize - 1] = new;
                slot
            }
            None => {
                self.chunks.push(new);
                self.chunks.len() as ChunkSlot
            }
        };
        let leaf = self.table[leaf_index].get_or_insert_with(|| vec![0; LEAF_CHUNKS].into_boxed_slice());
        leaf[chunk % LEAF_CHUNKS] = slot;
        Some(slot as usize - 1)
    }

    /// Clears a bounded prefix of `from..end` and returns the position reached.
    pub(super) fn clear_step(&mut self, from: u64, end: u64) -> u64 {
        let mut position = from;
        let leaf_bytes = (LEAF_CHUNKS * CHUNK_BYTES) as u64;
        let mut chunks = 0;
        let mut leaves = 0;
        while position < end && chunks < STEP_CHUNKS && leaves < STEP_LEAVES {
            let leaf = (position / leaf_bytes) as usize;
            if leaf >= self.table.len() {
                return end;
            }
            let leaf_end = (leaf as u64 + 1) * leaf_bytes;
            if self.table[leaf].is_none() {
                position = leaf_end.min(end);
                leaves += 1;
                continue;
            }
            // Scanning empty entries is cheap, so a whole leaf of them counts as one chunk.
            let stop = leaf_end.min(end);
            while position < stop && chunks < STEP_CHUNKS {
                let next = (position / CHUNK_BYTES as u64 + 1) * CHUNK_BYTES as u64;
                let until = next.min(stop);
                if self.clear_span(position, (until - position) as usize) {
                    chunks += 1;
                }
                position = until;
            }
            chunks += 1;
        }
        position
    }

    /// Clears a span within one chunk. Returns whether the chunk was allocated.
    fn clear_span(&mut self, offset: u64, len: usize) -> bool {
        let number = (offset / CHUNK_BYTES as u64) as usize;
        let start = (offset % CHUNK_BYTES as u64) as usize;
        let Some(slot) = self.slot(number) else { return false };
        let chunk = &mut self.chunks[slot];
        chunk.written &= !covered(start, len);
        if chunk.written != 0 {
            chunk.bytes[start..start + len].fill(0);
            return true;
        }
        chunk.bytes = Box::default();
        if let Some(leaf) = self.table[number / LEAF_CHUNKS].as_deref_mut() {
            leaf[number % LEAF_CHUNKS] = 0;
        }
        // `allocate` guarantees that the index fits in 32 bits.
        self.free.push(slot as ChunkSlot + 1);
        self.budget.release();
        true
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        for _ in self.free.len()..self.chunks.len() {
            self.budget.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clear(shard: &mut Shard, from: u64, end: u64) -> usize {
        let mut position = from;
        let mut steps = 0;
        while position < end {
            let next = shard.clear_step(position, end);
            assert!(next > position && next <= end);
            position = next;
            steps += 1;
        }
        steps
    }

    #[test]
    fn chunk_is_freed_with_its_last_written_block() {
        let budget = Budget::new(u64::MAX);
        let mut shard = Shard::new(Arc::clone(&budget));
        shard.write(CHUNK_BYTES as u64 - 512, &[1; 1024]).expect("write to shard");
        assert_eq!(budget.used(), 2 * CHUNK_BYTES as u64);
        clear(&mut shard, 0, CHUNK_BYTES as u64);
        assert_eq!(budget.used(), CHUNK_BYTES as u64);
        assert!(shard.is_unwritten(0, CHUNK_BYTES));
        assert!(!shard.is_unwritten(0, CHUNK_BYTES + 1));
        drop(shard);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn partial_block_clear_preserves_adjacent_data() {
        let mut shard = Shard::new(Budget::new(u64::MAX));
        shard.write(0, &[7; 8192]).expect("write to shard");
        clear(&mut shard, 512, 4096 + 512);
        let mut out = [9; 8192];
        shard.read(0, &mut out);
        assert!(out[..512].iter().all(|&byte| byte == 7));
        assert!(out[512..4608].iter().all(|&byte| byte == 0));
        assert!(out[4608..].iter().all(|&byte| byte == 7));
    }

    #[test]
    fn exhausted_budget_rejects_only_new_chunks() {
        let mut shard = Shard::new(Budget::new(CHUNK_BYTES as u64));
        shard.write(0, &[1; 4096]).expect("write first chunk");
        let result = shard.write(CHUNK_BYTES as u64, &[1; 4096]);
        assert!(matches!(result, Err(BackendError::CapacityExceeded)));
        shard.write(4096, &[2; 4096]).expect("write to allocated chunk");
        clear(&mut shard, 0, CHUNK_BYTES as u64);
        shard.write(CHUNK_BYTES as u64, &[1; 4096]).expect("write after freeing a chunk");
    }

    #[test]
    fn clearing_a_huge_sparse_range_takes_few_steps() {
        let mut shard = Shard::new(Budget::new(u64::MAX));
        let end = 16u64 << 40;
        shard.write(end - 4096, &[1; 4096]).expect("write to shard");
        let steps = clear(&mut shard, 0, end);
        assert!(steps < 100, "{steps} steps");
        assert!(shard.is_unwritten(end - 4096, 4096));
    }
}
