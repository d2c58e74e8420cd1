//! The wording of settings and states, which the CLI and the console share.

pub mod backup;
pub mod latency;
pub mod volume;
