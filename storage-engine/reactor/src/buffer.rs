//! Aligned I/O buffers from one arena that is partitioned among the cores and registered with every ring.
//!
//! A buffer can be moved to another core, used with that core's ring, and dropped there; it returns to its owner
//! through a lock-free queue. Allocation is a `Vec::pop`. Nothing waits for a buffer: when a size class is
//! exhausted, callers use the heap.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use crossbeam_queue::ArrayQueue;

use crate::{CoreId, core, sys};

/// Sizes of arena buffers, in bytes: a block, an in-capsule transfer, a slice of a large transfer.
pub const CLASS_BYTES: [usize; 3] = [4 * 1024, 16 * 1024, 128 * 1024];

/// Alignment of every buffer: that of the strictest device, and of a page.
pub const ALIGNMENT: usize = 4096;

/// Size class that marks a heap-allocated buffer.
const HEAP: u8 = u8::MAX;

/// Number of buffers per core in each size class.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BufferCounts {
    /// Buffers of 4 KiB.
    pub blocks: u32,
    /// Buffers of 16 KiB.
    pub capsules: u32,
    /// Buffers of 128 KiB.
    pub slices: u32,
}

impl Default for BufferCounts {
    /// 64 MiB per core: 4096 small commands in flight and 320 slices of large ones.
    fn default() -> Self {
        Self { blocks: 4096, capsules: 512, slices: 320 }
    }
}

impl BufferCounts {
    fn for_class(self, class: usize) -> u32 {
        [self.blocks, self.capsules, self.slices][class]
    }

    /// Returns the buffer counts of the current core.
    ///
    /// # Panics
    /// If called outside a data core.
    pub fn current() -> Self {
        core::with(|core| core.pool.arena.counts)
    }

    fn buffers(self) -> usize {
        (0..CLASS_BYTES.len()).map(|class| self.for_class(class) as usize).sum()
    }

    /// Returns the total size of one core's buffers, in bytes.
    pub fn bytes(self) -> usize {
        (0..CLASS_BYTES.len()).map(|class| self.for_class(class) as usize * CLASS_BYTES[class]).sum()
    }
}

/// The memory of all cores' buffers.
pub(crate) struct Arena {
    base: NonNull<u8>,
    counts: BufferCounts,
    cores: Vec<ReturnQueues>,
    /// One reference count per buffer, used while it is frozen. Preallocated so that sharing a buffer does not
    /// allocate.
    ref_counts: Box<[RefCount]>,
}

/// Occupies a cache line, because neighboring buffers are used by different cores.
#[derive(Default)]
#[repr(align(64))]
struct RefCount(AtomicU32);

/// Queues through which other threads return a core's buffers.
struct ReturnQueues {
    returned: [ArrayQueue<u32>; CLASS_BYTES.len()],
}

// SAFETY: the arena never dereferences `base`. Memory is accessed through buffers, which own disjoint ranges.
unsafe impl Send for Arena {}
// SAFETY: as above; all other fields are `Sync`.
unsafe impl Sync for Arena {}

impl Arena {
    pub(crate) fn new(counts: BufferCounts, core_count: usize) -> std::io::Result<Self> {
        let base = sys::map_huge_pages((counts.bytes() * core_count).max(ALIGNMENT))?;
        let queue = |class| ArrayQueue::new(counts.for_class(class).max(1) as usize);
        let cores = (0..core_count).map(|_| ReturnQueues { returned: std::array::from_fn(queue) }).collect();
        let ref_counts = (0..counts.buffers() * core_count).map(|_| RefCount::default()).collect();
        Ok(Self { base, counts, cores, ref_counts })
    }

    /// Returns the memory regions to register with every ring, indexed by owning core.
    pub(crate) fn regions(&self) -> Vec<libc::iovec> {
        let bytes = self.counts.bytes();
        (0..self.cores.len())
            .map(|core| libc::iovec {
                iov_base: self.base.as_ptr().wrapping_add(core * bytes).cast(),
                iov_len: bytes,
            })
            .collect()
    }

    pub(crate) fn bytes_per_core(&self) -> usize {
        self.counts.bytes()
    }

    fn address(&self, core: CoreId, class: usize, index: u32) -> NonNull<u8> {
        let class_start: usize =
            (0..class).map(|smaller| self.counts.for_class(smaller) as usize * CLASS_BYTES[smaller]).sum();
        let offset = core.index() * self.counts.bytes() + class_start + index as usize * CLASS_BYTES[class];
        // SAFETY: `index` is below the class's count, so the offset is within the mapping.
        unsafe { self.base.add(offset) }
    }
}

impl Arena {
    /// Returns a buffer's index across all cores and size classes.
    fn global_index(&self, core: CoreId, class: usize, index: u32) -> usize {
        let class_start: usize = (0..class).map(|smaller| self.counts.for_class(smaller) as usize).sum();
        core.index() * self.counts.buffers() + class_start + index as usize
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        // SAFETY: the arena is only dropped when no buffer is outstanding (see `Pool` and `Cores::stop`) and the rings
        // that registered it are closed.
        unsafe { sys::unmap_memory(self.base, (self.counts.bytes() * self.cores.len()).max(ALIGNMENT)) };
    }
}

