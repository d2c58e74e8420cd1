//! Aligned I/O buffers, from the arena or from the heap.
//!
//! A buffer can be moved to another core, used with that core's ring, and dropped there; it returns to its owner
//! through a lock-free queue. Allocation is a `Vec::pop`. Nothing waits for a buffer: when a size class is
//! exhausted, callers use the heap.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::{fmt, slice};

use crate::arena::{Arena, Pool};
use crate::context::{try_with_core, with_core};
use crate::core_id::CoreId;

pub use crate::arena::{ALIGNMENT, BufferCounts, CLASS_BYTES};

/// Size class that marks a heap-allocated buffer.
const HEAP: u8 = u8::MAX;

impl BufferCounts {
    /// Returns the buffer counts of the current core.
    ///
    /// # Panics
    /// If called outside a data core.
    pub fn current() -> Self {
        with_core(|core| core.pool.counts())
    }
}

/// An aligned buffer. Its bytes are initialized but may contain data from a previous use.
pub struct IoBuf {
    address: NonNull<u8>,
    len: u32,
    /// Index within the size class, or the page count for a heap buffer.
    index: u32,
    class: u8,
    owner: CoreId,
    /// The arena outlives its buffers: `Cores::stop` leaks it if any buffer is outstanding.
    arena: *const Arena,
}

// SAFETY: a buffer owns its memory exclusively, and releasing it from another thread uses only lock-free queues.
unsafe impl Send for IoBuf {}
// SAFETY: a shared reference only reads the bytes.
unsafe impl Sync for IoBuf {}

impl IoBuf {
    /// Takes a buffer of length `len` from the current core's pool. Returns `None` if the pool is exhausted or `len`
    /// exceeds the largest class (128 KiB).
    pub fn take(len: usize) -> Option<IoBuf> {
        let class = class_for(len)?;
        with_core(|core| {
            let buffer = IoBuf::from_pool(&core.pool, class, len);
            if buffer.is_none() && class == 0 { IoBuf::from_pool(&core.pool, 1, len) } else { buffer }
        })
    }

    /// `len` must not exceed the size of `class`.
    #[inline(always)]
    fn from_pool(pool: &Pool, class: usize, len: usize) -> Option<IoBuf> {
        let index = pool.take(class)?;
        Some(IoBuf {
            address: pool.arena().address(pool.core(), class, index),
            len: len as u32,
            index,
            class: class as u8,
            owner: pool.core(),
            arena: Arc::as_ptr(pool.arena()),
        })
    }

    /// Like [`IoBuf::take`], but falls back to the heap. The caller must bound its own usage.
    #[inline]
    pub fn allocate(len: usize) -> IoBuf {
        IoBuf::take(len).unwrap_or_else(|| IoBuf::heap(len))
    }

    /// Like [`IoBuf::take`], but succeeds only while more than half of the size class is free. For work that can be
    /// deferred.
    pub fn take_spare(len: usize) -> Option<IoBuf> {
        let class = class_for(len)?;
        let mostly_free = with_core(|core| core.pool.is_mostly_free(class));
        if mostly_free { IoBuf::take(len) } else { None }
    }

    /// Allocates a zeroed, aligned, unregistered buffer on the heap. Works on any thread. `len` is capped at just under
    /// 4 GiB; the capacity is rounded up to whole pages.
    pub fn heap(len: usize) -> IoBuf {
        let len = len.min(u32::MAX as usize - ALIGNMENT);
        let pages = len.div_ceil(ALIGNMENT).max(1) as u32;
        let layout = heap_layout(pages);
        // SAFETY: the layout is never empty.
        let memory = unsafe { alloc_zeroed(layout) };
        let Some(address) = NonNull::new(memory) else { handle_alloc_error(layout) };
        IoBuf {
            address,
            len: len as u32,
            index: pages,
            class: HEAP,
            owner: CoreId(0),
            arena: std::ptr::null(),
        }
    }

    /// Returns the capacity in bytes.
    #[inline]
    pub fn capacity(&self) -> usize {
        match CLASS_BYTES.get(self.class as usize) {
            Some(&bytes) => bytes,
            None => heap_layout(self.index).size(),
        }
    }

    /// Sets the length, capped at the capacity. Newly exposed bytes may contain data from a previous use.
    #[inline]
    pub fn set_len(&mut self, len: usize) {
        self.len = len.min(self.capacity()) as u32;
    }

    #[inline]
    pub(crate) fn is_on_heap(&self) -> bool {
        self.class == HEAP
    }

    #[inline]
    pub(crate) fn pointer(&self) -> *mut u8 {
        self.address.as_ptr()
    }

    /// Returns the arena's reference count for this buffer, or `None` for a heap buffer. The pointer is valid for the
    /// buffer's lifetime.
    #[inline]
    pub(crate) fn ref_count(&self) -> Option<NonNull<AtomicU32>> {
        if self.is_on_heap() {
            return None;
        }
        // SAFETY: the arena outlives its buffers.
        let arena = unsafe { &*self.arena };
        Some(NonNull::from(arena.ref_count(self.owner, self.class as usize, self.index)))
    }

    /// Returns the index of the registered region containing the buffer, for fixed reads and writes on the current
    /// core.
    #[inline]
    pub(crate) fn fixed_index(&self) -> Option<u16> {
        if self.is_on_heap() {
            return None;
        }
        with_core(|core| {
            let same = std::ptr::eq(self.arena, Arc::as_ptr(core.pool.arena()));
            (same && core.pool.is_registered()).then_some(self.owner.0)
        })
    }
}

fn heap_layout(pages: u32) -> Layout {
    Layout::from_size_align(pages as usize * ALIGNMENT, ALIGNMENT).expect("the size is at most 4 GiB")
}

#[inline]
fn class_for(len: usize) -> Option<usize> {
    CLASS_BYTES.iter().position(|&bytes| len <= bytes)
}

impl Deref for IoBuf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: these bytes are initialized and owned exclusively by the buffer.
        unsafe { slice::from_raw_parts(self.address.as_ptr(), self.len as usize) }
    }
}

impl DerefMut for IoBuf {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and `self` is borrowed mutably.
        unsafe { slice::from_raw_parts_mut(self.address.as_ptr(), self.len as usize) }
    }
}

impl fmt::Debug for IoBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IoBuf").field("len", &self.len).field("owner", &self.owner).finish_non_exhaustive()
    }
}

impl Drop for IoBuf {
    fn drop(&mut self) {
        if self.is_on_heap() {
            // SAFETY: allocated in `heap` with this layout.
            unsafe { dealloc(self.address.as_ptr(), heap_layout(self.index)) };
            return;
        }
        let class = self.class as usize;
        let released_locally = try_with_core(|core| {
            let is_owner = core.id == self.owner && std::ptr::eq(self.arena, Arc::as_ptr(core.pool.arena()));
            if is_owner {
                core.pool.release(class, self.index);
            }
            is_owner
        });
        if released_locally == Some(true) {
            return;
        }
        // SAFETY: the arena outlives its buffers.
        let arena = unsafe { &*self.arena };
        arena.release(self.owner, class, self.index);
    }
}
