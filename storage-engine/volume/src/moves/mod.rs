//! Moves shards between the lanes of a pool: to keep provisioned space writable, to evacuate devices and to even out
//! utilization (PROTOCOL V1, V4, V5).
//!
//! Moves are local to the node. The replica stays in sync, and its primary sees only a short delay. One task measures
//! the lanes, plans moves and executes them one at a time. Plans are never persisted. Each module uses only those below
//! it:
//!
//! | module | contents |
//! |---|---|
//! | `mover` | the task, and the control plane's access to it |
//! | `executor` | the steps of one move |
//! | `remnants` | resolving the copies that moves leave behind |
//! | `deferred` | the steps that a read-only device cannot store |
//! | `family` | the shards that move together: each one with those of its clones |
//! | `quotas` | the space that shards with snapshots or ancestors need |
//! | `planner` | choosing the moves of one pool |
//! | `tracker` | progress, failures and backoff |
//! | `policy` | the control plane's input |

mod deferred;
mod executor;
mod family;
mod mover;
mod planner;
mod policy;
mod quotas;
mod remnants;
mod tracker;

pub(crate) use deferred::repeat_deferred_steps;
pub use mover::Mover;
pub use policy::{MovePolicy, MoveReason};
pub(crate) use remnants::recover_moves;
pub use tracker::{MoveProgress, MoveTracker};
