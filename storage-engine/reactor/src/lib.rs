//! Per-core executor on io_uring: tasks, timers, files, sockets, buffers, and calls between cores.
//!
//! [`Cores::start`] starts the data cores. Each runs single-threaded `async` code that needs no locks; tasks, files,
//! streams and timers cannot leave their core. Cores communicate through [`call()`] and [`post`]; other threads use
//! [`CoresHandle::run_on`].
//!
//! A core is not a thread. A light load runs all cores of a NUMA node on one thread, and a peak gives each its own. A
//! task may therefore be on another thread after any `await`: keep per-core state in [`core_local`], never in a
//! thread-local, and never block, because that also stops other cores.
//!
//! | module | contents |
//! |---|---|
//! | `core` | a core and its turn: tasks, timers, calls, shutdown |
//! | `thread` | a thread's event loop and its io_uring; moving a core |
//! | `layout`, `balancer`, `balancing` | which threads exist, and which of them runs a core |
//! | `context`, `current`, `local` | finding the current core and ring; spawning, time, core-local values |
//! | `cores` | startup, shutdown, [`CoresHandle::run_on`] |
//! | `task`, `allocation_cache` | the task table, reusable memory |
//! | `op_table`, `ops` | in-flight io_uring operations, and their futures |
//! | `call`, `remote`, `wakeup` | calls between cores; events and closures from other threads; waking their receiver |
//! | [`numa`] | NUMA nodes of CPUs, devices and network interfaces |
//! | `arena`, [`buffer`], `frozen` | aligned, registered buffers; immutable shared buffers |
//! | [`file`], [`net`] | files, block devices, TCP, TLS |
//! | [`shortage`] | errors that mean a lack of file descriptors, memory or threads |
//! | [`world`] | implementations of the storage engine's I/O traits |
//! | [`sync`], [`timer`], `timer_heap`, [`clock`] | task synchronization and time |
//! | [`latency`], [`stages`], [`trace`], [`allocations`] | latency histograms, write tracing, allocation counts |

#![allow(unsafe_code, reason = "this crate wraps the kernel interfaces; every use has a SAFETY comment")]

mod allocation_cache;
pub mod allocations;
mod arena;
mod balancer;
mod balancing;
pub mod buffer;
mod call;
pub mod clock;
mod context;
mod core;
mod core_id;
mod cores;
mod current;
mod error;
pub mod file;
mod frozen;
mod layout;
pub mod limits;
mod local;
pub mod net;
pub mod numa;
mod op_table;
mod ops;
mod remote;
pub mod shortage;
mod spin;
pub mod stages;
pub mod sync;
mod sys;
mod task;
mod thread;
pub mod timer;
mod timer_heap;
pub mod trace;
mod wakeup;
pub mod world;

// The model checker compiles `wakeup` with its own atomics.
use std::sync::atomic;

pub use ashlar_io::latency;
pub use buffer::{BufferCounts, IoBuf};
pub use call::{Call, call, post};
pub use clock::Instant;
pub use core_id::CoreId;
pub use cores::{CoreCounters, Cores, CoresConfig, CoresHandle, Reply, ThreadCounters};
pub use current::{
    core_count, current_core, is_stopping, now, spawn, spawn_now, spawn_now_with, stop_requested,
};
pub use error::Error;
pub use file::{File, FileKind, Geometry, OpenOptions};
pub use frozen::FrozenBuf;
pub use layout::Threads;
pub use local::{core_local, try_core_local};
pub use sync::{
    Capacity, FifoMutex, JoinHandle, Notify, Permit, Semaphore, drained, first, next_iteration, spawn_join,
    yield_now,
};
pub use sys::{interface_addresses, lock_code};
pub use timer::{Elapsed, sleep, sleep_until, timeout};
