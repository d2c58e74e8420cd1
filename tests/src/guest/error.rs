//! Errors from preparing or running a guest.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// A guest could not be prepared or started, or its script failed.
#[derive(thiserror::Error)]
pub enum GuestError {
    /// A required binary is not installed.
    #[error("{program} is not installed; run `ops/scripts/setup test` to install the guest dependencies")]
    MissingProgram {
        /// The name that was looked up in PATH and the sbin directories.
        program: String,
    },
    /// A file or process operation of the harness failed.
    #[error("{context}: {source}")]
    Io {
        /// The operation that failed, and its object.
        context: String,
        #[source]
        source: io::Error,
    },
    /// An external command failed.
    #[error("{program} failed: {message}")]
    Program {
        program: String,
        /// The command's error output.
        message: String,
    },
    /// The kernel package lacks a required module.
    #[error("the kernel in {kernel} has no module {module}")]
    MissingModule {
        /// Directory of the unpacked kernel.
        kernel: PathBuf,
        module: String,
    },
    /// The guest did not send the expected message in time.
    #[error("guest {name} timed out after {timeout:?}; last output:\n{tail}\n({log:?})")]
    TimedOut {
        name: String,
        /// The timeout, measured from the guest's start.
        timeout: Duration,
        /// The last lines of output.
        tail: String,
        /// Path of the full output. The kernel log is in the same directory.
        log: PathBuf,
    },
    /// The guest's script failed, or the guest exited unexpectedly.
    #[error("guest {name}: {problem}; last output:\n{tail}\n({log:?})")]
    Failed {
        name: String,
        /// Description of the failure.
        problem: String,
        /// The last lines of output.
        tail: String,
        /// Path of the full output. The kernel log is in the same directory.
        log: PathBuf,
    },
}

/// Delegates to `Display`, because the test harness prints returned errors with `Debug`.
impl fmt::Debug for GuestError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl GuestError {
    pub(super) fn io(context: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let context = context.into();
        move |source| Self::Io { context, source }
    }
}
