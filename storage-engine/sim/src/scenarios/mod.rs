//! The simulation scenarios.

mod lane;
mod mirror;
mod replica_device;
pub(crate) mod tiny_layout;
mod toy;

pub use tiny_layout::zone;

use crate::scenario::Scenario;

/// Every scenario.
pub const ALL: &[&dyn Scenario] = &[&toy::Toy, &lane::Lanes, &mirror::Mirror];
