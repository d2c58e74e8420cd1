//! Rebalancing of replicas between pools and of primaries between nodes (CONTROL C22).
//!
//! The leader plans a whole rebalance at once and commits the list of moves. Planning ahead avoids moving a replica
//! twice, a new leader continues the same plan, and every member can report what remains.
//!
//! A move only adds a blank replica in the destination pool. From there on it is a drain of the old replica: the
//! primary copies the data, and the rebuild reconciler removes the old replica once the new one is in sync.
//!
//! | module | contents |
//! |---|---|
//! | `reconcile::constraints` | the space for moves, and the replicas that stay near their hosts |
//! | `reconcile::planner` | the choice of moves that even out the pools |
//! | `reconcile::locality` | the choice of moves to the node of a volume's host (CONTROL C73) |
//! | `reconcile::replicas` | when to plan, start and cancel moves |
//! | `reconcile::primaries` | switchovers that even out the number of primaries |

mod apply;
mod command;
mod queries;
mod reconcile;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::moves::{complete_move, set_priority, update_settings};
pub use command::RebalanceCommand;
pub use queries::locality::{Origins, followed_node, home_of};
pub(crate) use queries::locality::{find_home, local_node};
pub use queries::moves::pending_moves;
pub(crate) use queries::moves::{move_status, unfreed_bytes};
pub use reconcile::locality::{Localities, LocalityObstacle, LocalityStatus, LocalityWait, RemoteCause};
pub(crate) use reconcile::primaries::PrimaryBalancer;
pub use reconcile::primaries::{PrimaryProgress, primary_progress};
pub(crate) use reconcile::replicas::ReplicaBalancer;
pub use reconcile::replicas::{Blocker, Progress, SINGLE_NODE, progress};
pub use state::background::BackgroundPriority;
pub use state::locality::{Home, HomeFailures, Locality};
pub use state::moves::{
    MoveCause, MoveStage, MoveStatus, RebalanceProgress, RebalanceSettings, RebalanceUpdate, ReplicaMove,
    SETTLE_TIME,
};

#[cfg(test)]
mod tests;
