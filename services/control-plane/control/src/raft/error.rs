//! Errors that halt a member.

use super::settings::Identity;
use super::storage::StorageFailure;
use crate::command::UnknownCommand;
use crate::invariants::Violation;
use crate::state::RowError;

/// An error that halts the member. It must not be retried without a process restart (CONTROL C4).
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    /// The disk failed.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// The stored state cannot be read.
    #[error("failed to load stored state: {0}")]
    State(#[from] RowError),
    /// The cluster runs a later version than this member.
    #[error(transparent)]
    Command(#[from] UnknownCommand),
    /// The member's own metadata cannot be encoded or decoded.
    #[error("failed to encode or decode Raft metadata: {0}")]
    Metadata(#[from] serde_json::Error),
    /// raft-rs returned an error, which indicates disk corruption or a bug.
    #[error("fatal Raft error: {0}")]
    Raft(#[from] raft::Error),
    /// The disk belongs to another member.
    #[error("storage belongs to a different member (member {} of cluster {})", .0.id, .0.cluster)]
    IdentityMismatch(Identity),
    /// The log and state are inconsistent or incomplete. Votes or acknowledged entries may be missing, so the member
    /// must not run until it has been repaired (CONTROL C84).
    #[error("member storage has lost data: {0}")]
    DataLoss(&'static str),
    /// Applying a committed entry would corrupt the state. All members with the same bug halt at the same entry, and do
    /// so again after a restart.
    #[error("log entry {index} violates an invariant of the control plane and was not applied: {violation}")]
    Invariant {
        /// The index of the entry.
        index: u64,
        violation: Violation,
    },
    /// An earlier fatal error halted the member.
    #[error("member is halted after an earlier fatal error")]
    Halted,
}
