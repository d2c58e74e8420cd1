//! Judges the measurements of all nodes, and starts and ends their holds.

mod diagnosis;
pub(super) mod flapping;
pub(super) mod impairments;
