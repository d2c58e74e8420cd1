//! The progress of moves, and the nodes on which hosts run.

pub(super) mod locality;
mod moves;
