//! Per-core executor on io_uring: tasks, timers, files, sockets, buffers, and calls between cores.
//!
//! [`Cores::start`] starts one thread per data core. Each runs single-threaded `async` code that needs no locks; tasks,
//! files, streams and timers cannot leave their core. Cores communicate through [`call()`] and [`post`]; other threads
//! use [`CoresHandle::run_on`].
//!
//! `core` owns the tables of a core, which know nothing of it. The futures and functions that tasks use find those
//! tables through a thread-local pointer to the core.
//!
//! | module | contents |
//! |---|---|
//! | `core` | the event loop: tasks, submissions, completions, timers, sleep |
//! | `current` | spawning, time and shutdown on the current core |
//! | `cores` | startup, shutdown, [`CoresHandle::run_on`] |
//! | `task`, `allocation_cache` | the task table, reusable memory |
//! | `op_table`, `ops` | in-flight io_uring operations, and their futures |
//! | `call`, `remote` | calls between cores; wakeups and closures from other threads |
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
pub mod buffer;
mod call;
pub mod clock;
mod core;
mod core_id;
mod cores;
mod current;
mod error;
pub mod file;
mod frozen;
pub mod limits;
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
pub mod timer;
mod timer_heap;
pub mod trace;
pub mod world;

pub use ashlar_io::latency;
pub use buffer::{BufferCounts, IoBuf};
pub use call::{Call, call, post};
pub use clock::Instant;
pub use core_id::CoreId;
pub use cores::{CoreCounters, Cores, CoresConfig, CoresHandle, Reply};
pub use current::{
    core_count, current_core, is_stopping, now, spawn, spawn_now, spawn_now_with, stop_requested,
};
pub use error::Error;
pub use file::{File, FileKind, Geometry, OpenOptions};
pub use frozen::FrozenBuf;
pub use sync::{FifoMutex, JoinHandle, Notify, drained, first, next_iteration, spawn_join, yield_now};
pub use sys::{interface_addresses, lock_code};
pub use timer::{Elapsed, sleep, sleep_until, timeout};
