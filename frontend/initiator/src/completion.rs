//! The result of a command, as a handler or a future receives it.

use ashlar_nvme::Status;
use ashlar_nvme::status::StatusField;
use ashlar_reactor::IoBuf;

/// A caller-chosen value that is returned with the completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Token(pub u64);

#[derive(Debug)]
pub struct CompletedCommand {
    /// The token given at submission.
    pub token: Token,
    pub outcome: Outcome,
    /// Dwords 0 and 1 of the completion.
    pub result: u64,
    /// The buffer of [`crate::Sink::Into`].
    pub buffer: Option<IoBuf>,
}

impl CompletedCommand {
    /// Returns whether the command and its data transfer succeeded.
    #[must_use]
    pub fn is_success(&self) -> bool {
        matches!(self.outcome, Outcome::Completed(field) if field.status().is_success())
    }

    /// Returns the controller's status, or `None` after a digest mismatch or a lost connection.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        match self.outcome {
            Outcome::Completed(field) => Some(field.status()),
            Outcome::DataDigest | Outcome::Lost => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The controller completed it with this status.
    Completed(StatusField),
    /// The controller completed it with success, but the data does not match its digest.
    DataDigest,
    /// The connection was lost; whether it was executed is unknown.
    Lost,
}

/// The result of a successful command.
#[derive(Debug)]
pub struct Completion {
    /// Dwords 0 and 1 of the completion.
    pub result: u64,
    /// The buffer that data was read into, if any.
    pub buffer: Option<IoBuf>,
}
