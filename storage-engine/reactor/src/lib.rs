//! Per-core executor on io_uring: tasks, timers, files, sockets, buffers, and calls between cores.
//!
//! [`Cores::start`] starts one thread per data core. Each runs single-threaded `async` code that needs no locks; tasks,
//! files, streams and timers cannot leave their core. Cores communicate through [`call()`] and [`post`]; other threads
//! use [`CoresHandle::run_on`].
//!
//! | module | contents |
//! |---|---|
//! | `core` | the event loop: tasks, submissions, completions, timers, sleep |
//! | `cores` | startup, shutdown, [`CoresHandle::run_on`] |
//! | `task`, `allocation_cache` | the task table, wakers, reusable memory |
//! | `ops` | futures for in-flight io_uring operations |
//! | `call`, `remote` | calls between cores; wakeups and closures from other threads |
//! | [`numa`] | NUMA nodes of CPUs, devices and network interfaces |
//! | [`buffer`], `frozen` | aligned, registered buffers; immutable shared buffers |
//! | [`file`], [`net`] | files, block devices, TCP, TLS |
//! | [`world`] | implementations of the storage engine's I/O traits |
//! | [`sync`], [`timer`], [`clock`] | task synchronization and time |
//! | [`latency`], [`stages`], [`trace`], [`allocations`] | latency histograms, write tracing, allocation counts |

#![allow(unsafe_code, reason = "this crate wraps the kernel interfaces; every use has a SAFETY comment")]

use std::fmt;
use std::future::Future;

mod allocation_cache;
pub mod allocations;
pub mod buffer;
mod call;
pub mod clock;
mod core;
mod cores;
mod error;
pub mod file;
mod frozen;
pub mod limits;
pub mod net;
pub mod numa;
mod ops;
mod remote;
mod spin;
pub mod stages;
pub mod sync;
mod sys;
mod task;
pub mod timer;
pub mod trace;
pub mod world;

pub use ashlar_io::latency;
pub use buffer::{BufferCounts, IoBuf};
pub use call::{Call, call, post};
pub use clock::Instant;
pub use cores::{CoreCounters, Cores, CoresConfig, CoresHandle, Reply};
pub use error::Error;
pub use file::{File, FileKind, Geometry, OpenOptions};
pub use frozen::FrozenBuf;
pub use sync::{FifoMutex, JoinHandle, Notify, drained, first, next_iteration, spawn_join, yield_now};
pub use sys::lock_code;
pub use timer::{Elapsed, sleep, sleep_until, timeout};

/// Zero-based index of a data core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

impl CoreId {
    /// Returns the index into per-core tables.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for CoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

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
    core::with(core::Core::now)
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
    let stop = core::with(|core| std::rc::Rc::clone(&core.stop));
    while !is_stopping() {
        stop.notified().await;
    }
}

/// Returns whether shutdown has been requested.
///
/// # Panics
/// If called outside a data core.
pub fn is_stopping() -> bool {
    core::with(|core| core.remote.stopping.load(std::sync::atomic::Ordering::Acquire))
}
