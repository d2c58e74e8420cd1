//! Reasons for refusing an operator request.

use crate::Rejection;
use crate::reconcile::PlacementError;
use crate::scheduler::{InsufficientCapacity, Size};

/// An operator request cannot be carried out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The state machine would reject the request.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The requested size is not allowed.
    #[error("size_bytes: {0}")]
    InvalidSize(String),
    /// New segments cannot be placed.
    #[error(transparent)]
    NoCapacity(#[from] InsufficientCapacity),
    /// A replica of an existing segment cannot be placed.
    #[error(transparent)]
    NoPlacement(#[from] PlacementError),
    /// The last segment cannot grow in its pool.
    #[error(
        "pool {pool} holds a replica of the volume's last segment but has only {} of unprovisioned capacity",
        Size(*free_bytes)
    )]
    PoolFull {
        /// The pool's display name.
        pool: String,
        /// The pool's unprovisioned bytes.
        free_bytes: u64,
    },
    /// The destination node is being drained.
    #[error("node {0} is being drained; cancel the drain with `ashlar node uncordon`")]
    NodeDraining(String),
    /// The destination node does not have the latest data.
    #[error("node {0} does not have an in-sync replica of every segment")]
    NotInSync(String),
    /// Hosts have not had time to connect to the destination node.
    #[error("the replica on node {0} is new, and hosts may have no path to it yet; try again in 10 seconds")]
    PathTooNew(String),
}
