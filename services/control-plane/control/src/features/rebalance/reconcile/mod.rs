//! The reconcilers for replicas and primaries, and their planners.

mod constraints;
pub(super) mod locality;
mod planner;
pub(super) mod primaries;
pub(super) mod replicas;
