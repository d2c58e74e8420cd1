//! The simulation scenarios.

mod lane;
mod mirror;
pub mod nodes;
mod replica_device;
mod tiny_layout;
mod toy;

use crate::scenario::Scenario;

/// Every scenario.
pub const ALL: &[&dyn Scenario] = &[
    &toy::Toy,
    &lane::Lanes,
    &mirror::Mirror,
    &nodes::Nodes,
    &nodes::Case::LateWrites,
    &nodes::Case::StaleReplica,
    &nodes::Case::EqualEpochs,
    &nodes::Case::ThirdParty,
    &nodes::Case::CrashInResync,
    &nodes::Case::Flapping,
    &nodes::Case::SecondFailure,
    &nodes::Case::Unflushed,
    &nodes::Case::LateAddition,
    &nodes::Case::Deleted,
];
