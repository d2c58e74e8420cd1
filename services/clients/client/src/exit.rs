//! Exit codes and one-line error messages.

use std::fmt;
use std::process::ExitCode;

/// Exit codes of all commands, documented in `docs/reference/cli.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The operation failed.
    Failed = 1,
    /// The arguments are invalid. Clap uses the same code.
    Usage = 2,
    /// The resource does not exist.
    NotFound = 3,
    /// The resource already exists or is in use.
    Conflict = 4,
    /// The resource's state or an access rule forbids the operation.
    Precondition = 5,
    /// The server is unreachable or timed out.
    Unavailable = 6,
    /// The operation has finished, but has left out data that it could not read.
    Partial = 7,
}

/// A command error: the action that failed, the cause, and an optional hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    exit: Exit,
    action: String,
    reason: String,
    hint: Option<String>,
}

/// Result of a command.
pub type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// Creates a failure. `action` is a gerund phrase that names the object: "connecting to 127.0.0.1:4420".
    pub fn new(exit: Exit, action: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self { exit, action: action.into(), reason: reason.to_string(), hint: None }
    }

    /// Adds a suggested remedy, phrased as an imperative.
    pub fn hint(mut self, text: impl Into<String>) -> Self {
        self.hint = Some(text.into());
        self
    }

    /// Creates a failure for arguments that parse but are invalid.
    pub fn usage(action: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, action, reason)
    }

    /// Creates a failure for a local file error, with the exit code that matches its kind.
    pub fn file(action: impl Into<String>, error: &std::io::Error) -> Self {
        let exit = match error.kind() {
            std::io::ErrorKind::NotFound => Exit::NotFound,
            std::io::ErrorKind::AlreadyExists => Exit::Conflict,
            std::io::ErrorKind::PermissionDenied => Exit::Precondition,
            _ => Exit::Failed,
        };
        Self::new(exit, action, error)
    }

    pub fn exit(&self) -> Exit {
        self.exit
    }

    /// Returns the cause without the action or hint.
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Returns the exit code in the form that `main` returns.
    pub fn code(&self) -> ExitCode {
        ExitCode::from(self.exit as u8)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error {}: {}", self.action, self.reason)?;
        if let Some(hint) = &self.hint {
            write!(f, "; {hint}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_displays_action_cause_and_hint() {
        let failure = Failure::new(Exit::Unavailable, "connecting to 127.0.0.1:4420", "connection refused")
            .hint("check that ashlard is running");
        let text = failure.to_string();
        assert_eq!(
            text,
            "error connecting to 127.0.0.1:4420: connection refused; check that ashlard is running"
        );
        assert_eq!(failure.exit(), Exit::Unavailable);
    }

    #[test]
    fn file_error_kind_selects_exit_code() {
        let missing = std::io::Error::from(std::io::ErrorKind::NotFound);
        assert_eq!(Failure::file("opening /nowhere", &missing).exit(), Exit::NotFound);
        let denied = std::io::Error::from(std::io::ErrorKind::PermissionDenied);
        assert_eq!(Failure::file("opening /secret", &denied).exit(), Exit::Precondition);
    }
}
