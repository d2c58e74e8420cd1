//! Benchmark errors.

use std::io;

use ashlar_tests::built::BuildError;
use ashlar_tests::node::NodeError;

/// The reason a benchmark could not run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BenchError {
    /// The command line was wrong.
    #[error("{0}")]
    Usage(String),
    /// A program could not be built.
    #[error(transparent)]
    Build(#[from] BuildError),
    /// The daemon did not start or stop.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// A file or process operation failed.
    #[error("{context}: {source}")]
    Io {
        /// The operation that failed.
        context: &'static str,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A program failed.
    #[error("{program} failed: {stderr}")]
    Failed {
        /// The program's name.
        program: &'static str,
        /// The program's error output.
        stderr: String,
    },
    /// A program's output was not as expected.
    #[error("{program} printed no {expected}")]
    Output {
        /// The program's name.
        program: &'static str,
        /// The missing value.
        expected: String,
    },
}

/// Returns a function that adds context to an I/O error.
pub(crate) fn io(context: &'static str) -> impl FnOnce(io::Error) -> BenchError {
    move |source| BenchError::Io { context, source }
}
