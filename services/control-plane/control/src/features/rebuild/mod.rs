//! Restores the redundancy of segments, and moves replicas that must leave their pools (CONTROL C11).
//!
//! `classifier` sorts a segment's replicas into those that stay, must move or are lost. The reconciler adds and removes
//! replicas accordingly, within the limits of `slots` and `mass_failure`, and moves the clones of a `family` after
//! their ancestors. Primaries copy the data, and verify it before a `surplus` replica goes.

mod classifier;
mod copy_estimate;
mod dependents;
mod family;
mod health;
mod mass_failure;
mod outage_ages;
mod outlook;
mod reconcile;
mod slots;
mod spare_capacity;
mod surplus;

pub(crate) use classifier::{ClassifiedSegment, Classifier, parents_first};
pub use classifier::{DrainBacklog, DrainSet, PlacementError};
pub use copy_estimate::{CopyProgress, Resyncs, estimate_copy};
pub(crate) use dependents::Dependents;
pub(crate) use health::{PendingRebuilds, check_health};
pub use outage_ages::OutageAges;
pub use outlook::{RebuildOutlook, RebuildStart};
pub(crate) use reconcile::Rebuild;
pub(crate) use slots::has_source;
pub(crate) use spare_capacity::SpareCapacity;
pub(crate) use surplus::removal_step;

#[cfg(test)]
mod scale_tests;
