//! The settings and the planned moves of rebalancing.

pub(super) mod background;
pub(super) mod locality;
pub(super) mod moves;
