//! Fault tests for mirrored volumes on a single node.

mod crashes;
mod disruptions;
mod fixture;
mod growth;
mod linux;
mod state_disk;
