//! Tests of snapshots and of the features that build on them, with the real state machine and reconcilers.

mod backups;
mod checker;
mod consequences;
mod model;
mod placement;
mod policies;
mod random;
mod rules;
mod spread;
mod thin;
