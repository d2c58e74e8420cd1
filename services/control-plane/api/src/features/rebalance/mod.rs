//! The settings and progress of rebalancing, and the locality of volumes.

pub(super) mod locality;
pub(super) mod settings;
