//! The part that all commands which create replicas share.

use serde::{Deserialize, Serialize};

use crate::ids::{PoolId, ReplicaId};

/// The location of a new replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// A newly generated replica ID.
    pub replica: ReplicaId,
    /// The pool that will hold the replica.
    pub pool: PoolId,
}
