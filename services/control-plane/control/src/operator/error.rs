//! Reasons for refusing an operator request.

use crate::placement::InsufficientCapacity;
use crate::rebuild::PlacementError;
use crate::size::Size;
use crate::{MissingPath, Rejection};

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
    /// There are enough devices for the replicas, but too few pools.
    #[error(
        "each replica needs its own pool, but the devices of {0} form one; remove one of them with `ashlar device \
         remove` and add it to a new pool with `ashlar device add --force --pool NAME`, or use fewer replicas"
    )]
    SharedPool(String),
    /// A replica of an existing segment cannot be placed.
    #[error(transparent)]
    NoPlacement(#[from] PlacementError),
    /// The last segment cannot grow in its pool.
    #[error(
        "pool {pool} holds the end of the volume but has only {} of \
         unprovisioned capacity; {}",
        Size(*free_bytes),
        if *is_temporary { "try again when more has been freed" } else { "add a device to it or delete volumes" }
    )]
    PoolFull {
        /// The pool's display name.
        pool: String,
        /// The pool's unprovisioned bytes.
        free_bytes: u64,
        /// Moves and deletions in progress will free enough.
        is_temporary: bool,
    },
    /// A volume is to be pinned to a name that no node has.
    #[error("cannot pin the volume to {0}: there is no such storage node; see `ashlar node list`")]
    UnknownNode(String),
    /// The destination node is being drained, or is in maintenance.
    #[error("node {0} is draining or in maintenance; run `ashlar node uncordon` or `end-maintenance`")]
    NodeDraining(String),
    /// The destination node is unreachable.
    #[error("node {0} is down")]
    NodeDown(String),
    /// The destination node cannot decrypt the volume.
    #[error("node {0} lacks the volume's master key; see `ashlar key list`")]
    KeyMissing(String),
    /// The nodes that have the latest data are unreachable.
    #[error("the volume's latest data is unavailable; it is on {0}")]
    NotInSync(String),
    /// A host of the current primary is not connected to the destination node.
    #[error("{0} and try again, or pass --force to stall the host's I/O")]
    MissingPath(Box<MissingPath>),
}
