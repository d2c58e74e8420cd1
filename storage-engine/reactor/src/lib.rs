//! Per-core executor on io_uring: tasks, timers, files, sockets, buffers, and mailboxes between cores.
//!
//! [`Cores::start`] starts one thread per data core. Each runs single-threaded `async` code that needs no locks; tasks,
//! files, streams and timers cannot leave their core. Other threads communicate with a core through
//! [`CoresHandle::run_on`] and [`mailbox`].
//!
//! | module | contents |
//! |---|---|
//! | `core` | the event loop: tasks, submissions, completions, timers, sleep |
//! | `cores` | startup, shutdown, [`CoresHandle::run_on`] |
//! | `task` | task allocation and wakers |
//! | `ops` | futures for in-flight io_uring operations |
//! | `remote`, [`mailbox`] | cross-thread wakeups and queues |
//! | [`buffer`], `frozen` | aligned, registered buffers; immutable shared buffers |
//! | [`file`], [`net`] | files, block devices, TCP |
//! | [`world`] | implementations of the storage engine's I/O traits |
//! | [`sync`], [`timer`], [`clock`] | task synchronization and time |
//! | [`latency`], [`stages`], [`trace`] | latency histograms and write tracing |

#![allow(unsafe_code, reason = "this crate wraps the kernel interfaces; every use has a SAFETY comment")]

use std::cell::RefCell;
use std::fmt;
use std::future::Future;

pub mod buffer;
pub mod clock;
mod core;
mod cores;
mod error;
pub mod file;
mod frozen;
pub mod limits;
pub mod mailbox;
pub mod net;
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
pub use clock::Instant;
pub use cores::{CoreCounters, Cores, CoresConfig, CoresHandle, Reply};
pub use error::Error;
pub use file::{File, FileKind, Geometry, OpenOptions};
pub use frozen::FrozenBuf;
pub use sync::{FifoMutex, JoinHandle, Notify, first, next_iteration, spawn_join, yield_now};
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

thread_local! {
    static PEERS: RefCell<Option<CoresHandle>> = const { RefCell::new(None) };
}

fn set_peers(handle: &CoresHandle) {
    PEERS.with_borrow_mut(|peers| *peers = Some(handle.clone()));
}

fn clear_peers() {
    PEERS.with_borrow_mut(|peers| *peers = None);
}

/// Returns the ID of the current data core, or `None` on any other thread.
pub fn current_core() -> Option<CoreId> {
    core::try_with(|core| core.id)
}

/// Returns a handle to all cores that were started with the current one, or `None` outside a data core.
pub fn peers() -> Option<CoresHandle> {
    PEERS.with_borrow(Clone::clone)
}

/// Returns the cached time, which is updated once per loop iteration after the kernel call.
///
/// # Panics
/// If called outside a data core.
pub fn now() -> Instant {
    core::with(core::Core::now)
}

/// Spawns a task on the current core.
///
/// # Panics
/// If called outside a data core.
pub fn spawn(future: impl Future<Output = ()> + 'static) {
    core::with(|core| core.spawn(future));
}

/// Spawns a task on the current core and polls it immediately. A future that completes on the first poll is never
/// queued.
///
/// # Panics
/// If called outside a data core.
pub fn spawn_now(future: impl Future<Output = ()> + 'static) {
    core::with(|core| core.spawn_now(future));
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
