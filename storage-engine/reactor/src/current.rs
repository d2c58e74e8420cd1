//! Functions that act on the data core of the calling thread.

use std::future::Future;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use crate::clock::Instant;
use crate::core::{self, Core};
use crate::core_id::CoreId;

/// Returns the ID of the current data core, or `None` on any other thread.
#[inline]
pub fn current_core() -> Option<CoreId> {
    core::try_with(|core| core.id)
}

/// Returns the number of cores that were started together with the current one, or zero outside a data core.
#[inline]
pub fn core_count() -> usize {
    core::try_with(|core| core.peers.len()).unwrap_or(0)
}

/// Returns the cached time, which is updated once per loop iteration after the kernel call.
///
/// # Panics
/// If called outside a data core.
#[inline]
pub fn now() -> Instant {
    core::with(Core::now)
}

/// Spawns a task on the current core.
///
/// # Panics
/// If called outside a data core.
#[inline(always)]
pub fn spawn(future: impl Future<Output = ()> + 'static) {
    core::with(|core| core.spawn(|| future));
}

/// Spawns a task on the current core and polls it immediately. A future that completes on the first poll is never
/// queued.
///
/// # Panics
/// If called outside a data core.
#[inline(always)]
pub fn spawn_now(future: impl Future<Output = ()> + 'static) {
    spawn_now_with(|| future);
}

/// Like [`spawn_now`], but creates the future directly in the task's memory, which saves copying a large one.
///
/// # Panics
/// If called outside a data core.
#[inline(always)]
pub fn spawn_now_with<F: Future<Output = ()> + 'static>(create: impl FnOnce() -> F) {
    core::with(|core| core.spawn_now(create));
}

/// Waits until shutdown is requested. Long-running tasks select on this to exit.
///
/// # Panics
/// If called outside a data core.
pub async fn stop_requested() {
    let stop = core::with(|core| Rc::clone(&core.stop));
    while !is_stopping() {
        stop.notified().await;
    }
}

/// Returns whether shutdown has been requested.
///
/// # Panics
/// If called outside a data core.
pub fn is_stopping() -> bool {
    core::with(|core| core.remote.stopping.load(Ordering::Acquire))
}
