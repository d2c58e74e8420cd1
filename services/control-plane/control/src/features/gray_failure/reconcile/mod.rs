//! Judges the measurements of all nodes, and ages their records of faults.

pub(super) mod aging;
mod diagnosis;
pub(super) mod impairments;
