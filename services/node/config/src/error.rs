//! Configuration errors, with the file, line and key needed to fix them.

use std::fmt;
use std::io;
use std::path::PathBuf;

/// Error loading a configuration file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("failed to read configuration {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The file failed validation.
    #[error("{}", Listing { path, problems })]
    Invalid {
        path: PathBuf,
        /// All validation errors, sorted by line. Never empty.
        problems: Vec<Problem>,
    },
    /// Command-line settings failed validation.
    #[error("{}", flag_listing(problems))]
    Flags {
        /// All validation errors. Never empty.
        problems: Vec<Problem>,
    },
}

/// One validation error.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// Line number, starting at 1.
    pub line: usize,
    /// Dotted key path, such as `device.path`. Empty if the error applies to the whole file.
    pub key: String,
    /// Description of the error and the expected value.
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.key.is_empty() {
            return write!(f, "{}: {}", self.line, self.message);
        }
        write!(f, "{}: {}: {}", self.line, self.key, self.message)
    }
}

fn flag_listing(problems: &[Problem]) -> String {
    let line = |problem: &Problem| format!("invalid option for {}: {}", problem.key, problem.message);
    problems.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Formats one `FILE:LINE: KEY: MESSAGE` line per problem.
struct Listing<'a> {
    path: &'a PathBuf,
    problems: &'a [Problem],
}

impl fmt::Display for Listing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.problems.iter().enumerate() {
            let newline = if index > 0 { "\n" } else { "" };
            write!(f, "{newline}{}:{problem}", self.path.display())?;
        }
        Ok(())
    }
}
