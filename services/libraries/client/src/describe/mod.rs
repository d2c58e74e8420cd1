//! The wording of settings and states, which the CLI and the console share.

pub mod backup;
pub mod capacity;
pub mod health;
pub mod latency;
pub mod operation;
pub mod volume;
