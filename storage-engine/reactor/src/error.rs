//! Runtime startup and shutdown errors. I/O operations return `std::io::Error` instead.

use std::io;

use crate::core_id::CoreId;
use crate::limits::CORES_MAX;

/// Returns the suggested fix for a failed io_uring setup.
fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::OutOfMemory => {
            "the per-user locked-memory limit is exhausted; raise it (LimitMEMLOCK, ulimit -l)"
        }
        _ => "Linux 6.1 or newer is required, and /proc/sys/kernel/io_uring_disabled must be 0",
    }
}

/// An error from starting the cores, running a function on one, or stopping them.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The number of cores is out of range.
    #[error("{count} data cores are configured; use 1 to {CORES_MAX}")]
    CoreCount {
        /// The configured number.
        count: usize,
    },
    /// The fixed number of threads is out of range.
    #[error("{count} data threads are configured; use 1 to {max}")]
    ThreadCount {
        /// The configured number.
        count: usize,
        /// The largest number that is allowed.
        max: usize,
    },
    /// The thread that balances the load could not be started.
    #[error("failed to start the balancer thread: {source}")]
    Balancer { source: io::Error },
    /// The buffer arena could not be mapped.
    #[error("failed to map {bytes} bytes for I/O buffers: {source}")]
    Arena {
        /// Requested size in bytes, for all cores.
        bytes: usize,
        source: io::Error,
    },
    /// The io_uring could not be created.
    #[error("data thread {thread}: failed to create io_uring: {source}; {}", remedy(source))]
    Ring {
        /// The thread that was starting.
        thread: usize,
        source: io::Error,
    },
    /// Another startup step failed.
    #[error("data thread {thread}: failed to {operation}: {source}")]
    Start {
        /// The thread that was starting.
        thread: usize,
        /// The step that failed.
        operation: &'static str,
        source: io::Error,
    },
    /// The core stopped before replying.
    #[error("core {core} stopped before replying")]
    Stopped {
        /// The destination core.
        core: CoreId,
    },
    /// A core stopped with unfinished tasks or leaked resources.
    #[error(
        "core {core} stopped with {tasks} tasks canceled, {operations} operations and {buffers} buffers leaked"
    )]
    Leaked {
        /// The core that stopped.
        core: CoreId,
        /// Tasks that were dropped because they had not finished by the deadline.
        tasks: usize,
        /// Operations that the kernel never completed.
        operations: usize,
        /// Buffers that were not released.
        buffers: usize,
    },
}
