//! Runtime startup and shutdown errors. I/O operations return `std::io::Error` instead.

use std::io;

use crate::core_id::CoreId;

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
    /// No core was configured.
    #[error("no data cores are configured; at least one is required")]
    NoCores,
    /// The buffer arena could not be mapped.
    #[error("failed to map {bytes} bytes for I/O buffers: {source}")]
    Arena {
        /// Requested size in bytes, for all cores.
        bytes: usize,
        source: io::Error,
    },
    /// The io_uring could not be created.
    #[error("core {core}: failed to create io_uring: {source}; {}", remedy(source))]
    Ring {
        /// The core that was starting.
        core: CoreId,
        source: io::Error,
    },
    /// Another startup step failed.
    #[error("core {core}: failed to {operation}: {source}")]
    Start {
        /// The core that was starting.
        core: CoreId,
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
