//! Fault tests for mirrored volumes on a standalone node.

mod crashes;
mod disruptions;
mod fixture;
mod linux;
