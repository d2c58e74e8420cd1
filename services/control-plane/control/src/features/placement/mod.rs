//! Decides where replicas go (CONTROL C11).
//!
//! `eligibility` has all rules on whether a replica may go to a pool, and gives a reason for each refusal. Every
//! planner asks it. `scheduler` chooses among the eligible pools for new segments, and `tracker` for further replicas.

mod eligibility;
mod scheduler;
mod spread;
mod tracker;

pub(crate) use eligibility::{
    Eligibility, Location, Purpose, ReplicaRequest, Requirements, Role, Verdict, is_misplaced, is_separate,
};
pub use eligibility::{Reason, Refusals};
pub use scheduler::{Capacity, InsufficientCapacity, PlacementRequest, available_bytes, pending_segments};
pub(crate) use scheduler::{capacity, place};
pub use spread::SPREAD_GROUP_LABEL;
pub(crate) use spread::{SpreadGroups, group_counts};
pub(crate) use tracker::CapacityTracker;
