//! Per-core free lists for the memory of tasks and cross-core calls, so that neither allocates in steady state.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::cell::RefCell;
use std::ptr::NonNull;

use crate::limits::{CACHED_ALLOCATION_BYTES_MAX, CACHED_ALLOCATIONS_MAX};

/// Smallest size and alignment: a pair of cache lines, which CPUs prefetch together.
const UNIT_BYTES: usize = 128;

/// Number of size classes. Each is twice as large as the previous one.
const CLASSES: usize = (CACHED_ALLOCATION_BYTES_MAX / UNIT_BYTES).ilog2() as usize + 1;

/// Owned heap memory. Dropping it frees the memory without dropping its contents.
pub(crate) struct Allocation {
    address: NonNull<u8>,
    /// A power of two, at least [`UNIT_BYTES`].
    bytes: usize,
}

impl Allocation {
    #[cold]
    fn new(bytes: usize) -> Self {
        // SAFETY: the size is not zero.
        let address = NonNull::new(unsafe { alloc(layout(bytes)) });
        Self { address: address.unwrap_or_else(|| handle_alloc_error(layout(bytes))), bytes }
    }

    pub(crate) fn address<T>(&self) -> NonNull<T> {
        self.address.cast()
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: allocated in `new` with this layout.
        unsafe { dealloc(self.address.as_ptr(), layout(self.bytes)) };
    }
}

fn layout(bytes: usize) -> Layout {
    Layout::from_size_align(bytes, UNIT_BYTES).expect("the size is derived from a type")
}

#[inline]
fn class(bytes: usize) -> usize {
    (bytes / UNIT_BYTES).trailing_zeros() as usize
}

/// Unused allocations by size class, most recently used last.
#[derive(Default)]
pub(crate) struct AllocationCache(RefCell<[Vec<Allocation>; CLASSES]>);

impl AllocationCache {
    /// Returns uninitialized memory with the size and alignment that `T` requires.
    #[inline]
    pub(crate) fn take<T>(&self) -> Allocation {
        const { assert!(align_of::<T>() <= UNIT_BYTES, "box values that need a larger alignment") };
        let bytes = size_of::<T>().next_power_of_two().max(UNIT_BYTES);
        let cached = self.0.borrow_mut().get_mut(class(bytes)).and_then(Vec::pop);
        cached.unwrap_or_else(|| Allocation::new(bytes))
    }

    /// Keeps an allocation for reuse, or frees it if it is too large or its class is full.
    #[inline]
    pub(crate) fn recycle(&self, allocation: Allocation) {
        if let Some(unused) = self.0.borrow_mut().get_mut(class(allocation.bytes))
            && unused.len() < CACHED_ALLOCATIONS_MAX
        {
            unused.push(allocation);
        }
    }
}
