//! The commands that change the planned moves of replicas (CONTROL C22).

use serde::{Deserialize, Serialize};

use super::ReplicaMove;
use crate::ids::ReplicaId;

/// A change to the planned moves of replicas (CONTROL C22).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RebalanceCommand {
    /// Replaces the remaining moves of the current rebalance, or starts one.
    SetMoves {
        /// The moves, by the replica that each removes; at most [`ITEMS_MAX`](crate::command::ITEMS_MAX).
        moves: Vec<(ReplicaId, ReplicaMove)>,
    },
}
