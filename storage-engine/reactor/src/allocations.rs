//! Counts heap allocations, for tests and benchmarks of paths that must not allocate.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;

thread_local! {
    static COUNT: Cell<u64> = const { Cell::new(0) };
    static MANAGEMENT: Cell<u64> = const { Cell::new(0) };
}

/// The system allocator with a counter per thread. Install it with `#[global_allocator]`.
#[derive(Debug, Clone, Copy, Default)]
pub struct CountingAllocator;

/// Returns the number of allocations and reallocations that the calling thread has made. Always zero unless
/// [`CountingAllocator`] is installed.
pub fn count() -> u64 {
    COUNT.get()
}

/// Returns the part of [`count`] that was allocated within [`crate::CoresHandle::run_on`].
pub fn management_count() -> u64 {
    MANAGEMENT.get()
}

/// Runs work that does not depend on host I/O, such as a status query, and counts its allocations separately.
pub(crate) async fn as_management<F: Future>(start: impl FnOnce() -> F) -> F::Output {
    let mut work = pin!(async { start().await });
    poll_fn(|context| {
        let others = COUNT.get() - MANAGEMENT.get();
        let result = work.as_mut().poll(context);
        MANAGEMENT.set(COUNT.get() - others);
        result
    })
    .await
}

// SAFETY: every request is passed unchanged to the system allocator, and the counter does not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        COUNT.set(COUNT.get() + 1);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        COUNT.set(COUNT.get() + 1);
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        COUNT.set(COUNT.get() + 1);
        // SAFETY: as above.
        unsafe { System.realloc(memory, layout, bytes) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { System.dealloc(memory, layout) }
    }
}
