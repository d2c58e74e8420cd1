//! Counts heap allocations, for tests and benchmarks of paths that must not allocate.

#![expect(clippy::disallowed_methods, reason = "the counts of a core are in the core")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;

use crate::context::try_with_core;

thread_local! {
    static OUTSIDE_CORES: AllocationCounts = const { AllocationCounts::new() };
}

/// The allocations of one core or thread.
pub(crate) struct AllocationCounts {
    all: Cell<u64>,
    management: Cell<u64>,
}

impl AllocationCounts {
    pub(crate) const fn new() -> Self {
        Self { all: Cell::new(0), management: Cell::new(0) }
    }
}

fn with_counts<R>(f: impl Fn(&AllocationCounts) -> R) -> R {
    try_with_core(|core| f(&core.allocation_counts)).unwrap_or_else(|| OUTSIDE_CORES.with(f))
}

fn record() {
    with_counts(|counts| counts.all.update(|all| all + 1));
}

/// The system allocator with a counter per data core, and per thread outside of them. Install it with
/// `#[global_allocator]`.
#[derive(Debug, Clone, Copy, Default)]
pub struct CountingAllocator;

/// Returns the number of allocations and reallocations that the calling core or thread has made. Always zero unless
/// [`CountingAllocator`] is installed.
pub fn count() -> u64 {
    with_counts(|counts| counts.all.get())
}

/// Returns the part of [`count`] that was allocated within [`crate::CoresHandle::run_on`].
pub fn management_count() -> u64 {
    with_counts(|counts| counts.management.get())
}

/// Runs work that does not depend on host I/O, such as a status query, and counts its allocations separately.
pub(crate) async fn as_management<F: Future>(start: impl FnOnce() -> F) -> F::Output {
    let mut work = pin!(async { start().await });
    poll_fn(|context| {
        let others = count() - management_count();
        let result = work.as_mut().poll(context);
        with_counts(|counts| counts.management.set(counts.all.get() - others));
        result
    })
    .await
}

// SAFETY: every request is passed unchanged to the system allocator, and the counter does not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record();
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record();
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        record();
        // SAFETY: as above.
        unsafe { System.realloc(memory, layout, bytes) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { System.dealloc(memory, layout) }
    }
}
