//! Functions that act on the data core that runs the caller.

use std::future::Future;
use std::rc::Rc;

use crate::clock::Instant;
use crate::context::{try_with_core, with_core};
use crate::core::Core;
use crate::core_id::CoreId;

/// Returns the ID of the current data core, or `None` on any other thread.
#[inline]
pub fn current_core() -> Option<CoreId> {
    try_with_core(|core| core.id)
}

/// Returns the number of cores that were started together with the current one, or zero outside a data core.
#[inline]
pub fn core_count() -> usize {
    try_with_core(|core| core.peers.len()).unwrap_or(0)
}

/// Returns the cached time, which is updated before each of the core's turns.
///
/// # Panics
/// If called outside a data core.
#[inline]
pub fn now() -> Instant {
    with_core(Core::now)
}

/// Spawns a task on the current core.
///
/// # Panics
/// If called outside a data core.
#[inline(always)]
pub fn spawn(future: impl Future<Output = ()> + 'static) {
    with_core(|core| core.spawn(|| future));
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
    with_core(|core| core.spawn_now(create));
}

/// Waits until shutdown is requested. Long-running tasks select on this to exit.
///
/// # Panics
/// If called outside a data core.
pub async fn stop_requested() {
    let stop = with_core(|core| Rc::clone(&core.stop));
    while !is_stopping() {
        stop.notified().await;
    }
}

/// Returns whether shutdown has been requested.
///
/// # Panics
/// If called outside a data core.
pub fn is_stopping() -> bool {
    with_core(|core| core.remote.is_stopping())
}
