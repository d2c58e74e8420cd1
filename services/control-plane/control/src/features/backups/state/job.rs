//! What backups and restores both record: a position in a chain of runs, and the last failure of a job.

use serde::{Deserialize, Serialize};

/// An error of a backup or restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobFailure {
    /// The reason in the management API, such as `TARGET_FULL`.
    pub reason: String,
    /// The cause and the remedy.
    pub message: String,
}

/// Refers to a run in a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunLink {
    /// The attempt that began the chain.
    pub chain: u64,
    /// The number of earlier runs in the chain.
    pub position: u64,
    /// The attempt that wrote the run.
    pub attempt: u64,
    /// The digest of its index.
    pub digest: String,
}