/// Per-core buffer allocator.
pub(crate) struct Pool {
    arena: Arc<Arena>,
    core: CoreId,
    free: RefCell<[Vec<u32>; CLASS_BYTES.len()]>,
    /// Whether the arena is registered with the ring, which enables fixed reads and writes.
    registered: Cell<bool>,
}

impl Pool {
    pub(crate) fn new(arena: Arc<Arena>, core: CoreId) -> Self {
        // Low addresses last, so that they are handed out first and stay in the cache.
        let free = std::array::from_fn(|class| (0..arena.counts.for_class(class)).rev().collect());
        Self { arena, core, free: RefCell::new(free), registered: Cell::new(false) }
    }

    pub(crate) fn set_registered(&self) {
        self.registered.set(true);
    }

    fn take(&self, class: usize) -> Option<IoBuf> {
        let returned = &self.arena.cores[self.core.index()].returned[class];
        // Reuse returned buffers first. Otherwise the whole pool ends up in that FIFO queue and misses the cache.
        let index = if returned.is_empty() { None } else { returned.pop() };
        Some(self.buffer(class, index.or_else(|| self.free.borrow_mut()[class].pop())?))
    }

    fn is_mostly_free(&self, class: usize) -> bool {
        let local_free = self.free.borrow()[class].len();
        let threshold = self.arena.counts.for_class(class) as usize / 2;
        // Also count buffers that other cores have returned.
        local_free > threshold
            || local_free + self.arena.cores[self.core.index()].returned[class].len() > threshold
    }

    fn buffer(&self, class: usize, index: u32) -> IoBuf {
        IoBuf {
            address: self.arena.address(self.core, class, index),
            len: CLASS_BYTES[class] as u32,
            index,
            class: class as u8,
            owner: self.core,
            arena: Arc::as_ptr(&self.arena),
        }
    }

    /// Returns the number of this core's buffers still in use. Called after all cores have stopped.
    pub(crate) fn outstanding(&self) -> usize {
        let queues = &self.arena.cores[self.core.index()];
        let free = self.free.borrow();
        (0..CLASS_BYTES.len())
            .map(|class| {
                self.arena.counts.for_class(class) as usize - free[class].len() - queues.returned[class].len()
            })
            .sum()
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
        core::with(|core| {
            let mut buffer =
                core.pool.take(class).or_else(|| if class == 0 { core.pool.take(1) } else { None })?;
            buffer.len = len as u32;
            Some(buffer)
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
        let mostly_free = core::with(|core| core.pool.is_mostly_free(class));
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
        let owner = CoreId(0);
        let arena = std::ptr::null();
        IoBuf { address, len: len as u32, index: pages, class: HEAP, owner, arena }
    }

    /// Returns the capacity in bytes.
    pub fn capacity(&self) -> usize {
        match CLASS_BYTES.get(self.class as usize) {
            Some(&bytes) => bytes,
            None => heap_layout(self.index).size(),
        }
    }

    /// Sets the length, capped at the capacity. Newly exposed bytes may contain data from a previous use.
    pub fn set_len(&mut self, len: usize) {
        self.len = len.min(self.capacity()) as u32;
    }

    pub(crate) fn pointer(&self) -> *mut u8 {
        self.address.as_ptr()
    }

    /// Returns the arena's reference count for this buffer, or `None` for a heap buffer. The pointer is valid for the
    /// buffer's lifetime.
    pub(crate) fn ref_count(&self) -> Option<NonNull<AtomicU32>> {
        if self.class == HEAP {
            return None;
        }
        // SAFETY: the arena outlives its buffers.
        let arena = unsafe { &*self.arena };
        let global_index = arena.global_index(self.owner, self.class as usize, self.index);
        arena.ref_counts.get(global_index).map(|count| NonNull::from(&count.0))
    }

    /// Returns the index of the registered region containing the buffer, for fixed reads and writes on the current
    /// core.
    pub(crate) fn fixed_index(&self) -> Option<u16> {
        if self.class == HEAP {
            return None;
        }
        core::with(|core| {
            let same = std::ptr::eq(self.arena, Arc::as_ptr(&core.pool.arena));
            (same && core.pool.registered.get()).then_some(self.owner.0)
        })
    }
}

fn heap_layout(pages: u32) -> Layout {
    // The layout is always valid: the alignment is a power of two and the size is at most 4 GiB.
    Layout::from_size_align(pages as usize * ALIGNMENT, ALIGNMENT).unwrap_or(Layout::new::<[u8; ALIGNMENT]>())
}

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
        if self.class == HEAP {
            // SAFETY: allocated in `heap` with this layout.
            unsafe { dealloc(self.address.as_ptr(), heap_layout(self.index)) };
            return;
        }
        let class = self.class as usize;
        let released_locally = core::try_with(|core| {
            let is_owner = core.id == self.owner && std::ptr::eq(self.arena, Arc::as_ptr(&core.pool.arena));
            if is_owner {
                core.pool.free.borrow_mut()[class].push(self.index);
            }
            is_owner
        });
        if released_locally == Some(true) {
            return;
        }
        // SAFETY: the arena outlives its buffers.
        let arena = unsafe { &*self.arena };
        let queues = &arena.cores[self.owner.index()];
        // Cannot fail: the queue has capacity for every buffer of its class.
        let _ = queues.returned[class].push(self.index);
    }
}
