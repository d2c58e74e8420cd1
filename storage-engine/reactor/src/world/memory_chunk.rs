//! The unit of storage of a memory disk.
//!
//! A real device moves data by DMA, so a memory disk should cost its core as little as possible. Chunks are
//! page-aligned, because `memcpy` to the 16-byte page offset that `malloc` returns is three times slower on some CPUs.
//! Writes bypass the CPU cache, which avoids reading the old contents and evicting the engine's working set.
//! A chunk moves to a huge page once it has received as many bytes as it holds, so sparse writes waste no memory.

use std::alloc::{Layout, handle_alloc_error};
use std::cell::Cell;
use std::ptr::NonNull;

use io_uring::opcode;

use crate::ops::{Op, no_cleanup};
use crate::sys;

/// Bytes per chunk: one huge page on x86-64.
pub(super) const CHUNK_BYTES: usize = 2 * 1024 * 1024;

/// See madvise(2). Not every C library defines it.
const MADV_COLLAPSE: i32 = 25;

/// Whether the kernel is moving a chunk to a huge page for this core.
#[derive(Default)]
struct IsCollapsing(Cell<bool>);

/// Initially zeroed memory whose pages are allocated when they are first written.
pub(super) struct MemoryChunk {
    memory: NonNull<[u8; CHUNK_BYTES]>,
    /// Bytes written so far, or `None` once a huge page has been requested.
    written: Option<usize>,
}

// SAFETY: the chunk owns its mapping.
unsafe impl Send for MemoryChunk {}

impl MemoryChunk {
    pub(super) fn new() -> Self {
        let memory = sys::map_memory(CHUNK_BYTES);
        let memory = memory.unwrap_or_else(|_| handle_alloc_error(Layout::new::<[u8; CHUNK_BYTES]>()));
        Self { memory: memory.cast(), written: Some(0) }
    }

    /// Like [`Self::new`], but allocates all memory now, as a huge page if possible.
    pub(super) fn preallocated() -> Self {
        let memory = sys::map_huge_pages(CHUNK_BYTES);
        let memory = memory.unwrap_or_else(|_| handle_alloc_error(Layout::new::<[u8; CHUNK_BYTES]>()));
        // SAFETY: the mapping is new, writable and has this size.
        unsafe { memory.write_bytes(0, CHUNK_BYTES) };
        Self { memory: memory.cast(), written: None }
    }

    /// Asks the kernel to move the chunk to a huge page, unless it is still moving another. That can take
    /// milliseconds, so it runs in the background. If it fails, the chunk keeps its small pages.
    #[cold]
    fn request_huge_page(&mut self) {
        let Some(is_collapsing) = crate::try_core_local::<IsCollapsing>() else { return };
        if is_collapsing.0.replace(true) {
            return;
        }
        self.written = None;
        let advice = opcode::Madvise::new(self.memory.as_ptr().cast(), CHUNK_BYTES as _, MADV_COLLAPSE);
        // SAFETY: the advice changes no contents, so it is harmless even after the chunk has been unmapped.
        let collapse = unsafe { Op::submit((), no_cleanup, |_| advice.build()) };
        crate::spawn(async move {
            let _best_effort = collapse.await;
            is_collapsing.0.set(false);
        });
    }

    pub(super) fn bytes(&self) -> &[u8] {
        // SAFETY: the chunk owns the mapping, which is initialized.
        unsafe { self.memory.as_ref() }
    }

    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        match &mut self.written {
            Some(CHUNK_BYTES..) => self.request_huge_page(),
            Some(written) => *written += data.len(),
            None => {}
        }
        // SAFETY: as above, and `self` is borrowed mutably.
        let bytes = unsafe { self.memory.as_mut() };
        let destination = &mut bytes[offset..offset + data.len()];
        // Without optimization, the loop is far slower than `memcpy`.
        #[cfg(target_arch = "x86_64")]
        if (!cfg!(debug_assertions) || cfg!(test)) && is_x86_feature_detected!("avx") {
            // SAFETY: the CPU has AVX.
            return unsafe { copy_uncached(destination, data) };
        }
        destination.copy_from_slice(data);
    }
}

/// Like `copy_from_slice`, but bypasses the cache if `destination` is aligned.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx")]
fn copy_uncached(destination: &mut [u8], data: &[u8]) {
    use std::arch::x86_64::{__m256i, _mm_sfence, _mm256_loadu_si256, _mm256_stream_si256};
    // SAFETY: any bytes are a valid vector.
    let ([], groups, []) = (unsafe { destination.align_to_mut::<[__m256i; 4]>() }) else {
        return destination.copy_from_slice(data);
    };
    for (group, sources) in groups.iter_mut().zip(data.as_chunks::<32>().0.as_chunks::<4>().0) {
        for (vector, source) in group.iter_mut().zip(sources) {
            // SAFETY: both have 32 bytes, and only the store needs alignment. The fence precedes any later access.
            unsafe { _mm256_stream_si256(vector, _mm256_loadu_si256(source.as_ptr().cast())) };
        }
    }
    _mm_sfence();
}

impl Drop for MemoryChunk {
    fn drop(&mut self) {
        // SAFETY: this is the mapping created in `new`.
        unsafe { sys::unmap_memory(self.memory.cast(), CHUNK_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_changes_exactly_its_range() {
        let mut chunk = MemoryChunk::new();
        let mut expected = vec![0; CHUNK_BYTES];
        let data: Vec<u8> = (1..=251).cycle().take(8193).collect();
        for (offset, data) in [(4096, &data[1..]), (CHUNK_BYTES - 4096, &data[..4096]), (5, &data[..100])] {
            chunk.write(offset, data);
            expected[offset..offset + data.len()].copy_from_slice(data);
        }
        assert!(chunk.bytes() == expected);
    }
}
