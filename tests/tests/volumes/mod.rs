//! Fault tests for mirrored volumes on a single node.

mod crashes;
mod disruptions;
mod fixture;
mod growth;
mod hung_device;
mod limits;
mod linux;
mod resources;
mod scaling;
mod state_disk;
