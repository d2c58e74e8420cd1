//! The core and the ring that the running code belongs to. The futures and functions that tasks use find them here.

#![expect(
    clippy::disallowed_methods,
    reason = "these say which core a thread runs, and hold no state of a core"
)]

use std::cell::Cell;
use std::marker::PhantomData;
use std::ptr;

use crate::core::Core;
use crate::thread::Ring;

thread_local! {
    static CORE: Cell<*const Core> = const { Cell::new(ptr::null()) };
    static RING: Cell<*const Ring> = const { Cell::new(ptr::null()) };
}

/// Calls `f` with the core whose turn it is.
///
/// # Panics
/// If called outside a data core.
#[inline(always)]
pub(crate) fn with_core<R>(f: impl FnOnce(&Core) -> R) -> R {
    match try_with_core(f) {
        Some(result) => result,
        None => outside_a_core(),
    }
}

#[inline(always)]
pub(crate) fn try_with_core<R>(f: impl FnOnce(&Core) -> R) -> Option<R> {
    let core = CORE.get();
    // SAFETY: `CORE` is null unless a `CoreScope` borrows the core that it points to.
    Some(f(unsafe { core.as_ref() }?))
}

/// Calls `f` with the ring of the calling thread. A task may find another ring each time that it is polled.
///
/// # Panics
/// If called outside a data thread.
#[inline(always)]
pub(crate) fn with_ring<R>(f: impl FnOnce(&Ring) -> R) -> R {
    match try_with_ring(f) {
        Some(result) => result,
        None => outside_a_core(),
    }
}

#[inline(always)]
pub(crate) fn try_with_ring<R>(f: impl FnOnce(&Ring) -> R) -> Option<R> {
    let ring = RING.get();
    // SAFETY: `RING` is null unless a `RingScope` borrows the ring that it points to.
    Some(f(unsafe { ring.as_ref() }?))
}

#[cold]
fn outside_a_core() -> ! {
    panic!("called outside a data core: this function must run on a thread started by ashlar_reactor::Cores")
}

/// Makes a core the current one until it is dropped. It must not be leaked.
pub(crate) struct CoreScope<'a>(PhantomData<&'a Core>);

impl<'a> CoreScope<'a> {
    #[inline(always)]
    pub(crate) fn enter(core: &'a Core) -> Self {
        CORE.set(ptr::from_ref(core));
        Self(PhantomData)
    }
}

impl Drop for CoreScope<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        CORE.set(ptr::null());
    }
}

/// Makes a ring the current one until it is dropped. It must not be leaked.
pub(crate) struct RingScope<'a>(PhantomData<&'a Ring>);

impl<'a> RingScope<'a> {
    pub(crate) fn enter(ring: &'a Ring) -> Self {
        RING.set(ptr::from_ref(ring));
        Self(PhantomData)
    }
}

impl Drop for RingScope<'_> {
    fn drop(&mut self) {
        RING.set(ptr::null());
    }
}
