//! The memory of I/O buffers: one arena that is partitioned among the cores and registered with every ring.
//!
//! A buffer is identified by its owning core, its size class and its index within that class.

use std::cell::{Cell, RefCell};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use crossbeam_queue::ArrayQueue;

use crate::core_id::CoreId;
use crate::sys;

/// Sizes of arena buffers, in bytes: a block, an in-capsule transfer, a slice of a large transfer.
pub const CLASS_BYTES: [usize; 3] = [4 * 1024, 16 * 1024, 128 * 1024];

/// Alignment of every buffer: that of the strictest device, and of a page.
pub const ALIGNMENT: usize = 4096;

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

    /// Returns the space that the smallest `classes` size classes occupy on one core.
    fn span(self, classes: usize) -> Offset {
        Offset {
            bytes: (0..classes).map(|class| self.for_class(class) as usize * CLASS_BYTES[class]).sum(),
            buffers: (0..classes).map(|class| self.for_class(class) as usize).sum(),
        }
    }

    /// Returns the total size of one core's buffers, in bytes.
    pub fn bytes(self) -> usize {
        self.span(CLASS_BYTES.len()).bytes
    }
}

/// The memory of all cores' buffers.
pub(crate) struct Arena {
    base: NonNull<u8>,
    counts: BufferCounts,
    /// Where each size class starts within a core's share.
    class_starts: [Offset; CLASS_BYTES.len()],
    /// The distance between the shares of neighboring cores.
    core_stride: Offset,
    cores: Vec<ReturnQueues>,
    /// One reference count per buffer, used while it is frozen. Preallocated so that sharing a buffer does not
    /// allocate.
    ref_counts: Box<[RefCount]>,
}

/// A distance in the arena's memory, and the same distance in its reference counts.
#[derive(Clone, Copy)]
struct Offset {
    bytes: usize,
    buffers: usize,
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
        let class_starts = std::array::from_fn(|class| counts.span(class));
        let core_stride = counts.span(CLASS_BYTES.len());
        let ref_counts = (0..core_stride.buffers * core_count).map(|_| RefCount::default()).collect();
        Ok(Self { base, counts, class_starts, core_stride, cores, ref_counts })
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

    /// `index` must come from [`Pool::take`] for the same core and class.
    #[inline]
    pub(crate) fn address(&self, core: CoreId, class: usize, index: u32) -> NonNull<u8> {
        let class_start = core.index() * self.core_stride.bytes + self.class_starts[class].bytes;
        let offset = class_start + index as usize * CLASS_BYTES[class];
        // SAFETY: `index` is below the class's count, so the offset is within the mapping.
        unsafe { self.base.add(offset) }
    }

    #[inline]
    pub(crate) fn ref_count(&self, core: CoreId, class: usize, index: u32) -> &AtomicU32 {
        let class_start = core.index() * self.core_stride.buffers + self.class_starts[class].buffers;
        &self.ref_counts[class_start + index as usize].0
    }

    /// Returns a buffer to its owner from another thread.
    pub(crate) fn release(&self, owner: CoreId, class: usize, index: u32) {
        // Cannot fail: the queue has capacity for every buffer of its class.
        let _ = self.cores[owner.index()].returned[class].push(index);
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        // SAFETY: the arena is only dropped when no buffer is outstanding (see `Pool` and `Cores::stop`) and the rings
        // that registered it are closed.
        unsafe { sys::unmap_memory(self.base, (self.counts.bytes() * self.cores.len()).max(ALIGNMENT)) };
    }
}

/// Out of line, because the retry loop would slow down the allocations that do not need it.
#[inline(never)]
fn pop_returned(returned: &ArrayQueue<u32>) -> Option<u32> {
    returned.pop()
}

/// Per-core buffer allocator.
pub(crate) struct Pool {
    arena: Arc<Arena>,
    core: CoreId,
    free: RefCell<[Vec<u32>; CLASS_BYTES.len()]>,
    /// Whether the arena is registered with the ring of the core's thread, which enables fixed reads and writes.
    registered: Cell<bool>,
}

impl Pool {
    pub(crate) fn new(arena: Arc<Arena>, core: CoreId) -> Self {
        // Low addresses last, so that they are handed out first and stay in the cache.
        let free = std::array::from_fn(|class| (0..arena.counts.for_class(class)).rev().collect());
        Self { arena, core, free: RefCell::new(free), registered: Cell::new(false) }
    }

    pub(crate) fn set_registered(&self, registered: bool) {
        self.registered.set(registered);
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.registered.get()
    }

    pub(crate) fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    pub(crate) fn core(&self) -> CoreId {
        self.core
    }

    pub(crate) fn counts(&self) -> BufferCounts {
        self.arena.counts
    }

    /// Returns the index of a buffer that the caller then owns, or `None` if the class is exhausted.
    #[inline(always)]
    pub(crate) fn take(&self, class: usize) -> Option<u32> {
        let returned = &self.arena.cores[self.core.index()].returned[class];
        // Reuse returned buffers first. Otherwise the whole pool ends up in that FIFO queue and misses the cache.
        let index = if returned.is_empty() { None } else { pop_returned(returned) };
        index.or_else(|| self.free.borrow_mut()[class].pop())
    }

    /// Takes back a buffer of this core.
    #[inline]
    pub(crate) fn release(&self, class: usize, index: u32) {
        self.free.borrow_mut()[class].push(index);
    }

    pub(crate) fn is_mostly_free(&self, class: usize) -> bool {
        let local_free = self.free.borrow()[class].len();
        let threshold = self.arena.counts.for_class(class) as usize / 2;
        // Also count buffers that other cores have returned.
        local_free > threshold
            || local_free + self.arena.cores[self.core.index()].returned[class].len() > threshold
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
