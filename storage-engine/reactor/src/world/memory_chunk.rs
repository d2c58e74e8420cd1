//! The unit of storage of a memory disk.
//!
//! A real device moves data by DMA, so a memory disk should cost its core as little as possible. Chunks are
//! page-aligned, because `memcpy` to the 16-byte page offset that `malloc` returns is three times slower on some CPUs.
//! Writes bypass the CPU cache, which avoids reading the old contents and evicting the engine's working set.

use std::alloc::{Layout, handle_alloc_error};
use std::ptr::NonNull;

use crate::sys;

/// Bytes per chunk: less than an extent, so that lanes never share a chunk.
pub(super) const CHUNK_BYTES: usize = 1024 * 1024;

/// Initially zeroed memory whose pages are allocated when they are first written.
pub(super) struct MemoryChunk(NonNull<[u8; CHUNK_BYTES]>);

// SAFETY: the chunk owns its mapping.
unsafe impl Send for MemoryChunk {}

impl MemoryChunk {
    pub(super) fn new() -> Self {
        let memory = sys::map_memory(CHUNK_BYTES);
        Self(memory.unwrap_or_else(|_| handle_alloc_error(Layout::new::<[u8; CHUNK_BYTES]>())).cast())
    }

    pub(super) fn bytes(&self) -> &[u8] {
        // SAFETY: the chunk owns the mapping, which is initialized.
        unsafe { self.0.as_ref() }
    }

    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        // SAFETY: as above, and `self` is borrowed mutably.
        let bytes = unsafe { self.0.as_mut() };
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
        unsafe { sys::unmap_memory(self.0.cast(), CHUNK_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_changes_exactly_its_range() {
        let (mut chunk, mut expected) = (MemoryChunk::new(), vec![0; CHUNK_BYTES]);
        let data: Vec<u8> = (1..=251).cycle().take(8193).collect();
        for (offset, data) in [(4096, &data[1..]), (CHUNK_BYTES - 4096, &data[..4096]), (5, &data[..100])] {
            chunk.write(offset, data);
            expected[offset..offset + data.len()].copy_from_slice(data);
        }
        assert!(chunk.bytes() == expected);
    }
}
