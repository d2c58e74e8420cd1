//! The progress of moves, and the nodes on which hosts run.

pub(super) mod locality;
pub(super) mod moves;
