//! The results of commands, which the state caches for retries.

use serde::{Deserialize, Serialize};

use crate::ids::{PoolId, VolumeId};
use crate::size::Size;
use crate::snapshots::SnapshotError;

/// The result of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Outcome {
    /// The command was applied.
    Done,
    /// Per-item results of a batch, in order: the new epoch or the rejection.
    Items(Vec<Result<u64, Rejection>>),
}

/// The reason a command or batch item was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum Rejection {
    /// The named resource does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The name is taken.
    #[error("{0} already exists")]
    AlreadyExists(String),
    /// An argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The volume has changed since the proposer read it.
    #[error("the volume was modified concurrently; try again")]
    Modified,
    /// The compare-and-set on an epoch failed.
    #[error("stale epoch; the current epoch is {epoch}")]
    StaleEpoch {
        /// The current epoch.
        epoch: u64,
    },
    /// The instance is not the node's current one.
    #[error("stale instance; the node has restarted")]
    StaleInstance,
    /// Only a volume's primary may change its in-sync sets and reservations (PROTOCOL R15, R23).
    #[error("caller is not the primary of volume {0}")]
    NotPrimary(VolumeId),
    /// The replica is the last one in sync, or may hold the only copy of a write (PROTOCOL R3).
    #[error("cannot remove a replica that may hold the only up-to-date data")]
    LastInSyncReplica,
    /// The pool has too little unprovisioned capacity.
    #[error("pool {pool} has only {} of unprovisioned capacity", Size(*free_bytes))]
    NoSpace {
        pool: PoolId,
        /// The pool's unprovisioned bytes.
        free_bytes: u64,
    },
    /// The project has reached its quota, or its share of a table (CONTROL C66, C67).
    #[error("{0}")]
    QuotaExceeded(String),
    /// The project cannot be deleted, because it is not empty.
    #[error("{0}")]
    ProjectInUse(String),
    /// Another project has the keys of an NQN, or a volume that lists it. The message does not name that project.
    #[error(
        "host {nqn} is in use in another project; use a different NQN, or ask a cluster administrator. Only the hosts \
         of the default project can serve several projects, if they get their keys before their grants"
    )]
    ForeignHost {
        /// The redacted NQN.
        nqn: String,
        /// Only for callers that are not limited to a project.
        project: String,
    },
    /// The resource is still in use.
    #[error("{0}")]
    InUse(String),
    /// The caller has exceeded a rate limit.
    #[error("{0}")]
    TooFrequent(String),
    /// Formatting would destroy an existing file system.
    #[error("volume {0} already has a file system of type {1}")]
    AlreadyFormatted(String, String),
    /// The join token is unknown, expired or already used.
    #[error("join token is unknown, has expired, was used by another node, or predates a node's removal")]
    InvalidToken,
    /// The volume is being imported or restored, or is a standby.
    #[error("{0}")]
    Incomplete(String),
    /// The volume has delete protection.
    #[error("{0}")]
    Protected(String),
    /// The command conflicts with a rule for snapshots or clones.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

pub(crate) fn invalid<T>(message: String) -> Result<T, Rejection> {
    Err(Rejection::Invalid(message))
}
