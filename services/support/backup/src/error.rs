//! Errors of backup targets and of their contents.

use serde::{Deserialize, Serialize};

/// A failed operation on a backup target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BackupError {
    /// The target did not respond, or failed with a transient error.
    #[error("{0}; check the target and the network")]
    Unreachable(String),
    /// The credentials or file permissions do not allow the operation.
    #[error("access denied: {0}; check the credentials and their permissions")]
    Denied(String),
    /// The target has no space or quota left.
    #[error("the target is full: {0}; add space or delete backups")]
    Full(String),
    /// The location or another setting is unusable.
    #[error("{0}")]
    Invalid(String),
    /// The key is not the one with which the target was set up.
    #[error("{0}")]
    WrongKey(String),
    /// The named object does not exist.
    #[error("object {0} is missing; put it back, or use another backup")]
    Missing(String),
    /// The named object does not have the contents with which it was written.
    #[error("object {0} is corrupt or was altered; repair it, or use another backup")]
    Altered(String),
}

impl BackupError {
    /// Returns whether the error shows that a backup cannot be restored.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Altered(_))
    }
}
